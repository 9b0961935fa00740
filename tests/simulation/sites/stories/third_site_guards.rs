//! What a third site refuses, what it cannot do to the other two, and how replica sites are lost and replaced.

use landfall_proto::extension::CascadeState;

use super::third_site::{FAR, HOME, NEAR, extended};
use super::{A_WHILE, DB, ONE_HOST, run_scenario};
use crate::sites::world::{INTERVAL, cap};
use crate::sites::{History, run_history};

#[test]
fn failover_at_far_bars_starts_at_home_but_stops_neither_the_vm_nor_the_first_hop() {
    run_scenario(1, |seed| {
        extended(seed, async |history| {
            let db = history.id(DB);
            let before = history.world.state(HOME).unwrap().vm(db).primary().cloned();
            history.cut_link(HOME, FAR);
            history.pass(A_WHILE).await;
            let refusal = history.expect(FAR, "failover unplanned db --yes", 3).await;
            assert!(refusal.contains(&format!("but it answers {}", cap(NEAR))), "{refusal}");
            history.expect(FAR, "failover unplanned db --force --yes --wait", 0).await;
            history.repair(1, false).await;
            history.pass(A_WHILE).await;
            assert!(history.world.state(HOME).unwrap().vm(db).is_locked());
            history.expect(FAR, &format!("site resolve --keep {} --yes", cap(FAR)), 3).await;
            let root = history.newest_root_at(NEAR);
            history.pass(A_WHILE).await;
            assert_ne!(history.newest_root_at(NEAR), root, "the first hop has stopped");
            assert_eq!(history.runs_at(DB, HOME), 1);

            history.expect(FAR, "failover cancel db --yes", 0).await;
            history.expect_current_at(FAR).await;
            let state = history.world.state(HOME).unwrap();
            assert!(!state.vm(db).is_locked());
            assert_eq!(state.vm(db).primary().cloned(), before, "Home was redirected, or resyncs");
        })
    });
}

#[test]
fn claim_of_near_refuses_a_failover_at_far() {
    run_scenario(1, |seed| {
        extended(seed, async |history| {
            history.lose_and_fail_over(HOME, NEAR).await;
            history.expect_current_at(FAR).await;
            let refusal = history.expect(FAR, "failover unplanned db --yes", 3).await;
            assert!(refusal.contains(&format!("already failed over to {}", cap(NEAR))), "{refusal}");
            history.expect(FAR, &format!("site failover {} --yes", cap(HOME)), 3).await;
            assert_eq!(history.runs_at(DB, FAR), 0);
            // Home would otherwise not recognize a failover at Far as one of its VM.
            assert_eq!(history.world.state(FAR).unwrap().vm(history.id(DB)).lineage(), None, "Far has Near's lineage");
        })
    });
}

#[test]
fn forwarded_data_is_no_sign_of_life_of_home() {
    run_scenario(1, |seed| {
        extended(seed, async |history| {
            history.lose_and_fail_over(HOME, NEAR).await;
            history.pass(4 * A_WHILE).await;
            let host = history.world.agents_of(FAR)[0];
            for _ in 0..6 {
                let findings = history.world.read(host, "doctor").await.to_string();
                assert!(findings.contains("\"peer_silent\""), "Far takes Home for alive: {findings}");
                history.pass(INTERVAL / 3).await;
            }
        })
    });
}

#[test]
fn dead_far_delays_neither_the_first_hop_nor_a_failover() {
    run_scenario(1, |seed| {
        extended(seed, async |history| {
            history.lose(FAR).await;
            history.expect_current_at(NEAR).await;
            assert_eq!(history.world.read(0, "vm show db").await["health"], "normal");
            history.lose(HOME).await;
            history.pass(A_WHILE).await;
            let began = history.now();
            history.expect(NEAR, "failover unplanned db --yes --wait", 0).await;
            assert!(history.now() - began < INTERVAL, "the failover took {:?}", history.now() - began);
            history.bring_back(FAR).await;
            history.expect_current_at(FAR).await;
        })
    });
}

