//! The broker client, with which a primary places and locates replicas in another cluster. The cluster is addressed by
//! the name of its client access point (CAP).
//!
//! The client may ask any agent. It follows referrals to the owner (leader) and skips agents that fail. Until its
//! deadline, a call is retried with the same [`RequestId`], so it is applied only once. The client never accepts a
//! position or epoch lower than one it has seen, and makes no decisions about VMs.

mod placing;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::alpn::Alpn;
use crate::calls::{CallError, Calls};
use crate::codes;
use crate::endpoint::Target;
use crate::id::{Epoch, Fqdn, Position, RequestId, VmId};
use crate::limits::{
    ATTEMPT_TIME, ATTEMPT_TIME_MIN, EPOCHS_REMEMBERED, HEDGE_AFTER, MEMBERS_MAX, REFERRALS_MAX, RETRY_WAIT,
    RETRY_WAIT_MAX,
};
use crate::message::broker::{BrokerAnswer, BrokerRequest, Location};
use crate::refusal::{Class, Refusal};
use crate::seam::Random;
pub use placing::ReplicaRequest;

/// The answer to a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Probed {
    /// The floating addresses of the cluster's client access point, and every agent's control address.
    pub agents: Vec<SocketAddr>,
    /// Whether the cluster accepts replication from this one, and if not, why.
    pub authorized: Result<(), Refusal>,
}

/// A client of one cluster's broker. The cluster's CA comes from the [`crate::trust::Trust`] of the calls' endpoints.
#[derive(Debug)]
pub struct BrokerClient {
    calls: Calls,
    random: Arc<dyn Random>,
    cap: Fqdn,
    state: Mutex<ClientState>,
    /// The last request ID. The lock serializes mutating requests, because the cluster rejects a sequence number below
    /// one it has seen.
    request_id: tokio::sync::Mutex<RequestId>,
}

/// The state that the client has learned from responses.
#[derive(Debug, Default)]
struct ClientState {
    /// The initial agent addresses, retained so that a wrong agent list cannot cut the client off.
    initial_agents: Vec<SocketAddr>,
    agents: Vec<SocketAddr>,
    /// The agent that answered last, or that was named as owner.
    preferred: Option<SocketAddr>,
    position: Position,
    epochs: BTreeMap<VmId, Epoch>,
}

/// The outcome of sending a request to one agent.
enum AttemptOutcome<T> {
    Done(T),
    /// The agent referred the client to the owner at this address.
    Refer(SocketAddr),
    /// This attempt failed, but a retry or another agent may succeed.
    Failed(Refusal),
}

impl BrokerClient {
    /// Creates a client for the cluster `cap`, given the control addresses of its agents.
    pub fn new(calls: Calls, cap: Fqdn, agents: Vec<SocketAddr>) -> Self {
        let random = Arc::clone(&calls.endpoint(Alpn::Broker).outside().random);
        let state = Mutex::new(ClientState { initial_agents: agents, ..ClientState::default() });
        let request_id = tokio::sync::Mutex::new(RequestId { session: random.u128(), sequence: 0 });
        Self { calls, random, cap, state, request_id }
    }

    /// Returns the cluster's CAP name.
    pub fn cap(&self) -> &Fqdn {
        &self.cap
    }

    /// Returns the addresses of all known agents, including the initial addresses.
    pub fn agents(&self) -> Vec<SocketAddr> {
        self.state.lock().candidates()
    }

    /// Replaces the list of agents, for example with a member list's addresses. An empty list is ignored.
    pub fn set_agents(&self, agents: &[SocketAddr]) {
        self.state.lock().set_agents(agents);
    }

    /// Returns the highest log position seen in any response.
    pub fn position(&self) -> Position {
        self.state.lock().position
    }

    /// Returns the highest epoch seen for the VM's replica, from any source.
    pub fn epoch(&self, vm: VmId) -> Option<Epoch> {
        self.state.lock().epochs.get(&vm).copied()
    }

    /// Records a location that was learned elsewhere, such as from a Moved notification.
    pub fn record_location(&self, vm: VmId, location: &Location) {
        self.state.lock().record_location(vm, location);
    }

