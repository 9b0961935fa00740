//! Every request from every kind of caller, on real connections: forbidden ones are refused and logged, and change
//! nothing.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::time::Duration;

use landfall_agent::cluster::membership::raft_wire::RaftFrame;
use landfall_kit::process::{Node, VmFolder, eventually, pair_with_one_copy};
use landfall_kit::say_skipped;
use landfall_proto::alpn::Alpn;
use landfall_proto::codec;
use landfall_proto::endpoint::Target;
use landfall_proto::frame;
use landfall_proto::id::{Epoch, MemberId, SenderEpoch, VmId};
use landfall_proto::message::control::{ControlAnswer, ControlRequest};
use landfall_proto::message::data::{Hello, Welcome};
use landfall_proto::model::Command;
use landfall_proto::verb::{Party, Verb};
use landfall_store::consensus::Rpc;

use crate::gossip::standing;
use crate::impostor::Double;
use crate::{LONG, SOON, cluster};

/// The timeout for one call.
const DEADLINE: Duration = Duration::from_secs(30);
/// The number of consecutive forbidden requests.
const FLOOD: usize = 1000;

/// Returns one of each control request, from the golden wire files.
fn requests() -> Vec<ControlRequest> {
    let mut file: &[u8] = include_bytes!("../../proto/tests/golden/control_request.bin");
    let mut requests = Vec::new();
    while let Some((length, rest)) = file.split_first_chunk::<4>() {
        let (bytes, rest) = rest.split_at(u32::from_be_bytes(*length) as usize);
        requests.push(codec::decode(bytes).expect("golden bytes"));
        file = rest;
    }
    requests
}

fn send_request(double: &Double, node: &Node, request: &ControlRequest) -> Result<ControlAnswer, String> {
    let target = target(double, node.address().parse().unwrap());
    double.runtime.block_on(double.calls.call(&target, Alpn::Control, request, DEADLINE)).map_err(|e| e.to_string())
}

fn target(double: &Double, address: std::net::SocketAddr) -> Target {
    Target { cap: double.other.clone(), address, key: None }
}

/// Sends every request, and asserts that exactly those forbidden to `party` are refused.
fn check_all_requests(double: &Double, node: &Node, party: Party) {
    for request in requests() {
        let verb = Verb::of_control(&request);
        let answer =
            send_request(double, node, &request).unwrap_or_else(|error| panic!("{verb:?} by {party:?}: {error}"));
        let not_allowed = matches!(&answer, ControlAnswer::Refused(refusal) if refusal.code == "not_allowed");
        assert_eq!(not_allowed, !verb.is_allowed(&[party]), "{verb:?} by {party:?}: {answer:?}");
    }
}

/// Opens a data session to `node`, and returns its answer to `hello`.
fn open_data_session(double: &Double, node: &Node, hello: &Hello) -> Result<Welcome, String> {
    let mut address: std::net::SocketAddr = node.address().parse().unwrap();
    // The kit's nodes listen for data on the next port.
    address.set_port(address.port() + 1);
    let target = target(double, address);
    double.runtime.block_on(async {
        let mut session = double.calls.open(&target, Alpn::Data, DEADLINE).await.map_err(|error| error.to_string())?;
        let most = Alpn::Data.frame_max();
        frame::send(&mut session.send, hello, most).await.map_err(|error| error.to_string())?;
        frame::receive(&mut session.receive, most).await.map_err(|error| error.to_string())
    })
}

fn count_events(node: &Node, kind: &str, peer: &str) -> usize {
    node.events().iter().filter(|event| event["kind"] == kind && event["fields"]["peer"] == peer).count()
}

