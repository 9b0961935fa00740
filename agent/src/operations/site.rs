//! Implements the local API's [`SiteOperations`].

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use landfall_api::shapes::event::{MonthQuery, MonthReport};
use landfall_api::shapes::failover::{
    BranchExport, BranchExported, BranchStatus, FailbackAllow, FailbackAllowed, LostHost, Restart, RestartedVm,
};
use landfall_api::shapes::notice::{DeliveryReport, DeliveryStatus, HeartbeatDue};
use landfall_api::shapes::peer::{PeerLevel, PeerPurge, PeerPurged};
use landfall_api::shapes::point::{
    JournalQuery, JournalStatus, PointChoice, PointCreate, PointHolds, PointRemove, PointStatus, PointsRemoved,
    RestoreAs, RestoredAs, VmExports, VmRestore, VmUnbar, VmUnbarred,
};
use landfall_api::shapes::run::{
    ConnectionRequest, ConnectionStatus, RunRequest, SiteAdopt, SiteAdopted, SiteResolve, SiteResolved, SiteStart,
    SiteStarted,
};
use landfall_api::shapes::run::{RunCancel, RunReport, RunSelector, RunStatus, RunSummary};
use landfall_api::shapes::settings::{RetentionLoss, RetentionPreview, SettingDeclaration};
use landfall_api::shapes::site::{
    BootSet, EstimateRequest, GuestFiles, GuestStatus, HistorySample, PointFiles, Screenshot, SiteEstimate,
    SiteOperations, SiteProtect, SiteProtected, SiteStatus, VmBoot,
};
use landfall_api::shapes::storage::{
    StorageImport, StorageImported, StorageRebuild, StorageRebuilt, StorageRemoved, VmStorageMove, VmStorageMoved,
};
use landfall_api::shapes::storage::{StoragePurge, StorageSpace};
use landfall_api::shapes::third_site::{ReplicaSites, VmExtend, VmExtended, VmHops};
use landfall_api::shapes::vm::{DiskSelection, VmAcknowledged, VmDetail, VmPause, VmSelector, VmSummary};
use landfall_api::shapes::{Caller, WaitSeconds, point::RestoreStart, run::FailbackStart};
use landfall_proto::id::Fqdn;
use landfall_proto::message::site::{FilesRequest, GuestSigns, MemberAnswer, MemberRequest};
use landfall_proto::model::{RunChoices, SiteChange};
use landfall_proto::{Class, Refusal};
use landfall_vm::launching::Starter;

use super::run_findings::{findings_for, has_result, record_run_findings};
use super::storage;
use crate::decide::operations::setting_declarations;
use crate::decide::site::report::Report;
use crate::decide::site::run_view;
use crate::decide::vms::verb::no_failover_error;
use crate::failover::test_vm_id;
use crate::node::network::answers::unexpected_response_error;
use crate::site::protection::vm_profiles;
use crate::site::report::{free_space, runs};
use crate::site::run::screenshots;
use crate::site::{ask_node, commands};
use crate::vms::actions::points::with_point;
use crate::vms::actions::{replication_control, restore_as, rewind_points, storage_move};
use crate::vms::census::{member_name, resolve};
use crate::vms::status::{history, hops, summaries};
use crate::{Agent, codes, site};

/// Timeout for a request to another host.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

#[async_trait]
impl SiteOperations for Agent {
    async fn site_overview(&self) -> Result<SiteStatus, Refusal> {
        Box::pin(super::doctor::site_status(&self.context()?)).await
    }

    async fn vm_summaries(&self) -> Result<Vec<VmSummary>, Refusal> {
        Ok(summaries::list(&self.context()?).await.0)
    }

    async fn vm_hops(&self) -> Result<Vec<VmHops>, Refusal> {
        Ok(hops::list(&self.context()?).await)
    }

    async fn storage_space(&self) -> Result<Vec<StorageSpace>, Refusal> {
        Ok(free_space::list(&self.context()?).await)
    }

    async fn settings_declarations(&self) -> Result<Vec<SettingDeclaration>, Refusal> {
        Ok(setting_declarations::describe_all())
    }

