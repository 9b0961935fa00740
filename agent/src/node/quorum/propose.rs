//! Commits commands from any agent.
//!
//! The leader commits directly, and other agents forward to it. Retries reuse the request ID, so a command is applied
//! only once (invariant R6) however often it is sent.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::calls::{CallError, Calls};
use landfall_proto::endpoint::DialError;
use landfall_proto::id::{MemberId, Position, RequestId, Term};
use landfall_proto::level::{Level, Since};
use landfall_proto::model::{Answer, Command, Outcome, Proposal, SiteChange, TicketKind};
use landfall_proto::planted::{self, Bug};
use landfall_proto::seam::{Clock, Outside, Random};
use landfall_proto::{Class, Code, Refusal};
use landfall_store::State;
use landfall_store::consensus::{Consensus, ProposeError};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::codes;
use crate::decide::cluster::levels;
use crate::decide::cluster::node_loss::DownSince;
use crate::gossip::view::{View, member_versions};
use crate::latest::{Latest, LatestAndUpdate};
use crate::node::lease::Owner;
use crate::node::network::rpc;
use crate::node::network::targets::control_target;
use crate::node::quorum::no_quorum::no_quorum_error;

/// The total timeout for a command. Allows for a leader failure (about 4 s) and a retry.
pub const COMMIT_DEADLINE: Duration = Duration::from_secs(12);

/// The timeout for one attempt. Exceeds two lease periods, so that a slow disk is not mistaken for a failed leader.
const ATTEMPT_DEADLINE: Duration = Duration::from_secs(5);

/// The pause between attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The maximum number of concurrent commits. Each uses its own request session, which is strictly ordered.
const REQUEST_SESSIONS: usize = 16;

/// Commits commands to the consensus log through the current leader.
#[derive(Clone)]
pub struct Proposer {
    me: MemberId,
    consensus: Consensus,
    owner: Owner,
    calls: Calls,
    clock: Arc<dyn Clock>,
    random: Arc<dyn Random>,
    sessions: Arc<Vec<Mutex<RequestId>>>,
    down: watch::Receiver<DownSince>,
    view: watch::Receiver<Arc<View>>,
    voter_lock: Arc<Mutex<()>>,
}

/// Returns true for the commands that keep a site's hosts together, which must work at every level.
fn concerns_membership(command: &Command) -> bool {
    use Command::*;
    matches!(command, Lead(_) | Probe | Raise(..) | Mark(..) | Yield(_))
        || matches!(command, AddTicket(_) | RevokeTicket(_) | Join { .. } | Readdress { .. } | Remove(_))
        || matches!(command, RotateCa(_) | Renewed { .. } | Followed { .. } | RetireCa { .. })
}

impl Proposer {
    /// Creates the proposer for the member `me`.
    pub fn new(
        me: MemberId,
        consensus: Consensus,
        owner: Owner,
        calls: Calls,
        outside: &Outside,
        down: watch::Receiver<DownSince>,
        view: watch::Receiver<Arc<View>>,
    ) -> Self {
        let random = Arc::clone(&outside.random);
        let session = || Mutex::new(RequestId { session: random.u128(), sequence: 0 });
        let sessions = Arc::new((0..REQUEST_SESSIONS).map(|_| session()).collect());
        let clock = Arc::clone(&outside.clock);
        Self { me, consensus, owner, calls, clock, random, sessions, down, view, voter_lock: Arc::default() }
    }

    /// Commits `command` and waits until this node has applied it. Returns the outcome and log position.
    pub async fn commit(&self, command: Command) -> Result<(Outcome, Position), Refusal> {
        let mut session = self.acquire_session().await;
        session.sequence += 1;
        let mut attempts = 0;
        match self.commit_counted(*session, command.clone(), &mut attempts).await {
            Err(refusal) if refusal.never_applied(attempts) => {
                *session = RequestId { session: self.random.u128(), sequence: 1 };
                self.commit_as(*session, command).await
            }
            other => other,
        }
    }

