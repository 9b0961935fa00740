//! The JSON of `storage`.

use serde_json::json;

use super::{golden, samples};

#[test]
fn storage_list_and_removal_json_is_stable() {
    let path = format!("/srv/replicas/{}", samples::VM);
    golden(
        &samples::storage_list(),
        &json!({
            "replicas": [{
                "node": "r1", "uuid": samples::VM, "name": "VirtualMachine_Workload", "storage": "default", "path": path,
                "bytes": 5_368_709_120_u64, "unchanged_since": "2025-11-22T18:42:41.250Z", "state": "ended",
                "reason": null,
            }],
            "not_asked": ["r2"],
            "silent_nodes": [{"node": "r2", "reason": "does not answer"}],
        }),
    );
    golden(
        &samples::storage_removed(),
        &json!({"node": "r1", "uuid": samples::VM, "paths": [path], "freed_bytes": 5_368_709_120_u64,
            "branches": [], "failovers": []}),
    );
}
