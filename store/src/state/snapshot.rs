//! Serializes the state for snapshots. Each table row is encoded separately, so no value exceeds the codec's size
//! limit. Equal states produce equal bytes.

use landfall_proto::id::{Position, Revision};
use landfall_proto::model::Found;
use serde::{Deserialize, Serialize};

use crate::rows::{RowError, RowReader, RowWriter};
use crate::state::State;
use crate::state::cluster::Leadership;
use crate::state::part::split_row;
use crate::state::trust::CaState;

/// The snapshot format version. Any other version is rejected.
const VERSION: u32 = 1;

/// An error in encoding or decoding a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The snapshot has an unknown format version.
    #[error("snapshot format {0} is not known, only {VERSION}")]
    Version(u32),
    /// The snapshot is damaged, or a row cannot be encoded.
    #[error("snapshot: {0}")]
    Rows(String),
}

impl From<RowError> for ArchiveError {
    fn from(error: RowError) -> Self {
        Self::Rows(error.to_string())
    }
}

/// The fields of the state that are not tables.
#[derive(Serialize, Deserialize)]
pub(super) struct Head {
    applied: Position,
    incarnation: u16,
    found: Option<Found>,
    ca: CaState,
    leadership: Option<Leadership>,
    members_changed: Position,
    revision: Revision,
    floor: Revision,
}

impl State {
    /// Serializes the state. Equal states produce equal bytes.
    pub fn archive(&self) -> Result<Vec<u8>, ArchiveError> {
        let Self { applied, cluster, settings, peers, trust, runs, vms, sessions } = self;
        let mut rows = RowWriter::default();
        rows.push(&VERSION)?;
        rows.push(&Head {
            applied: *applied,
            incarnation: cluster.incarnation,
            found: cluster.found.clone(),
            ca: trust.ca.clone(),
            leadership: cluster.leadership,
            members_changed: cluster.members_changed,
            revision: settings.revision,
            floor: settings.floor,
        })?;
        cluster.write_rows(&mut rows)?;
        settings.write_rows(&mut rows)?;
        peers.write_rows(&mut rows)?;
        trust.write_rows(&mut rows)?;
        runs.write_rows(&mut rows)?;
        vms.write_rows(&mut rows)?;
        sessions.write_rows(&mut rows)?;
        Ok(rows.finish())
    }

    /// Deserializes a state from a snapshot.
    pub fn from_archive(bytes: &[u8]) -> Result<Self, ArchiveError> {
        let mut rows = RowReader::new(bytes);
        match rows.next::<u32>()? {
            VERSION => {}
            other => return Err(ArchiveError::Version(other)),
        }
        let mut state = Self::default();
        let Self { applied, cluster, settings, peers, trust, runs, vms, sessions } = &mut state;
        Head {
            applied: *applied,
            incarnation: cluster.incarnation,
            found: cluster.found,
            ca: trust.ca,
            leadership: cluster.leadership,
            members_changed: cluster.members_changed,
            revision: settings.revision,
            floor: settings.floor,
        } = rows.next()?;
        while !rows.is_empty() {
            let (tag, row) = split_row(rows.next_raw()?)?;
            let is_loaded = vms.load_row(tag, &row)?
                || cluster.load_row(tag, &row)?
                || settings.load_row(tag, &row)?
                || peers.load_row(tag, &row)?
                || trust.load_row(tag, &row)?
                || runs.load_row(tag, &row)?
                || sessions.load_row(tag, &row)?;
            if !is_loaded {
                return Err(ArchiveError::Rows(format!("a row with the tag {tag} belongs to no table")));
            }
        }
        settings.refresh_resolved();
        Ok(state)
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Cluster, Peers, Runs, SettingsState, Trust, Vms, sessions};

    #[test]
    fn each_tag_belongs_to_one_table_and_no_stored_tag_is_missing() {
        let sessions: &[u8] = &[sessions::SESSION_TAG, sessions::ANSWER_TAG];
        let mut tags =
            [Cluster::TAGS, SettingsState::TAGS, Peers::TAGS, Trust::TAGS, Runs::TAGS, Vms::TAGS, sessions].concat();
        tags.sort_unstable();
        assert!(tags.is_sorted_by(|one, next| one < next), "{tags:?}");
        assert!(!tags.iter().any(|tag| (33..100).contains(tag)), "these tags cannot be stored: {tags:?}");
        assert!((0..=32).chain(100..=161).chain([166]).all(|tag| tags.contains(&tag)), "{tags:?}");
    }
}
