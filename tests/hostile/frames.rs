//! A member sends malformed frames to each port of a running agent.

use landfall_kit::process::{Node, entry, eventually};
use landfall_proto::alpn::Alpn;
use landfall_proto::endpoint::Target;
use landfall_proto::endpoint::close::Close;

use crate::impostor::Double;
use crate::{SOON, cluster};

/// Each frame with its expected error and field: too long, empty, of an unknown format, and malformed.
const FRAMES: [(&[u8], &str, &str); 4] = [
    (&[0xff, 0xff, 0xff, 0xff], "a frame of 4294967295 bytes is longer than the ", "length"),
    (&[0, 0, 0, 0], "the message is empty", "length"),
    (&[0, 0, 0, 3, 99, 1, b'x'], "the message has format level 99, but this agent only reads up to level ", "format"),
    (&[0, 0, 0, 10, 1, 253, 0, 0, 0, 0, 0, 0, 1, 0], "the message is malformed: ", "message"),
];

#[test]
fn malformed_frame_closes_the_connection_and_logs_the_sender() {
    let r = cluster("R", &["r1", "r2", "r3"]).start();
    let (victim, bad) = (r.first(), r.node("r3"));
    let settings = victim.cli(["settings", "set", "apply_vm_limit=7"]);
    let term = victim.cli(["broker", "status"])["term"].clone();
    let double = Double::of(bad, victim, "127.0.0.1:0".parse().unwrap());
    // Start with the data port: only the first events are logged, and each port has its own code path.
    for alpn in [Alpn::Data, Alpn::Raft, Alpn::Control] {
        for (frame, told, field) in FRAMES {
            let before = events(victim).len();
            let end = end_after(&double, victim, alpn, frame);
            let (close, reason) = Close::of(&end).unwrap_or_else(|| panic!("{alpn:?} {frame:?}: {end}"));
            assert_eq!(close, Close::Protocol, "{alpn:?} {frame:?}");
            assert!(reason.starts_with(told), "{alpn:?} {frame:?}: {reason}");
            // Repeated events are rate-limited.
            if before < 2 {
                let event = eventually(SOON, "the event", || events(victim).get(before).cloned().ok_or("none"));
                let (text, fields) = (event["message"].to_string(), &event["fields"]);
                assert!(text.contains(told) && text.contains("upgrade"), "{event}");
                assert!(fields["peer"].to_string().contains("r3") && fields["field"] == field, "{event}");
            }
        }
    }
    assert_eq!(victim.cli(["broker", "status"])["term"], term);
    assert_eq!(victim.cli(["settings", "show"])["revision"], settings["revision"]);
    let nodes = victim.cli(["node", "list"]);
    assert!(r.nodes().iter().all(|node| entry(&nodes, node.name())["state"] == "up"), "{nodes}");
}

fn events(node: &Node) -> Vec<serde_json::Value> {
    node.events().into_iter().filter(|event| event["kind"] == "request_refused").collect()
}

/// Sends `frame` on the first stream of a connection, and returns how `victim` closes it.
fn end_after(double: &Double, victim: &Node, alpn: Alpn, frame: &[u8]) -> quinn::ConnectionError {
    let (control, data) = victim.ports();
    let address = if alpn == Alpn::Data { data } else { control };
    let target = Target { cap: double.other.clone(), address, key: None };
    double.runtime.block_on(async {
        let link = double.calls.link(&target, alpn).await.expect("a connection");
        let (mut send, _receive) = link.connection().open_bi().await.expect("a stream");
        send.write_all(frame).await.expect("a frame that is sent");
        send.finish().ok();
        tokio::time::timeout(SOON, link.connection().closed()).await.expect("an end")
    })
}
