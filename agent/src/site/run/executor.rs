//! Executes runs on the leader: polls the hosts and the other site, passes the observations to `decide::site::run`, and
//! performs the actions ("orders") that it returns.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use landfall_api::events::Happening;
use landfall_api::shapes::WaitSeconds;
use landfall_api::shapes::event::{RUN_ENDED_KIND, ReportedRun};
use landfall_api::shapes::failover::{FailoverAction, FailoverRequest};
use landfall_api::shapes::run::RunState;
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::message::site::{MemberAnswer, MemberRequest, Signs, SiteAnswer, SiteRequest};
use landfall_proto::model::{
    Command, FailoverStep, Goal, HistoryStep, Moment, Progress, RunStep, RunVm, SiteChange, SiteRun,
};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use super::batching::scale_duration;
use super::hook_scripts;
use super::vm_probes::confirm_vms_are_off;
use crate::codes;
use crate::decide::failover::last_images::start_from_newer_images;
use crate::decide::plan::points::{Cutoff, no_point_error};
use crate::decide::replica_host::arrival_times;
use crate::decide::site::hook_scripts::schedule_hooks;
use crate::decide::site::run::repeated_commands::may_rewind;
use crate::decide::site::run::{PeerRun, RunAction, RunContext, node_to_query, terminal_step};
use crate::decide::site::run_view;
use crate::node::{members::member_view, network::rpc};
use crate::site::protection::destination;
use crate::site::{ask_node, ask_peer};
use crate::vms::actions::failover::{points, prepare_rewind, split_brain};
use crate::vms::actions::verification;
use crate::vms::census::member_name;
use crate::vms::context::AgentContext;
use crate::vms::requests::VM_CONCURRENCY;

/// How often the hosts and the other site are polled while a run makes progress.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Polling interval while a run is only waiting, which can last hours.
const IDLE_INTERVAL: Duration = Duration::from_secs(3);
/// Added to the polling interval for each additional VM of a large run.
const INTERVAL_PER_VM: Duration = Duration::from_millis(2);
/// Pause before retrying an order that failed.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long a node or the other site may take to answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of VMs in one status request, so that the reply fits into a frame even if each VM has an error.
const VMS_PER_REQUEST: usize = 32;

/// Maximum number of VMs whose hook scripts run concurrently.
const HOOK_CONCURRENCY: usize = 4;

/// Executes all active runs whenever this host is the leader. Never returns.
pub(in crate::site) async fn execute_runs(context: &AgentContext) {
    let (mut executing, mut executors) = (BTreeSet::new(), FuturesUnordered::new());
    loop {
        let new_run = async {
            let mut states = context.node.consensus.watch_state();
            let is_new = |(number, _): (u64, &SiteRun)| !executing.contains(&number);
            if states.wait_for(|state| state.runs.active().any(is_new)).await.is_err() {
                // The consensus log has stopped, as after a failed sync. Park here, because retrying would busy-loop.
                std::future::pending::<()>().await;
            }
            context.node.wait_until_leader().await;
        };
        tokio::select! {
            Some(number) = executors.next() => drop(executing.remove(&number)),
            () = new_run => {
                for (number, _) in context.node.state().runs.active().filter(|(number, _)| executing.insert(*number)) {
                    executors.push(Box::pin(async move {
                        RunExecutor::new(context, number).execute().await;
                        number
                    }));
                }
            }
        }
    }
}

struct RunExecutor<'a> {
    context: &'a AgentContext,
    number: u64,
    peer_half: Mutex<PeerRun>,
    /// Limits the number of concurrent per-VM orders.
    order_permits: Semaphore,
    /// Limits concurrent hook scripts separately, so that slow scripts cannot keep other VMs from starting.
    hook_permits: Semaphore,
}

impl<'p> RunExecutor<'p> {
    fn new(context: &'p AgentContext, number: u64) -> Self {
        let [order_permits, hook_permits] = [VM_CONCURRENCY, HOOK_CONCURRENCY].map(Semaphore::new);
        Self { context, number, peer_half: Mutex::new(PeerRun::Silent(0)), order_permits, hook_permits }
    }

