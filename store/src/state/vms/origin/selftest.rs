//! The rules for the temporary VM of `landfall site selftest`, which the prefix of its UUID identifies.
//!
//! The VM is replicated and moved like any other. But its data is worthless, so nothing of it is retained, and its runs
//! yield to all others, which are called *real* here.

use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::{DiskSpec, SiteRun, VmSpec};
use landfall_proto::planted::{self, Bug};
use landfall_proto::selftest::{SELFTEST_BYTES_MAX, SELFTEST_DAY_DIVISOR, is_selftest, selftest_id};
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::state::cluster::Entry;
use crate::state::introduced;
use crate::state::vms::facts::Lifetime;
use crate::state::vms::record::{VmEditor, VmRecord, VmRecords};

/// The lifetime of a self-test VM in minutes, for messages.
const LIFETIME_MINUTES: u64 = 24 * 60 / SELFTEST_DAY_DIVISOR;

impl VmRecord<'_> {
    /// Fails if the VM is a self-test VM and `disks` exceed the limit for one.
    pub fn check_selftest_size(self, disks: &[DiskSpec]) -> Result<(), Refusal> {
        let bytes = disks.iter().fold(0u64, |sum, disk| sum.saturating_add(disk.bytes));
        if !self.is_selftest() || bytes <= SELFTEST_BYTES_MAX {
            return Ok(());
        }
        let remedy = format!(
            "the disks of a self-test's VM have at most {} MiB in total; if this is another VM, give it a new UUID",
            SELFTEST_BYTES_MAX >> 20
        );
        Err(Refusal::invalid("disk.bytes", &bytes.to_string(), &remedy))
    }

    /// Returns true if the rules for self-tests apply to the VM. Older hosts would treat it as an ordinary VM.
    pub(crate) fn is_selftest(self) -> bool {
        self.site.level >= introduced::SELFTESTS && is_selftest(self.id)
    }
}

impl<'a> VmRecords<'a> {
    /// Returns the self-test VMs that this site sends or receives.
    pub fn selftests(self) -> impl Iterator<Item = VmId> {
        let ids = || selftest_id(0)..=selftest_id(u32::MAX);
        let sent = self.vms.primaries.range(ids()).map(|(vm, _)| *vm);
        sent.chain(self.vms.replicas.range(ids()).map(|(vm, _)| *vm)).filter(move |vm| self.vm(*vm).is_selftest())
    }

    /// Returns true if `run` belongs to a self-test.
    pub fn is_selftest_run(self, run: &SiteRun) -> bool {
        // A self-test's run has one row, so there is no need to search the rows of a large run.
        run.vms.first().is_some_and(|row| self.vm(row.vm).is_selftest())
    }

    /// Returns the unfinished runs, except those of self-tests.
    pub fn active_real_runs(self) -> impl Iterator<Item = (u64, &'a SiteRun)> {
        self.runs.active().filter(move |(_, run)| !self.is_selftest_run(run))
    }

