//! Decides which members may propose which commands to the consensus log.
//!
//! Any agent accepts requests from operators and primary sites, so most commands may come from any member. A node's
//! report about itself must come from that node, a replica host's from the replica host, and a leader's decision from
//! the leader. A faulty member therefore cannot make itself a replica host, the sender of another node's VM, or the
//! leader. A node that executes a leader's order checks again that the order comes from the current leader.

use landfall_proto::id::{MemberId, Term, VmId};
use landfall_proto::model::{Command, Member, SiteChange, StorageStep};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Code, Refusal};
use landfall_store::State;

use crate::codes;

/// Who may propose a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AllowedProposer {
    /// Any member, because any agent may receive the request from an operator or a primary site.
    Anyone,
    /// Any member except a witness, because witnesses cannot admit new members.
    DataNode,
    /// Only the leader itself. The command is never forwarded to it.
    Owner,
    /// Only this member, which the command is about.
    Itself(MemberId),
    /// The node that receives this replica.
    Receiver(VmId),
    /// The node that receives this replica, or the member that the command is about.
    ReceiverOr(VmId, MemberId),
    /// The node that sends this VM.
    Sender(VmId),
}

fn site_change_proposer(change: &SiteChange) -> AllowedProposer {
    match *change {
        SiteChange::Advance { .. }
        | SiteChange::GoBack { .. }
        | SiteChange::Release(_)
        | SiteChange::End(_)
        | SiteChange::Steps { .. } => AllowedProposer::Owner,
        SiteChange::Profile(vm, _) | SiteChange::Transient(vm, _) | SiteChange::FollowExclusions { vm, .. } => {
            AllowedProposer::Sender(vm)
        }
        SiteChange::Arrived { vm, .. }
        | SiteChange::Label(vm, _)
        | SiteChange::ExcludedAgain { vm, .. }
        | SiteChange::Bar { vm, .. } => AllowedProposer::Receiver(vm),
        SiteChange::Dated(member, _)
        | SiteChange::Restored { host: member, .. }
        | SiteChange::Owe { host: member, .. }
        | SiteChange::ImageReplaced { host: member, .. }
        | SiteChange::ImageFollowed { host: member, .. }
        | SiteChange::Storage(_, StorageStep::Arrived(member, _) | StorageStep::Failed { host: member, .. })
        | SiteChange::Barred { host: member, .. } => AllowedProposer::Itself(member),
        _ => AllowedProposer::Anyone,
    }
}

/// Returns who may propose `command`.
pub fn allowed_proposer(command: &Command) -> AllowedProposer {
    match command {
        Command::Found(_)
        | Command::Lead(_)
        | Command::Yield(_)
        | Command::Mark(..)
        | Command::Raise(..)
        | Command::Notified(..)
        | Command::Place { .. }
        | Command::Copy { .. }
        | Command::Seed { .. }
        | Command::RotateCa(_) => AllowedProposer::Owner,
        Command::Join { .. } => AllowedProposer::DataNode,
        Command::Readdress { member, .. }
        | Command::AcquireSender { member, .. }
        | Command::Renewed { member, .. }
        | Command::ReleaseSender { member, .. } => AllowedProposer::Itself(*member),
        Command::Assign { vm, .. }
        | Command::Admit { vm, .. }
        | Command::Acknowledged { vm, .. }
        | Command::Measured { vm, .. }
        | Command::Seeded { vm, .. } => AllowedProposer::Receiver(*vm),
        Command::Leave { vm, member, .. } => AllowedProposer::ReceiverOr(*vm, *member),
        Command::Reshape(vm) => AllowedProposer::Sender(vm.id),
        Command::RecordFormats { vm, .. } => AllowedProposer::Sender(*vm),
        Command::Site(change) => site_change_proposer(change),
        Command::Probe
        | Command::AddTicket(_)
        | Command::RevokeTicket(_)
        | Command::Remove(_)
        | Command::Set { .. }
        | Command::Authorize(_)
        | Command::Amend(..)
        | Command::RetainDefinition { .. }
        | Command::Deauthorize(_)
        | Command::Pair { .. }
        | Command::Relist(_)
        | Command::Unpair(_)
        | Command::Respecify { .. }
        | Command::TakeOver { .. }
        | Command::Handover { .. }
        | Command::RemoveReplica { .. }
        | Command::Enable { .. }
        | Command::Disable(_)
        | Command::Pause(_)
        | Command::Resume(_)
        | Command::Resync(_)
        | Command::Failover { .. }
        | Command::Network(_)
        | Command::Adjust { .. }
        | Command::Drain { .. }
        | Command::Followed { .. }
        | Command::RetireCa { .. }
        | Command::HalfEnded { .. }
        | Command::Follow { .. } => AllowedProposer::Anyone,
    }
}

