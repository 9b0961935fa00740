//! Debounces a guest's reports about its network. A guest that is booting or shutting down has only some of its
//! addresses.

use landfall_proto::model::{Addresses, GuestAdapter, GuestNetwork, Readdressing};

/// Number of identical consecutive reports after which a report counts as stable.
const STABLE_REPEATS: u32 = 3;
/// Number of identical reports after which no more addresses are expected. It exceeds [`STABLE_REPEATS`], so that
/// polling continues and still finds a slow adapter that a stable report lacked.
const COMPLETE_REPEATS: u32 = 6;
/// Maximum number of consecutive reports to defer, because some guests never stabilize.
const DEFERRALS_MAX: u32 = 10;

/// The action to take after a guest's network report.
#[derive(Debug, PartialEq, Eq)]
pub enum ReportAction {
    /// The report matches the recorded network.
    Unchanged,
    /// The report lacks addresses that may still appear.
    AskAgain,
    /// Record this network for the guest.
    Record(GuestNetwork),
}

/// Tracks a guest's network reports since the VM started.
#[derive(Debug, Default)]
pub struct GuestNetworkReports {
    last: Option<GuestNetwork>,
    repetitions: u32,
    deferrals: u32,
}

impl GuestNetworkReports {
    /// Processes the next report. One that is empty or lacks part of the `recorded` network is deferred until stable.
    pub fn add(&mut self, answer: GuestNetwork, recorded: Option<&GuestNetwork>) -> ReportAction {
        self.repetitions = if self.last.as_ref() == Some(&answer) { self.repetitions.saturating_add(1) } else { 1 };
        self.last = Some(answer.clone());
        let has_no_agent =
            answer.adapters.is_empty() && matches!(answer.readdressing, Readdressing::NoAgent | Readdressing::BySeed);
        let lacks_recorded_addresses =
            recorded.is_some_and(|recorded| !recorded.adapters.iter().all(|old| includes_adapter(&answer, old)));
        if (has_no_agent || lacks_recorded_addresses)
            && self.repetitions < STABLE_REPEATS
            && self.deferrals < DEFERRALS_MAX
        {
            self.deferrals += 1;
            return ReportAction::AskAgain;
        }
        self.deferrals = 0;
        // If the guest reports no addresses, the recorded ones remain the best guess for a failover.
        let network = match recorded.filter(|_| answer.adapters.is_empty()) {
            Some(recorded) => GuestNetwork { adapters: recorded.adapters.clone(), ..answer },
            None => answer,
        };
        if recorded == Some(&network) { ReportAction::Unchanged } else { ReportAction::Record(network) }
    }

    /// Returns true if the guest has addresses and they have stopped changing.
    pub fn are_complete(&self) -> bool {
        self.repetitions >= COMPLETE_REPEATS && self.last.as_ref().is_some_and(|last| !last.adapters.is_empty())
    }
}

fn includes_adapter(answer: &GuestNetwork, old: &GuestAdapter) -> bool {
    answer
        .adapter(&old.mac)
        .is_some_and(|new| includes_addresses(&new.fixed, &old.fixed) && includes_addresses(&new.leased, &old.leased))
}

fn includes_addresses(new: &Addresses, old: &Addresses) -> bool {
    old.addresses.iter().all(|address| new.addresses.contains(address))
        && old.gateways.iter().all(|gateway| new.gateways.contains(gateway))
        && old.dns.iter().all(|server| new.dns.contains(server))
}

#[cfg(test)]
mod tests {
    use super::ReportAction::{AskAgain, Record, Unchanged};
    use super::*;

    const SILENCE: GuestNetwork = GuestNetwork { readdressing: Readdressing::NoAgent, adapters: Vec::new() };

    fn with_adapters(numbers: &[u8]) -> GuestNetwork {
        let adapter = |number| GuestAdapter {
            mac: format!("52:54:00:00:00:0{number}"),
            fixed: Addresses {
                addresses: vec![format!("10.{number}.0.5/24").parse().unwrap()],
                gateways: vec![format!("10.{number}.0.1").parse().unwrap()],
                dns: Vec::new(),
            },
            leased: Addresses::default(),
        };
        GuestNetwork { readdressing: Readdressing::ByAgent, adapters: numbers.iter().map(adapter).collect() }
    }

    #[test]
    fn partial_guest_agent_reports_during_boot_do_not_replace_recorded_ip_addresses() {
        let booted = with_adapters(&[1, 2]);
        let mut without_gateway = booted.clone();
        without_gateway.adapters[0].fixed.gateways.clear();
        let mut answers = GuestNetworkReports::default();
        for stage in [SILENCE, with_adapters(&[]), with_adapters(&[2]), without_gateway] {
            assert_eq!([stage.clone(), stage].map(|answer| answers.add(answer, Some(&booted))), [AskAgain, AskAgain]);
        }
        assert_eq!(answers.add(booted.clone(), Some(&booted)), Unchanged);
    }

    #[test]
    fn new_guest_address_is_recorded_at_once_and_polled_until_stable() {
        let [booting, booted] = [with_adapters(&[2]), with_adapters(&[1, 2])];
        let mut answers = GuestNetworkReports::default();
        assert_eq!(answers.add(booting.clone(), None), Record(booting.clone()));
        assert_eq!(answers.add(booted.clone(), Some(&booting)), Record(booted.clone()));
        for is_complete in [false, false, false, false, true] {
            assert_eq!(answers.add(booted.clone(), Some(&booted)), Unchanged);
            assert_eq!(answers.are_complete(), is_complete);
        }
    }

    #[test]
    fn constantly_changing_guest_agent_reports_eventually_replace_recorded_ip_addresses() {
        let recorded = with_adapters(&[1]);
        let mut answers = GuestNetworkReports::default();
        let changing = [with_adapters(&[2]), with_adapters(&[2, 3])].into_iter().cycle().take(11);
        let first = changing.map(|answer| answers.add(answer, Some(&recorded))).find(|found| *found != AskAgain);
        assert_eq!(first, Some(Record(with_adapters(&[2]))));
    }

    #[test]
    fn guest_ip_is_forgotten_after_three_reports_without_it_but_kept_if_guest_agent_is_silent() {
        let recorded = with_adapters(&[1, 2]);
        let third = |answer: GuestNetwork| {
            let mut answers = GuestNetworkReports::default();
            std::iter::repeat_n(answer, 3).fold(Unchanged, |_, answer| answers.add(answer, Some(&recorded)))
        };
        assert_eq!(third(with_adapters(&[2])), Record(with_adapters(&[2])));
        assert_eq!(third(SILENCE), Record(GuestNetwork { adapters: recorded.adapters.clone(), ..SILENCE }));
    }
}
