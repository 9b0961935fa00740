//! The `forwarded` file of a replica's folder: which points of a third site this folder's points may replace.
//!
//! The file is stored with the points, so it goes back in time with them if an old disk or a backup returns. Neither
//! the committed state nor a point's number or date could show that. All functions perform blocking I/O.

use landfall_proto::Refusal;
use landfall_proto::id::Root;
use serde::{Deserialize, Serialize};

use super::store::ReplicaStore;
use crate::image::durable;

const FILE: &str = "forwarded";

/// What a folder knows about one point that the third site has, or is about to get.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardedPoint {
    /// The point's content.
    pub root: Root,
    /// The lowest number of a point in this folder that may replace it.
    pub from: u64,
    /// Whether this folder has had the point, under the number `from`.
    pub is_own: bool,
}

impl ReplicaStore {
    /// Returns the saved points. A missing or damaged file proves nothing, so it counts as empty.
    fn forwarded_points(&self) -> Vec<ForwardedPoint> {
        let bytes = std::fs::read(self.layout().path(FILE)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    fn save_forwarded_points(&self, points: &[ForwardedPoint]) -> Result<(), Refusal> {
        self.core.identity.ensure_unchanged()?;
        if self.forwarded_points() == points {
            return Ok(());
        }
        durable::replace(&self.layout().path(FILE), &serde_json::to_vec(points).unwrap_or_default())
    }

    /// Returns what this folder knows about the third site's newest point, which has the content `root`. If the folder
    /// has never had that content, only points that it receives from now on may replace it.
    ///
    /// Also records that the folder's newest point is about to be forwarded.
    pub fn prepare_forwarding(&self, root: Option<Root>) -> Result<Option<ForwardedPoint>, Refusal> {
        let own = |root: Root, from: u64| ForwardedPoint { root, from, is_own: true };
        let newest = self.core.manifest.newest().map(|point| own(point.root, point.sequence));
        let saved = self.forwarded_points();
        let known = root.map(|root| {
            let listed = self.core.manifest.points.iter().rfind(|point| point.root == root);
            // A change set that is still staged may be as old as the folder.
            let staged = self.state().staged.map(|staged| staged.tip.point_number());
            let from = newest.map(|newest| newest.from).max(staged).unwrap_or(0).saturating_add(1);
            let saved = saved.iter().find(|point| point.root == root).copied();
            let listed = listed.map(|point| own(root, point.sequence));
            listed.or(saved).unwrap_or(ForwardedPoint { root, from, is_own: false })
        });
        self.save_forwarded_points(&Vec::from_iter(known.into_iter().chain(newest)))?;
        Ok(known)
    }

    /// Lets the folder's present points replace the third site's, as an operator has chosen. Returns false if nothing
    /// was waiting for that.
    pub fn allow_forwarding(&self) -> Result<bool, Refusal> {
        let newest = self.core.manifest.newest().map_or(0, |point| point.sequence);
        let saved = self.forwarded_points();
        let allow = |point: &ForwardedPoint| match point.from > newest {
            true => ForwardedPoint { from: newest, is_own: false, ..*point },
            false => *point,
        };
        let allowed: Vec<ForwardedPoint> = saved.iter().map(allow).collect();
        self.save_forwarded_points(&allowed).map(|()| allowed != saved)
    }
}