#[test]
fn requests_outside_the_callers_role_are_refused_and_logged() {
    let r = cluster("R", &["r1", "r2", "r3"]).witness("rw").start();
    let p = cluster("P", &["p1"]).start();
    pair_with_one_copy(&p, &r);
    let (r1, p1) = (r.first(), p.first());
    let folder = VmFolder::new("web").disk("vda", 1 << 20, 1);
    let vm = VmId(folder.uuid());
    folder.create_in(&p1.vm_path()).unwrap();
    p1.wait_for(SOON, "the VM to be found", ["vm", "show", "web"], |shown| shown["fault"].is_null());
    p1.cli(["vm", "enable", "web", "--to", r.cap(), "--recovery-points", "4", "--timeout", "120s"]);
    let before = standing(r1);
    let host = before[2].as_str().unwrap().to_owned();
    let owner = r.node(before[0].as_str().unwrap());

    let any = || "127.0.0.1:0".parse().unwrap();
    let member = r.nodes().iter().find(|n| !n.is_witness() && n.name() != host && n.name() != owner.name()).unwrap();
    let (bad, witness, peer) =
        (Double::of(member, r1, any()), Double::of(r.node("rw"), r1, any()), Double::of(p1, r1, any()));
    check_all_requests(&bad, owner, Party::Member);
    check_all_requests(&witness, owner, Party::Witness);
    check_all_requests(&peer, owner, Party::Paired);
    assert_eq!(standing(r1), before, "none of these requests changed anything");

    // The leader refuses commands that only another host may propose.
    let id = |double: &Double, name: &str| double.list.members.iter().find(|m| m.node.as_str() == name).unwrap().id;
    let epoch = Epoch::from_number(before[3].as_u64().unwrap());
    let others: Vec<Command> = vec![
        Command::Lead(bad.me),
        Command::Assign { vm, epoch, to: bad.me },
        Command::Seed { vm, epoch, to: bad.me },
        Command::Copy { vm, epoch, to: Some(bad.me) },
        Command::Acknowledged { vm, epoch },
        Command::Leave { vm, epoch, member: id(&bad, &host) },
        Command::AcquireSender { vm, member: id(&bad, &host), epoch: SenderEpoch::from_number(1), down: true },
    ];
    for command in others {
        let propose = ControlRequest::Propose { request: None, command: Box::new(command.clone()) };
        let answer = send_request(&bad, owner, &propose).unwrap();
        let refused =
            matches!(&answer, ControlAnswer::Applied { answer: Err(refusal), .. } if refusal.code == "not_allowed");
        assert!(refused, "{command:?}: {answer:?}");
    }
    assert_eq!(standing(r1), before);

    // Data sessions: a member may not send, a peer may not copy, and a witness may do neither.
    let send =
        Hello::Send { vm, epoch, sender_epoch: SenderEpoch::from_number(u64::MAX >> 1), disks: vec![], known: vec![] };
    let copy = Hello::Copy { vm, epoch };
    for (double, hello) in [(&bad, &send), (&witness, &copy), (&witness, &send), (&peer, &copy)] {
        let welcome = open_data_session(double, r.node(&host), hello);
        assert!(matches!(&welcome, Ok(Welcome::Refused(refusal)) if refusal.code == "not_allowed"), "{welcome:?}");
    }
    assert!(open_data_session(&bad, r.node(&host), &copy).is_err(), "a copy for a host that was not assigned one");

    for double_name in [member.name(), "rw"] {
        assert!(count_events(owner, "request_refused", double_name) > 0, "{double_name}: {:?}", owner.events());
    }
    assert!(count_events(r.node(&host), "session_refused", "rw") > 0);
    check_refusals_are_rate_limited(&peer, owner);
    strangers(&r, owner, member, &bad);
}

/// Asserts that a thousand refusals produce only a few events.
fn check_refusals_are_rate_limited(peer: &Double, node: &Node) {
    let name = peer.own_name.clone();
    let others = || node.events().iter().filter(|event| event["kind"] != "request_refused").count();
    let (before, kept) = (count_events(node, "request_refused", &name), others());
    for _ in 0..FLOOD {
        send_request(peer, node, &ControlRequest::ProbeFor(MemberId::from_number(1))).unwrap();
    }
    let after = count_events(node, "request_refused", &name);
    assert!(before >= 3 && after <= before + 3, "{before} events before, {after} after {FLOOD} refusals");
    assert!(others() >= kept, "other events are still reported");
}

