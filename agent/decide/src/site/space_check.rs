//! Checks whether both sites have enough disk space for a move or failback. The estimates are based on file sizes.

use std::collections::BTreeMap;

use landfall_api::shapes::doctor::Problem;
use landfall_proto::display::format_size;
use landfall_proto::id::{Fqdn, MemberId, VmName};
use landfall_proto::message::space::{DiskLoad, SpaceNeed, VmLoad};
use landfall_proto::model::Action;
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use crate::codes;
use crate::failover::own_disks::FileUsage;
use crate::replica_host::placement::{Candidate, NodeState};

/// Maximum number of file systems listed in one message.
const LISTED_MAX: usize = 12;

/// Returns the host on which to count a VM from the site `from` that has no host yet: the one with the most free space
/// in the VM's storage location. Subtracts the VM's data from that host's entry in `hosts`.
pub fn assume_host(state: &State, from: &Fqdn, load: &VmLoad, hosts: &mut [Candidate]) -> Option<MemberId> {
    let earlier = state.vm(load.vm).permit_for(from).ok()?.storage;
    // As in placement, the site's usual location applies if no host has the earlier one any more.
    let exists = hosts.iter().flat_map(|host| &host.locations).any(|location| location.name == earlier);
    let storage = if exists { earlier } else { state.site().permit(from).ok()?.storage };
    let usable = hosts.iter_mut().filter(|host| host.state == NodeState::Up && !host.drained);
    let (member, location) = usable
        .filter_map(|host| Some((host.member, host.locations.iter_mut().find(|location| location.name == storage)?)))
        .max_by_key(|(member, location)| (location.free_bytes, *member))?;
    location.free_bytes = load.disks.iter().map(|disk| disk.data_bytes).fold(location.free_bytes, u64::saturating_sub);
    Some(member)
}

/// Adjusts `load` for the planned failover of one VM. That does not write the VM's images at its home site, which that
/// site would count.
pub fn omit_home_images(state: &State, load: &mut VmLoad) {
    if !state.vm(load.vm).is_home() {
        load.disks.iter_mut().for_each(|disk| (disk.data_bytes, disk.written_bytes) = (0, 0));
    }
}

/// Merges `needs` into one entry per file system. Permanent needs add up, while temporary ones take the maximum.
pub fn merge_by_file_system(needs: Vec<SpaceNeed>) -> Vec<SpaceNeed> {
    let mut sums = BTreeMap::<_, SpaceNeed>::new();
    for need in needs.into_iter().filter(|need| total_bytes(need) > 0 || need.log_bytes > 0) {
        let empty = SpaceNeed { lasting_bytes: 0, ..need.clone() };
        let sum = sums.entry((need.node, need.file_system)).or_insert(empty);
        sum.available_bytes = sum.available_bytes.min(need.available_bytes);
        sum.lasting_bytes = sum.lasting_bytes.saturating_add(need.lasting_bytes);
        sum.passing_bytes = sum.passing_bytes.max(need.passing_bytes);
        sum.log_bytes = sum.log_bytes.max(need.log_bytes);
    }
    sums.into_values().collect()
}

fn total_bytes(need: &SpaceNeed) -> u64 {
    need.lasting_bytes.saturating_add(need.passing_bytes)
}

/// Describes each file system of `site` that has too little space for `needs`.
pub fn shortages(site: &Fqdn, needs: Vec<SpaceNeed>) -> Vec<String> {
    let describe = |need: &SpaceNeed| {
        // Sanitize the path, because it may come from another site.
        let folder: String = need.folder.chars().filter(|letter| !letter.is_control()).take(200).collect();
        format!(
            "the file system of {folder} on {} at {site} needs up to {}, but has only {} available",
            need.node,
            format_size(total_bytes(need)),
            format_size(need.available_bytes)
        )
    };
    merge_by_file_system(needs).iter().filter(|need| total_bytes(need) > need.available_bytes).map(describe).collect()
}

/// Returns the error that blocks an operation with these `shortages`, or `None` if there are none.
pub fn no_space_error(shortages: &[String]) -> Option<Refusal> {
    let shortage_list = shortages.chunks(LISTED_MAX).next()?.join("; ");
    Some(Refusal::new(Class::Refused, codes::NO_ROOM, format!("not enough disk space for the VMs: {shortage_list}")).remedy(
        "free or add disk space, or move fewer VMs with --except. To start anyway, add --overcommit; replication \
         then waits for free space, and a VM whose images cannot grow runs from its replica's files",
    ))
}

/// Returns the plan warning for a move to `site` if the source site lacks space for the reverse replicas.
pub fn no_reverse_replicas_note(site: &Fqdn, shortages: &[String]) -> Option<String> {
    Some(format!(
        "The VMs cannot replicate back: {}. Their recovery points are stored at {site} instead, until you run {}.",
        shortages.chunks(LISTED_MAX).next()?.join("; "),
        Action::SiteFailback.bare()
    ))
}

/// A VM that can only fail back through a replica at its home site.
pub struct ReplicaFailback {
    /// The VM's name.
    pub name: VmName,
    /// Why the VM cannot fail back directly into its own images.
    pub why: String,
    /// The disk space that the replica needs.
    pub needs: Vec<SpaceNeed>,
}