    async fn run_list(&self) -> Result<Vec<RunSummary>, Refusal> {
        Ok(runs::list(&self.context()?))
    }

    async fn delivery_status(&self) -> Result<DeliveryStatus, Refusal> {
        Ok(super::alerts::delivery_status(&self.context()?))
    }

    async fn delivery_report(&self, report: DeliveryReport) -> Result<HeartbeatDue, Refusal> {
        super::alerts::record_deliveries(&self.context()?, report).await
    }

    async fn site_adopt(&self, request: SiteAdopt) -> Result<SiteAdopted, Refusal> {
        site::protection::adoption::adopt(&self.context()?, request).await
    }

    async fn site_start(&self, request: SiteStart) -> Result<SiteStarted, Refusal> {
        Box::pin(site::left_off::start(&self.context()?, request)).await
    }

    async fn site_resolve(&self, request: SiteResolve) -> Result<SiteResolved, Refusal> {
        Box::pin(site::resolution::resolve(&self.context()?, request)).await
    }

    async fn storage_rebuild(&self, request: StorageRebuild) -> Result<StorageRebuilt, Refusal> {
        Box::pin(storage::rebuild(&self.context()?, request)).await
    }

    async fn site_protect(&self, request: SiteProtect) -> Result<SiteProtected, Refusal> {
        let sites = ReplicaSites { protect: request, ..ReplicaSites::default() };
        self.site_set_replica_sites(sites).await
    }

    async fn site_set_replica_sites(&self, request: ReplicaSites) -> Result<SiteProtected, Refusal> {
        Box::pin(site::protection::replica_sites::protect(&self.context()?, request)).await
    }

    async fn vm_extend(&self, vm: VmSelector, request: VmExtend) -> Result<VmExtended, Refusal> {
        Box::pin(site::protection::third_site::set_for_vm(&self.context()?, &vm, &request.extend_to)).await
    }

    async fn site_estimate(&self, request: EstimateRequest) -> Result<SiteEstimate, Refusal> {
        site::protection::estimate::estimate_site(&self.context()?, request).await
    }

    async fn retention_preview(&self, request: RetentionPreview) -> Result<RetentionLoss, Refusal> {
        site::points::retention_loss::preview(&self.context()?, request).await
    }

    async fn vm_pause_with(&self, vm: VmSelector, request: VmPause) -> Result<VmDetail, Refusal> {
        site::protection::pauses::pause(&self.context()?, &vm, request).await
    }

    async fn site_unprotect(&self) -> Result<SiteStatus, Refusal> {
        self.context()?.node.proposer.commit_change(SiteChange::Protect(None)).await?;
        self.site_overview().await
    }

    async fn run_start(&self, start: RunRequest, caller: Caller) -> Result<RunStatus, Refusal> {
        let context = self.context()?;
        commands::start_run(&context, start, RunChoices::default(), format!("{caller} at {}", context.node.name)).await
    }

    async fn failback_start(&self, request: FailbackStart, caller: Caller) -> Result<RunStatus, Refusal> {
        let context = self.context()?;
        site::plan::options::begin_failback(&context, request, format!("{caller} at {}", context.node.name)).await
    }

    async fn host_lost(&self, request: LostHost, caller: Caller) -> Result<RunStatus, Refusal> {
        let context = self.context()?;
        Box::pin(site::plan::lost_host::fail_over(&context, request, format!("{caller} at {}", context.node.name)))
            .await
    }

    async fn vms_restart(&self, request: Restart) -> Result<Vec<RestartedVm>, Refusal> {
        crate::vms::actions::host_change::restart(&self.context()?, request).await
    }

    async fn run_detail(&self, run: RunSelector, peer: Option<Fqdn>) -> Result<RunStatus, Refusal> {
        let context = self.context()?;
        let (id, _) = runs::find(&context.node.state(), run, peer.as_ref(), |_| true)?;
        commands::status(&context, RunSelector(Some(id)))
    }

