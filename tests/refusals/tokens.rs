//! Invalid tokens and pairing codes.

use std::fs;

use landfall_kit::process::{Node, NodeSpec, eventually};
use serde_json::Value;

use crate::{LONG, SOON, cluster, refused};

#[test]
fn malformed_expired_revoked_used_and_foreign_cluster_join_tokens_are_rejected() {
    let a = cluster("A", &["a1"]).start();
    let b = cluster("B", &["b1"]).start();
    // Agents that belong to no cluster.
    let free = cluster("Free", &["s1", "s2"]).create();
    free.start_agents();
    let (s1, s2) = (free.node("s1"), free.node("s2"));
    let create = |node: &Node, ttl: &str| {
        let created = node.cli(["token", "create", "--ttl", ttl]);
        [created["token"].as_str().unwrap(), created["id"].as_str().unwrap()].map(str::to_owned)
    };
    let members = || [a.first(), b.first()].map(|node| node.cli(["node", "list"]).as_array().map(Vec::len));
    let unmoved = |node: &Node| {
        assert_eq!(members(), [Some(1), Some(1)]);
        assert_eq!(node.try_cli(["cluster", "status"]).unwrap_err().code, "no_cluster");
    };

    garbage(s1, &create(a.first(), "1h")[0]);
    unmoved(s1);

    let [token, id] = create(a.first(), "1s");
    let listed = |id: &str| a.first().cli(["token", "list"]).to_string().contains(id);
    eventually(SOON, "the token to expire", || !listed(&id));
    let failure = s1.try_cli(["cluster", "join", &token]).unwrap_err();
    assert!(matches!(failure.code.as_str(), "ticket_expired" | "unknown_token"), "{failure}");
    assert!(failure.exit == 3 && failure.message.contains("expired"), "{failure}");
    assert!(failure.field.as_deref() == Some("token") && failure.remedy.unwrap().contains("landfall token create"));
    unmoved(s1);

    let [token, id] = create(a.first(), "1h");
    a.first().cli(["token", "revoke", &id]);
    refused(s1, ["cluster", "join", &token], (3, "unknown_token", "token"));
    refused(a.first(), ["token", "revoke", &id], (4, "not_found", "id"));
    unmoved(s1);

    let code = a.first().invite();
    let failure = refused(s1, ["cluster", "join", &code], (2, "invalid_value", "token"));
    assert!(failure.message.contains("pairing code"), "{failure}");
    refused(a.first(), ["peer", "accept", &code], (3, "own_code", "code"));
    refused(b.first(), ["peer", "accept", &token], (2, "invalid_value", "code"));
    assert_eq!([a.first(), b.first()].map(|node| node.cli(["peer", "list"])), [const { Value::Array(Vec::new()) }; 2]);
    unmoved(s1);

    let witness = a.first().create_token(&["--witness"]);
    refused(s1, ["cluster", "join", &witness], (3, "witness_mismatch", "witness"));
    unmoved(s1);

    // The token's site was reinstalled, so a site with another CA answers at its address.
    let [token, _] = create(b.first(), "1h");
    b.first().kill_agent();
    fs::remove_dir_all(b.first().data_dir()).unwrap();
    fs::create_dir(b.first().data_dir()).unwrap();
    b.start_and_form();
    let failure = refused(s1, ["cluster", "join", &token], (3, "other_cluster", "token"));
    assert!(failure.remedy.as_ref().is_some_and(|remedy| remedy.contains("`landfall token create`")), "{failure}");
    assert!(failure.message.contains(&b.first().address()), "{failure}");
    unmoved(s1);

    // A used token admits no other key.
    let [token, _] = create(a.first(), "1h");
    s1.cli(["cluster", "join", &token]);
    // Repeating a set-up command succeeds, and changes nothing.
    s1.cli(["cluster", "join", &token]);
    a.first().cli(["cluster", "init", "--name", "A", "--cap", a.cap()]);
    let failure = refused(s2, ["cluster", "join", &token], (3, "ticket_used", "token"));
    assert!(failure.message.contains("used"), "{failure}");
    assert_eq!(s2.try_cli(["cluster", "status"]).unwrap_err().code, "no_cluster");
    assert_eq!(members(), [Some(2), Some(1)]);
    let failure = s1.try_cli(["cluster", "join", &create(b.first(), "1h")[0]]).unwrap_err();
    assert_eq!((failure.exit, failure.code.as_str()), (3, "already_member"), "{failure}");
    let failure = a.first().try_cli(["cluster", "init", "--name", "C", "--cap", "c.contoso.test"]).unwrap_err();
    assert_eq!((failure.exit, failure.code.as_str()), (3, "already_member"), "{failure}");
    let name = eventually(LONG, "the site's name", || a.first().try_cli(["cluster", "status"]));
    assert_eq!(name["cluster"], "A");
}

/// A standalone server has no CAP, so it uses the name in its configuration file.
#[test]
fn cluster_init_without_a_cluster_address_uses_the_host_fqdn_or_is_refused_if_there_is_none() {
    let mut named = NodeSpec::new("s2");
    named.config.insert("fqdn".into(), "s2.branch.contoso.test".into());
    let free = cluster("Free", &["s1"]).spec(named).create();
    free.start_agents();
    let (s1, s2) = (free.node("s1"), free.node("s2"));
    let failure = refused(s1, ["cluster", "init", "--name", "Branch"], (2, "no_connection_point", "cap"));
    let remedy = failure.remedy.unwrap();
    assert!(remedy.contains("--cap") && remedy.contains("fqdn"), "{remedy}");
    assert_eq!(s1.try_cli(["cluster", "status"]).unwrap_err().code, "no_cluster");
    assert_eq!(s2.cli(["cluster", "init", "--name", "Branch"])["cap"], "s2.branch.contoso.test");
}

fn garbage(node: &Node, good: &str) {
    let mut mistyped = good.to_owned().into_bytes();
    let at = mistyped.len() / 2;
    mistyped[at] = if mistyped[at] == b'A' { b'B' } else { b'A' };
    let mistyped = String::from_utf8(mistyped).unwrap();
    let long = format!("landfall-join-{}", "A".repeat(60_000));
    for token in ["x", "landfall-join-", "landfall-join-????", &good[..good.len() - 1], &mistyped, &long] {
        let failure = refused(node, ["cluster", "join", token], (2, "invalid_value", "token"));
        assert!(token.len() < 20 || !failure.message.contains(token), "a secret is not repeated");
    }
}
