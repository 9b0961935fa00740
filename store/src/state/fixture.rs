//! Test fixture: the committed state of a site, without consensus.

use std::collections::BTreeMap;

use landfall_proto::id::{
    Epoch, Fingerprint, Fqdn, MemberId, NodeName, Position, RequestId, SenderEpoch, UnixMillis, VmId,
};
use landfall_proto::model::{
    Answer, AuthorizationEntry, CaLine, Command, DiskSpec, FailoverId, Found, Frequency, Goal, Member, MemberList,
    Outcome, Peer, Proposal, Replica, RunOptions, RunVm, SiteRun, Ticket, TicketKind, Timing, VmSpec,
};
use uuid::Uuid;

use crate::state::State;
use crate::state::vms::values::Survivor;

pub(crate) const R1: MemberId = Found::FOUNDER;
pub(crate) const HOUR: u64 = 3_600_000;

pub(crate) fn name<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().unwrap()
}

pub(crate) fn cap(letter: char) -> Fqdn {
    name(&format!("{letter}-broker-cap.contoso.com"))
}

pub(crate) fn vm(number: u128) -> VmSpec {
    VmSpec {
        id: VmId(Uuid::from_u128(number)),
        name: name(&format!("VM {number}")),
        disks: vec![DiskSpec { target: name("vda"), bytes: 1 << 30 }],
        adapters: Vec::new(),
        launch: Default::default(),
    }
}

/// Returns a new run of one VM that arrives from the site `p`.
pub(crate) fn site_run(goal: Goal, token: FailoverId, row: RunVm) -> SiteRun {
    SiteRun {
        token,
        goal,
        peer: cap('p'),
        arrives: true,
        by: String::new(),
        options: RunOptions::default(),
        begun_at: UnixMillis(0),
        ended_at: None,
        cancelled: false,
        fault: None,
        vms: vec![row],
        findings: None,
    }
}

pub(crate) fn member(id: MemberId, node: &str, key: u8) -> Member {
    Member {
        id,
        node: name(node),
        fqdn: name(&format!("{node}.contoso.com")),
        key: Fingerprint([key; 32]),
        control: format!("10.0.0.{key}:7443").parse().unwrap(),
        data: format!("10.0.0.{key}:7444").parse().unwrap(),
        witness: false,
        outside: Default::default(),
    }
}

pub(crate) fn peer(letter: char, position: u64) -> Peer {
    let members = vec![member(MemberId::from_number(1), &format!("{letter}1"), 200)];
    Peer {
        cluster: name(&format!("Cluster-{letter}")),
        ca: vec![letter as u8; 300],
        line: CaLine::of(vec![letter as u8; 300]),
        list: MemberList {
            cap: cap(letter),
            position: Position::new(0, position),
            members,
            cap_addresses: Vec::new(),
            level: Default::default(),
        },
        confirmed_at: UnixMillis(0),
    }
}

pub(crate) fn entry(pattern: &str, group: &str) -> AuthorizationEntry {
    AuthorizationEntry { primary: name(pattern), storage: name("default"), trust_group: name(group) }
}

/// What `cluster init` recorded.
pub(crate) fn founding() -> Found {
    Found {
        cluster: name("Cluster-R"),
        cap: cap('r'),
        cluster_id: 9,
        ca: vec![b'r'; 300],
        timing: Timing::STANDARD,
        cap_address: None,
        founder: member(R1, "r1", 1),
    }
}

/// A test bench that applies commands to one site's state, with a manual clock and a log of all proposals.
#[derive(Clone, Debug)]
pub(crate) struct Bench {
    pub(crate) state: State,
    pub(crate) log: Vec<(Position, Proposal)>,
    pub(crate) at: u64,
    index: u64,
}

impl Bench {
    /// Creates a site whose only host, r1, is the leader.
    pub(crate) fn founded() -> Self {
        Self::founded_as(founding())
    }

    /// Like [`Bench::founded`], with the CA certificate `ca`.
    pub(crate) fn founded_with(ca: &[u8]) -> Self {
        Self::founded_as(Found { ca: ca.to_vec(), ..founding() })
    }

    /// Like [`Bench::founded`], initialized from `found`.
    pub(crate) fn founded_as(found: Found) -> Self {
        let mut bench = Self { state: State::default(), log: Vec::new(), at: 1_000_000, index: 1 };
        bench.ok(Command::Found(Box::new(found)));
        bench.ok(Command::Lead(R1));
        bench
    }

    /// r1, r2 and r3; paired with p, which is authorized; replication enabled.
    pub(crate) fn ready() -> (Self, [MemberId; 3]) {
        let mut bench = Self::founded();
        let (r2, r3) = (bench.join("r2", 2), bench.join("r3", 3));
        bench.ok(Command::Pair { peer: Box::new(peer('p', 5)), ticket: None });
        bench.set(&[("replication_enabled", "true")]);
        bench.ok(Command::Authorize(entry("p-broker-cap.contoso.com", "T1")));
        (bench, [R1, r2, r3])
    }

    pub(crate) fn propose(&mut self, request: Option<RequestId>, command: Command) -> Answer {
        let proposal = Proposal { request, at: UnixMillis(self.at), term: self.state.term(), command };
        self.apply(proposal)
    }

