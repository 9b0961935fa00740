//! Filtering the gossip messages of a misbehaving member.

use std::net::SocketAddr;

use super::*;

const ME: u64 = 1;
const BAD: u64 = 2;
const OTHER: u64 = 3;

fn address(member: u64) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, member as u8], 7443))
}

fn id(member: u64, life: u64) -> ChitchatId {
    ChitchatId::new(member.to_string(), life, address(member))
}

fn known(id: ChitchatId, heartbeat: u64) -> NodeDigest {
    NodeDigest { id, heartbeat, last_gc_version: 0, version: 4 }
}

fn news(id: ChitchatId, version: u64, text: &str) -> NodeDelta {
    let value = Value { key: FACTS_KEY.into(), text: text.into(), version, status: 0 };
    NodeDelta { id, last_gc_version: 0, from_version: 0, values: vec![value] }
}

fn message(digest: Vec<NodeDigest>, news: Vec<NodeDelta>) -> Message {
    Message { kind: MessageKind::SynAck, digest, deltas: news, cluster: String::new() }
}

/// A filter that has received messages from both other members, and a virtual clock.
struct Fixture {
    filter: MessageFilter,
    now: Time,
}

impl Fixture {
    fn new() -> Self {
        let mut filter = MessageFilter::default();
        filter.reset(id(ME, 100), "r.test".into());
        let mut fixture = Self { filter, now: Time(Duration::from_secs(1000)) };
        for member in [BAD, OTHER] {
            fixture.hear(member, &message(vec![known(id(member, 50), 7)], Vec::new())).unwrap();
        }
        fixture
    }

    fn hear(&mut self, from: u64, message: &Message) -> Result<Message, RejectReason> {
        self.now = self.now.after(Duration::from_millis(100));
        let member = MemberId::from_number(from);
        let sifted = self.filter.filter_message(member, address(from), &message.encode(), self.now)?;
        Ok(Message::decode(&sifted.expect("the host takes part")).expect("what is left is a message"))
    }

    fn life(&self, member: u64) -> Option<u64> {
        self.filter.last_contact(MemberId::from_number(member)).map(|heard| heard.generation.generation_id)
    }
}

#[test]
fn gossip_forged_on_behalf_of_other_members_is_dropped() {
    let mut fixture = Fixture::new();
    let own = known(id(BAD, 50), 8);
    // The heartbeat that would silence the other for good, a later life of it, one at another address, nodes that do
    // not exist, and an earlier life of this node.
    let forged = vec![
        own.clone(),
        known(id(OTHER, 50), u64::MAX),
        known(id(OTHER, 51), u64::MAX),
        known(ChitchatId::new("3", 50, address(BAD)), 9),
        known(id(77, 1), 9),
        known(ChitchatId::new("nobody", 1, address(BAD)), 9),
        known(id(ME, 99), 9),
        known(id(ME, 100), u64::MAX),
    ];
    // Facts of this node, of the other one, and of a node that does not exist.
    let words = vec![
        news(id(ME, 100), u64::MAX, "forged"),
        news(id(OTHER, 50), 5, "forged"),
        news(id(77, 1), 5, "forged"),
        news(id(BAD, 50), 5, "own"),
    ];
    let left = fixture.hear(BAD, &message(forged, words)).unwrap();
    assert_eq!(left.digest, [known(id(ME, 100), 0), own, known(id(OTHER, 50), 0)]);
    assert_eq!(left.deltas, [news(id(BAD, 50), 5, "own")]);
    assert_eq!((fixture.life(BAD), fixture.life(OTHER), fixture.life(77)), (Some(50), Some(50), None));
}

