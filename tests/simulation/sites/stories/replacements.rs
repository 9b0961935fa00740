//! A replica site or a VM is replaced, or a VM is retired.

use super::{A_WHILE, DB, ONE_HOST, tell};
use crate::sites::world::cap;
use crate::sites::{History, live};

/// Returns the commands that `text` quotes, without the program's name.
fn quoted_commands(text: &str) -> Vec<String> {
    text.split('`').filter_map(|part| part.strip_prefix("landfall ")).map(str::to_owned).collect()
}

#[test]
fn site_protect_gives_the_commands_that_move_vms_to_a_new_replica_site() {
    tell(1, |seed| async move {
        live(History::new(seed, &[ONE_HOST; 3], vec![[0, 1], [0, 2]]), async |history| {
            let protect = format!("site protect --to {}", cap(2));
            let plan = history.world.read(0, &format!("{protect} --dry-run")).await["warnings"].to_string();
            assert!(plan.contains(&format!("db, web will keep replicating to {}", cap(1))), "{plan}");

            let warnings = history.must(0, &format!("{protect} --yes")).await["warnings"].to_string();
            assert_eq!(warnings, plan);
            for command in quoted_commands(&warnings) {
                let answer = history.world.call(0, &command).await;
                assert_eq!(answer.code, Some(0), "{command}: {answer:?}");
            }
            history.pass(2 * A_WHILE).await;
            let state = history.world.state(0).unwrap();
            let primary = state.vm(history.id(DB)).primary.unwrap();
            assert_eq!((primary.to.to_string(), primary.recovery_points), (cap(2), 6));
            assert!(history.world.state(2).unwrap().vm(history.id(DB)).is_startable());
            let again = history.must(0, &format!("{protect} --yes")).await;
            assert_eq!(again["warnings"], serde_json::json!([]));
        })
        .await
    });
}

#[test]
fn both_sites_warn_before_a_failover_of_a_vm_that_has_a_new_uuid() {
    tell(1, |seed| async move {
        live(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            history.expect(0, "site protect --off", 0).await;
            let old = history.id(DB);
            history.hypervisors().destroy(0, old);
            history.hypervisors().undefine(0, old).unwrap();
            let new = history.hypervisors().create(0, "db", &["vda"], false);
            history.pass(4 * A_WHILE).await;
            for host in [0, 1] {
                let shown = history.world.read(host, &format!("vm show {old}")).await;
                assert!(shown["health_details"].to_string().contains("vm_namesake"), "{shown}");
                assert!(shown["next"].is_object() && shown["next"]["action"].is_null(), "{shown}");
            }
            for line in [format!("failover unplanned {old}"), format!("site failover {}", cap(0))] {
                let plan = history.world.call(1, &format!("{line} --dry-run -o json")).await;
                assert!(plan.stdout.contains("may be an outdated copy"), "{plan:?}");
            }

            let shown = history.world.read(0, &format!("vm show {old}")).await;
            for command in &quoted_commands(shown["next"]["sentence"].as_str().unwrap())[..2] {
                let answer = history.world.call(0, command).await;
                assert_eq!(answer.code, Some(0), "{command}: {answer:?}");
            }
            let state = history.world.state(0).unwrap();
            assert!(state.vm(new).primary.is_some() && state.vm(old).primary.is_none());
        })
        .await
    });
}
