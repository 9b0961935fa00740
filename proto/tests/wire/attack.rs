//! Rejection of untrusted callers and malformed input.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use landfall_proto::alpn::Alpn;
use landfall_proto::authority::Authority;
use landfall_proto::certificate::NodeKey;
use landfall_proto::endpoint::close::Close;
use landfall_proto::endpoint::{DialError, Endpoint};
use landfall_proto::id::Fqdn;
use landfall_proto::machine::SeededRandom;
use landfall_proto::refusal::Refusal;
use landfall_proto::seam::Random;
use landfall_proto::trust::TrustView;
use quinn::ConnectionError;
use rustls::client::{ClientSessionMemoryCache, ClientSessionStore, Resumption};
use rustls::pki_types::ServerName;

use crate::attacker::{self, Forged};
use crate::fixture::{Agent, Cluster, DAY, LIMIT, TODAY, outside, soon, until};

/// Returns a leaf certificate with arbitrary names. If `usable`, it has the correct extended key usages.
pub fn forge(
    authority: &Authority,
    issuer: &Fqdn,
    names: &[&str],
    member: &str,
    key: &NodeKey,
    usable: bool,
) -> Vec<u8> {
    Forged { authority, issuer, names, member, usable, years: (1975, 2028) }.leaf(key)
}

/// A bare QUIC client with any certificate and key, or none, and any protocol name.
struct Attacker {
    quinn: quinn::Endpoint,
    tls: rustls::ClientConfig,
}

impl Attacker {
    fn new(shown: Option<(&[u8], &NodeKey)>, alpn: &str) -> Self {
        let tls = attacker::tls(shown, alpn);
        let quinn = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
        Self { quinn, tls }
    }

    async fn dial(&self, victim: &Endpoint) -> Result<quinn::Connection, ConnectionError> {
        let config = attacker::client(self.tls.clone());
        soon(self.quinn.connect_with(config, victim.local_address().unwrap(), "landfall").unwrap()).await
    }

    /// Returns the error that closes the connection. In TLS 1.3, a client learns of a rejection only after its own
    /// handshake has completed.
    async fn end(&self, victim: &Endpoint) -> ConnectionError {
        match self.dial(victim).await {
            Ok(connection) => soon(connection.closed()).await,
            Err(error) => error,
        }
    }

    async fn assert_tls_alert(&self, victim: &Endpoint, alert: u8) {
        let end = self.end(victim).await;
        let code = match &end {
            ConnectionError::ConnectionClosed(close) => close.error_code,
            other => panic!("{other}"),
        };
        assert_eq!(code, quinn::TransportErrorCode::crypto(alert), "{end}");
        assert!(victim.links().is_empty());
    }
}

/// Creates the paired sites R and P with one host each. The tests connect to r1.
fn paired_sites(seed: u64) -> (Cluster, Cluster, Agent, Agent) {
    let (mut r, mut p) = (Cluster::found("r", seed), Cluster::found("p", seed + 1));
    let (r1, p1) = (r.member("r1", 1), p.member("p1", 1));
    r.update_trust(&r1, &[&p]);
    p.update_trust(&p1, &[&r]);
    (r, p, r1, p1)
}

/// Returns the error that the connecting host reports.
async fn client_refusal(attacker: &Attacker, victim: &Endpoint) -> Refusal {
    DialError::of(victim.local_address().unwrap(), &attacker.end(victim).await).into()
}

/// Asserts the field, message and remedy that the server (`here`) and the client (`there`) report.
async fn assert_both_ends_report(attacker: &Attacker, victim: &Endpoint, here: [&str; 3], there: [&str; 3]) {
    let refused = client_refusal(attacker, victim).await;
    let event = soon(victim.turned_away()).await.why;
    for (refusal, [field, message, remedy]) in [(event, here), (refused, there)] {
        assert_eq!(refusal.field.as_deref(), Some(field).filter(|field| !field.is_empty()), "{refusal}");
        assert!(refusal.message.contains(message), "{message:?} is not in: {refusal}");
        assert!(refusal.remedy.as_ref().is_some_and(|told| told.contains(remedy)), "{remedy:?} is not in: {refusal}");
        assert!(!refusal.message.contains(['{', '(']), "not for people: {refusal}");
    }
}

