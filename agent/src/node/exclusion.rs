//! Detects from refusals that the others no longer consider this node a member.

use landfall_proto::calls::CallError;
use landfall_proto::close::Close;
use landfall_proto::endpoint::DialError;
use landfall_proto::id::NodeName;
use tokio::sync::watch;

use landfall_api::events::{Events, Happening};

/// What to do about it.
const REMEDY: &str = "to rejoin, run `landfall cluster leave --force` here, then `landfall cluster join TOKEN` with a token \
     created on a member; the data on this host's disks is kept";

/// Why this node takes no part in its cluster, if it does not.
#[derive(Clone, Debug, Default)]
pub struct Exclusion(watch::Sender<Option<String>>);

impl Exclusion {
    /// The sentence for people.
    pub fn reason(&self) -> Option<String> {
        self.0.borrow().clone()
    }

    /// A leader has sent something: this node is a member.
    pub fn lift(&self) {
        self.0.send_if_modified(|reason| reason.take().is_some());
    }

    /// What calling the voter `other` ended with.
    pub fn record(&self, node: &NodeName, other: &NodeName, error: &CallError, events: &Events) {
        let (CallError::Closed { close: Close::Removed, reason }
        | CallError::Dial(DialError::Refused { close: Close::Removed, reason, .. })) = error
        else {
            return;
        };
        let message = format!("{other} no longer accepts {node} as a member ({reason}); {REMEDY}");
        let new = self.0.send_if_modified(|present| {
            let new = present.is_none();
            if new {
                *present = Some(message.clone());
            }
            new
        });
        if new {
            events.record(Happening::critical("excluded", message).node(node));
        }
    }
}
