use std::collections::BTreeMap;

use landfall_proto::id::{Position, UnixMillis};
use landfall_proto::level::Since;
use landfall_proto::model::{Handover, Joiner, VmSpec};
use proptest::prelude::*;

use super::*;

/// Returns an eligible host named `r{id}`.
pub(crate) fn candidate(id: u64) -> Candidate {
    Candidate {
        member: MemberId::from_number(id),
        node: format!("r{id}").parse().unwrap(),
        witness: false,
        state: NodeState::Up,
        drained: false,
        exclusion_reason: None,
        quarantine: None,
        vm_service_fault: None,
        locations: vec![StorageSpace {
            name: "default".parse().unwrap(),
            free_bytes: 1 << 40,
            promised_bytes: 0,
            max_file_size: None,
            limits: Default::default(),
            fault: None,
        }],
    }
}

fn placement_request() -> PlacementRequest {
    let storage = "default".parse().unwrap();
    PlacementRequest {
        storage,
        bytes: 1 << 30,
        largest_disk: 1 << 30,
        allocated: None,
        except: None,
        allow_quarantined: false,
    }
}

fn seed(request: u64) -> [u8; 32] {
    *blake3::hash(&request.to_le_bytes()).as_bytes()
}

#[test]
fn replica_placement_never_chooses_an_ineligible_host_and_reports_why() {
    let bad: [(&str, Candidate); 9] = [
        ("witness", Candidate { witness: true, ..candidate(2) }),
        ("down", Candidate { state: NodeState::Down, ..candidate(3) }),
        ("stopped answering", Candidate { state: NodeState::Suspect, ..candidate(4) }),
        ("drained", Candidate { drained: true, ..candidate(5) }),
        ("rolled back", Candidate { exclusion_reason: Some("was rolled back".to_owned()), ..candidate(5) }),
        ("VM service", Candidate { vm_service_fault: Some("is stopped".to_owned()), ..candidate(6) }),
        ("no storage location", Candidate { locations: vec![], ..candidate(7) }),
        ("free for replicas", {
            let mut full = candidate(8);
            full.locations[0].free_bytes = 1 << 30;
            full
        }),
        ("reserved", {
            let mut promised = candidate(9);
            promised.locations[0].promised_bytes = (1 << 40) - (1 << 30);
            promised
        }),
    ];
    for (word, other) in bad {
        let candidates = [other, candidate(1)];
        for request in 0..50 {
            let (chosen, report) = choose_node(&candidates, &placement_request(), seed(request));
            assert_eq!(chosen, Some(candidates[1].member));
            assert!(report[0].reason.contains(word), "{word}: {}", report[0].reason);
        }
    }
}

#[test]
fn thin_disk_needs_space_for_data_plus_growth_up_to_its_size() {
    let thin = |held, free: u64| {
        let mut one = candidate(1);
        one.locations[0].free_bytes = free;
        rejection_reason(&one, &PlacementRequest { bytes: 1 << 40, allocated: held, ..placement_request() })
    };
    let (held, needed) = (2 << 30, (4 << 30) + (1 << 40) / 2000 + RESERVE_BYTES);
    assert_eq!(thin(Some(held), needed), None);
    let refused = thin(Some(held), needed - 1).unwrap();
    assert!(refused.contains("hold 2.0 GiB of their 1.0 TiB"), "{refused}");
    assert!(refused.ends_with("may need 4.5 GiB"), "{refused}");
    assert!(thin(None, needed).is_some(), "a primary that does not say");
    assert_eq!(thin(Some((1 << 40) - 1), (1 << 40) + RESERVE_BYTES), None);
}

#[test]
fn recorded_replica_size_is_updated_before_space_reserved_for_growth_is_used_up() {
    for committed in [0, 1 << 20, 10 << 30, 1 << 40] {
        let counted = add_growth_allowance(committed);
        assert!(!is_size_outdated(Some(committed), committed) && is_size_outdated(Some(committed), counted));
        let at = (committed..counted).step_by(1 << 26).find(|now| is_size_outdated(Some(committed), *now)).unwrap();
        assert!(at - committed <= (counted - committed) / 2 + (1 << 26), "{committed}: {at} of {counted}");
    }
    assert!(
        is_size_outdated(None, 0) && is_size_outdated(Some(10 << 30), 5 << 30),
        "one that was never measured, or shrank"
    );
}

#[test]
fn replica_placement_uses_quarantined_host_only_as_last_resort_for_existing_replicas() {
    let held = Candidate { quarantine: Some("was lost 3 times".to_owned()), ..candidate(2) };
    let even = PlacementRequest { allow_quarantined: true, ..placement_request() };
    for request in 0..50 {
        let both = [held.clone(), candidate(1)];
        for wish in [placement_request(), even.clone()] {
            let (chosen, report) = choose_node(&both, &wish, seed(request));
            assert_eq!(chosen, Some(both[1].member));
            assert!(report[0].reason.contains("is quarantined because it was lost 3 times"), "{report:?}");
        }
    }
    let alone = std::slice::from_ref(&held);
    assert_eq!(choose_node(alone, &placement_request(), seed(1)).0, None);
    assert_eq!(choose_node(alone, &even, seed(1)).0, Some(held.member));
    let full = [Candidate { locations: vec![], ..candidate(1) }, held.clone()];
    assert_eq!(choose_node(&full, &even, seed(1)).0, Some(held.member));
    // If the host is also unreachable, the reason still mentions the quarantine.
    let (_, report) = choose_node(&[Candidate { state: NodeState::Suspect, ..held }], &even, seed(1));
    assert_eq!(report[0].reason, "has stopped answering, and is quarantined because it was lost 3 times");
}

