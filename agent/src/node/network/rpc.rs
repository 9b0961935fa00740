//! Typed control RPCs. Each function builds a `Question`, which pairs a request with its expected response type.

use std::time::Duration;

use landfall_proto::alpn::Alpn;
use landfall_proto::calls::{CallError, Calls};
use landfall_proto::endpoint::Target;
use landfall_proto::id::{
    Epoch, Fingerprint, Fqdn, MemberId, NodeName, Position, RequestId, Revision, Root, Term, UnixMillis, VmId,
};
use landfall_proto::message::broker::{BrokerAnswer, Location, Place};
use landfall_proto::message::control::{
    CaKey, ControlAnswer, ControlRequest, DiskDifference, Figures, HandOffRequest, InstanceFigures, LocalVm, News,
    ProofFigures, Reach, StagingFaults, StoredFiles, VmFiles,
};
use landfall_proto::message::index::{IndexAnswer, IndexRequest};
use landfall_proto::message::reading::Note;
use landfall_proto::message::site::{MemberAnswer, MemberRequest, SiteAnswer, SiteRequest};
use landfall_proto::model::{Answer, Command, FailoverId, HandOff, LogMark, PointName, Return, Right, Succession};
use landfall_proto::{Class, Refusal};

use super::targets::control_target;
use crate::node::Node;

/// The remote node's response: a value or an error.
pub type Reply<A> = Result<A, Refusal>;

/// The disks of an export or a seed: name, size in bytes and root hash.
type Disks = Vec<(String, u64, Root)>;

/// A control request whose answer is an `A`.
pub struct Question<A> {
    request: ControlRequest,
    extract: fn(ControlAnswer) -> Option<A>,
}

impl<A> Question<A> {
    /// Sends the request to the agent at `to`. A response of the wrong type is a protocol error.
    pub async fn ask(&self, calls: &Calls, to: &Target, deadline: Duration) -> Result<Reply<A>, CallError> {
        self.parse_reply(match self.request {
            ControlRequest::Site(..) => calls.call_for_run(to, &self.request, deadline).await?,
            _ => calls.call(to, Alpn::Control, &self.request, deadline).await?,
        })
    }

    /// Sends the request to a member of this cluster. Fails with `unreachable_code` if the member does not respond.
    pub async fn ask_member(
        &self,
        node: &Node,
        member: MemberId,
        deadline: Duration,
        unreachable_code: &'static str,
    ) -> Result<A, Refusal> {
        let target = control_target(&node.state(), member);
        let target = target.ok_or_else(|| Refusal::not_found("node", &member.to_string()))?;
        self.ask(&node.calls, &target, deadline).await.map_err(|error| match error {
            CallError::Protocol(_) => error.into(),
            _ => Refusal::new(Class::Unreachable, unreachable_code, error.to_string()),
        })?
    }

    /// Sends the request to a member of this cluster. Returns `None` on any error.
    pub async fn try_ask_member(&self, node: &Node, member: MemberId, deadline: Duration) -> Option<A> {
        let target = control_target(&node.state(), member)?;
        self.ask(&node.calls, &target, deadline).await.ok()?.ok()
    }

    fn parse_reply(&self, answer: ControlAnswer) -> Result<Reply<A>, CallError> {
        if let ControlAnswer::Refused(refusal) = answer {
            return Ok(Err(refusal));
        }
        (self.extract)(answer)
            .map(Ok)
            .ok_or_else(|| CallError::Protocol("the answer does not match the request".into()))
    }
}

/// Each line defines a function: `name(arguments) -> answer's type: request, pattern of the answer => value;`.
macro_rules! questions {
    ($($name:ident($($argument:ident: $type:ty),*) -> $answer:ty: $request:expr, $pattern:pat => $value:expr;)*) => {$(
        #[doc = concat!("Asks `", stringify!($request), "`.")]
        pub fn $name($($argument: $type),*) -> Question<$answer> {
            use {ControlAnswer as A, ControlRequest as Q};
            Question { request: $request, extract: |answer| if let $pattern = answer { Some($value) } else { None } }
        }
    )*};
}

// Requests to the leader.
questions! {
    propose(request: Option<RequestId>, command: Command) -> (Answer, Position):
        Q::Propose { request, command: Box::new(command) }, A::Applied { answer, position } => (answer, position);
    place(primary: Fqdn, place: Place) -> BrokerAnswer:
        Q::Place { primary, place: Box::new(place) }, A::Broker(answer) => *answer;
    confirm() -> (Term, Position): Q::Confirm, A::Confirmed { term, position } => (term, position);
    change_owner(to: Option<MemberId>) -> (MemberId, Term, u64):
        Q::HandOver { to }, A::HandedOver { owner, term, gap_ms } => (owner, term, gap_ms);
    rotate_ca(dry_run: bool) -> (Vec<NodeName>, Position):
        Q::RotateCa { dry_run }, A::Rotates { missed, position } => (missed, position);
}

