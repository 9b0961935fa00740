//! Checks that a proposal fits into a log entry and that every member can decode it.

use landfall_proto::codec;
use landfall_proto::level::Level;
use landfall_proto::model::{Command, Proposal};

use super::error::ProposeError;
use crate::{limits, settings};

/// Fails if `proposal` is too large, or requires a format level above `cluster_level`.
pub(super) fn check_proposal(proposal: &Proposal, cluster_level: Level) -> Result<(), ProposeError> {
    let bytes = codec::encode(proposal).map_err(|error| ProposeError::Membership(error.to_string()))?;
    if bytes.len() > limits::PROPOSAL_BYTES {
        return Err(ProposeError::TooLarge { size: bytes.len() });
    }
    let needs = codec::level_of(&bytes).max(settings::level_of(&proposal.command));
    // `Raise` may already use the new level, because every member has reported that it supports that level.
    let raises_level = matches!(proposal.command, Command::Raise(_, level) if level >= needs);
    if needs > cluster_level && !raises_level {
        Err(ProposeError::OldMembers { needs, speaks: cluster_level })
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::UnixMillis;
    use landfall_proto::level::Form;
    use landfall_proto::level::Since;
    use landfall_proto::model::MemberList;

    use super::*;

    fn proposal(command: Command) -> Proposal {
        Proposal { request: None, at: UnixMillis(1), term: None, command }
    }

    #[test]
    fn raft_proposal_in_format_newer_than_clusters_is_rejected_unless_it_is_the_upgrade() {
        let (old, new) = (Level::FIRST, Level(2));
        let list = |level| {
            let (cap, members) = ("r.example.test".parse().unwrap(), Vec::new());
            let list = MemberList {
                cap,
                position: Default::default(),
                members,
                cap_addresses: Vec::new(),
                level: Since(level),
            };
            proposal(Command::Relist(list))
        };
        assert_eq!(check_proposal(&list(old), old), Ok(()));
        assert_eq!(check_proposal(&list(new), old), Err(ProposeError::OldMembers { needs: new, speaks: old }));
        assert_eq!(check_proposal(&list(new), new), Ok(()));
        assert_eq!(check_proposal(&proposal(Command::Raise(Form, new)), old), Ok(()));
    }
}
