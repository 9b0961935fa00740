//! The address keeper, against a model of the kernel's addresses, their lifetimes and the duration of calls.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;

use landfall_proto::id::UnixMillis;
use landfall_proto::model::HostAddress;

use super::super::host::Hosts;
use super::super::{CapAddressKeeper, KeeperSetup};
use super::*;
use crate::decide::cluster::cap_address::{EXPIRY_DELAY_MAX, HostState, LIFETIME};
use landfall_vm::config::NodeConfig;

const L: Duration = Duration::from_secs(2);
const GOOD: Link = Link { index: 2, up: true, running: true };

/// The state of the simulated machine. Its kernel expires an address as late as a real kernel may.
#[derive(Debug)]
struct State {
    now: Time,
    link: Option<Link>,
    has: BTreeMap<IpAddr, Time>,
    /// How long the next call to the kernel takes.
    slow: Duration,
    refuses: bool,
    claimants: Vec<String>,
    announced: usize,
}

#[derive(Clone, Debug)]
struct Model(Arc<Mutex<State>>);

impl Model {
    fn new() -> Self {
        Self(Arc::new(Mutex::new(State {
            now: at(10_000),
            link: Some(GOOD),
            has: BTreeMap::new(),
            slow: Duration::ZERO,
            refuses: false,
            claimants: Vec::new(),
            announced: 0,
        })))
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.0.lock();
        let changed = change(&mut state);
        let now = state.now;
        state.has.retain(|_, until| now < *until);
        changed
    }

    fn pass(&self, millis: u64) {
        self.change(|state| state.now = state.now.after(Duration::from_millis(millis)));
    }

    fn has(&self) -> usize {
        self.change(|_| ());
        self.0.lock().has.len()
    }
}

impl Clock for Model {
    fn now(&self) -> Time {
        self.0.lock().now
    }

    fn wall(&self) -> UnixMillis {
        UnixMillis(0)
    }
}

impl Host for Model {
    fn means(&mut self) -> io::Result<HostState> {
        Ok(HostState { link: self.change(|state| state.link), permitted: true, static_address: None })
    }

    fn link(&mut self) -> io::Result<Option<Link>> {
        Ok(self.change(|state| state.link))
    }

    fn put(&mut self, _: &Link, address: &HostAddress) -> io::Result<()> {
        self.change(|state| {
            if state.refuses {
                return Err(io::Error::from_raw_os_error(nix::libc::EPERM));
            }
            state.now = state.now.after(std::mem::take(&mut state.slow));
            state.has.insert(address.ip(), state.now.after(LIFETIME + EXPIRY_DELAY_MAX));
            Ok(())
        })
    }

    fn clear(&mut self) -> io::Result<usize> {
        Ok(self.change(|state| std::mem::take(&mut state.has).len()))
    }

