//! Configures quinn with limits tighter than its defaults, and with an injected source for all randomness.
//!
//! With a seeded [`Random`], the same wall clock and a seeded key exchange, two runs send the same bytes.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    AckFrequencyConfig, ConnectionId, ConnectionIdGenerator, EndpointConfig, IdleTimeout, TransportConfig, VarInt,
};
use quinn_proto::InvalidCid;
use rand_chacha::ChaCha20Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

use crate::alpn::Alpn;
use crate::certificate::NodeKey;
use crate::congestion::BoundedBbr;
use crate::endpoint::Role;
use crate::limits;
use crate::seam::{Clock, Random};

/// Returns the transport settings that an endpoint's inbound and outbound connections share.
fn transport_config(role: Role) -> TransportConfig {
    let mut config = TransportConfig::default();
    let idle = u32::try_from(limits::IDLE_TIME.as_millis()).unwrap_or(u32::MAX);
    config
        .max_idle_timeout(Some(IdleTimeout::from(VarInt::from_u32(idle))))
        .keep_alive_interval(Some(limits::KEEP_ALIVE))
        .initial_rtt(limits::INITIAL_RTT);
    match role {
        Role::Control => config
            .max_concurrent_bidi_streams(VarInt::from_u32(limits::CONTROL_STREAMS))
            .max_concurrent_uni_streams(VarInt::from_u32(limits::CONTROL_UNI_STREAMS))
            .stream_receive_window(VarInt::from_u32(limits::CONTROL_STREAM_WINDOW))
            .receive_window(VarInt::from_u32(limits::CONTROL_WINDOW))
            .send_window(u64::from(limits::CONTROL_WINDOW))
            .datagram_receive_buffer_size(Some(limits::DATAGRAM_BUFFER))
            .datagram_send_buffer_size(limits::DATAGRAM_BUFFER),
        Role::Data => config
            .max_concurrent_bidi_streams(VarInt::from_u32(limits::DATA_STREAMS))
            .max_concurrent_uni_streams(VarInt::from_u32(0))
            .stream_receive_window(VarInt::from_u32(limits::DATA_STREAM_WINDOW))
            .receive_window(VarInt::from_u32(limits::DATA_WINDOW))
            .send_window(u64::from(limits::DATA_WINDOW))
            .congestion_controller_factory(Arc::new(BoundedBbr::default()))
            .datagram_receive_buffer_size(None),
    };
    config
}

/// Returns a reduced ACK frequency for gossip. Gossip is one-way and never retransmitted, so each ACK would be an extra
/// packet that needlessly wakes both ends.
fn gossip_ack_frequency() -> AckFrequencyConfig {
    let mut config = AckFrequencyConfig::default();
    config.ack_eliciting_threshold(VarInt::from_u32(limits::GOSSIP_UNACKNOWLEDGED));
    config
}

/// Builds an endpoint's configuration. The stateless reset and connection ID keys derive from the node's key, so a
/// restarted agent can immediately reset its peers' stale connections.
pub(crate) fn endpoint_config(role: Role, key: &NodeKey, random: &dyn Random) -> EndpointConfig {
    let (reset_purpose, cid_purpose) = match role {
        Role::Control => ("landfall 2026 control stateless reset", "landfall 2026 control connection ids"),
        Role::Data => ("landfall 2026 data stateless reset", "landfall 2026 data connection ids"),
    };
    let reset = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &key.derive_secret(reset_purpose));
    let cid_key = key.derive_secret(cid_purpose);
    let cid_seed = random_seed(random);
    let mut config = EndpointConfig::new(Arc::new(reset));
    config
        .rng_seed(Some(random_seed(random)))
        .cid_generator(move || Box::new(ConnectionIds { key: cid_key, nonces: ChaCha20Rng::from_seed(cid_seed) }));
    config
}

/// Builds the configuration for inbound connections.
pub(crate) fn server_config(
    role: Role,
    crypto: Arc<QuicServerConfig>,
    random: &dyn Random,
    clock: &Arc<dyn Clock>,
) -> quinn::ServerConfig {
    let salt = ring::hkdf::Salt::new(ring::hkdf::HKDF_SHA256, &[]);
    let token_key = salt.extract(&random_seed(random));
    // The client's keep-alives are enough to keep both sides open.
    let mut transport = transport_config(role);
    transport.keep_alive_interval(None);
    let mut config = quinn::ServerConfig::new(crypto, Arc::new(token_key));
    config
        .transport_config(Arc::new(transport))
        .migration(false)
        .max_incoming(limits::INCOMING_MAX)
        .incoming_buffer_size(limits::INCOMING_BUFFER)
        .incoming_buffer_size_total(limits::INCOMING_BUFFER_TOTAL)
        .time_source(Arc::new(WallClock(Arc::clone(clock))));
    // No tokens for later connections: under load each client validates its address every time.
    config.validation_token.sent(0);
    config
}

/// Builds the configuration for an outbound connection with protocol `alpn`.
pub(crate) fn client_config(
    alpn: Alpn,
    crypto: Arc<QuicClientConfig>,
    random: &Arc<dyn Random>,
) -> quinn::ClientConfig {
    let mut config = quinn::ClientConfig::new(crypto);
    let random = Arc::clone(random);
    let mut transport = transport_config(Role::of(alpn));
    if alpn == Alpn::Gossip {
        transport.ack_frequency_config(Some(gossip_ack_frequency()));
    }
    config.transport_config(Arc::new(transport)).token_store(Arc::new(quinn::NoneTokenStore)).initial_dst_cid_provider(
        Arc::new(move || {
            let mut id = [0; 16];
            random.fill(&mut id);
            ConnectionId::new(&id)
        }),
    );
    config
}

fn random_seed(random: &dyn Random) -> [u8; 32] {
    let mut seed = [0; 32];
    random.fill(&mut seed);
    seed
}

#[derive(Debug)]
struct WallClock(Arc<dyn Clock>);

impl quinn::TimeSource for WallClock {
    fn now(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(self.0.wall().0)
    }
}

const NONCE_LEN: usize = 6;
const TAG_LEN: usize = 4;

/// Generates authenticated connection IDs, so that a garbage packet costs one hash and gets no response.
struct ConnectionIds {
    key: [u8; 32],
    nonces: ChaCha20Rng,
}

impl ConnectionIds {
    fn tag(&self, nonce: &[u8]) -> [u8; TAG_LEN] {
        let hash = blake3::keyed_hash(&self.key, nonce);
        let mut tag = [0; TAG_LEN];
        tag.copy_from_slice(&hash.as_bytes()[..TAG_LEN]);
        tag
    }
}

impl ConnectionIdGenerator for ConnectionIds {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut id = [0; NONCE_LEN + TAG_LEN];
        self.nonces.fill_bytes(&mut id[..NONCE_LEN]);
        let tag = self.tag(&id[..NONCE_LEN]);
        id[NONCE_LEN..].copy_from_slice(&tag);
        ConnectionId::new(&id)
    }

    fn validate(&self, id: &ConnectionId) -> Result<(), InvalidCid> {
        match id.split_at_checked(NONCE_LEN) {
            Some((nonce, tag)) if self.tag(nonce) == tag => Ok(()),
            _ => Err(InvalidCid),
        }
    }

    fn cid_len(&self) -> usize {
        NONCE_LEN + TAG_LEN
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}
