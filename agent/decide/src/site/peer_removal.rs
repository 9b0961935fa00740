//! Decides what belongs to a site that is being removed, whether it may be deleted, and what to say about the rest.

use landfall_api::shapes::doctor::Problem;
use landfall_proto::id::{Fqdn, UnixMillis};
use landfall_proto::model::Replica;
use landfall_proto::replica_record::{FoundFolder, Standing};
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use super::summarize_names;
use crate::codes;
use crate::replica_host::reported_restores::refuse_removal;

/// Returns the replicas whose primary site is `site`.
pub fn replicas_from<'a>(state: &'a State, site: &'a Fqdn) -> impl Iterator<Item = &'a Replica> {
    state.vms.replicas.values().filter(move |replica| replica.primary == *site)
}

/// Returns true if `folder` records that it came from `site`, and its VM has not passed to this site or to another.
pub fn is_left_by(state: &State, folder: &FoundFolder, site: &Fqdn) -> bool {
    let vm = state.vm(folder.vm);
    let is_local = folder.standing == Standing::Local || vm.is_home() || vm.primary().is_some();
    folder.home.as_ref() == Some(site) && !is_local && vm.peer().is_none_or(|peer| peer == site)
}

/// Fails if any replica from `site` must stay, so that a refused removal changes nothing.
pub fn check_removable(state: &State, site: &Fqdn, now: UnixMillis, day_ms: u64) -> Result<(), Refusal> {
    let refuse = |code: &'static str, message: String| {
        let remedy = "run `landfall site status` to see the next step, and repeat the command afterwards";
        Err(Refusal::new(Class::Refused, code, format!("cannot remove {site}: {message}")).remedy(remedy))
    };
    let failed_over = replicas_from(state, site).filter(|replica| state.vm(replica.vm.id).is_failed_over());
    let moved = state.vms.primaries.values().filter(|primary| state.vm(primary.vm.id).home() == Some(site));
    let here = failed_over.map(|replica| &replica.vm).chain(moved.map(|primary| &primary.vm));
    let here: Vec<String> = here.map(|vm| vm.name.to_string()).collect();
    if !here.is_empty() {
        return refuse(codes::FAILED_OVER, format!("its VMs are failed over to this site: {}", summarize_names(&here)));
    }
    if let Some(own) = replicas_from(state, site).find(|replica| state.vm(replica.vm.id).is_home()) {
        return refuse(codes::FAILED_OVER, format!("{}, a VM of this site, is failed over there", own.vm.name));
    }
    if let Some((id, run)) = state.vm_records().active_real_runs().find(|(_, run)| run.peer == *site) {
        return refuse(codes::SITE_RUN, format!("a {} with that site is under way (run {id})", run.goal.word()));
    }
    replicas_from(state, site).try_for_each(|replica| refuse_removal(state, replica.vm.id, now, day_ms))
}

/// Describes the points of `replica` that its primary site could not delete, if there are any.
pub fn held_points(state: &State, replica: &Replica, now: UnixMillis) -> Option<String> {
    let vm = state.vm(replica.vm.id);
    let labelled = vm.labels(now).map(|label| format!("point {} (labelled)", label.point.sequence));
    let replaced = vm.replaced_holds(now).into_iter().map(|(point, _)| format!("point {point} (held)"));
    let kept = vm.kept_points().count();
    let kept = (kept > 0).then(|| format!("daily or weekly points ({kept})"));
    let all: Vec<String> = labelled.chain(replaced).chain(kept).collect();
    (!all.is_empty()).then(|| format!("{}: {}", replica.vm.name, all.join(", ")))
}

/// Returns one problem for each unpaired site whose replicas are all that is left of it.
pub fn findings(state: &State) -> Vec<Problem> {
    let finding = |site: &Fqdn| {
        let vms = Vec::from_iter(replicas_from(state, site).map(|replica| state.vm(replica.vm.id)));
        // After a disaster, these replicas are what remains of the VMs, and each VM has its own next step.
        let is_needed = vms.iter().any(|vm| vm.is_failed_over() || vm.is_home() || vm.imported().is_some());
        if is_needed || state.vms.primaries.values().any(|primary| primary.to == *site) {
            return None;
        }
        let mut names = Vec::from_iter(replicas_from(state, site).map(|replica| replica.vm.name.to_string()));
        names.sort_unstable();
        let message = format!("the site is no longer paired, but its replicas remain: {}", summarize_names(&names));
        let remedy = format!(
            "to pair the sites again, run `landfall peer invite` and accept its code at the other site; if nobody \
             will ever need these VMs from here, run `landfall peer remove {site} --delete-replicas`"
        );
        let problem = Problem::critical(codes::REPLICAS_UNPAIRED, site, message, remedy).with_peer(site);
        Some(Problem { vms: vms.iter().map(|vm| vm.id).collect(), ..problem })
    };
    let sites = state.vm_records().known_sites().into_iter();
    sites.filter(|site| !state.peers.contains(site)).filter_map(finding).collect()
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::{Epoch, VmId};
    use landfall_proto::model::Command;

    use super::*;
    use crate::vms::two_sites_tests::{Sites, VM, commit, name};

    const OTHER_VM: VmId = VmId(uuid::Uuid::from_u128(8));

    fn folder(vm: VmId, home: Option<&str>, standing: Standing) -> FoundFolder {
        FoundFolder {
            vm,
            name: Some(name("web")),
            storage: name("default"),
            path: String::new(),
            installation: None,
            home: home.map(name),
            standing,
            epoch: Epoch::default(),
            newest: Ok((1, UnixMillis(1))),
            has_images: false,
        }
    }

    #[test]
    fn folder_belongs_to_a_site_only_if_it_says_so_and_nobody_else_has_the_vm() {
        let [home, away] = Sites::new().states;
        let is_of_shop = |state: &State, folder: FoundFolder| is_left_by(state, &folder, &name("shop.test"));
        assert!(is_of_shop(&away, folder(OTHER_VM, Some("shop.test"), Standing::Ended)));
        assert!(!is_of_shop(&away, folder(OTHER_VM, Some("home.test"), Standing::Ended)));
        assert!(!is_of_shop(&away, folder(OTHER_VM, None, Standing::Ended)));
        assert!(!is_of_shop(&away, folder(OTHER_VM, Some("shop.test"), Standing::Local)), "it was adopted");
        assert!(!is_of_shop(&away, folder(VM, Some("shop.test"), Standing::Moved)), "another site sends it now");
        assert!(!is_of_shop(&home, folder(VM, Some("shop.test"), Standing::Ended)), "it is this site's own VM");
    }

    #[test]
    fn unpaired_site_has_one_finding_for_all_its_replicas() {
        let [_, mut away] = Sites::new().and(OTHER_VM, "db").states;
        assert!(findings(&away).is_empty());
        commit(&mut away, Command::Unpair(name("home.test"))).unwrap();
        let found = findings(&away);
        assert!(matches!(&found[..], [one] if one.message.ends_with("db, web") && one.vms.len() == 2), "{found:?}");
    }
}
