//! CA rotation for this cluster.
//!
//! Both CAs are trusted during a rotation. It finishes once every member has a certificate from the new CA and every
//! peer has committed that CA. After [`ROTATION_MOST`], or on an operator's request, a majority of members suffices.

use std::collections::BTreeSet;
use std::time::Duration;

use landfall_proto::authority::{SUCCESSIONS_MAX, Unfit, ca_fingerprint};
use landfall_proto::certificate::LEAF_LIFE;
use landfall_proto::id::{Fingerprint, Fqdn, MemberId, Position};
use landfall_proto::model::{Answer, Outcome, Succession};
use landfall_proto::{Class, Refusal, authority};

use crate::codes;
use crate::state::cluster::{Cluster, Entry};
use crate::state::peers::{Peers, ca_in_use_error, check_sizes, rejected_ca_error};
use crate::state::trust::{CaState, Rotation, Trust};

/// How long a rotation waits for members and peers. By then, any certificate that was not renewed has expired.
pub const ROTATION_MOST: Duration = LEAF_LIFE;

fn no_rotation_error() -> Refusal {
    Refusal::new(Class::Refused, codes::NO_ROTATION, "no rotation to this CA is in progress").field("ca").remedy(
        "run `landfall cluster status` to see the current CA, or `landfall cluster rotate-ca` to start a \
             rotation",
    )
}

impl Trust {
    /// Starts a rotation to a new CA, which the current CA must have signed.
    pub(crate) fn rotate_ca(&mut self, cluster: &Cluster, peers: &Peers, entry: Entry, step: &Succession) -> Answer {
        if let Some(refusal) = self.rotation_under_way() {
            return Err(refusal);
        }
        let cap = cluster.cap().cloned().ok_or_else(no_rotation_error)?;
        let line = &self.ca.line;
        let at =
            authority::verify(line.newest(), step, &cap, entry.wall).map_err(|why| rejected_ca_error(&cap, &why))?;
        if at.incarnation() != cluster.incarnation || at < line.changed {
            let why = Unfit::Stale { told: at, known: line.changed };
            return Err(rejected_ca_error(&cap, &why));
        }
        let mut line = line.clone();
        line.after.push(step.clone());
        if line.after.len() > SUCCESSIONS_MAX {
            line.first = line.after.remove(0).ca;
        }
        (line.rotating, line.changed) = (true, entry.position);
        check_sizes(&line)?;
        let peer_with_same_ca = peers.values().find(|peer| peer.line.all().any(|ca| ca == step.ca));
        if let Some(peer) = peer_with_same_ca {
            return Err(ca_in_use_error(&cap, peer));
        }
        let rotation = Rotation { begun_at: entry.wall, renewed: BTreeSet::new(), followed: BTreeSet::new() };
        self.ca = CaState { line, rotation: Some(rotation) };
        Ok(Outcome::Done)
    }

    fn require_rotation(&mut self, ca: &Fingerprint) -> Result<&mut Rotation, Refusal> {
        let newest = ca_fingerprint(self.ca.line.newest());
        self.ca.rotation.as_mut().filter(|_| newest == *ca).ok_or_else(no_rotation_error)
    }

    /// Records that `member` has a certificate from the new CA.
    pub(crate) fn record_renewal(&mut self, cluster: &Cluster, member: MemberId, ca: &Fingerprint) -> Answer {
        cluster.require_member(member)?;
        self.require_rotation(ca)?.renewed.insert(member);
        Ok(Outcome::Done)
    }

    /// Records that peer `cap` has committed the new CA.
    pub(crate) fn record_ca_accepted(&mut self, peers: &Peers, cap: &Fqdn, ca: &Fingerprint) -> Answer {
        peers.require_peer(cap)?;
        self.require_rotation(ca)?.followed.insert(cap.clone());
        Ok(Outcome::Done)
    }