/// Asserts that a removed host and a host without a certificate are refused, and that the first is logged.
fn strangers(r: &landfall_kit::process::Cluster, node: &Node, removed: &Node, double: &Double) {
    removed.kill_agent();
    eventually(LONG, "the removal", || node.try_cli(["node", "remove", removed.name()]).map_err(|f| f.to_string()));
    let error = eventually(SOON, "the removed host to be refused", || {
        match send_request(double, node, &ControlRequest::Probe) {
            Err(error) => Ok(error),
            Ok(answer) => Err(format!("{answer:?}")),
        }
    });
    assert!(error.contains("removed") || error.contains("refuse"), "{error}");
    eventually(SOON, "the removed host to be reported", || {
        let name = format!("{}.contoso.test", removed.name());
        if count_events(node, "connection_refused", &name) > 0 { Ok(()) } else { Err(format!("{:?}", node.events())) }
    });
    let stranger = Double::stranger(r.first());
    assert!(send_request(&stranger, node, &ControlRequest::Probe).is_err());
}

/// Encodes an empty append request from `speaker` in term 90.
fn heartbeat(speaker: MemberId) -> RaftFrame {
    let row = [codec::FORMAT, 90, 1, speaker.number() as u8, 1, 0, 0];
    let payload = [(row.len() as u32).to_le_bytes().as_slice(), &row].concat();
    RaftFrame { rpc: Rpc::Append, payload }
}

#[test]
fn member_cannot_send_raft_messages_as_another_member() {
    let r = cluster("R", &["r1", "r2", "r3"]).start();
    let r1 = r.first();
    let term = r1.cli(["broker", "status"])["term"].clone();
    r.node("r2").lose();
    let double = Double::of(r.node("r2"), r1, "127.0.0.1:0".parse().unwrap());
    let third = double.member("r3");
    let says = |frame: RaftFrame| -> Result<RaftFrame, String> {
        let target = target(&double, r1.address().parse().unwrap());
        let answer = double.runtime.block_on(double.calls.call(&target, Alpn::Raft, &frame, SOON));
        answer.map_err(|error| error.to_string())
    };
    // If this were accepted, r1 would follow r3, which never claimed to be leader.
    says(heartbeat(third)).unwrap_err();
    says(RaftFrame { rpc: Rpc::Vote, payload: vec![1, 2, 3] }).unwrap_err();
    assert!(count_events(r1, "request_refused", "r2") > 0, "{:?}", r1.events());
    assert_eq!(r1.cli(["broker", "status"])["term"], term, "the leader keeps its term");
}

/// The UID of Debian's `nobody`.
const NOBODY: u32 = 65534;

#[test]
fn other_local_user_is_refused_at_the_socket_and_logged() {
    if !rustix::process::geteuid().is_root() {
        say_skipped("another_user_of_the_machine", "only root can start a program as another user");
        return;
    }
    let r = cluster("R", &["r1"]).start();
    let node = r.first();
    // Simulate a socket that was made accessible to all users.
    for path in node.socket().ancestors().take_while(|path| *path != std::env::temp_dir()) {
        fs::set_permissions(path, Permissions::from_mode(0o777)).unwrap();
    }
    let folder = tempfile::tempdir().unwrap();
    let program = folder.path().join("landfall");
    fs::set_permissions(folder.path(), Permissions::from_mode(0o755)).unwrap();
    fs::copy(env!("CARGO_BIN_EXE_landfall"), &program).unwrap();
    let mut command = std::process::Command::new(&program);
    command.arg("--socket").arg(node.socket()).args(["settings", "set", "copies=1"]).uid(NOBODY).gid(NOBODY);
    let output = command.current_dir(folder.path()).output().unwrap();
    assert!(!output.status.success(), "{output:?}");
    assert!(count_events(node, "local_refused", "uid 65534") > 0, "{:?}", node.events());
    let revision = node.cli(["settings", "show"])["revision"].clone();
    assert_eq!(revision, serde_json::json!(0), "nothing was set");
}