    /// Returns the runs with `peer`, newest first, except those of self-tests.
    pub fn real_runs_with(self, peer: &Fqdn) -> impl Iterator<Item = (u64, &'a SiteRun)> + use<'a> {
        self.runs.runs_with(peer).filter(move |(_, run)| !self.is_selftest_run(run))
    }

    /// Fails if `vms`, the VMs of a run, include a self-test VM and any other.
    pub fn refuse_mixed_selftest(self, vms: &[VmId]) -> Result<(), Refusal> {
        let selftest = vms.iter().find(|vm| self.vm(**vm).is_selftest());
        let Some(selftest) = selftest.filter(|selftest| vms.iter().any(|vm| vm != *selftest)) else { return Ok(()) };
        let remedy = "a self-test's VM cannot share an operation with other VMs; name it alone, or omit it";
        Err(Refusal::invalid("vm", &selftest.to_string(), remedy))
    }

    /// Fails if `run` has a self-test VM and may not begin now.
    pub fn check_selftest_run(self, run: &SiteRun) -> Result<(), Refusal> {
        let vms: Vec<VmId> = run.vms.iter().map(|row| row.vm).collect();
        self.refuse_mixed_selftest(&vms)?;
        if !self.is_selftest_run(run) {
            return Ok(());
        }
        // A restore has its own checks for an earlier run of the same VM, which it may supersede.
        let has_same_vm = |other: &SiteRun| {
            !run.goal.is_restore() && other.vms.iter().any(|row| vms.contains(&row.vm) && !row.progress.step.is_over())
        };
        let blocker =
            self.active_real_runs().next().or_else(|| self.runs.active().find(|(_, other)| has_same_vm(other)));
        let Some((number, other)) = blocker else { return Ok(()) };
        let here = self.site.name();
        let message = format!(
            "the self-test cannot continue while a {} (run {number}) is in progress at {here}",
            other.goal.word()
        );
        Err(Refusal::new(Class::Refused, codes::SITE_RUN, message)
            .remedy(format!("repeat the self-test once `landfall site status` at {here} shows that the run has ended")))
    }

    /// Returns true if `run` belongs to a self-test, and therefore blocks no other run.
    pub(crate) fn yields_to_real_runs(self, run: &SiteRun) -> bool {
        self.is_selftest_run(run) && !planted::is(Bug::SelftestBlocksRun)
    }

    /// Fails if `vm` is a self-test VM that the site `primary` may not place here.
    pub(crate) fn check_selftest_placement(self, entry: Entry, vm: &VmSpec, primary: &Fqdn) -> Result<(), Refusal> {
        self.vm(vm.id).check_selftest_size(&vm.disks)?;
        if !self.vm(vm.id).is_selftest() || self.vm(vm.id).peer() == Some(primary) {
            return Ok(());
        }
        // These errors are shown at the primary site, so they name this site.
        let here = self.site.name();
        // Otherwise a sender that has not learned of the end would place the VM again, with a new lifetime.
        if self.vms.disable_notices.contains(&(vm.id, primary.clone())) {
            let message = format!("{here} has ended the self-test with {}", vm.name);
            return Err(Refusal::new(Class::Refused, codes::SELFTEST_ENDED, message)
                .field("vm")
                .remedy(format!("run `landfall site selftest --clean` at {primary}")));
        }
        let mut others = self.selftests().map(|id| self.vm(id));
        let Some(other) = others.find(|other| other.peer() == Some(primary) && !other.is_home()) else { return Ok(()) };
        let created_at = other.replica().map(|row| row.created_at).or(other.primary().map(|row| row.created_at));
        let age_minutes = entry.wall.0.saturating_sub(created_at.unwrap_or(entry.wall).0) / 60_000;
        let message = format!(
            "{here} still has the VM of another self-test of {primary}, and deletes it within {} min",
            LIFETIME_MINUTES.saturating_sub(age_minutes).max(1)
        );
        Err(Refusal::new(Class::Refused, codes::SELFTEST_EXISTS, message).field("vm").remedy(format!(
            "if that self-test is no longer running, run `landfall site selftest --clean` on its host, or `landfall vm \
             disable {}` at {here}",
            other.id
        )))
    }
}

impl VmEditor<'_> {
    /// Aborts the runs of all self-tests at any step, if `by`, which is about to begin, is a real run.
    pub(crate) fn abort_selftest_runs(&mut self, by: &SiteRun) {
        if self.vm_records().is_selftest_run(by) {
            return;
        }
        let runs = self.runs.active().filter(|(_, run)| self.vm_records().is_selftest_run(run));
        for number in runs.map(|(number, _)| number).collect::<Vec<_>>() {
            let message =
                format!("the self-test was aborted because a {} began at {}", by.goal.word(), self.site.name());
            let why = Refusal::new(Class::Refused, codes::SITE_RUN, message)
                .remedy("repeat the self-test once `landfall site status` shows that the operation has ended");
            self.abort_run(number, Some(&why));
        }
    }

    /// Ends the self-test of `vm` in any phase, and queues a notice for the other site.
    pub(crate) fn disable_selftest(&mut self, vm: VmId) {
        let record = self.vm(vm);
        if let Some((spec, peer)) = record.spec().cloned().zip(record.peer().cloned()) {
            self.queue_disable_notice(&spec, &peer);
        }
        self.delete_selftest(vm);
    }

    /// Aborts the runs of the self-test VM `vm`, and deletes all its rows. Each host then deletes what it has of the VM.
    ///
    /// The ended runs remain, because their numbers must not be used again.
    pub(crate) fn delete_selftest(&mut self, vm: VmId) {
        let runs = self.runs.active().filter(|(_, run)| run.row(vm).is_some());
        for number in runs.map(|(number, _)| number).collect::<Vec<_>>() {
            self.abort_run(number, None);
        }
        self.vms.forget_where(vm, |lifetime| lifetime != Lifetime::OtherSite);
        self.break_forwarded_history(vm, 0);
        self.forget_unreplicated_changes(self.entry.at);
    }
}
