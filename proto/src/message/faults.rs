//! Reports of storage errors that prevent a node from staging change sets.

use serde::{Deserialize, Serialize};

use crate::id::{StorageName, VmId};

/// The maximum number of errors of each kind per response. At [`FAULT_TEXT_MAX`] bytes each, both kinds fit a control
/// frame. Further errors are reported once these are fixed or their replicas have moved.
pub const FAULTS_MAX: usize = 100;

/// The maximum length of an error message in bytes.
pub const FAULT_TEXT_MAX: usize = 200;

/// The storage locations and individual replicas in which a node cannot stage change sets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagingFaults {
    /// The failed storage locations, each with its error.
    pub storage: Vec<(StorageName, String)>,
    /// The replicas that cannot accept new data, each with its error.
    pub replicas: Vec<(VmId, String)>,
}

impl StagingFaults {
    /// Creates a report, truncating the lists and messages to fit one response.
    pub fn new(
        storage: impl IntoIterator<Item = (StorageName, String)>,
        replicas: impl IntoIterator<Item = (VmId, String)>,
    ) -> Self {
        Self {
            storage: storage.into_iter().take(FAULTS_MAX).map(|(name, why)| (name, truncate_message(why))).collect(),
            replicas: replicas.into_iter().take(FAULTS_MAX).map(|(vm, why)| (vm, truncate_message(why))).collect(),
        }
    }
}

fn truncate_message(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(FAULT_TEXT_MAX));
    text
}
