//! Network limits and timeouts, with the rationale for each value (R10 in ARCHITECTURE.md), and a token bucket that
//! limits rates. A peer that exceeds a limit gets an error, and cannot exhaust this process.

use std::time::Duration;

use crate::seam::Time;

/// The maximum size of a control frame, excluding its length prefix. The largest message is a list of [`MEMBERS_MAX`]
/// members with the longest names (about 70 KiB, checked by a test). Lists of points and settings have lower limits.
pub const CONTROL_FRAME_MAX: usize = 80 * 1024;

/// The maximum size of a response that contains a site run: 2,000 rows of under a kilobyte. Only a caller that
/// requested a run accepts this size.
pub const RUN_FRAME_MAX: usize = 2 * 1024 * 1024;

/// The maximum size of a data frame, which holds one extent or one batch of resync hashes, plus a header.
pub const DATA_FRAME_MAX: usize = 1024 * 1024;

/// The maximum size of a Raft frame. Senders split log entries and snapshots to fit.
pub const RAFT_FRAME_MAX: usize = DATA_FRAME_MAX;

/// The maximum number of cluster members: as many as fit a control frame, and five times as many as gossip was measured
/// with.
pub const MEMBERS_MAX: usize = 128;

/// The handshake timeout. A handshake takes 0.5 ms on an idle LAN, and one lost packet adds 0.3 s.
pub const HANDSHAKE_TIME: Duration = Duration::from_secs(3);

/// The delay before a second handshake starts in parallel. By then the first has sent three packets, and either reached
/// a node that was giving up the address or is in exponential backoff.
pub const DIAL_ANEW_AFTER: Duration = Duration::from_secs(1);

/// The idle timeout of a connection. Without a notification, this is how a sender detects a dead replica host, so it is
/// just above the five seconds after which a cluster considers a node lost. A longer outage costs a new handshake.
pub const IDLE_TIME: Duration = Duration::from_secs(6);

/// How long a stopping agent waits for its peers to acknowledge that their connections are closed.
pub const SHUT_DOWN_TIME: Duration = Duration::from_secs(1);

/// How often the side that dialled sends a keep-alive on an unused connection: a quarter of [`IDLE_TIME`], so that
/// three may be lost.
pub const KEEP_ALIVE: Duration = Duration::from_millis(1500);

/// The round-trip time assumed before the first measurement. Retransmission starts after three round trips.
pub const INITIAL_RTT: Duration = Duration::from_millis(100);

/// The maximum number of bidirectional streams per control connection. Further requests wait at the peer.
pub const CONTROL_STREAMS: u32 = 32;

/// The maximum number of unidirectional streams per control connection. They carry gossip too large for a datagram.
pub const CONTROL_UNI_STREAMS: u32 = 16;

/// The flow control window of a control stream, in bytes: about three full control frames.
pub const CONTROL_STREAM_WINDOW: u32 = 256 * 1024;

/// The flow control window of a control connection, in bytes.
pub const CONTROL_WINDOW: u32 = 2 * 1024 * 1024;

/// The size of a control connection's datagram buffers. Overflow is harmless, because gossip is repeated.
pub const DATAGRAM_BUFFER: usize = 256 * 1024;

/// The maximum number of sessions (one per VM) on a data connection. A sender uses only 28, because the first release
/// allows 32. A replica host needs more, because it forwards the sessions of several senders to the host of the second
/// copy.
pub const DATA_STREAMS: u32 = 128;

/// The flow control window of a data stream, in bytes: 1 Gbit/s for 64 ms.
pub const DATA_STREAM_WINDOW: u32 = 8 * 1024 * 1024;

/// The flow control window of a data connection, in bytes.
pub const DATA_WINDOW: u32 = 16 * 1024 * 1024;

/// The maximum number of connections per endpoint, in both directions: 128 nodes with a few protocols each.
pub const CONNECTIONS_MAX: usize = 1024;

/// The maximum number of inbound connections per identity and protocol. A restarted peer may reconnect before its old
/// connections time out, so a new connection evicts the oldest instead of being rejected.
pub const CONNECTIONS_PER_IDENTITY: usize = 4;