/// Fails if `from` may not propose `command`. An unknown VM passes here and is rejected when the command is applied.
pub fn check_proposer(state: &State, from: &Member, command: &Command) -> Result<(), Refusal> {
    let receives = |vm: &VmId| state.vms.replicas.get(vm).is_none_or(|replica| replica.receiver() == from.id);
    let sends = |vm: &VmId| state.vms.primaries.get(vm).is_none_or(|primary| primary.sender == Some(from.id));
    let (is_allowed, required_proposer) = match allowed_proposer(command) {
        AllowedProposer::Anyone => (true, ""),
        AllowedProposer::DataNode => (!from.witness, "a host that can run VMs"),
        AllowedProposer::Owner => (false, "the site's leader"),
        AllowedProposer::Itself(member) => (member == from.id, "the affected host"),
        AllowedProposer::Receiver(vm) => (receives(&vm), "the replica host"),
        AllowedProposer::ReceiverOr(vm, member) => (member == from.id || receives(&vm), "the replica host"),
        AllowedProposer::Sender(vm) => (sends(&vm), "the host that sends the VM"),
    };
    if is_allowed || planted::is(Bug::ProposalsTakenFromAnybody) {
        return Ok(());
    }
    let message = format!("only {required_proposer} may commit this command, not {}", from.node);
    Err(Refusal::new(Class::Refused, codes::NOT_ALLOWED, message).field("command"))
}

/// Fails if an order's `term` is older than `newest`, the latest leader term that this node has applied. This keeps a
/// former leader from acting (invariant R1).
pub fn check_term(newest: Option<Term>, term: Term) -> Result<(), Refusal> {
    let Some(newest) = newest.filter(|newest| term < *newest && !planted::is(Bug::OldTermCarriedOut)) else {
        return Ok(());
    };
    let message = format!("the request came from a former leader (term {term}); this host is already at term {newest}");
    Err(Refusal::new(Class::Refused, Code::StaleTerm.word(), message)
        .field("term")
        .remedy("if this repeats, run `landfall cluster status` to check that the site has a leader"))
}

#[cfg(test)]
mod tests {
    use landfall_proto::codec;
    use landfall_proto::id::{Position, SenderEpoch, UnixMillis};
    use landfall_proto::model::{AuthorizationEntry, CaLine, Found, Frequency, MemberList, Peer, Proposal, VmSpec};
    use proptest::prelude::*;
    use serde::de::DeserializeOwned;

    use super::*;

