//! Where a new replica goes: a random node among those that can take it, and why each other one was not taken.
//!
//! Hyper-V's broker picks a random node that is up and whose VMMS runs; room at the storage location is added here,
//! because a replica that cannot be stored is no replica.

use landfall_proto::id::{MemberId, NodeName, StorageName, VmId};
use landfall_proto::message::broker::PassedOver;
use landfall_proto::model::DiskSpec;
use landfall_proto::model::Replica;
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};
use landfall_replica::image::tree::size_text;
use rand::Rng;
use rand::SeedableRng;
use rand_chacha::ChaCha20Rng;

use crate::codes;

/// A node's state in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// Its heartbeats arrive.
    Up,
    /// They have stopped.
    Suspect,
    /// It is considered dead.
    Down,
}

/// What is known of one storage location on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Room {
    /// The location.
    pub name: StorageName,
    /// Bytes free beside the reserve for failovers.
    pub free_bytes: u64,
    /// Bytes of them that replicas on their way there may still need: see [`promised_bytes`].
    pub promised_bytes: u64,
    /// The size of the largest file there, if that is known.
    pub largest_file: Option<u64>,
    /// Why nothing can be stored there.
    pub fault: Option<String>,
}

impl Room {
    /// Why no file there can hold a disk of `disk_bytes`, if that is so. A base is as long as its disk and its tables.
    pub fn too_small_for(&self, disk_bytes: u64) -> Option<String> {
        let needed = disk_bytes.saturating_add(disk_bytes / 4096 + (16 << 20));
        let largest = self.largest_file.filter(|largest| *largest < needed)?;
        Some(format!(
            "storage '{}' takes files of up to {}, but a disk needs one of {}, which XFS would take",
            self.name,
            size_text(largest),
            size_text(needed)
        ))
    }
}

/// The size of the largest of `disks`.
pub fn largest_disk<'a>(disks: impl IntoIterator<Item = &'a DiskSpec>) -> u64 {
    disks.into_iter().map(|disk| disk.bytes).max().unwrap_or(0)
}

/// Refuses to give `replica` a disk of `disk_bytes` that one of its hosts cannot store.
pub fn check_growth(replica: &Replica, disk_bytes: u64, candidates: &[Candidate]) -> Result<(), Refusal> {
    let keeps_it = |one: &&Candidate| one.member == replica.receiver() || replica.in_sync.contains(&one.member);
    let has_grown = disk_bytes > largest_disk(&replica.vm.disks);
    candidates.iter().filter(keeps_it).filter(|_| has_grown).try_for_each(|host| {
        let drain = format!("`landfall node drain {}`", host.node);
        let remedy = format!("at the replica's site, put that storage on XFS, or move its replicas elsewhere: {drain}");
        check_storable(host, replica, disk_bytes).map_err(|refusal| refusal.remedy(remedy))
    })
}

/// Refuses a `host` on which `replica` cannot have a disk of `disk_bytes`.
pub fn check_storable(host: &Candidate, replica: &Replica, disk_bytes: u64) -> Result<(), Refusal> {
    let room = host.rooms.iter().find(|room| room.name == replica.storage);
    let Some(why) = room.and_then(|room| room.too_small_for(disk_bytes)) else { return Ok(()) };
    Err(Refusal::new(Class::Refused, codes::DISK_SIZE, format!("on {}, {why}", host.node))
        .field("disk.bytes")
        .remedy("choose another host"))
}

/// A member as placement sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The member.
    pub member: MemberId,
    /// Its name, for the report.
    pub node: NodeName,
    /// Whether it only votes.
    pub witness: bool,
    /// Whether it is up.
    pub state: NodeState,
    /// Whether an administrator has drained it.
    pub drained: bool,
    /// Any other reason why this node gets no new replicas.
    pub kept_out: Option<String>,
    /// Why it is quarantined, if it flaps.
    pub quarantine: Option<String>,
    /// Why its VM service does not run, if it does not.
    pub vm_service_fault: Option<String>,
    /// Its storage locations.
    pub rooms: Vec<Room>,
}

/// What a replica needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacementRequest {
    /// The storage location of the authorization entry.
    pub storage: StorageName,
    /// Bytes of all disks together: what it may grow to.
    pub bytes: u64,
    /// Bytes of the largest of them.
    pub largest_disk: u64,
    /// How much of all that the disks hold, if known.
    pub allocated: Option<u64>,
    /// A node that did not answer the primary, and is not tried again.
    pub except: Option<MemberId>,
    /// Whether a quarantined node is taken if no other will do: acknowledged data matters more than stability.
    pub even_quarantined: bool,
}

