//! Tests the timing of the floating IP address (the CAP address) under stalls, crashes and clock drift.

use proptest::prelude::*;

use super::*;

const L: Duration = Duration::from_secs(2);

/// Returns the latest local time at which the address expires if its last lease was requested at `t0`.
fn latest_expiry(t0: Time, lease: Duration) -> Time {
    renewal_deadline(t0, lease).after(LIFETIME + EXPIRY_DELAY_MAX)
}

fn at(ms: u64) -> Time {
    Time(Duration::from_millis(ms))
}

/// A clock that runs at this multiple of real time.
#[derive(Clone, Copy, Debug)]
struct Skewed(f64);

impl Skewed {
    fn shows(self, truth: f64) -> Time {
        Time(Duration::from_secs_f64(truth * self.0))
    }

    fn truth(self, shown: Time) -> f64 {
        shown.0.as_secs_f64() / self.0
    }

    /// Converts a duration on this clock to real seconds.
    fn span(self, shown: Duration) -> f64 {
        shown.as_secs_f64() / self.0
    }
}

/// The timing of one renewal, in real seconds: the pause before the request, the quorum's response time, and a stall
/// between reading the clock and acting on it.
#[derive(Clone, Copy, Debug)]
struct Step {
    pause: f64,
    answer: f64,
    stall: f64,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let length = prop_oneof![4 => 0.0..0.05f64, 1 => 0.0..0.7, 1 => 0.0..6.0];
    let stall = prop_oneof![6 => Just(0.0f64), 1 => 0.0..8.0];
    let step = (length.clone(), length, stall).prop_map(|(pause, answer, stall)| Step { pause, answer, stall });
    prop::collection::vec(step, 1..30)
}

/// Simulates a leader that renews by `steps` and dies or hangs after `alive` real seconds. Returns when it loses the
/// address, and when it last asked the quorum. `late` is the kernel's delay in removing expired addresses.
fn last_held(clock: Skewed, steps: &[Step], lease: Duration, alive: f64, late: f64) -> Option<(f64, f64)> {
    let mut now = 0.0;
    let (mut held, mut asked) = (None, 0.0);
    for step in steps {
        now += step.pause;
        let t0 = now;
        now += step.answer;
        if now > alive {
            break;
        }
        asked = t0;
        // The kernel is called right after the clock is read, so a stall comes before or after both.
        let may = decide_renewal(clock.shows(t0), Time::default(), lease, clock.shows(now)) == Renewal::Send;
        if may {
            held = Some(now + clock.span(LIFETIME) + late);
            now += step.stall;
            if now <= alive && is_late(clock.shows(t0), lease, clock.shows(now)) {
                held = held.map(|until: f64| until.min(now));
            }
        }
    }
    held.map(|until| (until, asked))
}

proptest! {
    /// Two leaders never have the address at once, however the old one is killed, stopped or hung.
    #[test]
    fn new_leader_adds_floating_ip_only_after_old_leader_has_lost_it(
        steps in steps(),
        lease_ms in 400u64..20_000,
        (old, voters, new) in (0.999..=1.001f64, 0.999..=1.001f64, 0.999..=1.001f64),
        alive in 0.0..30.0f64,
        late in 0.0..=1.0f64,
    ) {
        let lease = Duration::from_millis(lease_ms);
        let (old, voters, new) = (Skewed(old), Skewed(voters), Skewed(new));
        // The first leader has no predecessor to wait for: its clock starts long after its election.
        let Some((held, asked)) = last_held(old, &steps, lease, alive, late) else { return Ok(()) };
        prop_assert!(held <= asked + old.span(lease / 4 + LIFETIME) + late + 1e-9, "beyond t0 + L/4 + 2 s");
        prop_assert!(held <= old.truth(latest_expiry(old.shows(asked), lease)) + 1e-6);
        // No voter grants its vote before a lease of its own clock has passed since it was asked.
        let elected = asked + voters.span(lease);
        let taken = new.truth(earliest_takeover(new.shows(elected), lease));
        prop_assert!(taken > held, "held until {held}, taken at {taken}");
    }
}

#[test]
fn default_leader_lease_gives_expected_floating_ip_renewal_expiry_and_takeover_times() {
    assert_eq!(renewal_deadline(at(10_000), L), at(10_500));
    assert_eq!(latest_expiry(at(10_000), L), at(12_500));
    // 2 s - 3/4 L, drift and margin.
    let wait = earliest_takeover(at(12_000), L).since(at(12_000));
    assert!((Duration::from_millis(550)..Duration::from_millis(560)).contains(&wait), "{wait:?}");
    // A long lease outlives the predecessor's address: only the margin is waited for.
    assert_eq!(earliest_takeover(at(0), Duration::from_secs(10)), Time(MARGIN));
}