    /// Commits a change to the site-wide state.
    pub async fn commit_change(&self, change: SiteChange) -> Result<(), Refusal> {
        self.commit(Command::Site(Box::new(change))).await.map(drop)
    }

    /// Commits `command` under a client's `request` ID, so that it is applied at most once.
    pub async fn commit_as(&self, request: RequestId, command: Command) -> Result<(Outcome, Position), Refusal> {
        self.commit_counted(request, command, &mut 0).await
    }

    /// Like [`Proposer::commit_as`], but also counts the attempts.
    async fn commit_counted(
        &self,
        request: RequestId,
        command: Command,
        attempts: &mut u32,
    ) -> Result<(Outcome, Position), Refusal> {
        let deadline = Instant::now() + COMMIT_DEADLINE;
        let mut submitted = false;
        loop {
            *attempts += 1;
            let attempt = timeout(ATTEMPT_DEADLINE, self.try_commit(request, command.clone(), &mut submitted));
            let failure = match timeout_at(deadline, attempt).await {
                Ok(Ok(Ok((answer, position)))) => {
                    let outcome = answer?;
                    self.wait_applied(position, deadline).await?;
                    return Ok((outcome, position));
                }
                Ok(Ok(Err(refusal))) => refusal,
                Ok(Err(_)) | Err(_) => no_quorum_error(),
            };
            if Instant::now() + RETRY_PAUSE >= deadline {
                return Err(if submitted { unknown_outcome_error(failure) } else { failure });
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Makes one commit attempt. `Err` means that the command is not known to be applied and should be retried. Sets
    /// `submitted` before the command can reach any log.
    async fn try_commit(
        &self,
        request: RequestId,
        command: Command,
        submitted: &mut bool,
    ) -> Result<(Answer, Position), Refusal> {
        let state = self.consensus.state();
        if state.cluster.found.is_some() && state.cluster.level < Level::OLDEST_LIVE && !concerns_membership(&command) {
            let message = "this site cannot act on VMs until its hosts are upgraded, because some are older than 0.7.0";
            return Err(Refusal::outdated(message));
        }
        if let Some(term) = self.owner.active_term() {
            *submitted = true;
            return self.commit_as_leader(Some(request), term, command).await;
        }
        let mut status = self.consensus.watch_status();
        let leader =
            status.latest_and_update().leader.filter(|leader| *leader != self.me).ok_or_else(no_quorum_error)?;
        let target = control_target(&state, leader).ok_or_else(no_quorum_error)?;
        let question = rpc::propose(Some(request), command);
        *submitted = true;
        let response = tokio::select! {
            response = question.ask(&self.calls, &target, ATTEMPT_DEADLINE) => response,
            // A failed leader never responds, so retry the same request with its successor.
            _ = status.wait_for(|status| status.leader != Some(leader)) => return Err(no_quorum_error()),
        };
        response.map_err(|error| match error {
            // The leader is unresponsive and has no successor yet. Report this like a timeout.
            CallError::Dial(DialError::Silent(_)) | CallError::Silent | CallError::Late(_) => no_quorum_error(),
            error => Refusal::new(Class::Unreachable, codes::OWNER_UNREACHABLE, error.to_string()).remedy(
                "run `landfall node list` on another host to check that the site's leader is up and that this \
                 host is a member",
            ),
        })?
    }

    /// Commits `command` as the leader of `term`. Returns `Err` if the command is not known to be applied.
    pub async fn commit_as_leader(
        &self,
        request: Option<RequestId>,
        term: Term,
        command: Command,
    ) -> Result<(Answer, Position), Refusal> {
        if let Command::AcquireSender { vm, down: true, .. } = &command {
            // The claiming node sees only gossip. The leader decides whether the current sender is down.
            let state = self.consensus.state();
            let sender = state.vms.primaries.get(vm).and_then(|primary| primary.sender);
            if let Some(sender) = sender.filter(|sender| !self.down.latest().contains_key(sender)) {
                return Ok((Err(sender_not_down_error(&state, sender)), state.applied));
            }
        }
        let mut _voter_guard = None;
        if let Some(member) = removed_member(&self.consensus.state(), &command) {
            _voter_guard = Some(self.voter_lock.lock().await);
            if let Err(refusal) = self.ensure_quorum_without(member).await? {
                return Ok((Err(refusal), self.consensus.state().applied));
            }
        }
        let propose = |request, command| {
            self.consensus.propose(Proposal { request, at: self.clock.wall(), term: Some(term), command })
        };
        if self.owner.retention_clock.is_commit_due() {
            let time = Command::Mark(Default::default(), Since(self.owner.retention_clock.propose()));
            let committed = Box::pin(propose(None, time)).await;
            committed.map_err(|error| Refusal::new(Class::Unreachable, codes::NOT_OWNER, error.to_string()))?;
        }
        match propose(request, command).await {
            Ok(applied) => match applied.answer {
                Err(refusal) if Code::of(&refusal) == Some(Code::StaleTerm) => Err(refusal),
                answer => Ok((answer, applied.position)),
            },
            // A retry would be refused again, so this is the final answer.
            Err(error @ ProposeError::OldMembers { needs, .. }) => {
                let state = self.consensus.state();
                let outdated_hosts = levels::describe_outdated(&member_versions(&state, &self.view.latest()), needs);
                let mut refusal = error.refusal().remedy(
                    "run `landfall cluster status` to find the hosts with an older version of Landfall, and \
                         upgrade them",
                );
                if !outdated_hosts.is_empty() {
                    refusal.message = format!("{outdated_hosts}, but this operation needs level {needs} on every host");
                }
                Ok((Err(refusal), state.applied))
            }
            Err(error) => Err(Refusal::new(Class::Unreachable, codes::NOT_OWNER, error.to_string())),
        }
    }

    /// Returns the lock that must be held while planning or making a change to the voter set.
    pub fn voter_lock(&self) -> &Mutex<()> {
        &self.voter_lock
    }

    /// Ensures that the cluster keeps a quorum once `leaving` is removed, shrinking the voter set first if necessary.
    /// Returns `Err` for a retryable failure, and `Ok(Err)` if too few other voters are up.
    async fn ensure_quorum_without(&self, leaving: MemberId) -> Result<Result<(), Refusal>, Refusal> {
        let voters = self.consensus.status().voters;
        if leaving == self.me || !voters.contains(&leaving) {
            return Ok(Ok(()));
        }
        let remaining_voters: BTreeSet<MemberId> = voters.iter().copied().filter(|voter| *voter != leaving).collect();
        let live_count = {
            let down = self.down.latest();
            remaining_voters.iter().filter(|voter| !down.contains_key(voter)).count()
        };
        if live_count * 2 > voters.len() {
            return Ok(Ok(()));
        }
        if live_count * 2 <= remaining_voters.len() {
            return Ok(Err(Refusal::new(
                Class::Refused,
                codes::VOTE_NEEDED,
                "without this host, the site would not have enough running hosts for a quorum",
            )
            .field("node")
            .remedy("first start or remove the hosts that `landfall node list` shows as down")));
        }
        self.consensus.change_voters(remaining_voters).await.map_err(|error| {
            Refusal::new(Class::Unreachable, codes::VOTERS_UNCHANGED, error.to_string())
                .remedy("check the hosts with `landfall node list`, then try again")
        })?;
        Ok(Ok(()))
    }

    /// Waits until this agent has applied `position`.
    pub async fn wait_applied(&self, position: Position, deadline: Instant) -> Result<Arc<State>, Refusal> {
        let current = self.consensus.state();
        if current.applied >= position {
            return Ok(current);
        }
        let mut state = self.consensus.watch_state();
        let reached =
            timeout_at(deadline, state.wait_for(|state| state.applied >= position || planted::is(Bug::AtLeastIgnored)))
                .await;
        match reached {
            Ok(Ok(state)) => Ok(Arc::clone(&state)),
            _ => Err(no_quorum_error()),
        }
    }

    async fn acquire_session(&self) -> tokio::sync::MutexGuard<'_, RequestId> {
        for session in self.sessions.iter() {
            if let Ok(guard) = session.try_lock() {
                return guard;
            }
        }
        self.sessions[0].lock().await
    }
}

/// Returns the member that `command` removes or replaces.
fn removed_member(state: &State, command: &Command) -> Option<MemberId> {
    match command {
        Command::Remove(member) => Some(*member),
        Command::Join { ticket, .. } => match &state.cluster.tickets.get(ticket)?.kind {
            TicketKind::Join { replaces: Some(node), .. } => state.cluster.member_named(node).map(|member| member.id),
            _ => None,
        },
        _ => None,
    }
}

/// Adds to `failure` that the command may still take effect, since a later leader may find it in its log.
fn unknown_outcome_error(failure: Refusal) -> Refusal {
    let message = format!("{}; the request may still be carried out once a leader is reachable", failure.message);
    Refusal { message, ..failure }
}

/// Returns the error for a claim to replace a `sender` that the leader does not consider down.
fn sender_not_down_error(state: &State, sender: MemberId) -> Refusal {
    let name = state.cluster.members.get(&sender).map_or_else(|| sender.to_string(), |member| member.node.to_string());
    Refusal::new(
        Class::Failed,
        Code::SenderNotDown.word(),
        format!(
            "this host cannot take over replicating the VM because its source host {name} is not considered lost yet"
        ),
    )
    .remedy("no action is needed; Landfall retries automatically")
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::{Fingerprint, UnixMillis};
    use landfall_proto::model::{Found, Member, Timing};
    use landfall_store::limits::{SESSION_ANSWERS, SESSIONS};

    use super::*;

    /// The committed state of one member.
    struct Log {
        state: State,
        position: u64,
    }

    impl Log {
        fn founded() -> Self {
            let address = "127.0.0.1:7443".parse().unwrap();
            let founder = Member {
                id: Found::FOUNDER,
                node: "r1".parse().unwrap(),
                fqdn: "r1.contoso.com".parse().unwrap(),
                key: Fingerprint([1; 32]),
                control: address,
                data: address,
                witness: false,
                outside: Default::default(),
            };
            let found = Found {
                cluster: "Cluster-R".parse().unwrap(),
                cap: "r-broker-cap.contoso.com".parse().unwrap(),
                cluster_id: 9,
                ca: vec![1; 300],
                timing: Timing::STANDARD,
                cap_address: None,
                founder,
            };
            let mut log = Self { state: State::default(), position: 1 };
            log.apply(None, Command::Found(Box::new(found))).unwrap();
            log.apply(None, Command::Lead(Found::FOUNDER)).unwrap();
            log
        }

        fn apply(&mut self, request: Option<RequestId>, command: Command) -> Answer {
            self.position += 1;
            let term = self.state.term();
            let proposal = Proposal { request, at: UnixMillis(0), term, command };
            self.state.apply(Position::from_number(self.position), &proposal)
        }
    }

    #[test]
    fn raft_proposal_in_expired_client_session_is_refused_and_succeeds_in_new_session() {
        let mut log = Log::founded();
        let mut lane = RequestId { session: 7, sequence: 0 };
        for _ in 0..=SESSION_ANSWERS {
            lane.sequence += 1;
            log.apply(Some(lane), Command::Probe).unwrap();
        }
        for other in 0..SESSIONS as u128 {
            log.apply(Some(RequestId { session: 1_000 + other, sequence: 1 }), Command::Probe).unwrap();
        }
        // The session has expired permanently: further requests do not revive it.
        for _ in 0..2 {
            lane.sequence += 1;
            let refusal = log.apply(Some(lane), Command::Probe).unwrap_err();
            assert!(refusal.never_applied(1), "{refusal}");
            assert!(!refusal.never_applied(2), "it may have been applied by the attempt before");
        }
        let anew = RequestId { session: 8, sequence: 1 };
        log.apply(Some(anew), Command::Probe).unwrap();
        log.apply(Some(RequestId { sequence: 2, ..anew }), Command::Probe).unwrap();
        let other = Refusal::new(Class::Refused, "unknown_node", "another refusal was applied");
        assert!(!other.never_applied(1));
    }
}