    async fn run_in_place(&self, run: RunSelector) -> Result<RunStatus, Refusal> {
        commands::allow_in_place(&self.context()?, run).await
    }

    async fn run_cancel(&self, run: RunSelector, request: RunCancel) -> Result<RunStatus, Refusal> {
        commands::cancel(&self.context()?, run, request).await
    }

    async fn month_report(&self, query: MonthQuery) -> Result<MonthReport, Refusal> {
        Box::pin(super::history::month_report(self, query)).await
    }

    async fn run_report(&self, run: RunSelector, peer: Option<Fqdn>) -> Result<RunReport, Refusal> {
        let context = &self.context()?;
        let state = context.node.state();
        let (id, run) = runs::find(&state, run, peer.as_ref(), has_result)?;
        if !has_result(run) {
            let refusal = Refusal::new(
                Class::Refused,
                codes::RUN_UNDER_WAY,
                format!("run {id} is still in progress and has no report yet"),
            );
            return Err(refusal.remedy("run `landfall site status` to see the progress"));
        }
        let findings = match &run.findings {
            Some(findings) => findings.clone(),
            None => Box::pin(record_run_findings(context, id)).await?,
        };
        let previous_findings = state
            .runs
            .runs_with(&run.peer)
            .filter(|(number, _)| *number < id)
            .find_map(|(_, run)| run.findings.as_deref());
        let fetches =
            run.vms.iter().map(|row| async move { Some((row.vm, screenshots::fetch(context, run, row).await?)) });
        let screenshots: BTreeMap<_, _> = join_all(fetches).await.into_iter().flatten().collect();
        let report = Report {
            run: &run_view::run_status(&state, Some(id), run, None),
            target_seconds: state.resolved_settings().recovery_target.map(|target| target.as_secs()),
            downtime_seconds: state.runs.downtime_seconds(id),
            screenshots: &screenshots,
            steps: &Vec::from_iter(state.runs.hook_results(id)),
            findings: &findings_for(&state, &run.peer, &findings),
            previous_findings: &findings_for(&state, &run.peer, previous_findings.unwrap_or_default()),
        };
        Ok(RunReport { id, html: report.html() })
    }

    async fn vm_move_storage(&self, vm: VmSelector, request: VmStorageMove) -> Result<VmStorageMoved, Refusal> {
        storage_move::move_storage(&self.context()?.node, &vm, request).await
    }

    async fn vm_select_disks(&self, vm: VmSelector, request: DiskSelection) -> Result<VmDetail, Refusal> {
        Box::pin(replication_control::select_disks(&self.context()?, &vm, request)).await
    }

    async fn vm_boot(&self, vm: VmSelector, request: BootSet) -> Result<VmBoot, Refusal> {
        vm_profiles::set_boot(&self.context()?, &vm, request).await
    }

    async fn vm_guest(&self, vm: VmSelector) -> Result<GuestStatus, Refusal> {
        let context = self.context()?;
        let state = context.node.state();
        let vm = state.vm(resolve(&context.node, &vm).await?);
        let test = vm.test().ok_or_else(|| no_failover_error(vm.id))?;
        let MemberAnswer::Guest(signs) =
            ask_node(&context, test.node, MemberRequest::Guest(vm.id), REQUEST_TIMEOUT).await?
        else {
            return Err(unexpected_response_error("the VM's host"));
        };
        let (node, test_vm) = (member_name(&state, test.node), test_vm_id(test.id));
        let console = vm.spec().and_then(|spec| Starter::of(&spec.launch.command).console(test_vm));
        Ok(GuestStatus {
            has_agent: signs != GuestSigns::Unaskable,
            proof: if let GuestSigns::Answers(proof) = signs { Some(proof) } else { None },
            console: console.map(|commands| format!("on {node}: {commands}")),
        })
    }

    async fn vm_connection(&self, vm: VmSelector, request: ConnectionRequest) -> Result<ConnectionStatus, Refusal> {
        site::run::drill_connections::forward_request(&self.context()?, &vm, request).await
    }