/// The maximum number of inbound connections with self-signed certificates. Joins are rare, and anyone can create such
/// a certificate.
pub const STRANGERS_MAX: usize = 16;

/// The maximum number of concurrent inbound handshakes.
pub const HANDSHAKES_MAX: usize = 128;

/// The maximum number of concurrent inbound handshakes per address: enough for a test cluster behind one address.
pub const HANDSHAKES_PER_ADDRESS: usize = 48;

/// From this many concurrent handshakes on, new clients must validate their address (QUIC Retry) to rule out spoofing.
pub const RETRY_ABOVE: usize = 32;

/// The maximum number of connection attempts queued for the accept loop.
pub const INCOMING_MAX: usize = 128;

/// The bytes buffered for one queued connection attempt: enough for a client's first flight.
pub const INCOMING_BUFFER: u64 = 64 * 1024;

/// The bytes buffered for all queued connection attempts.
pub const INCOMING_BUFFER_TOTAL: u64 = 4 * 1024 * 1024;

/// The maximum number of TCP streams that a listener accepts or an endpoint opens: control and data for 128 nodes.
pub const STREAMS_MAX: usize = 256;

/// The maximum number of inbound TCP streams per address: 16 nodes behind one NAT that replace all their streams.
pub const STREAMS_PER_ADDRESS: usize = 64;

/// The maximum number of inbound TCP streams still in their TLS handshake or greeting, which time out after
/// [`HANDSHAKE_TIME`].
pub const GREETINGS_MAX: usize = 128;

/// The maximum number of unfinished TCP greetings per address: enough for 16 nodes that start at once.
pub const GREETINGS_PER_ADDRESS: usize = 32;

/// The maximum size of a datagram in a TCP stream, equal to the largest QUIC packet in use.
pub const STREAM_DATAGRAM_MAX: usize = 1472;

/// The size of a TCP stream's send queue: 4 ms at 1 Gbit/s. Further datagrams are dropped.
pub const STREAM_QUEUE: usize = 512 * 1024;

/// The unsent bytes that the kernel buffers per TCP stream: enough to last until the writer wakes up.
pub const STREAM_UNSENT: u32 = 128 * 1024;

/// The read size for a TCP stream: four TLS records.
pub const STREAM_CHUNK: usize = 64 * 1024;

/// The maximum number of chunks from TCP streams queued for one endpoint. Reading pauses while the queue is full.
pub const STREAM_ARRIVALS: usize = 64;

/// A TCP stream is reused only if it received data within this time, which is slightly more than [`KEEP_ALIVE`].
pub const STREAM_FRESH: Duration = Duration::from_secs(2);

/// The maximum number of authenticated connections waiting for the agent to accept them.
pub const ACCEPT_QUEUE: usize = 64;

/// The maximum number of queued reports of rejected connections. Further reports are dropped.
pub const TURNED_AWAY_QUEUE: usize = 64;

/// The number of gossip packets whose ACK may be delayed, by up to quinn's 25 ms: two rounds of three messages.
pub const GOSSIP_UNACKNOWLEDGED: u32 = 6;

/// A connection is replaced if no packet arrives for this long after a request. A live node acknowledges within 25 ms
/// plus a round trip. Shorter than the time needed to replace a dead owner (leader).
pub const SILENT_AFTER: Duration = Duration::from_secs(1);

/// The maximum number of pooled connections. The other half of [`CONNECTIONS_MAX`] is for inbound connections.
pub const POOL_MAX: usize = CONNECTIONS_MAX / 2;

/// The size of a UDP socket's kernel buffers: 8 MiB holds a burst of about 67 ms at 1 Gbit/s.
pub const SOCKET_BUFFER: usize = 8 * 1024 * 1024;

/// The maximum length of a close reason in bytes, chosen to fit one packet.
pub const REASON_MAX: usize = 256;

/// The timeout of a broker request to one agent. Long enough to place a replica, and short enough to leave time for
/// another agent. After a change of leader, a response takes 3-4 s.
pub const ATTEMPT_TIME: Duration = Duration::from_secs(5);

/// The minimum timeout of a broker request. With less than twice [`ATTEMPT_TIME`] left, an attempt gets half of the
/// remaining time.
pub const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(500);