#[tokio::test]
async fn both_ends_of_rejected_connection_report_cause_and_remedy() {
    let (mut r, mut p, q) = (Cluster::found("r", 60), Cluster::found("p", 61), Cluster::found("q", 62));
    let (r1, p1, gone) = (r.member("r1", 1), p.member("p1", 1), p.member("p2", 2));
    p.remove(2, 9);
    r.update_trust(&r1, &[&p, &q]);
    let (outside, clock) = outside(63);
    let (victim, broker) = (&r1.control, Alpn::Broker.name());
    let key = NodeKey::generate(&*outside.random).unwrap();
    let (p1_key, gone_key) = (p1.control.identity().key().clone(), gone.control.identity().key().clone());

    let here = ["certificate", "it sent no certificate", "only Landfall agents"];
    let there = ["certificate", "this host has sent none", "`landfall cluster init`"];
    assert_both_ends_report(&Attacker::new(None, broker), victim, here, there).await;

    let own = key.self_signed(&*clock, &*outside.random).unwrap();
    let here = ["protocol", "belongs to no site may not use landfall-broker/1", "`landfall token create` here"];
    let there = ["protocol", "belongs to no site may not use landfall-broker/1", "`landfall cluster join TOKEN`"];
    assert_both_ends_report(&Attacker::new(Some((&own, &key)), broker), victim, here, there).await;

    let foreign = Cluster::found("p", 64).unlisted("p1", 1);
    let foreign_key = foreign.control.identity().key().clone();
    let here = ["certificate", "no site that this host knows has signed", "`landfall peer invite`"];
    let there = ["certificate", "knows no site that has signed", "`landfall peer invite` there"];
    assert_both_ends_report(&Attacker::new(Some((&foreign.leaf, &foreign_key)), broker), victim, here, there).await;

    let here = ["certificate", "does not have the key", "`landfall cluster leave --force` there"];
    let there = ["certificate", "does not have the key", "`landfall cluster leave --force` here"];
    assert_both_ends_report(&Attacker::new(Some((&p1.leaf, &key)), broker), victim, here, there).await;

    let names = [p1.member().fqdn.as_str(), p.cap.as_str()];
    let forged = forge(&q.authority, &q.cap, &names, "1", &p1_key, true);
    let here = [
        "certificate",
        "the CA of q-broker-cap.contoso.com has signed a certificate for p-broker-cap.contoso.com",
        "`landfall peer remove q-broker-cap.contoso.com`",
    ];
    let there = ["certificate", "names a site whose CA has not signed it", "`landfall cluster leave --force` here"];
    assert_both_ends_report(&Attacker::new(Some((&forged, &p1_key)), broker), victim, here, there).await;

    let here = ["protocol", "'landfall-broker/99'", "upgrade the older one"];
    let there = ["protocol", "does not speak the protocol", "upgrade the older one"];
    assert_both_ends_report(&Attacker::new(Some((&p1.leaf, &p1_key)), "landfall-broker/99"), victim, here, there).await;

    // This message has the member id in parentheses, which `assert_both_ends_report` would reject.
    let removed = Attacker::new(Some((&gone.leaf, &gone_key)), broker);
    let refused = client_refusal(&removed, victim).await;
    let event = soon(victim.turned_away()).await;
    assert_eq!(event.who.as_deref(), Some("p2.contoso.com"));
    for refusal in [&event.why, &refused] {
        assert!(
            refusal.message.contains("p2.contoso.com (member 2 of p-broker-cap.contoso.com) was removed"),
            "{refusal}"
        );
        assert!(refusal.remedy.as_ref().unwrap().contains("`landfall cluster leave --force`"), "{refusal}");
    }
    assert_eq!([&event.why, &refused].map(|refusal| refusal.field.as_deref()), [Some("certificate"); 2]);

    r1.clock.0.store(TODAY + 8 * DAY, Ordering::Relaxed);
    let here = ["certificate", "the certificate has expired", "clocks of both hosts"];
    let there = ["certificate", "certificate has expired", "clocks of both hosts"];
    assert_both_ends_report(&Attacker::new(Some((&p1.leaf, &p1_key)), broker), victim, here, there).await;
}