    fn attend(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn announce(&mut self) -> io::Result<()> {
        self.change(|state| state.announced += 1);
        Ok(())
    }

    fn probe(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn claimants(&mut self) -> Vec<String> {
        self.change(|state| std::mem::take(&mut state.claimants))
    }

    fn leave(&mut self) {}
}

fn at(ms: u64) -> Time {
    Time(Duration::from_millis(ms))
}

fn cap() -> CapAddress {
    let addresses = vec!["10.0.0.50/24".parse().unwrap(), "fd00::50/64".parse().unwrap()];
    CapAddress::new(addresses, "eth0".parse().unwrap(), 7443).unwrap()
}

fn keeper(model: &Model) -> (Keeper, Events) {
    let events = Events::new(Arc::new(model.clone()));
    let keeper = Keeper {
        host: Box::new(model.clone()),
        clock: Arc::new(model.clone()),
        lease: L,
        interface: "eth0".parse().unwrap(),
        cap: cap(),
        listen_error: None,
        events: events.clone(),
        node: "r1".parse().unwrap(),
        state: watch::Sender::new(AddressState::default()),
        dropped: watch::Sender::new(DropResult::default()),
        held: None,
        deferred: None,
    };
    (keeper, events)
}

fn kinds(events: &Events) -> Vec<String> {
    events.follow(100).0.into_iter().map(|event| event.kind).collect()
}

#[test]
fn floating_ip_is_added_after_previous_lease_expires_and_removed_on_release() {
    let model = Model::new();
    let (mut keeper, events) = keeper(&model);
    let hold = AddressLease { requested_at: at(10_000), not_before: at(10_300) };
    keeper.renew(hold);
    assert_eq!((model.has(), keeper.deferred), (0, Some(hold)), "the predecessor may still have it");
    model.pass(300);
    keeper.renew(hold);
    assert_eq!(model.has(), 2);
    assert!(keeper.state.borrow().held);
    keeper.announce_and_probe();
    model.pass(100);
    keeper.announce_and_probe();
    assert_eq!(model.change(|state| state.announced), 2);
    assert!(keeper.release().is_ok());
    assert_eq!((model.has(), keeper.state.borrow().held), (0, false));
    assert_eq!(kinds(&events), ["cap_address_taken", "cap_address_dropped"]);
}

#[test]
fn late_floating_ip_lease_renewal_is_skipped_or_undone_if_delayed_in_the_kernel() {
    let model = Model::new();
    let (mut keeper, _) = keeper(&model);
    let old = AddressLease { requested_at: at(9_500), not_before: at(0) };
    keeper.renew(old);
    assert_eq!(model.has(), 0);
    // The process stalled between reading the clock and the kernel's answer.
    model.change(|state| state.slow = Duration::from_millis(500));
    keeper.renew(AddressLease { requested_at: at(10_000), not_before: at(0) });
    assert_eq!((model.has(), keeper.state.borrow().held), (0, false));
    // If the next renewal is late, the address remains until the kernel expires it.
    keeper.renew(AddressLease { requested_at: at(10_400), not_before: at(0) });
    assert_eq!(model.has(), 2);
    model.pass(700);
    keeper.renew(AddressLease { requested_at: at(10_500), not_before: at(0) });
    assert_eq!(model.has(), 2);
    model.pass(1300);
    assert_eq!(model.has(), 0);
}

#[test]
fn interface_or_kernel_failure_drops_the_floating_ip_and_is_reported() {
    for (spoil, word) in [
        (&(|state: &mut State| state.link = None) as &dyn Fn(&mut State), "no interface eth0"),
        (&|state: &mut State| state.link = Some(Link { up: false, ..GOOD }), "is down"),
        (&|state: &mut State| state.link = Some(Link { running: false, ..GOOD }), "no carrier"),
        (&|state: &mut State| state.refuses = true, "kernel refuses"),
    ] {
        let model = Model::new();
        let (mut keeper, events) = keeper(&model);
        keeper.renew(AddressLease { requested_at: at(10_000), not_before: at(0) });
        assert_eq!(model.has(), 2);
        model.change(spoil);
        keeper.renew(AddressLease { requested_at: at(10_000), not_before: at(0) });
        let standing = keeper.state.borrow().clone();
        assert_eq!((model.has(), standing.held), (0, false), "{word}");
        assert!(standing.fault.as_ref().unwrap().contains(word), "{standing:?}");
        assert_eq!(kinds(&events), ["cap_address_taken", "cap_address_lost"]);
        // It comes back automatically when all is well again.
        model.change(|state| (state.link, state.refuses) = (Some(GOOD), false));
        keeper.renew(AddressLease { requested_at: at(10_000), not_before: at(0) });
        assert_eq!((model.has(), keeper.state.borrow().fault.clone()), (2, None));
    }
}

#[test]
fn host_that_loses_its_link_drops_the_floating_ip_and_is_reported_as_ineligible() {
    let model = Model::new();
    let (mut holder, _) = keeper(&model);
    holder.renew(AddressLease { requested_at: at(10_000), not_before: at(0) });
    model.change(|state| state.link = Some(Link { running: false, ..GOOD }));
    holder.check_eligibility();
    assert_eq!(model.has(), 0);
    let (mut idle, events) = keeper(&model);
    idle.check_eligibility();
    idle.check_eligibility();
    model.change(|state| state.link = Some(GOOD));
    idle.check_eligibility();
    assert_eq!(kinds(&events), ["cap_address_unfit", "cap_address_fit"]);
    idle.listen_error = Some("listen has 10.0.0.11".to_owned());
    idle.renew(AddressLease { requested_at: at(10_000), not_before: at(0) });
    assert_eq!(model.has(), 0);
}

#[test]
fn floating_ip_in_conflict_is_reported_and_reannounced_but_not_released() {
    let model = Model::new();
    let (mut keeper, events) = keeper(&model);
    keeper.renew(AddressLease { requested_at: at(10_000), not_before: at(0) });
    keeper.announce_and_probe();
    let before = model.change(|state| state.announced);
    for _ in 0..4 {
        model.change(|state| state.claimants = vec!["52:54:00:00:00:01".to_owned()]);
        keeper.announce_and_probe();
    }
    assert_eq!(model.change(|state| state.announced), before + 1, "at a limited rate");
    let standing = keeper.state.borrow().clone();
    assert_eq!((standing.held, standing.conflicting_mac.as_deref()), (true, Some("52:54:00:00:00:01")));
    model.pass(8000);
    keeper.announce_and_probe();
    assert_eq!(keeper.state.borrow().conflicting_mac, None);
    assert_eq!(kinds(&events), ["cap_address_taken", "cap_address_foreign", "cap_address_foreign_gone"]);
}

impl Hosts for Model {
    fn host(&self, _: &InterfaceName, _: &CapAddress) -> io::Result<Box<dyn Host>> {
        Ok(Box::new(self.clone()))
    }
}

#[tokio::test]
async fn floating_ip_left_by_previous_process_is_removed_at_startup() {
    let model = Model::new();
    model.change(|state| state.has.insert("10.0.0.50".parse().unwrap(), at(99_000)));
    let text = "node = \"r1\"\ndata_dir = \"/x\"\nlisten = \"[::]:7443\"\nadvertise = \"10.0.0.11:7443\"\n\
                socket = \"/y\"\n[vm_service]\nkind = \"directory\"\npath = \"/z\"\n";
    let config = NodeConfig::parse(std::path::Path::new("r1.toml"), text).unwrap();
    let clock = Arc::new(model.clone());
    let events = Events::new(clock.clone());
    let setup = KeeperSetup { hosts: &model, clock, lease: L, config: &config, events };
    let kept = CapAddressKeeper::start_if_needed(setup, Some(cap())).await.unwrap().unwrap();
    assert_eq!(model.has(), 0);
    assert!(kept.release().await.is_ok());
}
