//! A site that is paired but not authorized cannot fill the log with the names of its VMs.

use landfall_kit::process::{eventually, pair_and_enable};
use landfall_proto::alpn::Alpn;
use landfall_proto::endpoint::Target;
use landfall_proto::message::control::{ControlAnswer, ControlRequest};
use landfall_proto::message::site::SiteRequest;
use serde_json::json;

use crate::impostor::Double;
use crate::{SOON, cluster};

#[test]
fn vm_names_from_an_unauthorized_site_are_not_written_to_the_raft_log() {
    let r = cluster("R", &["r1"]).start();
    let p = cluster("P", &["p1"]).start();
    pair_and_enable(&p, &r);
    let r1 = r.first();
    let peer = Double::of(p.first(), r1, "127.0.0.1:0".parse().unwrap());
    let target = Target { cap: peer.other.clone(), address: r1.address().parse().unwrap(), key: None };
    // Reports a VM without a replica, and returns the names that the other site has committed.
    let report = |name: &str| {
        let request = ControlRequest::Site(Box::new(SiteRequest::Unprotected(vec![name.parse().unwrap()])));
        let answer: ControlAnswer =
            peer.runtime.block_on(peer.calls.call(&target, Alpn::Control, &request, SOON)).expect("an answer");
        assert!(!matches!(answer, ControlAnswer::Refused(_)), "{answer:?}");
        r1.cli(["site", "status"])["peers"][0]["unprotected"].clone()
    };
    eventually(SOON, "the report of an authorized site", || {
        let names = report("authorized");
        if names == json!(["authorized"]) { Ok(()) } else { Err(names.to_string()) }
    });

    r1.cli(["authorization", "remove", p.cap(), "--yes"]);
    for name in ["first", "second", "third"] {
        assert_ne!(report(name), json!([name]));
    }
}
