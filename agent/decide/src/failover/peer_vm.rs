//! What another site says about whether a VM runs there. A site that refuses the question is up (invariant R23).

use landfall_proto::id::Fqdn;
use landfall_proto::{Class, Refusal};

use crate::codes;

/// The result of asking another site whether a VM is running there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerVmState {
    /// The VM is running.
    Running,
    /// The VM's host has confirmed that it is off.
    Off,
    /// The site answers, but cannot tell, as when the VM's host is down.
    Unknown,
    /// A host that may run the VM is up, but cannot tell.
    Undetermined(Refusal),
    /// The site is up, but refuses the connection or the question.
    Refused(Refusal),
    /// No host of the site answers.
    Unreachable,
}

impl From<Result<Option<bool>, Refusal>> for PeerVmState {
    fn from(reply: Result<Option<bool>, Refusal>) -> Self {
        match reply {
            Ok(Some(true)) => Self::Running,
            Ok(Some(false)) => Self::Off,
            Ok(None) => Self::Unknown,
            // The site is willing but unable to answer, as without a quorum.
            Err(why) if why.class == Class::Unreachable => Self::Unknown,
            Err(why) if why.code == codes::PRIMARY_UNKNOWN => Self::Undetermined(why),
            Err(why) => Self::Refused(why),
        }
    }
}

/// Describes that `site` has refused, with the error `why`, to tell whether a VM is running.
pub fn describe_refusal(site: &Fqdn, why: &Refusal) -> String {
    format!("{site} is up, but refuses to tell this site whether the VM is running there ({})", excerpt(why))
}

/// Returns the blocker for starting a VM that `site` may be running, although it has refused to tell.
pub fn refused_error(site: &Fqdn, why: &Refusal) -> Refusal {
    let check = match why.code == codes::OLDER_VERSION {
        true => Refusal::INSTALL.to_owned(),
        false => format!(
            "run `landfall vm list` at {site}, which may replicate the VM elsewhere now, or may no longer be paired \
             with this site"
        ),
    };
    Refusal::new(Class::Refused, codes::PRIMARY_REFUSES, describe_refusal(site, why))
        .field("vm")
        .remedy(format!("{check}; if the VM is not running at any site, add --force"))
}

/// Returns the start of a message that another site has written, without control characters.
pub fn excerpt(why: &Refusal) -> String {
    const LENGTH_MAX: usize = 200;
    why.message.chars().filter(|letter| !letter.is_control()).take(LENGTH_MAX).collect()
}
