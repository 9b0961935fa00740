//! Decides why a VM needs a resync, and whether the resync waits for the configured window.
//!
//! A resync reads both sides once and sends the differences. It removes no recovery point. Only a replica that
//! has diverged waits for `auto_resync`, with which an operator can ask for time to investigate, as in Hyper-V.

use landfall_proto::id::UnixMillis;
use landfall_proto::message::data::Tip;
use landfall_store::settings::{AutoResync, TimeOfDay, Zoned};

const DAY_MS: u64 = 24 * 3600 * 1000;
const MINUTE_MS: u64 = 60 * 1000;

/// How a sender's hash indexes relate to the replica host's newest data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IndexState {
    /// Every disk has an index.
    Whole,
    /// A disk was added or resized.
    Reshaped,
    /// The indexes include batches that the replica host does not have.
    Ahead,
    /// An index is missing or unreadable.
    Lost,
}

/// The reason for a resync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResyncReason {
    /// An operator requested the resync.
    Asked,
    /// This node has not sent the VM before.
    NewSender,
    /// Another node has sent the VM since this node last did.
    SentElsewhere,
    /// The replica has data but no point: initial replication was interrupted, or a new replica host has old files.
    Unfinished,
    /// The replica has points, but its newest data was damaged or modified.
    Doubted,
    /// A disk was added or resized.
    Reshaped,
    /// The last change set went to a former replica host, and the current one lacks it.
    NewHome,
    /// The batches on the replica host are not those that this node sent.
    OtherParts,
    /// The sender's index is gone.
    IndexLost,
    /// The replica's newest point is not the one that was acknowledged.
    Diverged,
}

impl ResyncReason {
    /// Returns the machine-readable code of the reason.
    pub fn code(self) -> &'static str {
        match self {
            Self::Asked => "asked",
            Self::NewSender => "new_sender",
            Self::SentElsewhere => "sent_elsewhere",
            Self::Unfinished => "unfinished",
            Self::Doubted => "doubted",
            Self::Reshaped => "reshaped",
            Self::NewHome => "new_home",
            Self::OtherParts => "other_parts",
            Self::IndexLost => "index_lost",
            Self::Diverged => "diverged",
        }
    }

    /// Returns a human-readable description of the reason.
    pub fn description(self) -> &'static str {
        match self {
            Self::Asked => "an operator requested it",
            Self::NewSender => "this host has not sent the VM before",
            Self::SentElsewhere => "another host has sent the VM since this one did",
            Self::Unfinished => "the replica has data, but no complete recovery point yet",
            Self::Doubted => "the replica's newest data was damaged, or changed by another program",
            Self::Reshaped => "a disk was added or resized",
            Self::NewHome => "the new replica host is missing the last change set",
            Self::OtherParts => "the replica host abandoned a large transfer, or this host lost track of it",
            Self::IndexLost => "the sender's index of the replica is lost or damaged",
            Self::Diverged => "the replica's newest recovery point is not the one that was acknowledged",
        }
    }

    /// Returns true if the resync must wait for the `auto_resync` window.
    pub fn waits_for_window(self) -> bool {
        self == Self::Diverged
    }
}

/// Returns why a resync is needed before the next capture, or `None` if the replica is empty.
///
/// `acknowledged` is the newest point that this sender knows to be acknowledged since replication was enabled.
/// `is_new_replica_host` is true if the last change set went to other nodes than the current replica host. `has_points`
/// is true if the replica has points even though it reports no newest one, and `has_data` if it has any data to
/// compare.
pub fn resync_reason(
    is_requested: bool,
    acknowledged: Option<Tip>,
    newest: Option<Tip>,
    has_data: bool,
    is_new_replica_host: bool,
    has_points: bool,
    indexes: IndexState,
) -> Option<ResyncReason> {
    let Some(newest) = newest else {
        let reason = if has_points { ResyncReason::Doubted } else { ResyncReason::Unfinished };
        return has_data.then_some(reason);
    };
    Some(match acknowledged {
        _ if is_requested => ResyncReason::Asked,
        _ if newest.is_part() && indexes == IndexState::Reshaped => ResyncReason::Reshaped,
        None => ResyncReason::NewSender,
        Some(own_tip) if newest.is_part() || (own_tip == newest && indexes == IndexState::Ahead) => {
            ResyncReason::OtherParts
        }
        Some(own_tip) if own_tip == newest && indexes == IndexState::Reshaped => ResyncReason::Reshaped,
        Some(own_tip) if own_tip.sequence < newest.sequence => ResyncReason::SentElsewhere,
        Some(_) if is_new_replica_host => ResyncReason::NewHome,
        Some(own_tip) if own_tip == newest => ResyncReason::IndexLost,
        Some(_) => ResyncReason::Diverged,
    })
}