    async fn run_screenshot(&self, vm: VmSelector, wanted: RunSelector) -> Result<Screenshot, Refusal> {
        let context = self.context()?;
        let (state, id) = (context.node.state(), resolve(&context.node, &vm).await?);
        let vm_starts =
            state.runs.iter().filter(|(number, run)| run.arrives && wanted.0.is_none_or(|id| id == **number));
        let vm_starts =
            vm_starts.filter_map(|(number, run)| Some((*number, run, run.row(id)?, run.row(id)?.progress.started_at?)));
        let not_found = || {
            Refusal::not_found("screenshot", &vm.to_string())
                .remedy("run `landfall site drill` to take a screenshot; the VM must have a video device")
        };
        let (number, run, row, started_at) = vm_starts.last().ok_or_else(not_found)?;
        let png = screenshots::fetch(&context, run, row).await.ok_or_else(not_found)?;
        Ok(Screenshot { run: number, started_at: started_at.into(), png: data_encoding::BASE64.encode(&png) })
    }

    async fn vm_history(&self, vm: VmSelector) -> Result<Vec<HistorySample>, Refusal> {
        let context = self.context()?;
        let state = context.node.state();
        let vm = state.vm(resolve(&context.node, &vm).await?);
        let Some(member) = vm.replica().map(|replica| replica.host).or_else(|| vm.primary()?.sender) else {
            return Ok(Vec::new());
        };
        let MemberAnswer::History(samples) =
            ask_node(&context, member, MemberRequest::History(vm.id), REQUEST_TIMEOUT).await?
        else {
            return Err(unexpected_response_error("the VM's host"));
        };
        Ok(samples
            .into_iter()
            .map(|sample| HistorySample { at: sample.at.into(), lag_seconds: sample.lag_seconds, bytes: sample.bytes })
            .collect())
    }

    async fn branch_export(&self, vm: VmSelector, request: BranchExport) -> Result<BranchExported, Refusal> {
        crate::vms::actions::branches::export(&self.context()?, &vm, request).await
    }

    async fn vm_exports(&self, vm: VmSelector) -> Result<VmExports, Refusal> {
        crate::vms::actions::exports::list(&self.context()?, &vm, false).await
    }

    async fn vm_exports_stop(&self, vm: VmSelector) -> Result<VmExports, Refusal> {
        crate::vms::actions::exports::list(&self.context()?, &vm, true).await
    }

    async fn vm_trail(&self, vm: VmSelector) -> Result<JournalStatus, Refusal> {
        self.vm_ticks(vm, JournalQuery { rows: Some(0), ..JournalQuery::default() }).await
    }

    async fn vm_ticks(&self, vm: VmSelector, request: JournalQuery) -> Result<JournalStatus, Refusal> {
        rewind_points::journal(&self.context()?, &vm, request).await
    }

    async fn point_make(&self, vm: VmSelector, request: PointChoice) -> Result<PointStatus, Refusal> {
        rewind_points::make_point(&self.context()?, &vm, request).await
    }

    async fn point_create(&self, vm: VmSelector, request: PointCreate) -> Result<PointStatus, Refusal> {
        rewind_points::create_point(&self.context()?, &vm, request).await
    }

    async fn vm_restore(&self, vm: VmSelector, restore: VmRestore, caller: Caller) -> Result<RunStatus, Refusal> {
        let request = RestoreStart { restore, ..RestoreStart::default() };
        self.restore_start(vm, request, caller).await
    }

    async fn vm_restore_in_place(
        &self,
        vm: VmSelector,
        restore: VmRestore,
        caller: Caller,
    ) -> Result<RunStatus, Refusal> {
        let request = RestoreStart { restore, in_place: true, ..RestoreStart::default() };
        self.restore_start(vm, request, caller).await
    }