    fn active_run<'a>(&self, state: &'a State) -> Option<&'a SiteRun> {
        state
            .runs
            .get(&self.number)
            .filter(|run| run.ended_at.is_none() && self.context.node.owner.active_term().is_some())
    }

    fn poll_interval(&self, run: &SiteRun) -> Duration {
        let is_near = |at: u64| at.abs_diff(self.context.node.outside.clock.wall().0) < 30_000;
        let is_busy = run.vms.iter().any(|row| is_near(row.progress.since.0));
        let is_due = is_busy || run.options.start_at.is_some_and(|start| is_near(start.0));
        scale_duration(if is_due { CHECK_INTERVAL } else { IDLE_INTERVAL }, INTERVAL_PER_VM, run.vms.len())
    }

    async fn execute(&self) {
        tokio::select! {
            () = self.poll_peer() => {}
            () = self.dispatch_orders() => {}
        }
        // A cancelled run ends immediately, so its `end` hook scripts run afterwards.
        let node = &self.context.node;
        let has_ended = node.state().runs.get(&self.number).is_some_and(|run| run.ended_at.is_some());
        if has_ended && node.state().runs.awaits_steps(self.number) && node.owner.active_term().is_some() {
            drop(Box::pin(hook_scripts::run_all(node, self.number, Moment::End)).await);
        }
    }

    /// Polls the other site's record of the run. Continues while this host is not the leader, because the leader's
    /// lease may be renewed before `dispatch_orders` notices that it lapsed.
    async fn poll_peer(&self) {
        let (node, mut last_reply) = (&self.context.node, Instant::now());
        while let Some(run) = node.state().runs.get(&self.number).filter(|run| run.goal.has_two_halves()) {
            let answer = ask_peer(node, &run.peer, &rpc::site(SiteRequest::Half(run.token)), REQUEST_TIMEOUT).await;
            *self.peer_half.lock() = match answer {
                Ok(SiteAnswer::Half(half)) => {
                    last_reply = Instant::now();
                    half.map_or(PeerRun::Missing, |half| PeerRun::Half(Box::new(half.bounded())))
                }
                _ => PeerRun::Silent(last_reply.elapsed().as_millis() as u64),
            };
            sleep(self.poll_interval(run)).await;
        }
        std::future::pending().await
    }

    /// Computes and executes orders until the run or the leadership ends. VMs proceed independently, one order at a
    /// time.
    async fn dispatch_orders(&self) {
        let (mut busy_vms, mut in_flight) = (BTreeSet::new(), FuturesUnordered::new());
        let mut pause = Duration::ZERO;
        let node = &self.context.node;
        let has_hooks = !hook_scripts::list(node).await.is_empty();
        loop {
            let mut poll = Box::pin(async move {
                sleep(pause).await;
                let state = self.context.node.state();
                let run = self.active_run(&state)?;
                let signs = self.observe_vms(&state, run).await;
                let orders = self.decide(&state, run, &signs, |run_context| run_context.due_actions());
                let has_hooks =
                    run.arrives && !run.goal.is_restore() && (has_hooks || state.runs.awaits_steps(self.number));
                Some((
                    if has_hooks { schedule_hooks(&state, self.number, run, orders) } else { orders },
                    self.poll_interval(run),
                ))
            });
            let mut finished_vms = Vec::new();
            let polled = loop {
                tokio::select! {
                    polled = &mut poll => break polled,
                    Some(vm) = in_flight.next() => finished_vms.push(vm),
                }
            };
            let Some((orders, interval)) = polled else { return self.record_end_event() };
            // Skip orders for VMs that were busy during the decision, because those orders may be stale.
            let has_progress = orders.iter().any(|order| !matches!(order, RunAction::Steps(_)));
            for order in orders.into_iter().filter(|order| busy_vms.insert(order.vm())) {
                in_flight.push(Box::pin(self.execute_order(order)));
            }
            busy_vms.retain(|vm| !finished_vms.contains(vm));
            pause = if has_progress {
                interval.min(scale_duration(CHECK_INTERVAL, INTERVAL_PER_VM, busy_vms.len())) / 4
            } else {
                interval
            };
        }
    }

    fn record_end_event(&self) {
        let (node, state) = (&self.context.node, self.context.node.state());
        if let Some(run) = state.runs.get(&self.number).filter(|run| run.ended_at.is_some()) {
            let status = run_view::run_status(&state, Some(self.number), run, None);
            let happening = if status.state == RunState::Failed { Happening::warning } else { Happening::info };
            let mut event = happening(RUN_ENDED_KIND, status.summary.clone()).with("run", &self.number);
            if !state.vm_records().is_selftest_run(run) {
                for (field, value) in ReportedRun::new(status, run.peer.clone()).to_fields() {
                    event = event.with(&field, &value);
                }
            }
            node.events.record(event);
        }
    }

    fn decide<T>(
        &self,
        state: &State,
        run: &SiteRun,
        signs: &BTreeMap<VmId, Signs>,
        ask: impl FnOnce(&RunContext<'_>) -> T,
    ) -> T {
        let (node, peer_run) = (&self.context.node, self.peer_half.lock().clone());
        let live = member_view::capacity_offers(node).into_keys().collect();
        let (now, minute_ms) = (node.outside.clock.wall(), node.config.testing.minute_ms());
        ask(&RunContext { state, run, signs, peer_run: &peer_run, live: &live, now, minute_ms })
    }

    async fn observe_vms(&self, state: &State, run: &SiteRun) -> BTreeMap<VmId, Signs> {
        let (mut by_node, live) = (BTreeMap::<MemberId, Vec<VmId>>::new(), member_view::liveness(&self.context.node));
        for row in run.vms.iter().filter(|row| !row.progress.step.is_over()) {
            let node = node_to_query(state, run, row).filter(|member| live.get(member) == Some(&true));
            node.into_iter().for_each(|member| by_node.entry(member).or_default().push(row.vm));
        }
        let mut requests = Vec::new();
        for (member, vms) in by_node {
            for vms in vms.chunks(VMS_PER_REQUEST).map(<[VmId]>::to_vec) {
                requests.push(async move {
                    match ask_node(self.context, member, MemberRequest::Signs(vms.clone()), REQUEST_TIMEOUT).await {
                        Ok(MemberAnswer::Signs(signs)) => vms.into_iter().zip(signs).collect(),
                        _ => Vec::new(),
                    }
                });
            }
        }
        let mut signs = join_all(requests).await.into_iter().flatten().collect();
        confirm_vms_are_off(&self.context.node, run, &mut signs).await;
        signs
    }

    /// Executes an order and handles its failure. Returns the VM that the order applied to, if any.
    async fn execute_order(&self, order: RunAction) -> Option<VmId> {
        let (vm, state) = (order.vm(), self.context.node.state());
        let Some(run) = self.active_run(&state) else { return vm };
        let row = vm.and_then(|vm| run.row(vm));
        let permits = if matches!(order, RunAction::Steps(_)) { &self.hook_permits } else { &self.order_permits };
        let permit = if vm.is_some() { permits.acquire().await.ok() } else { None };
        let result = self.apply_order(&state, run, row, order).await;
        drop(permit);
        if let Err(refusal) = result {
            tracing::info!(run = self.number, ?vm, %refusal, "a step of a failover, failback, drill or restore was refused");
            if let Some(row) = row
                && let Some(order) =
                    self.decide(&state, run, &BTreeMap::new(), |run_context| run_context.handle_refusal(row, &refusal))
            {
                drop(self.apply_order(&state, run, Some(row), order).await);
            }
            sleep(RETRY_PAUSE).await;
        }
        vm
    }

    async fn apply_order(
        &self,
        state: &State,
        run: &SiteRun,
        row: Option<&RunVm>,
        order: RunAction,
    ) -> Result<(), Refusal> {
        let (node, number) = (&self.context.node, self.number);
        let (row, (progress, step)) = match (order, row) {
            (RunAction::Steps(moment), _) => return Box::pin(hook_scripts::run_all(node, number, moment)).await,
            (RunAction::Release, _) => return node.proposer.commit_change(SiteChange::Release(number)).await,
            (RunAction::Cancel(why), _) => return node.proposer.commit_change(SiteChange::Cancel(number, why)).await,
            (RunAction::End, _) | (_, None) => return node.proposer.commit_change(SiteChange::End(number)).await,
            (RunAction::HandOver(vm, to), _) => {
                let epoch = state.vm(vm).replica().map(|replica| replica.epoch).unwrap_or_default();
                return node.proposer.commit(Command::Handover { vm, epoch, to: Some(to) }).await.map(drop);
            }
            (RunAction::Restart(vm, to), _) => {
                return Box::pin(crate::site::plan::lost_host::restart(self.context, vm, to)).await;
            }
            (RunAction::Advance(_, progress, step), Some(row)) => (row, (*progress, step)),
            (RunAction::Start(_), Some(row)) if run.goal == Goal::Rewind => return Box::pin(self.rewind_vm(row)).await,
            (RunAction::Start(_), Some(row)) => {
                return node.proposer.commit_change(Box::pin(self.prepare_start(state, run, row)).await?).await;
            }
            (RunAction::Verify(_), Some(row)) => (row, (self.verify_point(state, row).await?, None)),
            (RunAction::Reroute(vm), Some(_)) => {
                return Box::pin(destination::reroute(self.context, vm, &run.peer, true)).await;
            }
            (RunAction::Reverse(vm), Some(row)) => {
                let failover = state.vm(vm).failover();
                if failover.is_some_and(|failover| failover.order.is_none()) {
                    // Ignore `NotFound`: a home site that was rebuilt has no old copy.
                    let yield_result = split_brain::ask_primary_to_yield(self.context, state, vm).await;
                    yield_result.or_else(|why| if why.class == Class::NotFound { Ok(()) } else { Err(why) })?;
                    // A site that disabled replication while the VM ran at home has no old copy, and needs a replica.
                    if run.arrives && !destination::probe_site(self.context, state, vm, &run.peer).await?.has_old_copy {
                        Box::pin(destination::place_replica(self.context, state, vm, &run.peer)).await?;
                    }
                }
                (row, (row.progress.clone(), failover.map(|failover| FailoverStep::Reverse { id: failover.id })))
            }
        };
        let (vm, from, progress, step) = (row.vm, row.progress.step, Box::new(progress), step.map(Box::new));
        node.proposer.commit_change(SiteChange::Advance { run: number, vm, from, progress, step }).await
    }

    async fn prepare_start(&self, state: &State, run: &SiteRun, row: &RunVm) -> Result<SiteChange, Refusal> {
        let (node, vm, is_drill) = (&self.context.node, row.vm, run.goal == Goal::Drill);
        let replica = points::source_replica(self.context, state, vm)
            .await
            .ok_or_else(|| crate::decide::vms::verb::no_replica_error(vm))?;
        let action = if is_drill { FailoverAction::Test } else { FailoverAction::Unplanned };
        let held_sequence = points::pin_newest_point(
            self.context,
            vm,
            action,
            self.context.node.state().runs.choices_of(run).may_run_twice,
        )
        .await;
        let cutoff = Cutoff { before: run.options.before, up_to: held_sequence };
        let point =
            points::list_points(self.context, state, &replica, cutoff, true).await?.newest(state, vm, cutoff)?;
        // A point that arrived after planning loses less data. Never use a point older than the planned point.
        let planned = row.progress.point.map_or(0, |point| point.sequence);
        let point =
            point.filter(|point| point.sequence >= planned).ok_or_else(|| no_point_error(run.options.before))?;
        let skip_verify = is_drill || run.options.skip_verify;
        let force = may_rewind(state, run, vm);
        let request = FailoverRequest { point: Some(point.sequence), skip_verify, force, ..action.into() };
        let (mut step, history_step) =
            crate::vms::actions::failover::step_for_site_run(self.context, vm, &request).await?;
        if run.goal == Goal::Failover && run.options.before.is_none() {
            start_from_newer_images(&node.state(), vm, &mut step);
        }
        let host = Some(member_name(state, node.state().vm(vm).replica().unwrap_or(&replica).host));
        let (taken_at, starting) = (
            Some(arrival_times::capture_time(state, vm, &point)),
            row.progress.at(RunStep::Starting, node.outside.clock.wall()),
        );
        let progress = Box::new(Progress { node: host, taken_at, ..starting });
        Ok(match history_step {
            Some(HistoryStep::Rewind(rewind)) => SiteChange::GoBack { run: self.number, vm, progress, rewind },
            _ => {
                SiteChange::Advance { run: self.number, vm, from: row.progress.step, progress, step: Some(step.into()) }
            }
        })
    }

    /// Restores a VM by restarting it from the planned recovery point at this site.
    async fn rewind_vm(&self, row: &RunVm) -> Result<(), Refusal> {
        let node = &self.context.node;
        let planned = row.progress.point.ok_or_else(|| no_point_error(None))?;
        let rewind = prepare_rewind(self.context, row.vm, planned.sequence, true).await?;
        if rewind.point != planned {
            return Err(crate::decide::site::restore_source::changed_content_error(planned.sequence));
        }
        let note = format!(
            "the VM's previous disks are saved as a branch until you discard them; run `landfall failover status \
             {}` to see the branch",
            row.vm
        );
        let progress = Progress { note: Some(note), ..row.progress.at(RunStep::Starting, node.outside.clock.wall()) };
        let change =
            SiteChange::GoBack { run: self.number, vm: row.vm, progress: Box::new(progress), rewind: Box::new(rewind) };
        node.proposer.commit_change(change).await
    }

    async fn verify_point(&self, state: &State, row: &RunVm) -> Result<Progress, Refusal> {
        let test = state.vm(row.vm).test().ok_or_else(|| crate::decide::vms::verb::no_failover_error(row.vm))?;
        let (started, wait) = (Instant::now(), WaitSeconds::try_from(WaitSeconds::MAX).ok());
        let result = verification::verify_on_member(self.context, row.vm, test.node, test.point.sequence, wait).await?;
        let (now, mut progress) = (self.context.node.outside.clock.wall(), row.progress.clone());
        progress.verified = result.verified_at.map(|_| (now, started.elapsed().as_millis() as u64));
        if let Some(damage) = result.damage {
            let damaged =
                Refusal::new(Class::Failed, codes::DAMAGED, format!("the VM's recovery point is damaged: {damage}"));
            progress.fault = Some(
                damaged.remedy(format!("run `landfall point list {}` to see which recovery points are intact", row.vm)),
            );
        }
        Ok(progress.at(terminal_step(&progress), now))
    }
}