/// Returns true if `now` is within the `auto_resync` window.
pub fn is_in_resync_window(now: UnixMillis, window: Zoned<AutoResync>) -> bool {
    let minute = window.zone.local(now).0 % DAY_MS / MINUTE_MS;
    let minute_of = |time: TimeOfDay| u64::from(time.hour) * 60 + u64::from(time.minute);
    match window.windows {
        AutoResync::Always => true,
        AutoResync::Never => false,
        // A window that ends earlier in the day than it starts spans midnight.
        AutoResync::Between(from, until) if minute_of(from) > minute_of(until) => {
            minute >= minute_of(from) || minute < minute_of(until)
        }
        AutoResync::Between(from, until) => (minute_of(from)..minute_of(until)).contains(&minute),
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::Root;
    use landfall_store::settings::Zone;
    use proptest::prelude::*;

    use super::*;

    fn tip(sequence: u64, root: u8) -> Option<Tip> {
        Some(Tip { sequence, root: Root([root; 32]) })
    }

    #[test]
    fn only_a_diverged_replica_waits_for_the_resync_window() {
        let whole = IndexState::Whole;
        let cases = [
            (true, tip(3, 3), tip(3, 3), whole, Some(ResyncReason::Asked), false),
            (false, None, tip(3, 3), whole, Some(ResyncReason::NewSender), false),
            (false, tip(2, 2), tip(3, 3), whole, Some(ResyncReason::SentElsewhere), false),
            (false, tip(3, 3), tip(3, 3), IndexState::Reshaped, Some(ResyncReason::Reshaped), false),
            (false, tip(3, 3), tip(3, 3), IndexState::Lost, Some(ResyncReason::IndexLost), false),
            (false, tip(3, 3), tip(3, 9), whole, Some(ResyncReason::Diverged), true),
            (false, tip(4, 4), tip(3, 3), whole, Some(ResyncReason::Diverged), true),
        ];
        for (asked, own, newest, indexes, expected, waits) in cases {
            let found = resync_reason(asked, own, newest, true, false, true, indexes);
            assert_eq!(found, expected);
            assert_eq!(found.unwrap().waits_for_window(), waits, "{found:?}");
        }
        assert_eq!(resync_reason(true, tip(3, 3), None, true, false, false, whole), Some(ResyncReason::Unfinished));
        assert_eq!(resync_reason(false, tip(3, 3), None, true, false, true, whole), Some(ResyncReason::Doubted));
        assert!(!ResyncReason::Doubted.waits_for_window(), "nothing can be failed over to meanwhile");
        assert_eq!(
            resync_reason(true, tip(3, 3), None, false, false, false, whole),
            None,
            "an empty replica is filled"
        );
    }

    #[test]
    fn new_replica_host_with_older_files_is_resynced_immediately() {
        let at_new_home = |own, newest, indexes| resync_reason(false, own, newest, true, true, true, indexes).unwrap();
        for (own, newest, indexes, expected) in [
            (tip(4, 4), tip(3, 3), IndexState::Lost, ResyncReason::NewHome),
            (tip(3, 3), tip(3, 9), IndexState::Lost, ResyncReason::NewHome),
            // The previous host received more data, which was not acknowledged but is in the index.
            (tip(3, 3), tip(3, 3), IndexState::Lost, ResyncReason::NewHome),
            (tip(3, 3), tip(3, 3), IndexState::Reshaped, ResyncReason::Reshaped),
            (tip(2, 2), tip(3, 3), IndexState::Lost, ResyncReason::SentElsewhere),
            (None, tip(3, 3), IndexState::Lost, ResyncReason::NewSender),
        ] {
            let found = at_new_home(own, newest, indexes);
            assert_eq!(found, expected);
            assert!(!found.waits_for_window(), "{found:?}");
        }
    }

    #[test]
    fn resync_window_may_span_midnight_and_excludes_its_end() {
        let at = |hour: u64, minute: u64| UnixMillis(20_000 * DAY_MS + (hour * 60 + minute) * MINUTE_MS + 59_999);
        let time = |hour, minute| TimeOfDay { hour, minute };
        let resync_due = |now, windows| is_in_resync_window(now, Zoned { windows, ..Zoned::default() });
        let night = AutoResync::Between(time(18, 30), time(6, 0));
        for (hour, minute, due) in [(18, 29, false), (18, 30, true), (23, 59, true), (0, 0, true), (5, 59, true)] {
            assert_eq!(resync_due(at(hour, minute), night), due, "{hour}:{minute}");
        }
        assert!(!resync_due(at(6, 0), night) && !resync_due(at(12, 0), night));
        let noon = AutoResync::Between(time(12, 0), time(13, 0));
        assert!(resync_due(at(12, 59), noon) && !resync_due(at(13, 0), noon) && !resync_due(at(0, 0), noon));
        assert!(resync_due(at(12, 0), AutoResync::Always) && !resync_due(at(20, 0), AutoResync::Never));
    }

    #[test]
    fn resync_window_uses_cluster_time_zone() {
        let time = |hour, minute| TimeOfDay { hour, minute };
        let night = AutoResync::Between(time(18, 30), time(6, 0));
        let at = |zone: &str, hour: u64| {
            let zone = Zone::find(zone).unwrap();
            is_in_resync_window(UnixMillis(20_000 * DAY_MS + hour * 60 * MINUTE_MS), Zoned { windows: night, zone })
        };
        // Day 20,000 is in October: 20:00 UTC is the afternoon of New York and the evening of Berlin.
        assert_eq!([at("UTC", 20), at("America/New_York", 20), at("Europe/Berlin", 20)], [true, false, true]);
        assert_eq!([at("UTC", 8), at("America/New_York", 8), at("Europe/Berlin", 8)], [false, true, false]);
    }

    proptest! {
        #[test]
        fn resync_window_and_its_inverse_cover_the_whole_day(from in 0u8..144, until in 0u8..144, now in any::<u64>()) {
            prop_assume!(from != until);
            let [from, until] = [from, until].map(|tenth| TimeOfDay { hour: tenth / 6, minute: tenth % 6 * 10 });
            let window = |from, until| Zoned { windows: AutoResync::Between(from, until), ..Zoned::default() };
            let due = |from, until| is_in_resync_window(UnixMillis(now), window(from, until));
            prop_assert!(due(from, until) != due(until, from));
        }
    }
}