/// Returns a `doctor` warning if `site` lacks the space for the replicas that `vms` need to fail back.
pub fn failback_space_finding(site: &Fqdn, vms: &[ReplicaFailback]) -> Option<Problem> {
    let shortages = shortages(site, vms.iter().flat_map(|vm| vm.needs.clone()).collect());
    let shortage_list = shortages.chunks(LISTED_MAX).next()?.join("; ");
    let ReplicaFailback { name, why, .. } = vms.first()?;
    let others = if vms.len() > 1 { format!(" ({} more VMs also need one)", vms.len() - 1) } else { String::new() };
    Some(Problem::warning(
        codes::NO_WAY_HOME,
        site.to_string(),
        format!(
            "VMs could not fail back after a failover: {shortage_list}. {name} needs a replica at this site to fail \
             back, because {why}{others}"
        ),
        "add that much disk space to this site's replica storage (`[[storage]]` in each host's configuration \
             file)",
    ))
}

/// Returns the maximum growth of the old image `file` when it receives the writes made during an outage.
pub fn max_image_growth(load: &DiskLoad, file: &FileUsage) -> u64 {
    let unallocated = load.data_bytes.saturating_sub(file.allocated_bytes);
    if file.keeps_old_data {
        load.written_bytes
    } else {
        load.written_bytes.min(unallocated.saturating_add(file.shared_bytes))
    }
}

/// Returns a plan warning if `site` may lack the space to log a failback round.
pub fn log_space_warning(site: &Fqdn, needs: &[SpaceNeed]) -> Option<String> {
    let logs = needs.iter().map(|need| SpaceNeed { passing_bytes: need.log_bytes, ..need.clone() });
    let shortage =
        shortages(site, logs.collect()).into_iter().next().filter(|_| needs.iter().any(|need| need.log_bytes > 0))?;
    Some(format!(
        "There may not be enough disk space to stage the changes: {shortage}. The failback then needs \
         --in-place, which leaves each VM without a usable copy at its primary site until its disks are written."
    ))
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::VmId;
    use landfall_proto::model::{DiskSpec, Found, StorageStep};

    use super::*;
    use crate::replica_host::placement::StorageSpace;
    use crate::vms::two_sites_tests::{Sites, VM, commit, name};

    fn host(number: u64, free_gibibytes: &[(&str, u64)]) -> Candidate {
        let location = |(location, gibibytes): &(&str, u64)| StorageSpace {
            name: name(location),
            free_bytes: gibibytes << 30,
            promised_bytes: 0,
            max_file_size: None,
            limits: Default::default(),
            fault: None,
        };
        Candidate {
            member: MemberId::from_number(number),
            node: name(&format!("r{number}")),
            witness: false,
            state: NodeState::Up,
            drained: false,
            exclusion_reason: None,
            quarantine: None,
            vm_service_fault: None,
            locations: free_gibibytes.iter().map(location).collect(),
        }
    }

    #[test]
    fn space_check_counts_a_relocated_replica_against_its_new_storage_location() {
        let [_, mut state] = Sites::new().states;
        state.cluster.level = landfall_proto::level::Level::OWN;
        for step in [StorageStep::Request(name("large")), StorageStep::Arrived(Found::FOUNDER, name("large"))] {
            commit(&mut state, step.command(VM)).unwrap();
        }
        let assumed = |hosts: &mut [Candidate], vm: VmId| {
            let disk = DiskSpec { target: name("vda"), bytes: 30 << 30 };
            let disks = vec![DiskLoad { disk, data_bytes: 30 << 30, written_bytes: 0 }];
            let load = VmLoad { vm, disks, in_rounds: false, unsent_bytes: Default::default() };
            assume_host(&state, &name("home.test"), &load, hosts)
        };
        let mut hosts = [host(1, &[("default", 90), ("large", 40)]), host(2, &[("default", 10), ("large", 50)])];
        let [first, second] = [1, 2].map(|number| Some(MemberId::from_number(number)));
        assert_eq!(assumed(&mut hosts, VM), second);
        assert_eq!(assumed(&mut hosts, VM), first, "the earlier VM has used the space");
        assert_eq!(assumed(&mut hosts, VmId(uuid::Uuid::nil())), first);
        assert_eq!(assumed(&mut [host(1, &[("default", 90)])], VM), first, "the location was removed");
    }

    #[test]
    fn space_check_sums_permanent_needs_per_file_system_and_counts_temporary_needs_once() {
        let need = |node: &str, file_system, gibibytes: u64| SpaceNeed {
            log_bytes: 0,
            node: node.parse().unwrap(),
            file_system,
            folder: "/pool".to_owned(),
            available_bytes: 40 << 30,
            lasting_bytes: gibibytes << 30,
            passing_bytes: 10 << 30,
        };
        let site = "home.example.com".parse().unwrap();
        let mut needs = vec![need("p1", 1, 15), need("p1", 1, 15), need("p1", 2, 30), need("p2", 1, 30)];
        assert_eq!(no_space_error(&shortages(&site, needs.clone())), None);
        needs.push(need("p1", 1, 1));
        assert_eq!(
            shortages(&site, needs),
            [
                "the file system of /pool on p1 at home.example.com needs up to 41.0 GiB, but has only 40.0 GiB available"
            ]
        );
    }
}