    /// An independent record of who may propose each command. Update it whenever a right changes.
    const TABLE: &str = "
        Found owner          Lead owner           Yield owner         Mark owner           Place owner
        Copy owner           Seed owner           RotateCa owner      Join data            Readdress itself
        AcquireSender itself ReleaseSender itself Renewed itself      Assign host          Admit host
        Acknowledged host    Seeded host          Leave host+itself   Reshape sender       Probe any
        AddTicket any        RevokeTicket any     Remove any          Set any              Authorize any
        Deauthorize any      Pair any             Relist any          Unpair any           Respecify any
        Handover any         RemoveReplica any    Enable any          Disable any          Pause any
        Resume any           Resync any           Failover any        Network any          Adjust any
        Drain any            Followed any         RetireCa any        Follow any           HalfEnded any
        Raise owner          TakeOver any         RecordFormats sender
        Measured host        Notified owner       Amend any           RetainDefinition any
        Site.Advance owner   Site.Release owner   Site.End owner      Site.Profile sender  Site.Arrived host
        Site.Protect any     Site.Exempt any      Site.Boot any       Site.Plans any       Site.Unprotected any
        Site.Proofs any      Site.Begin any       Site.Cancel any     Site.Findings any     Site.ExcludedAgain host
        Site.Dated itself    Site.History any     Site.GoBack owner
        Site.BeginPart any   Site.Gone any        Site.Transient sender  Site.Unexempt any  Site.Provenances any
        Site.Stuck any       Site.Bar host        Site.Barred itself  Site.Steps owner
        Site.AddRule any     Site.GuestNetworks any  Site.Label host    Site.Unlabel any  Site.Restored itself
        Site.Disks any       Site.Owe itself      Site.Settle any     Site.Unbar any      Site.HasRules any
        Site.InPlace any     Site.PauseFor any    Site.EndPause any   Site.TakenOver any   Site.Allow any
        Site.BeginWith any   Site.Recovery any    Site.Exclude any
        Site.Diverged any    Site.ImageReplaced itself  Site.ImageFollowed itself
        Site.FollowExclusions sender  Site.Behind any  Site.Storage any  Site.Rebuild any  Site.Import any
        Site.Changes any     Site.Extension any   Site.ExtendAll any
        Site.RetentionExpired any  Site.PausedAtPeer any  Site.Silence any  Site.KeepOff any
    ";

    /// Decodes the messages in a file of golden bytes.
    fn golden<T: DeserializeOwned>(mut file: &[u8]) -> Vec<T> {
        let mut all = Vec::new();
        while let Some((length, rest)) = file.split_first_chunk::<4>() {
            let (bytes, rest) = rest.split_at(u32::from_be_bytes(*length) as usize);
            all.push(codec::decode(bytes).unwrap());
            file = rest;
        }
        all
    }

    fn id(number: u64) -> MemberId {
        MemberId::from_number(number)
    }

    /// The callers: the VM's replica host or sender, the member that each sample command is about, and two others.
    const PART: u64 = Found::FOUNDER.number();
    const ABOUT: u64 = 3;
    const OTHER: u64 = 77;
    const WITNESS: u64 = 78;

    /// A cluster whose founder keeps the replica of `vm`, or sends it.
    fn state(vm: &VmSpec, sends: bool) -> State {
        let mut state = State::default();
        let mut peer: Peer = golden(include_bytes!("../../../../proto/tests/golden/peer.bin")).remove(0);
        peer.list.members.truncate(1);
        (peer.ca, peer.line) = (vec![8; 300], CaLine::of(vec![8; 300]));
        let found: Found = golden(include_bytes!("../../../../proto/tests/golden/found.bin")).remove(0);
        let cap = peer.list.cap.clone();
        let found = Found { cap: "own.contoso.com".parse().unwrap(), ca: vec![7; 300], cap_address: None, ..found };
        let (vm, frequency, recovery_points) = (Box::new(vm.clone()), Frequency::HalfMinute, 4);
        let (storage, trust_group) = ("default".parse().unwrap(), "T".parse().unwrap());
        let switched_on = [("replication_enabled".to_owned(), Some("true".to_owned()))].into();
        let mut commands = vec![
            Command::Found(Box::new(found)),
            Command::Lead(Found::FOUNDER),
            Command::Set { changes: switched_on, expect: None, by: "root".to_owned() },
            Command::Pair { peer: Box::new(peer), ticket: None },
            Command::Authorize(AuthorizationEntry { primary: cap.as_str().parse().unwrap(), storage, trust_group }),
        ];
        let (member, id, down) = (Found::FOUNDER, vm.id, false);
        if sends {
            let (starts_at, limit, excluded) = (None, None, Vec::new());
            commands.push(Command::Enable {
                vm,
                to: cap,
                frequency,
                recovery_points,
                starts_at,
                limit,
                excluded,
                formats: Default::default(),
            });
            commands.push(Command::AcquireSender { vm: id, member, epoch: SenderEpoch::default(), down });
        } else {
            let (primary, host, instead_of, lineage) = (cap, member, None, None);
            commands.push(Command::Place {
                vm,
                primary,
                host,
                frequency,
                recovery_points,
                instead_of,
                lineage,
                allocated: Default::default(),
            });
        }
        for (index, command) in (1..).zip(commands) {
            let proposal = Proposal { request: None, at: UnixMillis(1), term: state.term(), command };
            state.apply(Position::new(0, index), &proposal).unwrap();
        }
        state
    }