    /// Checks whether the remote cluster accepts replication from this cluster.
    pub async fn probe(&self, deadline: Duration) -> Result<Probed, Refusal> {
        self.send_with_retries(&|_| BrokerRequest::Probe, deadline, |answer| match answer {
            BrokerAnswer::Ready { cap, agents, authorized } if cap == self.cap => {
                self.state.lock().set_agents(&agents);
                Ok(Probed { agents, authorized })
            }
            other => Err(Box::new(other)),
        })
        .await
    }

    /// Returns the location of the VM's replica. Rejects a response from before the log position `at_least`, or with a
    /// lower epoch than the client has seen.
    pub async fn locate(&self, vm: VmId, at_least: Position, deadline: Duration) -> Result<Location, Refusal> {
        let build_request = |position: Position| BrokerRequest::Locate { vm, at_least: at_least.max(position) };
        self.send_with_retries(&build_request, deadline, |answer| match answer {
            BrokerAnswer::Located(location) => {
                let mut state = self.state.lock();
                if state.epochs.get(&vm).is_some_and(|seen_epoch| location.epoch < *seen_epoch)
                    || location.position < at_least
                {
                    let behind_error = Refusal::new(
                        Class::Failed,
                        codes::BEHIND,
                        format!("an agent of {} does not know the current replica host yet", self.cap),
                    )
                    .remedy("if this persists, run `landfall cluster status` at that site");
                    return Err(Box::new(BrokerAnswer::Refused(behind_error)));
                }
                state.record_location(vm, &location);
                Ok(location)
            }
            other => Err(Box::new(other)),
        })
        .await
    }

    /// Asks all agents concurrently for the location of the VM's replica, and returns the newest.
    ///
    /// Use this if the preferred agent may be partitioned from the others. Agents respond without waiting to catch up.
    pub async fn locate_newest(&self, vm: VmId, deadline: Duration) -> Result<Location, Refusal> {
        let request = BrokerRequest::Locate { vm, at_least: Position::default() };
        let parse = |answer| match answer {
            BrokerAnswer::Located(location) => Ok(location),
            other => Err(Box::new(other)),
        };
        let agents = self.agents();
        let attempts = agents.iter().map(|agent| self.ask_agent(*agent, &request, deadline.min(ATTEMPT_TIME), &parse));
        let (mut newest, mut last_error) = (None::<Location>, None);
        for answer in futures_util::future::join_all(attempts).await {
            match answer {
                Ok(AttemptOutcome::Done(location))
                    if newest.as_ref().is_none_or(|newest| newest.epoch < location.epoch) =>
                {
                    newest = Some(location)
                }
                Ok(AttemptOutcome::Done(_) | AttemptOutcome::Refer(_)) => {}
                Ok(AttemptOutcome::Failed(refusal)) | Err(refusal) => last_error = Some(refusal),
            }
        }
        let newest = newest.ok_or_else(|| last_error.unwrap_or_else(|| self.unreachable_error(None, deadline)))?;
        self.state.lock().record_location(vm, &newest);
        Ok(newest)
    }

    /// Ends the VM's replication relationship. Returns the position of that change in the remote cluster's log.
    pub async fn remove(&self, vm: VmId, deadline: Duration) -> Result<Position, Refusal> {
        let parse_position = |answer: BrokerAnswer| match answer {
            BrokerAnswer::Done { position } => {
                self.state.lock().record_position(position);
                Ok(position)
            }
            other => Err(Box::new(other)),
        };
        self.send_mutation(|request| BrokerRequest::Remove { request, vm }, deadline, parse_position).await
    }

    /// Sends a mutating request. Such requests are serialized, and retries reuse the request ID.
    async fn send_mutation<T>(
        &self,
        build_request: impl Fn(RequestId) -> BrokerRequest,
        deadline: Duration,
        parse: impl Fn(BrokerAnswer) -> Result<T, Box<BrokerAnswer>>,
    ) -> Result<T, Refusal> {
        let end = Instant::now() + deadline;
        let mut request_id =
            timeout_at(end, self.request_id.lock()).await.map_err(|_| self.unreachable_error(None, deadline))?;
        request_id.sequence += 1;
        let attempt_count = AtomicU32::new(0);
        let build_attempt = |_| {
            attempt_count.fetch_add(1, Ordering::Relaxed);
            build_request(*request_id)
        };
        let answer =
            self.send_with_retries(&build_attempt, end.saturating_duration_since(Instant::now()), &parse).await;
        match answer {
            Err(refusal) if refusal.never_applied(attempt_count.into_inner()) => {
                *request_id = RequestId { session: self.random.u128(), sequence: 1 };
                self.send_with_retries(
                    &|_| build_request(*request_id),
                    end.saturating_duration_since(Instant::now()),
                    &parse,
                )
                .await
            }
            answer => answer,
        }
    }