    async fn restore_start(&self, vm: VmSelector, request: RestoreStart, caller: Caller) -> Result<RunStatus, Refusal> {
        let context = self.context()?;
        let RestoreStart { restore, in_place, no_undo, discard_damaged, image_dir, overwrite, .. } = request;
        let image_dir = image_dir.map(|folder| folder.to_string_lossy().into_owned());
        let overwrite = landfall_proto::level::Since(overwrite);
        let choices = RunChoices { in_place, no_undo, discard_damaged, image_dir, overwrite, ..RunChoices::default() };
        site::plan::restore::begin(&context, &vm, restore, choices, format!("{caller} at {}", context.node.name)).await
    }

    async fn vm_restore_as(&self, vm: VmSelector, request: RestoreAs) -> Result<RestoredAs, Refusal> {
        Box::pin(restore_as::restore_as(&self.context()?, &vm, request)).await
    }

    async fn point_holds(&self, vm: VmSelector) -> Result<Vec<PointHolds>, Refusal> {
        rewind_points::list_holds(&self.context()?, &vm).await
    }

    async fn storage_import(&self, request: StorageImport) -> Result<StorageImported, Refusal> {
        Box::pin(storage::import(&self.context()?.node, request)).await
    }

    async fn vm_acknowledge(&self, vm: VmSelector) -> Result<VmAcknowledged, Refusal> {
        replication_control::acknowledge(&self.context()?, &vm).await
    }

    async fn vm_unbar(&self, vm: VmSelector, request: VmUnbar) -> Result<VmUnbarred, Refusal> {
        crate::vms::actions::unbar::unbar(&self.context()?, &vm, request).await
    }

    async fn failback_allow(&self, vm: VmSelector, request: FailbackAllow) -> Result<FailbackAllowed, Refusal> {
        site::consent::allow(&self.context()?.node, &vm, request).await
    }

    async fn point_remove(&self, vm: VmSelector, request: PointRemove) -> Result<PointsRemoved, Refusal> {
        site::points::removal::remove(&self.context()?, &vm, request).await
    }

    async fn storage_purge(&self, vm: VmSelector, request: StoragePurge) -> Result<StorageRemoved, Refusal> {
        storage::purge(&self.context()?, &vm, request.dry_run).await
    }

    async fn vm_branches(&self, vm: VmSelector) -> Result<Vec<BranchStatus>, Refusal> {
        let context = self.context()?;
        Ok(history::list_branches(&context, history::resolve_with_branches(&context, &vm).await?).await)
    }

    async fn point_files(&self, vm: VmSelector, request: PointFiles) -> Result<GuestFiles, Refusal> {
        let (context, PointFiles { point, path, file_system, dir, .. }) = (&self.context()?, request);
        let folder = dir.map(|dir| dir.to_string_lossy().into_owned());
        let (point, member, listing) = with_point(context, &vm, point, |vm, member, point| {
            let (point, path, file_system, folder) =
                (point.sequence, path.clone(), file_system.clone(), folder.clone());
            let query = MemberRequest::Files(FilesRequest { vm, point, path, file_system, folder });
            async move {
                match ask_node(context, member, query, Duration::from_secs(WaitSeconds::MAX)).await? {
                    MemberAnswer::Files(listing) => Ok((point, member, listing)),
                    _ => Err(unexpected_response_error("the replica host")),
                }
            }
        })
        .await?;
        let (file, bytes) = listing.written.map(|(file, bytes)| (file.into(), bytes)).unzip();
        Ok(GuestFiles {
            point,
            node: member_name(&context.node.state(), member),
            lines: listing.lines,
            left_out: listing.left_out,
            file,
            bytes,
        })
    }

    async fn peer_purge(&self, request: PeerPurge) -> Result<PeerPurged, Refusal> {
        Box::pin(site::peer_removal::purge(&self.context()?, request)).await
    }

    async fn peer_level(&self, cap: Fqdn) -> Result<PeerLevel, Refusal> {
        let level = self.context()?.node.state().peers.get(&cap).map(|peer| peer.list.level.0);
        level.map(PeerLevel::new).ok_or_else(|| {
            Refusal::new(Class::NotFound, codes::UNKNOWN_PEER, format!("this site is not paired with {cap}"))
                .field("cap")
                .remedy("run `landfall peer list` to see the paired sites")
        })
    }
}