#[tokio::test]
async fn client_rejected_after_its_handshake_completes_receives_the_reason() {
    let (r, _p, r1, _p1) = paired_sites(65);
    r1.serve();
    let foreign = Cluster::found("q", 67).unlisted("q1", 1);
    foreign.trust.set(TrustView { own: None, peers: vec![r.trust()] });
    let refused =
        foreign.calls.call::<_, String>(&r1.target(&r.cap, Alpn::Broker), Alpn::Broker, &"who am I", LIMIT).await;
    let refusal = Refusal::from(refused.unwrap_err());
    assert!(refusal.message.contains("knows no site that has signed this host's certificate"), "{refusal}");
    assert_eq!(refusal.field.as_deref(), Some("certificate"));
}

#[tokio::test]
async fn connection_without_trusted_certificate_or_supported_alpn_is_rejected() {
    let (_r, _p, r1, p1) = paired_sites(40);
    let (outside, clock) = outside(41);
    let key = NodeKey::generate(&*outside.random).unwrap();
    // certificate_required
    Attacker::new(None, Alpn::Broker.name()).assert_tls_alert(&r1.control, 116).await;
    // unknown_ca
    let foreign = Cluster::found("p", 42).unlisted("p1", 1);
    let foreign_key = foreign.control.identity().key().clone();
    let attacker = Attacker::new(Some((&foreign.leaf, &foreign_key)), Alpn::Broker.name());
    attacker.assert_tls_alert(&r1.control, 48).await;
    // decrypt_error: p1's certificate, another key
    Attacker::new(Some((&p1.leaf, &key)), Alpn::Broker.name()).assert_tls_alert(&r1.control, 51).await;
    // no_application_protocol
    let p1_key = p1.control.identity().key().clone();
    for alpn in ["landfall-broker/99", "h3", "landfall-data/1"] {
        Attacker::new(Some((&p1.leaf, &p1_key)), alpn).assert_tls_alert(&r1.control, 120).await;
    }
    // A self-signed certificate is accepted only for the join protocol.
    let own = key.self_signed(&*clock, &*outside.random).unwrap();
    for alpn in [Alpn::Broker, Alpn::Control, Alpn::Raft, Alpn::Gossip] {
        let end = Attacker::new(Some((&own, &key)), alpn.name()).end(&r1.control).await;
        assert_eq!(Close::of(&end).map(|(close, _)| close), Some(Close::NotAllowed), "{alpn}: {end}");
    }
    assert!(r1.control.links().is_empty());
    // Control: p1 is accepted with its own key, so the endpoint works.
    Attacker::new(Some((&p1.leaf, &p1_key)), Alpn::Broker.name()).dial(&r1.control).await.unwrap();
    soon(r1.control.accept()).await.unwrap();
}

#[tokio::test]
async fn certificate_expiry_is_checked_against_server_clock() {
    let (_r, _p, r1, p1) = paired_sites(43);
    let key = p1.control.identity().key().clone();
    let attacker = Attacker::new(Some((&p1.leaf, &key)), Alpn::Broker.name());
    r1.clock.0.store(TODAY + 8 * DAY, Ordering::Relaxed);
    attacker.assert_tls_alert(&r1.control, 45).await;
    r1.clock.0.store(TODAY - DAY, Ordering::Relaxed);
    assert!(!matches!(attacker.end(&r1.control).await, ConnectionError::TimedOut));
    r1.clock.0.store(TODAY, Ordering::Relaxed);
    attacker.dial(&r1.control).await.unwrap();
    soon(r1.control.accept()).await.unwrap();
}