/// Room that stays free at a storage location whatever is placed there, for logs and metadata.
pub const RESERVE_BYTES: u64 = 64 * 1024 * 1024;

/// Room to grow that a replica gets beside what its disks hold, at least.
const GROWTH_BYTES: u64 = 1 << 30;

impl PlacementRequest {
    /// What another node needs to keep `replica`, too.
    pub fn of(replica: &Replica, except: Option<MemberId>) -> Self {
        let (bytes, allocated) = size(replica);
        Self {
            storage: replica.storage.clone(),
            bytes,
            largest_disk: largest_disk(&replica.vm.disks),
            allocated,
            except,
            even_quarantined: true,
        }
    }
}

/// What a replica's disks hold; their whole size if that is not known.
pub fn held_bytes(replica: &Replica) -> u64 {
    let (bytes, allocated) = size(replica);
    allocated.map_or(bytes, |held| held.min(bytes))
}

/// The bytes of a replica's disks, and what it takes of them as far as is known.
fn size(replica: &Replica) -> (u64, Option<u64>) {
    let bytes = replica.vm.disks.iter().fold(0_u64, |sum, disk| sum.saturating_add(disk.bytes));
    (bytes, replica.allocated.0)
}

/// Whether a replica's `measured` bytes at its holder differ from the committed size enough to mislead placement, which
/// counts room for half as much again.
pub fn is_outdated(committed: Option<u64>, measured: u64) -> bool {
    let Some(committed) = committed else { return true };
    let margin = committed / 4 + GROWTH_BYTES / 2;
    committed.abs_diff(measured) > margin
}

/// What a disk holds, and half as much again for what the VM writes and for older points.
fn grown(held: u64) -> u64 {
    held.saturating_add(held / 2).saturating_add(GROWTH_BYTES)
}

/// Bytes that are counted for disks of `bytes`, of which `allocated` are in use, but no more than all.
fn counted(bytes: u64, allocated: Option<u64>) -> u64 {
    // What grows with the size: tables, the sums of each point, and the hashes of holes beside scattered data.
    let hashes = bytes / 2000;
    allocated.map_or(bytes, |held| grown(held).saturating_add(hashes).min(bytes))
}

/// Refuses a disk that the storage of no host can hold. Unlike a lack of room, that is not worth another try.
pub fn check_storable_somewhere(candidates: &[Candidate], request: &PlacementRequest) -> Result<(), Refusal> {
    let why_not = |host: &Candidate| {
        let room = host.rooms.iter().find(|room| room.name == request.storage)?;
        Some(format!("on {}, {}", host.node, room.too_small_for(request.largest_disk)?))
    };
    let reasons: Option<Vec<String>> = candidates.iter().filter(|host| !host.witness).map(why_not).collect();
    let Some(reasons) = reasons.filter(|reasons| !reasons.is_empty()) else { return Ok(()) };
    Err(Refusal::new(Class::Refused, codes::DISK_SIZE, format!("no host can take the replica: {}", reasons.join("; ")))
        .field("disk.bytes")
        .remedy("put the storage of the replica's site on XFS, or leave that disk out with --exclude"))
}

/// The refusal if all nodes were passed over.
pub fn no_node(passed_over: &[PassedOver]) -> Refusal {
    Refusal::new(Class::Failed, codes::NO_NODE, format!("no host can take the replica ({})", told(passed_over)))
        .remedy("correct one of these causes, then try again")
}

/// Why each of them was passed over, as one line.
pub fn told(passed_over: &[PassedOver]) -> String {
    let reasons: Vec<String> = passed_over.iter().map(|one| format!("{}: {}", one.node, one.reason)).collect();
    reasons.join("; ")
}