// Requests to a member about itself or the cluster.
questions! {
    probe() -> StagingFaults: Q::Probe, A::Alive { faults } => faults;
    probe_for(member: MemberId) -> bool: Q::ProbeFor(member), A::Reached(reached) => reached;
    hears() -> bool: Q::Hears, A::Hears(hears) => hears;
    heard(peer: Fqdn) -> Option<u64>: Q::Heard(peer), A::Heard(ago_ms) => ago_ms;
    could_hold_address() -> (): Q::CouldHoldAddress, A::Done => ();
    recall() -> (Option<LogMark>, Option<LogMark>): Q::Recall, A::Recalled { noted, led } => (noted, led);
    renew(public_key: Vec<u8>) -> Vec<u8>: Q::Renew { public_key }, A::Renewed(certificate) => certificate;
    keep_ca(term: Term, step: Succession, key: CaKey) -> (): Q::KeepCa { term, step: Box::new(step), key }, A::Done => ();
    ca_key(ca: Fingerprint) -> CaKey: Q::AskCa(ca), A::CaKey(key) => key;
    await_settings(revision: Revision) -> (): Q::AwaitSettings(revision), A::Done => ();
    vms() -> Vec<LocalVm>: Q::Vms, A::Vms(vms) => vms;
    vms_after(after: Option<VmId>) -> (Vec<LocalVm>, bool):
        Q::VmsAfter(after), A::VmsAfter(part, more) => (part, more);
    member(asked: MemberRequest) -> MemberAnswer: Q::Job(Box::new(asked)), A::Job(answer) => *answer;
    member_done(asked: MemberRequest) -> (): Q::Job(Box::new(asked)), A::Done => ();
    stored(after: Option<VmId>) -> (Vec<StoredFiles>, bool):
        Q::Stored(after), A::Stored(part, more) => (part, more);
}

// Requests to a member about a VM.
questions! {
    await_registered(term: Term, vm: VmId, epoch: Epoch, position: Position) -> ():
        Q::AwaitRegistered { term, vm, epoch, position }, A::Done => ();
    figures(vm: VmId) -> Figures: Q::Figures(vm), A::Figures(figures) => *figures;
    run(vm: VmId) -> Option<InstanceFigures>: Q::Run(vm), A::Run(figures) => figures.map(|figures| *figures);
    files(vm: VmId) -> VmFiles: Q::Files(vm), A::Files(files) => *files;
    notes(vm: Option<VmId>) -> Vec<Note>: Q::Notes(vm), A::Notes(notes) => notes;
    index(vm: VmId, asked: IndexRequest) -> IndexAnswer: Q::Index(vm, asked), A::Index(answer) => answer;
    power(vm: VmId, on: bool) -> (): Q::Power(vm, on), A::Done => ();
    reset_statistics(vm: VmId) -> (): Q::ResetStatistics(vm), A::Done => ();
    export(vm: VmId, point: u64, folder: String) -> Disks:
        Q::Export { vm, point: Some(point), folder }, A::Exported { files, .. } => files;
    seed(vm: VmId, folder: String, import: bool) -> (UnixMillis, Disks):
        Q::Seed { vm, folder, import }, A::Seeded { taken_at, files, .. } => (taken_at, files);
    prove(vm: VmId, point: u64, begin: bool) -> ProofFigures:
        Q::Prove { vm, point: Some(point), begin }, A::Proof(figures) => figures;
    difference(vm: VmId, from: u64, to: u64, limit: u32) -> Vec<DiskDifference>:
        Q::Difference { vm, from, to, limit }, A::Difference(disks) => disks;
    drop_branch(vm: VmId, id: FailoverId, look: bool) -> (): Q::DropBranch { vm, id, look }, A::Done => ();
}

// Requests to a paired site. Members of this cluster also answer `clock` and `reach_back`.
questions! {
    clock() -> UnixMillis: Q::Clock, A::Clock(now) => now;
    reach_back() -> (Reach, Reach): Q::ReachBack, A::ReachedBack { control, data } => (control, data);
    members(own: News) -> News: Q::Members(Box::new(own)), A::Members(theirs) => *theirs;
    site(asked: SiteRequest) -> SiteAnswer: Q::Site(Box::new(asked)), A::Site(answer) => *answer;
    site_done(asked: SiteRequest) -> (): Q::Site(Box::new(asked)), A::Done => ();
    moved(vm: VmId, to: Location) -> (): Q::Moved { vm, to }, A::Done => ();
    resumed(vm: VmId) -> (): Q::Resumed(vm), A::Done => ();
    runs(vm: VmId) -> Option<bool>: Q::Runs(vm), A::Runs(runs) => runs;
    rehearsal(vm: VmId) -> Vec<Note>: Q::Rehearsal(vm), A::Notes(notes) => notes;
    release(vm: VmId, id: FailoverId, order: Position, point: PointName, wish: HandOffRequest) -> HandOff:
        Q::HandOff { vm, id, order, point, wish }, A::HandOff(answer) => answer;
    reverse(vm: VmId, back: Return, parent: Option<FailoverId>, check: bool) -> Vec<Refusal>:
        Q::Return { vm, back, parent, check }, A::Return { blockers } => blockers;
    branch(vm: VmId, id: FailoverId, parent: Option<FailoverId>, point: PointName) -> ():
        Q::Branch { vm, id, parent, point }, A::Done => ();
    branches(vm: VmId) -> ControlAnswer: Q::Branches(vm), answer @ (A::Branch(_) | A::HandOff(_)) => answer;
    abandon(vm: VmId, id: FailoverId, look: bool) -> HandOff: Q::Abandon { vm, id, look }, A::HandOff(answer) => answer;
    give_up(vm: VmId, id: FailoverId) -> (): Q::GiveUp { vm, id }, A::Done => ();
    rights(vm: VmId, before: Position, contested: bool) -> Right:
        Q::Rights { vm, before, contested }, A::Right(right) => right;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_parser_returns_value_or_refusal_and_rejects_wrong_reply_type() {
        assert_eq!(hears().parse_reply(ControlAnswer::Hears(true)).unwrap(), Ok(true));
        let refusal = Refusal::not_found("vm", "web");
        assert_eq!(hears().parse_reply(ControlAnswer::Refused(refusal.clone())).unwrap(), Err(refusal));
        assert_eq!(Refusal::from(hears().parse_reply(ControlAnswer::Reached(true)).unwrap_err()).code, "protocol");
    }
}