#[tokio::test]
async fn certificate_signed_by_another_sites_ca_is_rejected() {
    let (r, p, r1, p1) = paired_sites(45);
    let q = Cluster::found("q", 47);
    r.update_trust(&r1, &[&p, &q]);
    let key = p1.control.identity().key().clone();
    let names = [p1.member().fqdn.as_str(), p.cap.as_str()];
    let forged = forge(&q.authority, &q.cap, &names, "1", &key, true);
    Attacker::new(Some((&forged, &key)), Alpn::Broker.name()).assert_tls_alert(&r1.control, 46).await;
    let names = ["r1.contoso.com", r.cap.as_str()];
    let forged = forge(&p.authority, &p.cap, &names, "1", &key, true);
    Attacker::new(Some((&forged, &key)), Alpn::Raft.name()).assert_tls_alert(&r1.control, 46).await;
}

/// Counts the session tickets that a server issues.
#[derive(Debug)]
struct TicketCounter(ClientSessionMemoryCache, AtomicUsize);

impl ClientSessionStore for TicketCounter {
    fn set_kx_hint(&self, server: ServerName<'static>, group: rustls::NamedGroup) {
        self.0.set_kx_hint(server, group);
    }

    fn kx_hint(&self, server: &ServerName<'_>) -> Option<rustls::NamedGroup> {
        self.0.kx_hint(server)
    }

    fn set_tls12_session(&self, server: ServerName<'static>, value: rustls::client::Tls12ClientSessionValue) {
        self.0.set_tls12_session(server, value);
    }

    fn tls12_session(&self, server: &ServerName<'_>) -> Option<rustls::client::Tls12ClientSessionValue> {
        self.0.tls12_session(server)
    }

    fn remove_tls12_session(&self, server: &ServerName<'static>) {
        self.0.remove_tls12_session(server);
    }

    fn insert_tls13_ticket(&self, server: ServerName<'static>, value: rustls::client::Tls13ClientSessionValue) {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0.insert_tls13_ticket(server, value);
    }

    fn take_tls13_ticket(&self, server: &ServerName<'static>) -> Option<rustls::client::Tls13ClientSessionValue> {
        self.0.take_tls13_ticket(server)
    }
}

#[tokio::test]
async fn removed_host_cannot_reconnect_by_tls_session_resumption() {
    let (r, mut p, r1, p1) = paired_sites(48);
    r1.serve();
    let key = p1.control.identity().key().clone();
    let mut attacker = Attacker::new(Some((&p1.leaf, &key)), Alpn::Broker.name());
    let store = Arc::new(TicketCounter(ClientSessionMemoryCache::new(8), AtomicUsize::new(0)));
    attacker.tls.resumption = Resumption::store(store.clone());
    attacker.tls.enable_early_data = true;
    let open = attacker.dial(&r1.control).await.unwrap();
    // Complete a request, so that any session ticket has arrived.
    let (mut send, mut receive) = open.open_bi().await.unwrap();
    let answer: String =
        landfall_proto::frame::exchange(&mut send, &mut receive, &"who am I", 1024, LIMIT).await.unwrap();
    assert_eq!(answer, "peer p1 of p-broker-cap.contoso.com");
    assert_eq!(store.1.load(Ordering::Relaxed), 0, "the server gave a ticket");
    p.remove(1, 9);
    r.update_trust(&r1, &[&p]);
    let end = soon(open.closed()).await;
    assert_eq!(Close::of(&end).map(|(close, _)| close), Some(Close::Removed), "{end}");
    for _ in 0..20 {
        let end = attacker.end(&r1.control).await;
        assert_eq!(Close::of(&end).map(|(close, _)| close), Some(Close::Removed), "{end}");
    }
}

