//! Decides how `storage rebuild` replaces a lost replica. Starting over needs evidence from every in-sync host (R23).

use landfall_proto::Refusal;
use landfall_proto::id::MemberId;

use crate::codes;

/// What a host has found in its directory of a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CopyState {
    /// There is at least one recovery point.
    HasPoints,
    /// The directory is missing or empty.
    Missing,
    /// The host or the directory cannot be read, for the given reason.
    Unknown(String),
}

impl CopyState {
    /// Interprets a host's answer to a request for the number of its recovery points.
    pub fn from_count(answer: Result<usize, Refusal>) -> Self {
        match answer {
            Ok(0) => Self::Unknown("a change set has arrived, but is not a recovery point yet".to_owned()),
            Ok(_) => Self::HasPoints,
            Err(refusal) if refusal.code == codes::REPLICA_MISSING => Self::Missing,
            Err(refusal) => Self::Unknown(refusal.to_string()),
        }
    }
}

/// What to do about one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RebuildStep {
    /// The replica host has recovery points.
    Nothing,
    /// This member has an up-to-date copy, and becomes the replica host.
    UseCopy(MemberId),
    /// No host has a recovery point, so the primary site sends the disks again.
    Resend,
    /// This member may still have recovery points, but cannot tell for the given reason.
    Undecided(MemberId, String),
}

/// Chooses the step for a replica on `host`. `copies` has the state of each in-sync host, including `host`.
pub fn choose_step(host: MemberId, copies: &[(MemberId, CopyState)]) -> RebuildStep {
    if copies.contains(&(host, CopyState::HasPoints)) {
        return RebuildStep::Nothing;
    }
    let is_lost = copies.contains(&(host, CopyState::Missing));
    if let Some((member, _)) = copies.iter().find(|(_, state)| is_lost && *state == CopyState::HasPoints) {
        return RebuildStep::UseCopy(*member);
    }
    let undecided = copies.iter().find_map(|(member, state)| match state {
        CopyState::Unknown(why) => Some(RebuildStep::Undecided(*member, why.clone())),
        CopyState::HasPoints | CopyState::Missing => None,
    });
    undecided.unwrap_or(if is_lost { RebuildStep::Resend } else { RebuildStep::Nothing })
}

#[cfg(test)]
mod tests {
    use super::CopyState::{HasPoints, Missing, Unknown};
    use super::*;

    #[test]
    fn vm_disks_are_resent_in_full_only_if_every_replica_copy_is_known_to_be_missing() {
        let [host, second] = [1, 2].map(MemberId::from_number);
        let step = |first, other| choose_step(host, &[(host, first), (second, other)]);
        let down = || Unknown("down".to_owned());
        assert_eq!(step(Missing, Missing), RebuildStep::Resend);
        assert_eq!(step(Missing, HasPoints), RebuildStep::UseCopy(second));
        assert_eq!(step(HasPoints, Missing), RebuildStep::Nothing);
        assert_eq!(step(HasPoints, down()), RebuildStep::Nothing);
        assert_eq!(step(Missing, down()), RebuildStep::Undecided(second, "down".to_owned()));
        assert_eq!(step(down(), Missing), RebuildStep::Undecided(host, "down".to_owned()));
        assert_eq!(step(down(), HasPoints), RebuildStep::Undecided(host, "down".to_owned()));
    }
}
