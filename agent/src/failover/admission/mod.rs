//! Admission control: before a running VM is stopped to start elsewhere, its next host must confirm that the VM
//! would start (rule R19 in ARCHITECTURE.md).
//!
//! `Admissions` queries the hosts of this site, `host` runs the preflight check on each, and `peer` queries the other
//! site. `decide::failover::admission` evaluates the results.
//! `obstacles` repeats the check periodically, and `remote_state` asks whether a VM runs at the other site.

pub(crate) mod host;
mod obstacles;
pub mod peer;
pub mod remote_state;

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::message::admission::{Admission, Demand, Freshness, Verdict};
use landfall_proto::message::site::{MemberAnswer, MemberRequest};
use tokio::time::{Instant, timeout_at};

use crate::decide::failover::admission::{GroupAdmission, adjust_for_host_move, unplanned_failover_warnings};
use crate::decide::site::capacity;
use crate::failover::admission::host::{Arrivals, VerdictCache};
use crate::failover::context::FailoverContext;
use crate::failover::hosts::LocalVms;
use crate::node::{Node, members::member_view, network::rpc, vm_service::notes};
use crate::replica_host::receive::rejections;
use crate::replica_host::replicas::Replicas;

/// Timeout for checking all VMs of a command. Longer than the VM service's own timeout for a preflight check.
const PREFLIGHT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for fetching results that the hosts have cached.
const CACHED_RESULT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Maximum number of VMs that are checked concurrently. Concurrent checks share the VM service's queries to its
/// hypervisor, but must leave some of its 64 connections to replication.
const MAX_CONCURRENT_CHECKS: usize = 32;
/// How many checks finish within [`PREFLIGHT_TIMEOUT`] if each needs its own preflight start. Those run one at a time.
const CHECKS_PER_TIMEOUT: usize = 8;

/// A proposed start of a VM on a particular host.
#[derive(Clone, Copy, Debug)]
pub struct Start {
    /// The VM to start.
    pub vm: VmId,
    /// The host that would start the VM.
    pub host: MemberId,
    /// Whether the VM would only be defined on the host, and so needs no memory.
    pub stays_off: bool,
}

impl Start {
    /// Describes a start that powers `vm` on at `host`.
    pub fn on(host: MemberId, vm: VmId) -> Self {
        Self { vm, host, stays_off: false }
    }
}

/// Checks that a VM would start on its next host, before it is stopped (R19).
#[derive(Clone)]
pub struct Admissions {
    node: Node,
    replicas: Replicas,
    local: Arc<LocalVms>,
    arrivals: Arrivals,
    verdicts: VerdictCache,
}

impl Admissions {
    pub(super) fn new(context: &FailoverContext, local: Arc<LocalVms>) -> Arc<Self> {
        let FailoverContext { node, replicas, .. } = context.clone();
        Arc::new(Self { node, replicas, local, arrivals: Default::default(), verdicts: Default::default() })
    }

    /// Runs a fresh preflight check for each of `starts`, adding up their memory. Returns one result per start.
    /// With `overcommit`, a lack of memory is not an obstacle.
    pub async fn admit(&self, starts: &[Start], overcommit: bool) -> Vec<Admission> {
        self.evaluate_starts(starts, overcommit, Freshness::Now, PREFLIGHT_TIMEOUT, MAX_CONCURRENT_CHECKS).await
    }

    /// Like `admit`, but the timeout grows with the number of VMs. For commands that cannot retry later and that no
    /// other site is waiting for.
    pub async fn admit_with_scaled_timeout(&self, starts: &[Start], overcommit: bool) -> Vec<Admission> {
        let batches = u32::try_from(starts.len().div_ceil(CHECKS_PER_TIMEOUT)).unwrap_or(u32::MAX);
        self.evaluate_starts(
            starts,
            overcommit,
            Freshness::Now,
            PREFLIGHT_TIMEOUT.saturating_mul(batches),
            CHECKS_PER_TIMEOUT,
        )
        .await
    }

    /// Runs a fresh preflight check for a single VM.
    pub async fn admit_one(&self, start: Start, overcommit: bool) -> Admission {
        self.admit(&[start], overcommit).await.remove(0)
    }

    /// Returns the warnings for an unplanned failover. Uses cached results instead of waiting for new checks.
    pub async fn cached_warnings(&self, starts: &[Start], overcommit: bool) -> Vec<(VmId, String)> {
        let admissions = starts.iter().zip(
            self.evaluate_starts(starts, overcommit, Freshness::Recent, CACHED_RESULT_TIMEOUT, MAX_CONCURRENT_CHECKS)
                .await,
        );
        admissions
            .flat_map(|(start, result)| unplanned_failover_warnings(result).into_iter().map(|text| (start.vm, text)))
            .collect()
    }

    async fn evaluate_starts(
        &self,
        starts: &[Start],
        overcommit: bool,
        freshness: Freshness,
        deadline: Duration,
        concurrency: usize,
    ) -> Vec<Admission> {
        let begun = Instant::now();
        let checks: Vec<_> = starts
            .iter()
            .map(|start| Box::pin(self.collect_verdict(*start, freshness, begun, begun + deadline)))
            .collect();
        let verdicts: Vec<Verdict> = stream::iter(checks).buffered(concurrency).collect().await;
        let state = self.node.state();
        let name = |host| state.cluster.members.get(&host).map_or("a removed host", |member| member.node.as_str());
        let mut group_admission = GroupAdmission::new(overcommit);
        starts.iter().zip(verdicts).map(|(start, verdict)| group_admission.admit(name(start.host), verdict)).collect()
    }

    async fn collect_verdict(&self, start: Start, freshness: Freshness, begun: Instant, until: Instant) -> Verdict {
        let state = self.node.state();
        let record = state.vm(start.vm);
        let answer = match Instant::now() < until {
            true => timeout_at(until, self.request_verdict(start, freshness, begun.elapsed())).await.ok().flatten(),
            false => None,
        };
        let mut verdict = answer
            .unwrap_or_else(|| self.with_known_memory(start, Verdict::pending("the host did not respond in time")));
        if start.stays_off {
            verdict.demand = Demand::default();
        }
        match record.failover() {
            _ if freshness == Freshness::Recent => {}
            Some(failover) => adjust_for_host_move(
                &mut verdict,
                &notes::fetch_from_member(&self.node, failover.host, Some(start.vm), PREFLIGHT_TIMEOUT).await,
            ),
            // A paused replica would not accept the VM's final changes.
            None => verdict.obstacle = verdict.obstacle.take().or_else(|| rejections::paused_error(record.replica()?)),
        }
        verdict
    }

    async fn request_verdict(&self, start: Start, freshness: Freshness, command_age: Duration) -> Option<Verdict> {
        let Start { vm, host, .. } = start;
        if host == self.node.me {
            return Some(self.check_local_start(vm, freshness, command_age).await);
        }
        let request = rpc::member(MemberRequest::Verdict(vm, freshness));
        match request.try_ask_member(&self.node, host, PREFLIGHT_TIMEOUT).await? {
            MemberAnswer::Verdict(verdict) => Some(*verdict),
            _ => None,
        }
    }

    /// Fills in the host's available memory and, if `verdict` lacks it, the VM's memory from the site's plan.
    fn with_known_memory(&self, start: Start, mut verdict: Verdict) -> Verdict {
        if verdict.demand.bytes == 0 {
            verdict.demand.bytes = capacity::vm_memory(&self.node.state(), start.vm);
        }
        verdict.supply.bytes =
            member_view::capacity_offers(&self.node).remove(&start.host).flatten().map(|offer| offer.memory);
        verdict
    }
}