/// The chosen member, and why each other one was passed over, in the order of `candidates`.
///
/// `seed` decides among the nodes that will do: the same seed and candidates give the same node.
pub fn choose(
    candidates: &[Candidate],
    request: &PlacementRequest,
    seed: [u8; 32],
) -> (Option<MemberId>, Vec<PassedOver>) {
    let objections: Vec<Option<String>> = candidates.iter().map(|candidate| objection(candidate, request)).collect();
    let will_do = |quarantined: bool| -> Vec<MemberId> {
        let all = candidates.iter().zip(&objections).filter(|(_, why)| why.is_none());
        all.filter(|(one, _)| one.quarantine.is_some() == quarantined).map(|(one, _)| one.member).collect()
    };
    let fit = Some(will_do(false))
        .filter(|fit| !fit.is_empty() || !request.even_quarantined)
        .unwrap_or_else(|| will_do(true));
    let chosen = match fit.len() {
        0 => None,
        count => Some(fit[ChaCha20Rng::from_seed(seed).random_range(0..count)]),
    };
    let report = candidates
        .iter()
        .zip(objections)
        .filter(|(candidate, _)| Some(candidate.member) != chosen)
        .map(|(candidate, why)| {
            // Name both reasons: the present obstacle, and the one that remains after it.
            let quarantine = candidate.quarantine.as_ref().map(|why| format!("is quarantined: it {why}"));
            let reasons: Vec<String> = why.into_iter().chain(quarantine).collect();
            let reason =
                if reasons.is_empty() { "is suitable, but was not chosen".to_owned() } else { reasons.join(", and ") };
            PassedOver { node: candidate.node.clone(), reason }
        })
        .collect();
    (chosen, report)
}

/// Why `candidate` cannot take a replica, if it cannot.
pub fn objection(candidate: &Candidate, request: &PlacementRequest) -> Option<String> {
    if candidate.witness {
        return Some("is a witness".to_owned());
    }
    if request.except == Some(candidate.member) {
        return Some("did not answer the primary".to_owned());
    }
    match candidate.state {
        NodeState::Up => {}
        _ if planted::is(Bug::PlacedOnDeadNode) => {}
        NodeState::Suspect => return Some("has stopped answering".to_owned()),
        NodeState::Down => return Some("is down".to_owned()),
    }
    if candidate.drained {
        return Some("is drained".to_owned());
    }
    if let Some(why) = &candidate.kept_out {
        return Some(why.clone());
    }
    if let Some(fault) = &candidate.vm_service_fault {
        return Some(format!("VM service {fault}"));
    }
    let Some(room) = candidate.rooms.iter().find(|room| room.name == request.storage) else {
        return Some(format!("has no storage location '{}'", request.storage));
    };
    if let Some(fault) = &room.fault {
        return Some(format!("storage '{}': {fault}", room.name));
    }
    if let Some(why) = room.too_small_for(request.largest_disk) {
        return Some(why);
    }
    let needed = counted(request.bytes, request.allocated).saturating_add(RESERVE_BYTES);
    let Room { name, free_bytes, promised_bytes, .. } = room;
    (free_bytes.saturating_sub(*promised_bytes) < needed).then(|| {
        let promised = match promised_bytes {
            0 => String::new(),
            promised => format!(", {promised} of them reserved for first copies in progress"),
        };
        let held = match request.allocated {
            None => "the disks".to_owned(),
            Some(held) => format!("the disks, which hold {held} of their {} bytes,", request.bytes),
        };
        format!("storage '{name}' has {free_bytes} bytes free for replicas{promised}, but {held} may need {needed}")
    })
}

/// Bytes at the storage location `storage` of `member` that replicas other than `vm`'s may still need there: those that
/// are being filled for the first time or after a loss, and those that are to be copied to it. Each counts as when it
/// was placed, though part of it may be there already: the free room is a hint that is some seconds old.
pub fn promised_bytes<'a>(
    replicas: impl IntoIterator<Item = &'a Replica>,
    vm: VmId,
    member: MemberId,
    storage: &StorageName,
) -> u64 {
    let on_its_way = |replica: &Replica| {
        let filling = replica.receiver() == member && (!replica.acknowledged || replica.seeding == Some(member));
        filling || replica.copying_since(member).is_some()
    };
    replicas
        .into_iter()
        .filter(|replica| replica.vm.id != vm && replica.storage == *storage && on_its_way(replica))
        .map(size)
        .fold(0, |sum, (bytes, allocated)| sum.saturating_add(counted(bytes, allocated)))
}

