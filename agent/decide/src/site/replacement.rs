//! Explains how to move VMs from a replica site that is still in service to the site that replaces it.
//!
//! `site protect --to` does not move such VMs itself, because they have no new recovery points during the move.

use std::collections::BTreeMap;

use landfall_proto::id::Fqdn;
use landfall_proto::model::Primary;

use super::summarize_names;
use crate::operations::causes::format_seconds;
use crate::replica_host::quota::format_size;

/// The bandwidth that illustrates a duration if the site has no limit, in kbit/s.
const EXAMPLE_KBIT: u64 = 100_000;

/// A VM that keeps replicating to its present site.
#[derive(Clone, Debug)]
pub struct StayingVm<'a> {
    /// The VM's replication record.
    pub primary: &'a Primary,
    /// The size of its replicated disks.
    pub bytes: u64,
    /// Whether `vm enable` needs `--untracked` for it.
    pub is_untracked: bool,
    /// Whether `vm enable` needs `--decrypted` for it.
    pub is_encrypted: bool,
}

impl StayingVm<'_> {
    /// Returns the commands that move the VM to `to` with its present options.
    fn commands(&self, to: &Fqdn) -> String {
        let Primary { vm, frequency, recovery_points, excluded, .. } = self.primary;
        // `--untracked` sets the only interval that it allows.
        let interval = match self.is_untracked {
            true => "--untracked".to_owned(),
            false => format!("--frequency {}", u32::from(*frequency)),
        };
        let mut options = vec![interval, format!("--recovery-points {recovery_points}")];
        options.extend(excluded.iter().map(|disk| format!("--exclude {disk}")));
        options.extend(self.is_encrypted.then(|| "--decrypted".to_owned()));
        // The protection rule skips a disabled VM, so repeating `site protect` would not enable it again.
        format!("`landfall vm disable {0}`, then `landfall vm enable {0} --to {to} {1}`", vm.id, options.join(" "))
    }
}

/// Returns a warning for each site that `vms` stay with, followed by the commands that move each VM to `to`.
/// `limit_kbit` is the site's bandwidth limit.
pub fn warnings(vms: &[StayingVm<'_>], to: &Fqdn, limit_kbit: Option<u64>) -> Vec<String> {
    let kbit = limit_kbit.filter(|kbit| *kbit > 0).unwrap_or(EXAMPLE_KBIT);
    let transfer = |bytes: u64| {
        let time = format_seconds(bytes.div_ceil(kbit.saturating_mul(125)));
        format!("up to {}, or {time} at {} Mbit/s", format_size(bytes), kbit as f64 / 1000.0)
    };
    let mut by_site = BTreeMap::<&Fqdn, Vec<&StayingVm<'_>>>::new();
    vms.iter().for_each(|vm| by_site.entry(&vm.primary.to).or_default().push(vm));
    let mut warnings = Vec::new();
    for (old, mut vms) in by_site {
        vms.sort_by_key(|vm| vm.primary.vm.name.clone());
        let names: Vec<String> = vms.iter().map(|vm| vm.primary.vm.name.to_string()).collect();
        let bytes = vms.iter().map(|vm| vm.bytes).fold(0, u64::saturating_add);
        warnings.push(format!(
            "{} will keep replicating to {old}, not to {to}. A VM that you move has no new recovery points, and \
             cannot fail over, until its initial replication to {to} is complete (in total {})",
            summarize_names(&names),
            transfer(bytes)
        ));
        for (name, vm) in names.iter().zip(vms) {
            warnings.push(format!("to move {name} ({}), run {}", transfer(vm.bytes), vm.commands(to)));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vms::two_sites_tests::{Sites, VM, name};

    #[test]
    fn advice_for_replacing_the_replica_site_keeps_vm_options_and_estimates_transfer_time() {
        let sites = Sites::new();
        let mut primary = sites.states[0].vm(VM).primary.unwrap().clone();
        (primary.recovery_points, primary.excluded) = (6, vec![name("vdb")]);
        let vm = StayingVm { primary: &primary, bytes: 1 << 30, is_untracked: false, is_encrypted: true };
        let lines = warnings(&[vm], &name("third.test"), Some(2_500));
        assert!(lines[0].starts_with("web will keep replicating to away.test, not to third.test"), "{lines:?}");
        assert!(lines[0].contains("up to 1.0 GiB, or 58 min at 2.5 Mbit/s"), "{lines:?}");
        let enable =
            format!("enable {VM} --to third.test --frequency 30 --recovery-points 6 --exclude vdb --decrypted`");
        assert!(lines[1].ends_with(&enable), "{lines:?}");
    }
}