    /// Sends a request to one agent after another, until `parse` accepts a response, an agent returns a permanent
    /// error, or `deadline` passes.
    ///
    /// `build_request` receives the highest log position seen. If an agent is slow, the next is asked in parallel.
    async fn send_with_retries<T>(
        &self,
        build_request: &impl Fn(Position) -> BrokerRequest,
        deadline: Duration,
        parse: impl Fn(BrokerAnswer) -> Result<T, Box<BrokerAnswer>>,
    ) -> Result<T, Refusal> {
        let end = Instant::now() + deadline;
        let mut last_error = None;
        let (mut wait, mut referrals) = (RETRY_WAIT, 0);
        let (mut attempts, mut in_flight) = (FuturesUnordered::new(), BTreeSet::new());
        // When to ask the next agent. `None` means immediately, which avoids waiting for a timer tick.
        let (mut untried_agents, mut next_at) = (self.shuffled_agents(), None);
        loop {
            let (agent, outcome, was_cut_short) = tokio::select! {
                biased;
                Some(finished_attempt) = attempts.next() => finished_attempt,
                () = sleep_until_if_set(next_at.map(|at: Instant| at.min(end))) => {
                    let now = Instant::now();
                    let time_left = end.saturating_duration_since(now);
                    if time_left.is_zero() {
                        return Err(self.unreachable_error(last_error, deadline));
                    }
                    match untried_agents.pop() {
                        Some(agent) if in_flight.insert(agent) => {
                            // Give an unresponsive agent at most half of the remaining time, so it can be retried.
                            let attempt_timeout = (time_left / 2).clamp(ATTEMPT_TIME_MIN, ATTEMPT_TIME).min(time_left);
                            let (request, parse) = (build_request(self.position()), &parse);
                            attempts.push(async move {
                                let outcome = self.ask_agent(agent, &request, attempt_timeout, parse).await;
                                (agent, outcome, attempt_timeout < ATTEMPT_TIME && now.elapsed() >= attempt_timeout)
                            });
                            next_at = Some(now + HEDGE_AFTER);
                        }
                        // Skip an agent that already has a request in flight.
                        Some(_) => next_at = None,
                        None => {
                            (untried_agents, referrals) = (self.shuffled_agents(), 0);
                            next_at = Some(now + self.add_jitter(wait));
                            wait = (wait * 2).min(RETRY_WAIT_MAX);
                        }
                    }
                    continue;
                }
            };
            in_flight.remove(&agent);
            next_at = None;
            match outcome? {
                AttemptOutcome::Done(value) => {
                    self.state.lock().preferred = Some(agent);
                    return Ok(value);
                }
                AttemptOutcome::Refer(owner) if referrals < REFERRALS_MAX && owner != agent => {
                    referrals += 1;
                    self.state.lock().preferred = Some(owner);
                    untried_agents.push(owner);
                }
                AttemptOutcome::Refer(_) => {}
                AttemptOutcome::Failed(refusal) => {
                    self.state.lock().record_failure(agent);
                    // The last attempts have short timeouts, which must not hide an earlier error.
                    last_error = last_error.filter(|_| was_cut_short).or(Some(refusal));
                }
            }
        }
    }