#[tokio::test]
async fn malformed_frame_closes_only_its_connection() {
    let (r, _p, r1, p1) = paired_sites(50);
    r1.serve();
    let target = r1.target(&r.cap, Alpn::Broker);
    let frames: [(&[u8], &str); 5] = [
        (&[0xff, 0xff, 0xff, 0xff], "a frame of 4294967295 bytes is longer than the "),
        (&[0, 1, 0x40, 1, 0], "a frame of 81921 bytes is longer than the 81920 allowed here"),
        (&[0, 0, 0, 0], "the message is empty"),
        (&[0, 0, 0, 3, 99, 1, b'x'], "the message has format level 99, but this agent only reads up to level "),
        (&[0, 0, 0, 10, 1, 253, 0, 0, 0, 0, 0, 0, 1, 0], "the message is malformed: "),
    ];
    for (frame, told) in frames {
        let link = soon(p1.control.dial(&target, Alpn::Broker)).await.unwrap();
        let (mut send, _receive) = soon(link.connection().open_bi()).await.unwrap();
        send.write_all(frame).await.unwrap();
        send.finish().ok();
        let end = soon(link.connection().closed()).await;
        let (close, reason) = Close::of(&end).unwrap_or_else(|| panic!("{frame:?}: {end}"));
        assert_eq!(close, Close::Protocol, "{frame:?}");
        assert!(reason.starts_with(told), "{frame:?}: {reason}");
        let refusal = Refusal::from(DialError::of(link.remote(), &end));
        assert!(refusal.message.contains(told), "{refusal}");
        assert_eq!((refusal.field.as_deref(), refusal.remedy.as_deref()), (Some("message"), Some(Refusal::UPGRADE)));
    }
    assert!(p1.who_am_i(&r1, &r.cap, Alpn::Broker).await.is_ok());
}

#[tokio::test]
async fn endpoint_keeps_serving_after_random_udp_packets() {
    let (r, _p, r1, p1) = paired_sites(52);
    r1.serve();
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let victim = r1.control.local_address().unwrap();
    let random = SeededRandom::new(7);
    for round in 0_usize..2000 {
        let mut packet = vec![0; 1 + (round * 37) % 1400];
        random.fill(&mut packet);
        // Make some packets resemble QUIC: long headers with version 1 or an unknown version, and short headers.
        match round % 4 {
            0 => packet[0] |= 0xc0,
            1 => packet[0] = (packet[0] & 0x3f) | 0x40,
            _ => {}
        }
        if round % 8 == 0 && packet.len() > 5 {
            packet[1..5].copy_from_slice(&1_u32.to_be_bytes());
        }
        socket.send_to(&packet, victim).unwrap();
    }
    assert_eq!(p1.who_am_i(&r1, &r.cap, Alpn::Broker).await.as_deref(), Ok("peer p1 of p-broker-cap.contoso.com"));
    assert!(!r1.control.is_lost());
}

#[tokio::test]
async fn anonymous_connections_are_limited_and_do_not_block_paired_hosts() {
    let (r, _p, r1, p1) = paired_sites(54);
    let (outside, clock) = outside(55);
    // r1 accepts connections and keeps them open.
    let kept = Arc::new(std::sync::Mutex::new(Vec::new()));
    let (endpoint, keeps) = (r1.control.clone(), Arc::clone(&kept));
    tokio::spawn(async move {
        while let Ok(link) = endpoint.accept().await {
            keeps.lock().unwrap().push(link);
        }
    });
    let mut open = Vec::new();
    for _ in 0..24 {
        let key = NodeKey::generate(&*outside.random).unwrap();
        let own = key.self_signed(&*clock, &*outside.random).unwrap();
        let attacker = Attacker::new(Some((&own, &key)), Alpn::Join.name());
        open.push((attacker.dial(&r1.control).await.unwrap(), attacker));
    }
    until("the surplus is turned away", || {
        open.iter().filter(|(connection, _)| connection.close_reason().is_some()).count() == 8
    })
    .await;
    let link = soon(p1.control.dial(&r1.target(&r.cap, Alpn::Broker), Alpn::Broker)).await.unwrap();
    until("the peer is in", || kept.lock().unwrap().len() == 17).await;
    assert!(!link.is_closed());
}