#[test]
fn leader_lease_request_time_can_be_computed_back_from_its_expiry_time() {
    assert_eq!(lease_requested_at(lease::ends_at(at(12_345), L), L), at(12_345));
}

#[test]
fn floating_ip_is_renewed_within_a_quarter_of_leader_lease_and_not_before_takeover_time() {
    let from = earliest_takeover(at(9_000), L);
    assert_eq!(decide_renewal(at(9_100), from, L, at(9_200)), Renewal::Wait(from));
    assert_eq!(decide_renewal(at(10_000), from, L, at(10_499)), Renewal::Send);
    assert_eq!(decide_renewal(at(10_000), from, L, at(10_500)), Renewal::TooLate);
    assert!(!is_late(at(10_000), L, at(10_499)));
    assert!(is_late(at(10_000), L, at(10_500)));
    // A clock that went backward counts as late.
    assert!(is_late(at(10_000), L, at(9_999)));
}

#[test]
fn floating_ip_announcements_repeat_and_missed_ones_are_coalesced() {
    let mut announcements = Announcements::new(at(1000));
    assert_eq!(announcements.next_due(), Some(at(1000)));
    assert!(announcements.is_due(at(1000)) && !announcements.is_due(at(1050)));
    assert!(announcements.is_due(at(1100)));
    assert!(announcements.is_due(at(5000)) && !announcements.is_due(at(5000)));
    assert_eq!(announcements.next_due(), Some(at(8000)));
    assert!(announcements.is_due(at(99_000)) && announcements.next_due().is_none());
}

#[test]
fn floating_ip_conflict_alarms_once_per_mac_and_reannouncements_are_rate_limited() {
    let mut rival = AddressConflict::default();
    assert_eq!(rival.record_claim("aa", at(0)), ConflictResponse { alarm: true, announce: true });
    assert_eq!(rival.record_claim("aa", at(1000)), ConflictResponse::default());
    assert_eq!(rival.record_claim("bb", at(1500)), ConflictResponse { alarm: true, announce: false });
    assert_eq!(rival.record_claim("bb", at(2000)), ConflictResponse { alarm: false, announce: true });
    assert_eq!((rival.take_expired(at(9000)), rival.claimant()), (None, Some("bb")));
    assert_eq!(rival.take_expired(at(10_000)).as_deref(), Some("bb"));
    assert_eq!((rival.take_expired(at(11_000)), rival.claimant()), (None, None));
    // A conflict that returns raises a new alarm.
    assert!(rival.record_claim("bb", at(20_000)).alarm);
}

#[test]
fn each_reason_a_nic_cannot_carry_the_floating_ip_has_a_specific_message() {
    let interface: InterfaceName = "eth0".parse().unwrap();
    let link = Link { index: 2, up: true, running: true };
    let well = HostState { link: Some(link), permitted: true, static_address: None };
    assert_eq!(interface_problem(&interface, &well), None);
    for (means, word) in [
        (HostState { permitted: false, ..well.clone() }, "CAP_NET_ADMIN"),
        (HostState { link: None, ..well.clone() }, "no interface eth0"),
        (HostState { link: Some(Link { up: false, ..link }), ..well.clone() }, "is down"),
        (HostState { link: Some(Link { running: false, ..link }), ..well.clone() }, "no carrier"),
        (
            HostState { static_address: Some("10.0.0.50/24".to_owned()), ..well.clone() },
            "10.0.0.50/24 is configured statically",
        ),
    ] {
        let told = interface_problem(&interface, &means).unwrap();
        assert!(told.contains(word), "{told}");
    }
}

#[test]
fn listen_address_must_cover_floating_ip_and_port() {
    let cap = |addresses: &[&str]| {
        let addresses = addresses.iter().map(|text| text.parse().unwrap()).collect();
        CapAddress::new(addresses, "eth0".parse().unwrap(), 7443).unwrap()
    };
    let told = |listen: &str, addresses: &[&str]| {
        let (ip, port) = listen.rsplit_once(':').unwrap();
        listen_problem((ip.trim_matches(['[', ']']).parse().unwrap(), port.parse().unwrap()), &cap(addresses))
    };
    let (four, both) = (&["10.0.0.50/24"][..], &["10.0.0.50/24", "fd00::50/64"][..]);
    assert_eq!(told("0.0.0.0:7443", four), None);
    assert_eq!(told("[::]:7443", both), None);
    assert!(told("10.0.0.11:7443", four).unwrap().contains("use listen = \"0.0.0.0:7443\""));
    assert!(told("0.0.0.0:7443", both).unwrap().contains("fd00::50; use listen = \"[::]:7443\""));
    assert!(told("0.0.0.0:9000", four).unwrap().contains("port 7443"));
}
