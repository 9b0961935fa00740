//! Silences, which hold alerts back during maintenance.

use landfall_proto::Refusal;
use landfall_proto::display::format_duration;
use landfall_proto::id::{Fqdn, UnixMillis};

use super::Peers;
use crate::state::cluster::Entry;

/// The longest silence. A forgotten one must not hide an outage for long.
const SILENCE_MAX_SECONDS: u64 = 7 * 24 * 3600;

impl Peers {
    /// Replaces the silence for `peer`, or else the one for all alerts. Zero `seconds` end it.
    pub(crate) fn silence(&mut self, entry: Entry, peer: Option<&Fqdn>, seconds: u64) -> Result<(), Refusal> {
        if seconds > SILENCE_MAX_SECONDS {
            return Err(Refusal::invalid("silence", &format_duration(seconds), "give at most 7d, and repeat it later"));
        }
        if let Some(peer) = peer.filter(|peer| !self.contains(peer)) {
            let remedy = "run `landfall peer list` to see the paired sites";
            return Err(Refusal::not_found("peer", peer.as_str()).remedy(remedy));
        }
        let until = UnixMillis(entry.at.0.saturating_add(seconds * 1000));
        self.silences.set(peer.cloned(), (seconds > 0).then_some(until));
        Ok(())
    }
}
