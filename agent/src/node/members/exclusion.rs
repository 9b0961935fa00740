//! Detects from rejected connections that the other members have removed this node.

use landfall_proto::calls::CallError;
use landfall_proto::endpoint::DialError;
use landfall_proto::endpoint::close::Close;
use landfall_proto::id::NodeName;
use tokio::sync::watch;

use landfall_api::events::{Events, Happening};

use crate::latest::Latest;

/// Advice for the operator of an excluded node.
const REJOIN_REMEDY: &str = "to rejoin, run `landfall cluster leave --force` here, then `landfall cluster join TOKEN` with a token \
     created on a member; the data on this host's disks is kept";

/// The reason why this node is excluded from its cluster, if it is.
#[derive(Clone, Debug, Default)]
pub struct Exclusion(watch::Sender<Option<String>>);

impl Exclusion {
    /// Returns the message for the operator, or `None` if the node is not excluded.
    pub fn reason(&self) -> Option<String> {
        self.0.latest()
    }

    /// Clears the exclusion. Called when a message from a leader shows that this node is a member.
    pub fn clear(&self) {
        self.0.send_if_modified(|reason| reason.take().is_some());
    }

    /// Marks this node as excluded if `error`, from a call to the voter `other`, says that the node was removed.
    pub fn record_call_error(&self, node: &NodeName, other: &NodeName, error: &CallError, events: &Events) {
        let (CallError::Closed { close: Close::Removed, reason }
        | CallError::Dial(DialError::Refused { close: Close::Removed, reason, .. })) = error
        else {
            return;
        };
        let message = format!("{other} no longer accepts {node} as a member ({reason}); {REJOIN_REMEDY}");
        let is_new = self.0.send_if_modified(|current| {
            let is_new = current.is_none();
            if is_new {
                *current = Some(message.clone());
            }
            is_new
        });
        if is_new {
            events.record(Happening::critical("excluded", message).node(node));
        }
    }
}