    #[test]
    fn every_raft_command_is_accepted_only_from_authorized_proposers() {
        let words: Vec<&str> = TABLE.split_whitespace().collect();
        let whose: std::collections::BTreeMap<&str, &str> = words.chunks(2).map(|pair| (pair[0], pair[1])).collect();
        let commands: Vec<Command> = golden(include_bytes!("../../../../proto/tests/golden/command.bin"));
        let list: MemberList = golden(include_bytes!("../../../../proto/tests/golden/member_list.bin")).remove(0);
        let member = |number| {
            let member = list.members[0].clone();
            Member { id: id(number), witness: number == WITNESS, ..member }
        };
        let vm = commands.iter().find_map(|command| match command {
            Command::Reshape(vm) => Some(vm.clone()),
            _ => None,
        });
        let states = [false, true].map(|sends| state(vm.as_ref().unwrap(), sends));
        let mut seen = std::collections::BTreeSet::new();
        for command in &commands {
            let shown = match command {
                Command::Site(change) => format!("Site.{change:?}"),
                _ => format!("{command:?}"),
            };
            let name = shown.split(|c: char| !c.is_alphanumeric() && c != '.').next().unwrap();
            let whose = *whose.get(name).unwrap_or_else(|| panic!("{name} is not in the table"));
            seen.insert(name.to_owned());
            for caller in [PART, ABOUT, OTHER, WITNESS] {
                let allowed = match whose {
                    "any" => true,
                    "data" => caller != WITNESS,
                    "itself" => caller == ABOUT,
                    "host" | "sender" => caller == PART,
                    "host+itself" => caller == PART || caller == ABOUT,
                    _ => false,
                };
                let checked = check_proposer(&states[usize::from(whose == "sender")], &member(caller), command);
                assert_eq!(checked.is_ok(), allowed, "{name} by {caller}: {checked:?}");
            }
        }
        assert_eq!(seen.len(), whose.len(), "every command has a sample");
    }

    #[test]
    fn request_with_a_stale_fencing_term_is_refused() {
        let term = |index| Term(Position::new(0, index));
        assert_eq!((check_term(None, term(7)), check_term(Some(term(7)), term(7))), (Ok(()), Ok(())));
        assert_eq!(check_term(Some(term(7)), term(9)), Ok(()), "this host may be behind");
        let refused = check_term(Some(term(9)), term(7)).expect_err("carried out under an older term");
        assert_eq!((refused.code.as_str(), refused.field.as_deref()), ("stale_term", Some("term")));
    }

    proptest! {
        #[test]
        fn request_is_accepted_only_if_its_fencing_term_is_current_or_newer(
            newest in prop::option::of((0u16..3, 0u64..5)),
            ordered in (0u16..3, 0u64..5),
        ) {
            let term = |(incarnation, index)| Term(Position::new(incarnation, index));
            let checked = check_term(newest.map(term), term(ordered));
            prop_assert_eq!(checked.is_err(), newest.is_some_and(|newest| ordered < newest));
        }
    }
}
