//! Checks that a proposal fits into a log entry and that every member can decode it.

use landfall_proto::codec;
use landfall_proto::level::Level;
use landfall_proto::model::Proposal;

use super::error::ProposeError;
use crate::limits;

/// Fails if `proposal` is too large, or requires a format level above `cluster_level`.
pub(super) fn check_proposal(proposal: &Proposal, cluster_level: Level) -> Result<(), ProposeError> {
    let bytes = codec::encode(proposal).map_err(|error| ProposeError::Membership(error.to_string()))?;
    if bytes.len() > limits::PROPOSAL_BYTES {
        return Err(ProposeError::TooLarge { size: bytes.len() });
    }
    let needs = codec::level_of(&bytes);
    // A site begins at level 1, and an old store may still be there. Every member that is connected can nevertheless
    // read the oldest live level, in which the site is founded, its leadership is claimed and its level is raised.
    if needs > cluster_level.max(Level::OLDEST_LIVE) {
        Err(ProposeError::OldMembers { needs, speaks: cluster_level })
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::{UnixMillis, VmId};
    use landfall_proto::level::Form;
    use landfall_proto::model::{Command, SiteChange};

    use super::*;

    #[test]
    fn only_proposals_above_the_oldest_live_level_wait_for_the_sites_level() {
        let check =
            |command, level| check_proposal(&Proposal { request: None, at: UnixMillis(1), term: None, command }, level);
        assert_eq!(check(Command::Probe, Level::FIRST), Ok(()));
        assert_eq!(check(Command::Raise(Level::OWN), Level::FIRST), Ok(()));

        let new = || Command::Site(Box::new(SiteChange::RetentionExpired(Form, VmId(uuid::Uuid::nil()))));
        for speaks in [Level::FIRST, Level::OLDEST_LIVE] {
            assert_eq!(check(new(), speaks), Err(ProposeError::OldMembers { needs: Level(10), speaks }));
        }
        assert_eq!(check(new(), Level(10)), Ok(()));
    }
}
