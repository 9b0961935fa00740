//! Sample responses to the `storage` commands.

use super::{VM, at, name, vm};
use crate::shapes::storage::{SilentNode, StorageList, StorageRemoved, StoredReplica, StoredState};

pub fn storage_list() -> StorageList {
    let replica = StoredReplica {
        node: name("r1"),
        uuid: vm(),
        name: Some("VirtualMachine_Workload".to_owned()),
        storage: name("default"),
        path: format!("/srv/replicas/{VM}").into(),
        bytes: 5 << 30,
        unchanged_since: Some(at()),
        state: StoredState::Ended,
        reason: None,
        site: None,
        site_name: None,
    };
    let silent_nodes = vec![SilentNode { node: name("r2"), reason: "does not answer".to_owned() }];
    StorageList { replicas: vec![replica], not_asked: vec![name("r2")], silent_nodes }
}

pub fn storage_removed() -> StorageRemoved {
    let StorageList { replicas, .. } = storage_list();
    let paths = replicas.into_iter().map(|replica| replica.path).collect();
    StorageRemoved {
        node: name("r1"),
        uuid: vm(),
        paths,
        freed_bytes: 5 << 30,
        branches: Vec::new(),
        failovers: Vec::new(),
    }
}
