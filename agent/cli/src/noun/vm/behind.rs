//! The option `--behind` of `vm restore` and `vm resync`: selects the VMs that wait because they are older than their
//! replicas.

use landfall_api::shapes::vm::{VmRole, VmSelector, VmStatus};
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::session::{EarlyExit, Session};

/// A VM that waits for an operator.
pub(super) struct WaitingVm {
    pub vm: VmSelector,
    name: String,
    /// The recovery point that has the newer data.
    pub point: u64,
}

impl WaitingVm {
    /// Adds a failure to `errors`, so that one VM does not hold up the others. Fails only if the command must end now.
    pub(super) fn collect_errors<T>(
        &self,
        result: Result<T, EarlyExit>,
        errors: &mut Vec<Refusal>,
    ) -> Result<Option<T>, EarlyExit> {
        let Err(EarlyExit::Failed(failed)) = result else { return result.map(Some) };
        let with_name = |error: Refusal| Refusal { message: format!("{}: {}", self.name, error.message), ..error };
        errors.extend(failed.into_iter().map(with_name));
        Ok(None)
    }
}

/// Returns the waiting VMs in boot order. Fails if there are none.
pub(super) async fn find(session: &Session<'_>) -> Result<Vec<WaitingVm>, Refusal> {
    let mut vms: Vec<VmStatus> = session.fetch("/v1/vms").await?;
    vms.sort_by_key(|vm| vm.order);
    let waiting = |vm: VmStatus| {
        let detail = vm.health_details.iter().find(|detail| detail.code == codes::BEHIND_REPLICA)?;
        let point = detail.command.split_once(" --point ")?.1.parse().ok()?;
        Some(WaitingVm { vm: vm.uuid.into(), name: vm.name, point })
    };
    let found: Vec<WaitingVm> = vms.into_iter().filter(|vm| vm.role == VmRole::Primary).filter_map(waiting).collect();
    if found.is_empty() {
        return Err(Refusal::new(
            Class::NotFound,
            codes::NOT_FOUND,
            "no VM of this site is known to be behind its replica",
        )
        .field("behind")
        .remedy("run this command at the VMs' primary site, once `landfall doctor` there reports them"));
    }
    Ok(found)
}

/// Fails with the collected `errors`, if there are any.
pub(super) fn conclude(errors: Vec<Refusal>) -> Result<(), EarlyExit> {
    if errors.is_empty() { Ok(()) } else { Err(errors.into()) }
}