#[test]
fn marked_far_refuses_home_until_an_operator_gives_the_outage_data_up() {
    run_scenario(1, |seed| {
        extended(seed, async |history| {
            history.lose_and_fail_over(HOME, NEAR).await;
            history.expect_current_at(FAR).await;
            history.lose(NEAR).await;
            history.world.power_on(0).await;
            history.expect_barred_at_home();
            history.bring_back(HOME).await;
            history.expect_barred_at_home();
            let (newest, protect) =
                (history.newest_root_at(FAR), format!("site protect --to {} --move --yes", cap(FAR)));
            let said = history.world.call(0, &protect).await.stdout;
            assert!(said.contains("has recovery points of a failover"), "{said}");
            history.world.call(0, "vm set db --extend-to off").await;
            history.pass(A_WHILE).await;
            assert_eq!(
                (history.row_at(FAR).cascade.state, history.newest_root_at(FAR)),
                (CascadeState::Active, newest)
            );

            history.resolve_at(FAR, HOME).await;
            history.expect(HOME, &protect, 0).await;
            history.pass(2 * A_WHILE).await;
            assert_ne!(history.newest_root_at(FAR), newest);
            assert_eq!(history.held_at_far().pop(), Some(newest));
            assert!(!history.hypervisors().hosts[0].bars(history.id(DB)));
        })
    });
}

#[test]
fn outage_mark_does_not_bar_home_once_its_failover_is_cancelled_or_an_operator_chooses_home() {
    run_scenario(2, |seed| {
        extended(2 * seed, async move |history| {
            history.lose_and_fail_over(HOME, NEAR).await;
            history.expect_current_at(FAR).await;
            if seed == 0 {
                history.cut_link(NEAR, FAR);
                history.expect(NEAR, "site cancel --yes", 0).await;
                history.bring_back(HOME).await;
            } else {
                history.lose(NEAR).await;
                history.bring_back(HOME).await;
                history.expect_barred_at_home();
                history.expect(HOME, &format!("site resolve --keep {} db --yes", cap(HOME)), 0).await;
                history.pass(A_WHILE).await;
            }
            assert!(history.row_at(FAR).mark.is_some());
            history.expect(HOME, "vm start db", 0).await;
        })
    });
}

#[test]
fn far_replaces_a_lost_near_without_a_flag_and_waits_for_its_first_new_point_when_it_returns() {
    run_scenario(2, |seed| {
        extended(seed, async |history| {
            history.lose(NEAR).await;
            history.pass(2 * A_WHILE).await;
            let forwarded = history.newest_root_at(FAR);
            history.expect(HOME, &format!("site protect --to {} --yes", cap(FAR)), 0).await;
            history.expect_current_at(FAR).await;
            assert_eq!(history.held_at_far(), [forwarded]);

            history.bring_back(NEAR).await;
            let stale = history.newest_root_at(NEAR);
            history.hypervisors().hosts[0].is_service_down = true;
            let back = format!("site protect --to {} --move --extend-to {} --yes", cap(NEAR), cap(FAR));
            history.expect(HOME, &back, 0).await;
            history.pass(2 * A_WHILE).await;
            assert_ne!(history.newest_root_at(FAR), stale, "Near has forwarded its stale point");
            history.repair_host(0).await;
            history.expect_current_at(FAR).await;
        })
    });
}

#[test]
fn fifth_replaced_point_displaces_the_second_and_does_not_stall_replication() {
    run_scenario(1, |seed| {
        extended(seed, async |history| {
            let to_far = format!("site protect --to {} --move --yes", cap(FAR));
            let to_near = format!("site protect --to {} --move --extend-to {} --yes", cap(NEAR), cap(FAR));
            for line in [&to_far, &to_near, &to_far, &to_near] {
                history.expect(HOME, line, 0).await;
                history.expect_current_at(FAR).await;
                history.pass(A_WHILE).await;
            }
            let held = history.held_at_far();
            assert_eq!(held.len(), 4);
            history.expect(HOME, &to_far, 0).await;
            history.expect_current_at(FAR).await;
            let later = history.held_at_far();
            assert_eq!((later.len(), &later[..3]), (4, &[held[0], held[2], held[3]][..]));
        })
    });
}

#[test]
fn replica_site_is_replaced_without_a_gap_by_extending_to_its_successor_first() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 3], vec![[0, 1], [1, 2], [0, 2]]), async |history| {
            let move_line = format!("site protect --to {} --move", cap(FAR));
            let plan = history.world.read(0, &format!("{move_line} --dry-run")).await["warnings"].to_string();
            assert!(plan.contains("get no new recovery points until"), "{plan}");
            let advised = plan.split("`landfall ").nth(1).unwrap().split('`').next().unwrap();
            history.expect(HOME, &format!("{advised} --yes"), 0).await;
            history.expect_current_at(FAR).await;
            let plan = history.world.read(0, &format!("{move_line} --dry-run")).await["warnings"].to_string();
            assert!(plan.contains("sends only the differences"), "{plan}");
            history.expect(HOME, &format!("{move_line} --extend-to off --yes"), 0).await;
            history.expect_current_at(FAR).await;
            history.pass(A_WHILE).await;
            let state = history.world.state(NEAR).unwrap();
            assert!(state.vm(history.id(DB)).ended_at().is_some() || !state.vm(history.id(DB)).replica().is_some());
            history.end().await;
        })
        .await
    });
}