    /// Returns the members and peers that do not use the new CA yet, or `None` if no rotation is in progress.
    pub(crate) fn waits_for(&self, cluster: &Cluster, peers: &Peers) -> Option<(Vec<MemberId>, Vec<Fqdn>)> {
        let rotation = self.ca.rotation.as_ref()?;
        let members = cluster.members.keys().filter(|member| !rotation.renewed.contains(member)).copied().collect();
        let peers = peers.keys().filter(|cap| !rotation.followed.contains(cap)).cloned().collect();
        Some((members, peers))
    }

    /// Returns the names of the hosts, then the peers, that do not use the new CA yet.
    pub(crate) fn names_waited_for(&self, cluster: &Cluster, peers: &Peers) -> Vec<String> {
        let (members, peers) = self.waits_for(cluster, peers).unwrap_or_default();
        let nodes = members.iter().filter_map(|id| cluster.members.get(id)).map(|member| member.node.to_string());
        nodes.chain(peers.iter().map(ToString::to_string)).collect()
    }

    /// Returns true if a rotation is in progress and peer `cap` has not committed the new CA.
    pub fn waits_for_peer(&self, cap: &Fqdn) -> bool {
        self.ca.rotation.as_ref().is_some_and(|rotation| !rotation.followed.contains(cap))
    }

    /// Returns the error for starting a second rotation, if one is in progress.
    pub fn rotation_under_way(&self) -> Option<Refusal> {
        self.ca.rotation.as_ref()?;
        let message = format!("a rotation to the CA {} is under way", ca_fingerprint(self.ca.line.newest()));
        Some(Refusal::new(Class::Refused, codes::ROTATION_UNDER_WAY, message).field("ca").remedy(
            "run `landfall cluster status` to see which hosts and sites are pending, or `landfall cluster \
             rotate-ca --finish` to finish without them",
        ))
    }

    /// Finishes the rotation, after which only the new CA is trusted. With `give_up`, a majority of members suffices.
    pub(crate) fn retire_ca(
        &mut self,
        cluster: &Cluster,
        peers: &Peers,
        entry: Entry,
        ca: &Fingerprint,
        give_up: bool,
    ) -> Answer {
        let begun_at = self.require_rotation(ca)?.begun_at;
        let (members, sites) = self.waits_for(cluster, peers).ok_or_else(no_rotation_error)?;
        if 2 * members.len() >= cluster.members.len() {
            let message =
                "the CA rotation cannot finish until a majority of the hosts have a certificate from the new CA";
            return Err(Refusal::new(Class::Refused, codes::TOO_FEW_RENEWED, message).field("ca").remedy(
                "start the agents on the remaining hosts, which would otherwise be locked out; run `landfall \
                 cluster status` to list them",
            ));
        }
        let timed_out =
            entry.wall.0 >= begun_at.0.saturating_add(u64::try_from(ROTATION_MOST.as_millis()).unwrap_or(u64::MAX));
        let is_complete = members.is_empty() && sites.is_empty();
        if !(is_complete || timed_out || give_up) {
            let message = format!(
                "these hosts or sites do not use the new CA yet: {}",
                self.names_waited_for(cluster, peers).join(", ")
            );
            return Err(Refusal::new(Class::Refused, codes::NOT_FOLLOWED, message).field("ca").remedy(
                "start their agents, or run `landfall cluster rotate-ca --finish` to finish without them; \
                 skipped hosts must then rejoin with a token, and paired sites update once they are reachable",
            ));
        }
        self.ca.rotation = None;
        (self.ca.line.rotating, self.ca.line.changed) = (false, entry.position);
        Ok(Outcome::Done)
    }

    /// Continues a rotation after `cluster recover` if `survivor` has renewed its certificate. Otherwise rolls it back,
    /// because `survivor` may not have the new CA's key.
    pub(crate) fn recover_ca(&mut self, now: Position, survivor: MemberId) {
        self.ca.line.changed = now;
        let Some(rotation) = &mut self.ca.rotation else { return };
        if rotation.renewed.contains(&survivor) {
            rotation.renewed = BTreeSet::from([survivor]);
        } else {
            self.ca.rotation = None;
            self.ca.line.after.pop();
            self.ca.line.rotating = false;
        }
    }
}
