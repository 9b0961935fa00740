//! Expiry of a paired site's member list.
//!
//! The list is the only way to learn which nodes the peer has removed. After [`LIST_LIFETIME`] without confirmation,
//! the peer's nodes may only exchange lists. All other requests resume automatically after an exchange.

use std::time::Duration;

use landfall_proto::display::format_duration;
use landfall_proto::id::UnixMillis;
use landfall_proto::model::Peer;
use landfall_proto::{Class, Refusal};

use crate::codes;

/// How long an unconfirmed member list is trusted. Lists are exchanged hourly, so this is a day of failed attempts.
pub const LIST_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// Returns the time since the member list of `peer` was last confirmed.
pub fn age(peer: &Peer, now: UnixMillis) -> Duration {
    Duration::from_millis(now.0.saturating_sub(peer.confirmed_at.0))
}

/// Returns true if the member list of `peer` is too old to be trusted.
pub fn is_expired(peer: &Peer, now: UnixMillis) -> bool {
    age(peer, now) > LIST_LIFETIME
}

/// Returns the error for requests from `peer` if its member list has expired.
pub fn expired_error(peer: &Peer, now: UnixMillis) -> Option<Refusal> {
    is_expired(peer, now).then(|| {
        let cap = &peer.list.cap;
        let elapsed = format_duration(age(peer, now).as_secs());
        let message = format!("the host list of {cap} was last confirmed {elapsed} ago, so its hosts are refused");
        Refusal::new(Class::Refused, codes::PEER_LIST_OLD, message).remedy(format!(
            "check that the agents of both sites can reach each other's control addresses and that their clocks \
             are correct; if both sites have new addresses, run `landfall peer connect {cap} ADDRESS`; \
             replication resumes automatically once the host lists are exchanged (see `landfall peer list`)"
        ))
    })
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::Position;
    use landfall_proto::model::{CaLine, MemberList};
    use proptest::prelude::*;

    use super::*;

    const DAY: u64 = 24 * 3_600_000;

    fn peer(confirmed_at: u64) -> Peer {
        Peer {
            cluster: "Cluster-P".parse().unwrap(),
            ca: vec![],
            line: CaLine::default(),
            list: MemberList {
                cap: "p.contoso.com".parse().unwrap(),
                position: Position::default(),
                members: vec![],
                cap_addresses: vec![],
                level: Default::default(),
            },
            confirmed_at: UnixMillis(confirmed_at),
        }
    }

    #[test]
    fn peer_site_is_refused_while_its_member_list_is_unconfirmed_for_over_a_day() {
        let mut peer = peer(1_000);
        assert_eq!(expired_error(&peer, UnixMillis(1_000 + DAY)), None);
        let refused = expired_error(&peer, UnixMillis(1_001 + DAY)).unwrap();
        assert_eq!((refused.class, refused.code.as_str()), (Class::Refused, "peer_list_old"));
        assert!(refused.message.contains("p.contoso.com") && refused.remedy.unwrap().contains("automatically"));
        peer.confirmed_at = UnixMillis(1_001 + DAY);
        assert_eq!(expired_error(&peer, UnixMillis(1_001 + DAY)), None);
    }

    #[test]
    fn clock_set_back_does_not_expire_member_list_of_peer_site() {
        assert_eq!(expired_error(&peer(10 * DAY), UnixMillis(0)), None);
    }

    proptest! {
        #[test]
        fn expired_member_list_of_peer_site_stays_expired_until_confirmed_again(
            confirmed in 0u64..10 * DAY,
            now in 0u64..10 * DAY,
            later in 0u64..10 * DAY,
        ) {
            let (old, now, later) = (peer(confirmed), UnixMillis(now), UnixMillis(now + later));
            prop_assert_eq!(expired_error(&old, now).is_some(), now.0.saturating_sub(confirmed) > DAY);
            prop_assert!(expired_error(&old, now).is_none() || expired_error(&old, later).is_some());
            prop_assert_eq!(expired_error(&peer(later.0), later), None);
        }
    }
}