    /// Sends the request to one agent. Returns `Err` only for a permanent error that every agent would repeat.
    async fn ask_agent<T>(
        &self,
        agent: SocketAddr,
        request: &BrokerRequest,
        deadline: Duration,
        parse: &impl Fn(BrokerAnswer) -> Result<T, Box<BrokerAnswer>>,
    ) -> Result<AttemptOutcome<T>, Refusal> {
        let target = Target { cap: self.cap.clone(), address: agent, key: None };
        let answer: Result<BrokerAnswer, CallError> = self.calls.call(&target, Alpn::Broker, request, deadline).await;
        let other = match answer.map(parse) {
            Ok(Ok(value)) => return Ok(AttemptOutcome::Done(value)),
            Ok(Err(other)) => *other,
            // Even "not on the member list" may come from one agent's stale list, so try the other agents too.
            Err(error) => return Ok(AttemptOutcome::Failed(error.into())),
        };
        match other {
            BrokerAnswer::Owner { control } => Ok(AttemptOutcome::Refer(control)),
            BrokerAnswer::Refused(refusal) if refusal.is_retryable() => Ok(AttemptOutcome::Failed(refusal)),
            BrokerAnswer::Refused(refusal) => Err(refusal),
            _ => {
                let text = format!("{agent} sent an answer that does not match the request");
                Ok(AttemptOutcome::Failed(Refusal::new(Class::Failed, codes::PROTOCOL, text).remedy(Refusal::UPGRADE)))
            }
        }
    }

    /// Returns the agents to try as a stack: the preferred agent on top, the others in random order.
    fn shuffled_agents(&self) -> Vec<SocketAddr> {
        let state = self.state.lock();
        let preferred = state.preferred;
        let mut agents: Vec<SocketAddr> =
            state.candidates().into_iter().filter(|agent| Some(*agent) != preferred).collect();
        drop(state);
        for index in (1..agents.len()).rev() {
            let other_index = usize::try_from(self.random.u64() % (index as u64 + 1)).unwrap_or(0);
            agents.swap(index, other_index);
        }
        agents.extend(preferred);
        agents
    }

    /// Returns a random delay from half of `wait` to `wait`, so that clients do not retry in lockstep.
    fn add_jitter(&self, wait: Duration) -> Duration {
        let half = wait / 2;
        let span = u64::try_from(half.as_micros()).unwrap_or(u64::MAX).max(1);
        half + Duration::from_micros(self.random.u64() % span)
    }

    fn unreachable_error(&self, last_error: Option<Refusal>, deadline: Duration) -> Refusal {
        let code = codes::BROKER_UNREACHABLE;
        let within = format!("{:.1} s", deadline.as_secs_f32());
        let text = match &last_error {
            Some(refusal) => {
                format!("no agent of {} answered within {within}: {}", self.cap, refusal.message)
            }
            None => format!("no agent of {} answered within {within}", self.cap),
        };
        match last_error {
            // If the last attempt was rejected outright, keep its code and remedy: the user must act on them.
            Some(refusal) if refusal.class == Class::Refused => Refusal { message: text, ..refusal },
            other => {
                let default_remedy = || {
                    format!(
                        "check that an agent is running at that site and that this host can reach its control \
                         address; if the hosts of both sites have new addresses, run `landfall peer connect {} \
                         ADDRESS`",
                        self.cap
                    )
                };
                let remedy = other.and_then(|refusal| refusal.remedy);
                Refusal::new(Class::Unreachable, code, text).remedy(remedy.unwrap_or_else(default_remedy))
            }
        }
    }
}

/// Sleeps until `at`. Returns immediately for `None`, without waiting for a timer tick.
async fn sleep_until_if_set(at: Option<Instant>) {
    if let Some(at) = at {
        sleep_until(at).await;
    }
}

impl ClientState {
    fn candidates(&self) -> Vec<SocketAddr> {
        let mut addresses = self.agents.clone();
        addresses.extend(self.initial_agents.iter().filter(|agent| !self.agents.contains(agent)));
        addresses
    }

    fn set_agents(&mut self, agents: &[SocketAddr]) {
        if !agents.is_empty() {
            self.agents = agents.iter().copied().take(MEMBERS_MAX).collect();
        }
    }

    fn record_failure(&mut self, agent: SocketAddr) {
        if self.preferred == Some(agent) {
            self.preferred = None;
        }
    }

    fn record_position(&mut self, position: Position) {
        self.position = self.position.max(position);
    }

    fn record_location(&mut self, vm: VmId, location: &Location) {
        self.record_position(location.position);
        if self.epochs.len() >= EPOCHS_REMEMBERED && !self.epochs.contains_key(&vm) {
            self.epochs.pop_first();
        }
        let epoch = self.epochs.entry(vm).or_insert(location.epoch);
        *epoch = (*epoch).max(location.epoch);
    }
}