#[test]
fn old_replica_site_keeps_its_replica_until_the_new_one_has_a_point() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 3], vec![[0, 1], [0, 2]]).with_busy_guests(16), async |history| {
            let db = history.id(DB);
            let is_live = |history: &History| {
                let state = history.world.state(1).unwrap();
                state.vm(db).is_startable() && !state.vm(db).ended_at().is_some()
            };
            let protect = format!("site protect --to {} --yes", cap(2));
            let warnings = history.run_until_success(0, &protect).await["warnings"].to_string();
            assert!(warnings.contains(&format!("db, web will keep replicating to {}", cap(1))), "{warnings}");
            history.world.limit_bandwidth(500);
            history.expect(HOME, &format!("{protect} --move"), 0).await;
            history.pass(A_WHILE).await;
            assert!(history.db_points_at(2).1.is_empty() && is_live(history));
            history.world.net.widen_all();
            history.expect_current_at(2).await;
            history.pass(A_WHILE).await;
            assert!(!is_live(history));
            assert_eq!(history.world.state(2).unwrap().vm(db).replica().unwrap().recovery_points, 6);
            assert_eq!(history.run_until_success(0, &protect).await["warnings"], serde_json::json!([]));
        })
        .await
    });
}

#[test]
fn rule_extends_a_new_vm_but_not_one_whose_third_site_was_turned_off() {
    run_scenario(1, |seed| {
        extended(seed, async |history| {
            history.expect(HOME, "vm set db --extend-to off", 0).await;
            let new = history.hypervisors().create(0, "new", &["vda"], false);
            history.pass(8 * A_WHILE).await;
            let (home, far) = (history.world.state(HOME).unwrap(), history.world.state(FAR).unwrap());
            assert!(far.vm(new).is_startable());
            assert_eq!(home.vm(history.id(DB)).extension().unwrap().cascade.state, CascadeState::Off);
            assert!(far.vm(history.id(DB)).ended_at().is_some() || !far.vm(history.id(DB)).replica().is_some());
            let forwarders = history.hypervisors().hosts[NEAR].root.join("data/forwarders");
            assert!(forwarders.join(new.to_string()).exists() && !forwarders.join(history.id(DB).to_string()).exists());
        })
    });
}

#[test]
fn unpairing_far_and_a_choice_at_home_lift_its_bar() {
    run_scenario(1, |seed| {
        extended(seed, async |history| {
            history.expect(FAR, "failover unplanned db --force --yes --wait", 0).await;
            history.pass(A_WHILE).await;
            for site in [HOME, NEAR] {
                history.expect(site, &format!("peer remove {}", cap(FAR)), 0).await;
            }
            assert!(history.world.state(HOME).unwrap().vm(history.id(DB)).is_locked());
            history.resolve_at(HOME, HOME).await;
            history.pass(A_WHILE).await;
            assert!(!history.world.state(HOME).unwrap().vm(history.id(DB)).is_locked());
        })
    });
}

#[test]
fn old_disk_at_near_does_not_set_far_back_until_an_operator_or_a_new_point_says_so() {
    run_scenario(2, |seed| {
        extended(2 * seed, async move |history| {
            let near = history.world.hosts_of(NEAR)[0];
            let old = history.set_replica_aside(near, DB);
            history.expect_current_at(FAR).await;
            history.lose(HOME).await;
            history.pass(2 * A_WHILE).await;
            let newer = history.newest_root_at(FAR);
            history.put_replica_back(near, DB, &old).await;
            history.pass(4 * A_WHILE).await;
            assert!(history.newest_root_at(FAR) == newer, "Near has set Far back");
            let said = history.world.call(near, "doctor").await.stdout;
            assert!(said.contains("may have older data") && said.contains("landfall vm resync"), "{said}");

            if seed % 2 == 0 {
                history.expect(NEAR, "vm resync db", 0).await;
                history.pass(A_WHILE).await;
                assert_eq!(history.newest_root_at(FAR), history.newest_root_at(NEAR));
            } else {
                history.bring_back(HOME).await;
                history.hypervisors().start(0, history.id(DB)).unwrap();
                history.expect_current_at(FAR).await;
            }
            assert!(history.held_at_far().contains(&newer));
        })
    });
}