#[test]
fn gossip_with_out_of_range_versions_or_oversize_values_is_rejected() {
    let mut fixture = Fixture::new();
    let me = || known(id(BAD, 50), 8);
    let beyond = [
        message(vec![known(id(BAD, 50), u64::MAX)], Vec::new()),
        message(vec![NodeDigest { version: u64::MAX, ..me() }], Vec::new()),
        message(vec![NodeDigest { last_gc_version: 1, ..me() }], Vec::new()),
        message(vec![me()], vec![news(id(BAD, 50), u64::MAX, "x")]),
        message(vec![me()], vec![news(id(BAD, 50), 0, "x")]),
        message(vec![me()], vec![NodeDelta { last_gc_version: 9, ..news(id(BAD, 50), 5, "x") }]),
        message(vec![me()], vec![news(id(BAD, 50), 5, &"x".repeat(FACTS_MAX_BYTES + 1))]),
    ];
    for message in beyond {
        assert_eq!(fixture.hear(BAD, &message), Err(RejectReason::Beyond), "{message:?}");
    }
    // Unknown keys and deleted values are dropped. Of two versions, the newer one is kept.
    let mut words = news(id(BAD, 50), 5, "older");
    for n in 0..1000 {
        words.values.push(Value { key: format!("key-{n}"), text: "x".into(), version: 6 + n, status: 0 });
    }
    words.values.push(Value { key: FACTS_KEY.into(), text: "gone".into(), version: 2000, status: 1 });
    words.values.push(Value { key: FACTS_KEY.into(), text: "newer".into(), version: 1500, status: 0 });
    let left = fixture.hear(BAD, &message(vec![me()], vec![words])).unwrap();
    assert_eq!(left.deltas, [news(id(BAD, 50), 1500, "newer")]);
}

#[test]
fn gossip_rate_limits_restarts_and_messages_of_a_member() {
    let mut fixture = Fixture::new();
    let refused =
        (51..1051).filter(|life| fixture.hear(BAD, &message(vec![known(id(BAD, *life), 1)], vec![])).is_err());
    // 100 s passed: ten more than immediately, and the first one was used.
    assert!((970..=980).contains(&refused.count()));
    let mut flood = (0..1000).filter(|_| {
        let member = MemberId::from_number(OTHER);
        fixture.filter.filter_message(member, address(OTHER), b"no message", fixture.now) == Err(RejectReason::TooMany)
    });
    assert!(flood.next().is_some() && flood.count() > 900);
    fixture.now = fixture.now.after(Duration::from_secs(5));
    assert!(fixture.hear(OTHER, &message(vec![known(id(OTHER, 50), 9)], Vec::new())).is_ok());
}

#[test]
fn gossip_from_restarted_member_is_accepted_even_if_its_clock_went_back() {
    let mut fixture = Fixture::new();
    let says = |life| message(vec![known(id(BAD, life), 3)], vec![news(id(BAD, life), 1, "new")]);
    assert_eq!(fixture.hear(BAD, &says(60)).unwrap().deltas.len(), 1);
    assert_eq!(fixture.life(BAD), Some(60));
    // A late message of the previous generation.
    let late = fixture.hear(BAD, &says(50)).unwrap();
    assert!(late.deltas.is_empty() && late.digest.is_empty() && fixture.life(BAD) == Some(60));
    fixture.now = fixture.now.after(GENERATION_TIMEOUT);
    assert_eq!(fixture.hear(BAD, &says(4)).unwrap().deltas.len(), 1);
    assert_eq!(fixture.life(BAD), Some(4));
}

#[test]
fn gossip_from_another_cluster_or_malformed_gossip_is_rejected() {
    let mut fixture = Fixture::new();
    let syn = |cluster: &str| Message {
        kind: MessageKind::Syn,
        digest: vec![known(id(BAD, 50), 9)],
        deltas: Vec::new(),
        cluster: cluster.into(),
    };
    assert_eq!(fixture.hear(BAD, &syn("p.test")), Err(RejectReason::OtherCluster));
    assert!(fixture.hear(BAD, &syn("r.test")).is_ok());
    let member = MemberId::from_number(BAD);
    assert_eq!(
        fixture.filter.filter_message(member, address(BAD), &[0x53, 0xb0, 0, 3], fixture.now),
        Err(RejectReason::Malformed)
    );
}

#[test]
fn member_that_announced_shutdown_counts_as_stopping_until_its_next_message() {
    let mut fixture = Fixture::new();
    let stops = |fixture: &Fixture, member| {
        fixture.filter.last_contact(MemberId::from_number(member)).map(|heard| heard.is_stopping)
    };
    assert_eq!(stops(&fixture, OTHER), Some(false));
    fixture.filter.record_shutdown(MemberId::from_number(OTHER));
    assert_eq!((stops(&fixture, OTHER), stops(&fixture, BAD)), (Some(true), Some(false)));
    for life in [50, 51] {
        fixture.hear(OTHER, &message(vec![known(id(OTHER, life), 8)], Vec::new())).unwrap();
        assert_eq!(stops(&fixture, OTHER), Some(false), "life {life}");
        fixture.filter.record_shutdown(MemberId::from_number(OTHER));
    }
}