/// The delay before a broker client also sends its request to the next agent. Many times a normal response time, and a
/// third of the time needed to replace a dead owner (leader).
pub const HEDGE_AFTER: Duration = Duration::from_secs(1);

/// A broker client's initial backoff after all agents have failed. Doubles up to [`RETRY_WAIT_MAX`].
pub const RETRY_WAIT: Duration = Duration::from_millis(50);

/// A broker client's maximum backoff, and thus its delay in finding a new leader: a seventh of the time that an
/// election takes.
pub const RETRY_WAIT_MAX: Duration = Duration::from_millis(500);

/// The number of referrals to the leader that a broker client follows before it backs off to let a change of leader
/// settle.
pub const REFERRALS_MAX: u32 = 3;

/// The maximum number of VMs whose epochs a broker client remembers.
pub const EPOCHS_REMEMBERED: usize = 16_384;

/// The capacity and refill rate of an [`Allowance`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota {
    /// The maximum burst size.
    pub at_once: u32,
    /// The time to refill one token. Must not be zero.
    pub every: Duration,
}

/// A token bucket: the unused part of a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allowance {
    tokens: u32,
    refilled_at: Time,
}

impl Allowance {
    /// Creates a bucket that is full at `now`.
    pub fn full(quota: Quota, now: Time) -> Self {
        Self { tokens: quota.at_once, refilled_at: now }
    }

    /// Takes one token. Returns false if the bucket is empty.
    pub fn take(&mut self, quota: Quota, now: Time) -> bool {
        self.refill(quota, now);
        let is_allowed = self.tokens > 0;
        self.tokens = self.tokens.saturating_sub(1);
        is_allowed
    }

    /// Returns true if the bucket has refilled completely, so the caller can discard it.
    pub fn is_full(&mut self, quota: Quota, now: Time) -> bool {
        self.refill(quota, now);
        self.tokens == quota.at_once
    }

    fn refill(&mut self, quota: Quota, now: Time) {
        let earned_tokens = now.since(self.refilled_at).as_nanos() / quota.every.as_nanos().max(1);
        let missing_tokens = u128::from(quota.at_once.saturating_sub(self.tokens));
        if earned_tokens >= missing_tokens {
            (self.tokens, self.refilled_at) = (quota.at_once, now.max(self.refilled_at));
        } else if let Ok(earned_tokens) = u32::try_from(earned_tokens) {
            self.tokens += earned_tokens;
            self.refilled_at = self.refilled_at.after(quota.every * earned_tokens);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn rate_limit_allows_a_burst_then_one_request_per_interval() {
        let quota = Quota { at_once: 3, every: Duration::from_secs(10) };
        let at = |seconds| Time(Duration::from_secs(seconds));
        let mut allowance = Allowance::full(quota, at(100));
        assert_eq!([0; 4].map(|_| allowance.take(quota, at(100))), [true, true, true, false]);
        assert!(!allowance.take(quota, at(109)));
        assert!(allowance.take(quota, at(110)) && !allowance.take(quota, at(119)));
        assert!(allowance.take(quota, at(120)), "what is refused does not push the next step away");
        assert!(!allowance.is_full(quota, at(140)) && allowance.is_full(quota, at(150)));
        assert_eq!([0; 4].map(|_| allowance.take(quota, at(100_000))), [true, true, true, false]);
        assert!(!allowance.take(quota, at(0)), "a clock that goes back gives nothing");
    }

    proptest! {
        #[test]
        fn rate_limit_never_allows_more_than_burst_plus_one_per_interval(
            at_once in 1u32..20,
            every in 1u64..5_000,
            pauses in prop::collection::vec(0u64..10_000, 1..200),
        ) {
            let quota = Quota { at_once, every: Duration::from_millis(every) };
            let at = |ms| Time(Duration::from_millis(ms));
            let (mut allowance, mut now, mut passed) = (Allowance::full(quota, at(0)), 0, 0);
            for pause in pauses {
                now += pause;
                passed += u64::from(allowance.take(quota, at(now)));
                prop_assert!(passed <= u64::from(at_once) + now / every, "{} after {} ms", passed, now);
            }
            prop_assert!(allowance.take(quota, at(now + every)), "one more is allowed after a whole step");
        }
    }
}