    pub(crate) fn apply(&mut self, proposal: Proposal) -> Answer {
        self.index += 1;
        let position = Position::new(self.state.cluster.incarnation, self.index);
        let before = self.state.clone();
        let answer = self.state.apply(position, &proposal);
        if answer.is_err() && proposal.request.is_none() {
            let untouched = State { applied: position, ..before };
            assert_eq!(self.state, untouched, "a refused command changes nothing: {proposal:?}");
        }
        self.log.push((position, proposal));
        answer
    }

    /// Simulates `cluster recover` on `member` from `state`, which may lack the latest commits. The member has a
    /// recovery point of each VM in `points`, and becomes the leader.
    pub(crate) fn recover(&mut self, state: State, member: MemberId, points: &[VmId]) {
        self.state = state;
        self.index += 1;
        let survivor = Survivor { member, points: points.iter().copied().collect(), at: UnixMillis(self.at) };
        self.state.begin_next_incarnation(self.index, &survivor).unwrap();
        self.ok(Command::Lead(member));
    }

    pub(crate) fn run(&mut self, command: Command) -> Answer {
        self.propose(None, command)
    }

    pub(crate) fn ok(&mut self, command: Command) -> Outcome {
        self.run(command).unwrap()
    }

    /// Runs a command that must be refused, and returns its code.
    pub(crate) fn refused(&mut self, command: Command) -> String {
        self.run(command).unwrap_err().code
    }

    pub(crate) fn set(&mut self, pairs: &[(&str, &str)]) -> Outcome {
        let changes: BTreeMap<_, _> =
            pairs.iter().map(|(key, value)| ((*key).to_owned(), Some((*value).to_owned()))).collect();
        self.ok(Command::Set { changes, expect: None, by: "root".into() })
    }

    pub(crate) fn ticket(&mut self, id: u64, kind: TicketKind) -> Outcome {
        let expires_at = UnixMillis(self.at + HOUR);
        self.ok(Command::AddTicket(Ticket { id, secret: [7; 32], kind, expires_at, used_by: None }))
    }

    pub(crate) fn join_command(&self, ticket: u64, node: &str, key: u8) -> Command {
        let member = member(R1, node, key);
        let Member { node, fqdn, key, control, data, .. } = member;
        Command::Join { ticket, key, node, fqdn, control, data }
    }

    pub(crate) fn join(&mut self, node: &str, key: u8) -> MemberId {
        self.ticket(key.into(), TicketKind::Join { witness: false, replaces: None });
        match self.ok(self.join_command(key.into(), node, key)) {
            Outcome::Joined(id) => id,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn witness(&mut self, node: &str, key: u8) -> MemberId {
        self.ticket(key.into(), TicketKind::Join { witness: true, replaces: None });
        match self.ok(self.join_command(key.into(), node, key)) {
            Outcome::Joined(id) => id,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn place_command(&self, number: u128, primary: char, host: MemberId) -> Command {
        Command::Place {
            vm: Box::new(vm(number)),
            primary: cap(primary),
            host,
            frequency: Frequency::FiveMinutes,
            recovery_points: 4,
            instead_of: None,
            lineage: None,
            allocated: Default::default(),
        }
    }

    /// Places VM `number` of p at `host` and returns its epoch.
    pub(crate) fn place(&mut self, number: u128, host: MemberId) -> Epoch {
        match self.ok(self.place_command(number, 'p', host)) {
            Outcome::Placed { replica, created: true } => replica.epoch,
            other => panic!("{other:?}"),
        }
    }

    /// Like [`Bench::place`], with a first point that is also copied to the hosts in `also`.
    pub(crate) fn acknowledged(&mut self, number: u128, host: MemberId, also: &[MemberId]) -> Epoch {
        let epoch = self.place(number, host);
        self.ok(Command::Acknowledged { vm: vm(number).id, epoch });
        also.iter().for_each(|member| self.copied(number, *member));
        epoch
    }

    /// Has `member` copy VM `number`, and admits it.
    pub(crate) fn copied(&mut self, number: u128, member: MemberId) {
        let (vm, epoch) = (vm(number).id, self.replica(number).epoch);
        self.ok(Command::Copy { vm, epoch, to: Some(member) });
        let begun = self.replica(number).copying_since(member).unwrap();
        self.ok(Command::Admit { vm, epoch, member, begun });
    }

    pub(crate) fn replica(&self, number: u128) -> &Replica {
        self.state.vm(vm(number).id).replica().unwrap()
    }

    /// Enables replication of VM `number` to p.
    pub(crate) fn enable(&mut self, number: u128) {
        self.ok(Command::Enable {
            vm: Box::new(vm(number)),
            to: cap('p'),
            frequency: Frequency::HalfMinute,
            recovery_points: 0,
            starts_at: None,
            limit: None,
            excluded: Vec::new(),
            formats: Default::default(),
        });
    }

    pub(crate) fn claims(&self, number: u128, member: MemberId, epoch: SenderEpoch, down: bool) -> Command {
        Command::AcquireSender { vm: vm(number).id, member, epoch, down }
    }
}

pub(crate) fn node(text: &str) -> NodeName {
    name(text)
}

/// A ticket for a new data node.
pub(crate) const JOIN: TicketKind = TicketKind::Join { witness: false, replaces: None };

/// Returns a ticket for a host that replaces `name`.
pub(crate) fn replaces(name: &str) -> TicketKind {
    TicketKind::Join { witness: false, replaces: Some(node(name)) }
}