#[cfg(test)]
pub(crate) use tests::candidate;

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use landfall_proto::id::{Position, UnixMillis};
    use landfall_proto::level::Since;
    use landfall_proto::model::{Handover, Joiner, VmSpec};
    use proptest::prelude::*;

    use super::*;

    /// A member that will do, called `r` and its number.
    pub(crate) fn candidate(id: u64) -> Candidate {
        Candidate {
            member: MemberId::from_number(id),
            node: format!("r{id}").parse().unwrap(),
            witness: false,
            state: NodeState::Up,
            drained: false,
            kept_out: None,
            quarantine: None,
            vm_service_fault: None,
            rooms: vec![Room {
                name: "default".parse().unwrap(),
                free_bytes: 1 << 40,
                promised_bytes: 0,
                largest_file: None,
                fault: None,
            }],
        }
    }

    fn wish() -> PlacementRequest {
        let storage = "default".parse().unwrap();
        PlacementRequest {
            storage,
            bytes: 1 << 30,
            largest_disk: 1 << 30,
            allocated: None,
            except: None,
            even_quarantined: false,
        }
    }

    fn seed(request: u64) -> [u8; 32] {
        *blake3::hash(&request.to_le_bytes()).as_bytes()
    }

    #[test]
    fn each_reason_keeps_a_node_out_and_is_told() {
        let bad: [(&str, Candidate); 9] = [
            ("witness", Candidate { witness: true, ..candidate(2) }),
            ("down", Candidate { state: NodeState::Down, ..candidate(3) }),
            ("stopped answering", Candidate { state: NodeState::Suspect, ..candidate(4) }),
            ("drained", Candidate { drained: true, ..candidate(5) }),
            ("rolled back", Candidate { kept_out: Some("was rolled back".to_owned()), ..candidate(5) }),
            ("VM service", Candidate { vm_service_fault: Some("is stopped".to_owned()), ..candidate(6) }),
            ("no storage location", Candidate { rooms: vec![], ..candidate(7) }),
            ("bytes free", {
                let mut full = candidate(8);
                full.rooms[0].free_bytes = 1 << 30;
                full
            }),
            ("reserved", {
                let mut promised = candidate(9);
                promised.rooms[0].promised_bytes = (1 << 40) - (1 << 30);
                promised
            }),
        ];
        for (word, other) in bad {
            let candidates = [other, candidate(1)];
            for request in 0..50 {
                let (chosen, report) = choose(&candidates, &wish(), seed(request));
                assert_eq!(chosen, Some(candidates[1].member));
                assert!(report[0].reason.contains(word), "{word}: {}", report[0].reason);
            }
        }
    }

    #[test]
    fn a_thin_disk_needs_room_for_what_it_holds_and_for_growing_and_never_more_than_its_size() {
        let thin = |held, free: u64| {
            let mut one = candidate(1);
            one.rooms[0].free_bytes = free;
            objection(&one, &PlacementRequest { bytes: 1 << 40, allocated: held, ..wish() })
        };
        let (held, needed) = (2 << 30, (4 << 30) + (1 << 40) / 2000 + RESERVE_BYTES);
        assert_eq!(thin(Some(held), needed), None);
        let refused = thin(Some(held), needed - 1).unwrap();
        assert!(refused.contains(&format!("hold {held} of their {} bytes", 1_u64 << 40)), "{refused}");
        assert!(refused.ends_with(&format!("may need {needed}")), "{refused}");
        assert!(thin(None, needed).is_some(), "a primary that does not say");
        assert_eq!(thin(Some((1 << 40) - 1), (1 << 40) + RESERVE_BYTES), None);
    }

    #[test]
    fn a_replica_is_measured_anew_in_the_committed_state_before_its_room_to_grow_is_used_up() {
        for committed in [0, 1 << 20, 10 << 30, 1 << 40] {
            let counted = grown(committed);
            assert!(!is_outdated(Some(committed), committed) && is_outdated(Some(committed), counted));
            let at = (committed..counted).step_by(1 << 26).find(|now| is_outdated(Some(committed), *now)).unwrap();
            assert!(at - committed <= (counted - committed) / 2 + (1 << 26), "{committed}: {at} of {counted}");
        }
        assert!(is_outdated(None, 0) && is_outdated(Some(10 << 30), 5 << 30), "one that was never measured, or shrank");
    }

    #[test]
    fn a_quarantined_node_is_taken_for_what_is_there_already_where_no_other_will_do_and_for_nothing_new() {
        let held = Candidate { quarantine: Some("was lost 3 times".to_owned()), ..candidate(2) };
        let even = PlacementRequest { even_quarantined: true, ..wish() };
        for request in 0..50 {
            let both = [held.clone(), candidate(1)];
            for wish in [wish(), even.clone()] {
                let (chosen, report) = choose(&both, &wish, seed(request));
                assert_eq!(chosen, Some(both[1].member));
                assert!(report[0].reason.contains("is quarantined: it was lost 3 times"), "{report:?}");
            }
        }
        let alone = std::slice::from_ref(&held);
        assert_eq!(choose(alone, &wish(), seed(1)).0, None);
        assert_eq!(choose(alone, &even, seed(1)).0, Some(held.member));
        let full = [Candidate { rooms: vec![], ..candidate(1) }, held.clone()];
        assert_eq!(choose(&full, &even, seed(1)).0, Some(held.member));
        // One that has stopped answering too is not free once it answers.
        let (_, report) = choose(&[Candidate { state: NodeState::Suspect, ..held }], &even, seed(1));
        assert_eq!(report[0].reason, "has stopped answering, and is quarantined: it was lost 3 times");
    }

    #[test]
    fn room_is_promised_to_what_is_on_its_way_and_to_nothing_else() {
        let (here, other) = (MemberId::from_number(1), MemberId::from_number(2));
        let storage: StorageName = "default".parse().unwrap();
        let vm = |number: u128| VmId(uuid::Uuid::from_u128(number));
        let replica = |number: u128, holder: MemberId| Replica {
            vm: VmSpec {
                id: vm(number),
                name: "vm".parse().unwrap(),
                disks: ["vda", "vdb"].map(|disk| DiskSpec { target: disk.parse().unwrap(), bytes: 5 }).to_vec(),
                adapters: vec![],
                launch: Default::default(),
            },
            storage: storage.clone(),
            holder,
            in_sync: [holder].into(),
            ..crate::keep::copies::sample()
        };
        let promised = |replica: &Replica| promised_bytes([replica], vm(1), here, &storage);
        assert_eq!(promised(&replica(2, here)), 0, "what was acknowledged has its room");
        let filling = Replica { acknowledged: false, ..replica(2, here) };
        assert_eq!(promised(&filling), 10);
        assert_eq!(promised(&Replica { acknowledged: false, ..replica(1, here) }), 0, "the VM that is placed");
        let mut thin = Replica { acknowledged: false, allocated: Since(Some(1 << 30)), ..replica(2, here) };
        thin.vm.disks[0].bytes = 1 << 40;
        assert_eq!(promised(&thin), (1 << 30) + (1 << 29) + GROWTH_BYTES + (1 << 40) / 2000);
        assert_eq!([&thin, &filling].map(held_bytes), [1 << 30, 10]);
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
    fn a_disk_goes_only_where_one_file_can_hold_it() {
        let mut ext4 = candidate(1);
        ext4.rooms[0].largest_file = Some((16 << 40) - 4096);
        let huge = PlacementRequest { largest_disk: 20 << 40, ..wish() };
        assert!(!check_storable_somewhere(std::slice::from_ref(&ext4), &huge).unwrap_err().is_retryable());
        check_storable_somewhere(&[ext4.clone(), candidate(9)], &huge).unwrap();
        let against = |largest_disk| objection(&ext4, &PlacementRequest { largest_disk, ..wish() });
        assert_eq!(against(15 << 40), None);
        assert!(against(16 << 40).unwrap().contains("up to 16 TiB, but a disk needs one of 16.01 TiB"));
    }

    /// Pearson's statistic for 3,000 placements on four nodes; 16.27 is the 0.1 % point for three degrees of freedom.
    #[test]
    fn placements_are_even_by_chi_square() {
        let candidates: Vec<Candidate> = (1..=4).map(candidate).collect();
        let mut counts: BTreeMap<MemberId, f64> = BTreeMap::new();
        for request in 0..3_000 {
            let (chosen, _) = choose(&candidates, &wish(), seed(request));
            *counts.entry(chosen.unwrap()).or_default() += 1.0;
        }
        let expected = 3_000.0 / 4.0;
        let statistic: f64 = counts.values().map(|seen| (seen - expected).powi(2) / expected).sum();
        assert!(counts.len() == 4 && statistic < 16.27, "{statistic} {counts:?}");
    }

    proptest! {
        #[test]
        fn the_same_seed_chooses_the_same_node_and_everyone_else_is_accounted_for(
            count in 0u64..8, down in any::<u8>(), request in any::<u64>()
        ) {
            let candidates: Vec<Candidate> = (0..count)
                .map(|i| Candidate {
                    state: if down >> i & 1 == 1 { NodeState::Down } else { NodeState::Up },
                    ..candidate(i + 1)
                })
                .collect();
            let first = choose(&candidates, &wish(), seed(request));
            prop_assert_eq!(&first, &choose(&candidates, &wish(), seed(request)));
            let (chosen, report) = first;
            prop_assert_eq!(report.len(), candidates.len() - usize::from(chosen.is_some()));
            prop_assert_eq!(chosen.is_none(), candidates.iter().all(|c| c.state == NodeState::Down));
        }
    }
}