#[test]
fn disk_space_is_reserved_only_for_replicas_still_being_copied_to_the_host() {
    let (here, other) = (MemberId::from_number(1), MemberId::from_number(2));
    let storage: StorageName = "default".parse().unwrap();
    let vm = |number: u128| VmId(uuid::Uuid::from_u128(number));
    let replica = |number: u128, host: MemberId| Replica {
        vm: VmSpec {
            id: vm(number),
            name: "vm".parse().unwrap(),
            disks: ["vda", "vdb"].map(|disk| DiskSpec { target: disk.parse().unwrap(), bytes: 5 }).to_vec(),
            adapters: vec![],
            launch: Default::default(),
        },
        storage: storage.clone(),
        host,
        in_sync: [host].into(),
        ..crate::replica_host::copies::sample()
    };
    let promised = |replica: &Replica| promised_bytes([replica], vm(1), here, &storage);
    assert_eq!(promised(&replica(2, here)), 0, "what was acknowledged has its room");
    let filling = Replica { acknowledged: false, ..replica(2, here) };
    assert_eq!(promised(&filling), 10);
    assert_eq!(promised(&Replica { acknowledged: false, ..replica(1, here) }), 0, "the VM that is placed");
    let mut thin = Replica { acknowledged: false, allocated: Since(Some(1 << 30)), ..replica(2, here) };
    thin.vm.disks[0].bytes = 1 << 40;
    assert_eq!(promised(&thin), (1 << 30) + (1 << 29) + GROWTH_BYTES + (1 << 40) / 2000);
    assert_eq!([&thin, &filling].map(allocated_bytes), [1 << 30, 10]);
    assert_eq!(promised(&Replica { acknowledged: false, ..replica(2, other) }), 0);
    assert_eq!(promised(&Replica { storage: "fast".parse().unwrap(), ..filling.clone() }), 0);
    assert_eq!(promised(&Replica { seeding: Some(here), ..replica(2, other) }), 10);
    assert_eq!(promised(&Replica { seeding: Some(other), ..filling.clone() }), 0);
    assert_eq!(
        promised(&Replica {
            handover: Some(Handover { to: here, since: UnixMillis(0), begun: Position::default() }),
            ..replica(2, other)
        }),
        10
    );
    let joiner = Some(Joiner { member: here, begun: Position::default() });
    assert_eq!(promised(&Replica { joiner, ..replica(2, other) }), 10);
    let three = [filling, Replica { seeding: Some(here), ..replica(3, other) }, replica(4, here)];
    assert_eq!(promised_bytes(&three, vm(1), here, &storage), 20);
}

#[test]
fn disk_is_placed_only_where_maximum_file_size_allows() {
    let mut ext4 = candidate(1);
    ext4.locations[0].max_file_size = Some((16 << 40) - 4096);
    let huge = PlacementRequest { largest_disk: 20 << 40, ..placement_request() };
    assert!(!check_storable_somewhere(std::slice::from_ref(&ext4), &huge).unwrap_err().is_retryable());
    check_storable_somewhere(&[ext4.clone(), candidate(9)], &huge).unwrap();
    let against = |largest_disk| rejection_reason(&ext4, &PlacementRequest { largest_disk, ..placement_request() });
    assert_eq!(against(15 << 40), None);
    assert!(against(16 << 40).unwrap().contains("up to 15.9 TiB, but a disk needs a file of 16.0 TiB"));
}

/// Pearson's statistic for 3,000 placements on four nodes; 16.27 is the 0.1 % point for three degrees of freedom.
#[test]
fn placement_is_uniform_by_chi_square_test() {
    let candidates: Vec<Candidate> = (1..=4).map(candidate).collect();
    let mut counts: BTreeMap<MemberId, f64> = BTreeMap::new();
    for request in 0..3_000 {
        let (chosen, _) = choose_node(&candidates, &placement_request(), seed(request));
        *counts.entry(chosen.unwrap()).or_default() += 1.0;
    }
    let expected = 3_000.0 / 4.0;
    let statistic: f64 = counts.values().map(|seen| (seen - expected).powi(2) / expected).sum();
    assert!(counts.len() == 4 && statistic < 16.27, "{statistic} {counts:?}");
}

proptest! {
    #[test]
    fn replica_placement_is_deterministic_per_random_seed_and_explains_unchosen_hosts(
        count in 0u64..8, down in any::<u8>(), request in any::<u64>()
    ) {
        let candidates: Vec<Candidate> = (0..count)
            .map(|i| Candidate {
                state: if down >> i & 1 == 1 { NodeState::Down } else { NodeState::Up },
                ..candidate(i + 1)
            })
            .collect();
        let first = choose_node(&candidates, &placement_request(), seed(request));
        prop_assert_eq!(&first, &choose_node(&candidates, &placement_request(), seed(request)));
        let (chosen, report) = first;
        prop_assert_eq!(report.len(), candidates.len() - usize::from(chosen.is_some()));
        prop_assert_eq!(chosen.is_none(), candidates.iter().all(|c| c.state == NodeState::Down));
    }
}
