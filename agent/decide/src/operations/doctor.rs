//! Finds the problems of a site's hosts, their storage, and their links to each other and to other sites.
//!
//! A warning means that something works now but will fail soon or after the next outage. A critical finding means that
//! something does not work.

use std::time::Duration;

use landfall_api::shapes::doctor::{Level, Line, Problem};
use landfall_proto::display::{format_duration, format_size, shell_word};
use landfall_proto::id::{Fqdn, UnixMillis};
use landfall_store::State;

use crate::cluster::peer_list::LIST_LIFETIME;
use crate::cluster::{disable_notice, duplicate_keys, flapping, levels, rollback};
use crate::codes;
use crate::operations::leftover_findings;
use crate::operations::{cap_address_findings, rotation_findings, storage_name};
use crate::replica_host::placement::RESERVE_BYTES;
use crate::vms::health_rules::{describe_skew, excessive_skew};
use crate::vms::hops;

mod facts;

pub use facts::{ClusterFact, HostFacts, LinkError, LinkFact, NodeFact, StorageFact};

/// Remaining certificate lifetime that causes a warning. Renewal is half a day overdue by then.
const CERTIFICATE_WARNING_TIME: Duration = Duration::from_secs(3 * 24 * 3600);
/// Remaining certificate lifetime that causes a critical finding.
const CERTIFICATE_CRITICAL_TIME: Duration = Duration::from_secs(24 * 3600);
/// Age of a peer's member list that causes a warning. Two hourly exchanges have been missed by then.
const PEER_LIST_WARNING_AGE: Duration = Duration::from_secs(2 * 3600 + 60);
/// Free space that replicas need for logs, change sets and recovery points, as a percentage of their size.
const HEADROOM_PERCENT: u128 = 10;
/// Packet size below which throughput suffers. Plain Ethernet carries 1452 bytes of QUIC, and common tunnels 1350.
const MTU_MIN: u16 = 1300;

/// Returns the problems that `facts` show.
pub fn findings(state: &State, facts: &HostFacts) -> Vec<Problem> {
    let mut findings = Vec::new();
    check_cluster(&facts.cluster, &mut findings);
    for node in &facts.nodes {
        check_node(node, &mut findings);
    }
    findings.extend(facts.cap_address.iter().flat_map(cap_address_findings::findings));
    findings.extend(facts.rotation.iter().flat_map(|fact| rotation_findings::findings(fact, facts.now)));
    findings.extend(duplicate_keys::findings(&facts.duplicate_keys));
    findings.extend(rollback::findings(&facts.rolled_back));
    findings.extend(levels::findings(facts.versions.0, &facts.versions.1));
    findings.extend(flapping::findings(&facts.quarantined));
    findings.extend(disable_notice::findings(&facts.pending_notices));
    findings.extend(storage_name::findings(&facts.unknown_storage));
    findings.extend(leftover_findings::findings(&facts.leftovers));
    findings.extend(facts.problems.iter().cloned());
    let optional_hosts = hops::optional_hosts(state);
    let level_for = |host: &str| if optional_hosts.contains(&host) { Level::Warning } else { Level::Critical };
    check_links(&facts.links, level_for, &mut findings);
    findings.extend(facts.certificates.iter().filter_map(|(host, until)| check_certificate(host, *until, facts.now)));
    findings.extend(facts.clocks.iter().filter_map(|(host, ahead)| check_clock(host, *ahead)));
    for (cap, confirmed) in &facts.peers {
        findings.extend(check_peer_list(cap, *confirmed, facts.now, level_for(cap.as_str())));
    }
    for (vm, adapter, family) in &facts.unmapped_adapters {
        let message =
            format!("adapter '{adapter}' has a static {family} address at the primary site, but no failover address");
        let [vm_word, adapter_word] = [vm, adapter].map(|name| shell_word(name));
        let remedy = format!(
            "landfall network set {vm_word} --adapter {adapter_word} --{family} ADDRESS/BITS; or add a rule for \
             its subnet: landfall network map add FROM TO"
        );
        findings.push(Problem::warning(codes::STATIC_ADAPTER, vm, message, remedy));
    }
    findings.extend(facts.timed_out.iter().map(|what| timeout_finding(what)));
    findings
}

/// Returns the problem that the facts about `what` were not gathered in time.
pub fn timeout_finding(what: &str) -> Problem {
    let remedy = "run `landfall doctor --timeout 30s` to give the checks more time";
    Problem::warning(codes::NO_ANSWER, what, "the check timed out with no answer", remedy)
}

fn check_clock(host: &str, ahead_ms: i64) -> Option<Problem> {
    let message = describe_skew("the clock", excessive_skew(ahead_ms)?, "this host's clock");
    let remedy = "synchronize both clocks with NTP, and check them with `timedatectl status`";
    Some(Problem::warning(codes::CLOCK_SKEW, host, message, remedy))
}

fn check_cluster(cluster: &ClusterFact, findings: &mut Vec<Problem>) {
    let ClusterFact { cap, has_leader, quorate, voters, live_voters } = cluster;
    if !quorate {
        let message = format!(
            "the site has no quorum ({live_voters} of {voters} voting hosts are reachable), so no changes can be \
             made"
        );
        let remedy = "start the agents that `landfall node list` shows as down; if all hosts have new addresses, run \
             `landfall cluster connect ADDRESS` with the address of another host; if hosts are lost permanently, \
             run `landfall cluster recover --dry-run`";
        findings.push(Problem::critical(codes::NO_QUORUM, cap, message, remedy));
    } else if !has_leader {
        let message = "the site has no leader, so primary sites get no answer from it";
        let remedy =
            "wait a few seconds for the hosts to elect one, then check `landfall broker status` and the agents' logs";
        findings.push(Problem::critical(codes::NO_OWNER, cap, message, remedy));
    } else if *live_voters < *voters && (live_voters - 1) * 2 <= *voters {
        let message = format!(
            "only {live_voters} of {voters} voting hosts are reachable, so one more failure would cost the site \
             its quorum"
        );
        let remedy = "start the agents that `landfall node list` shows as down";
        findings.push(Problem::warning(codes::QUORUM_AT_RISK, cap, message, remedy));
    }
    if *voters == 2 {
        let message = "the site has only two voting hosts, and loses quorum if either one fails";
        let remedy = "run `landfall token create --witness` to add a witness as a third vote";
        findings.push(Problem::warning(codes::NO_LOSS_SURVIVABLE, cap, message, remedy));
    }
}

fn check_node(node: &NodeFact, findings: &mut Vec<Problem>) {
    let name = node.node.as_str();
    if !node.live {
        let message = "the host is unreachable from the other hosts";
        let remedy = format!(
            "check the host's power, network and Landfall agent; if the host is permanently lost, run `landfall \
             node remove {name}`"
        );
        return findings.push(Problem::critical(codes::NODE_DOWN, name, message, remedy));
    }
    if let Some((level, why)) = &node.vm_service {
        let remedy =
            "start `landfall vm-service --config FILE` on that host, or check the service's log and the host's disks";
        findings.push(Problem::new(*level, codes::VM_SERVICE, name, format!("the host's VM service {why}"), remedy));
    } else if node.settings_behind {
        let message = "the host's VM service has not applied the latest settings";
        let remedy =
            "check the VM service's log on that host, and run `landfall node list` to see which revision is applied";
        findings.push(Problem::warning(codes::SETTINGS_BEHIND, name, message, remedy));
    }
    for StorageFact { name: storage, free, promised, replica_bytes, fault } in &node.locations {
        let about = format!("{name}:{storage}");
        if let Some(fault) = fault {
            let message = format!("the storage location is unusable: {fault}");
            let remedy = "check that the disk works and is mounted";
            findings.push(Problem::critical(codes::STORAGE_FAULT, &about, message, remedy));
            continue;
        }
        let spare_bytes = free.saturating_sub(*promised);
        let headroom = u128::from(*replica_bytes) * HEADROOM_PERCENT / 100;
        if *free < promised.saturating_add(RESERVE_BYTES) {
            let message = format!(
                "the storage is nearly full: {} is free, and initial replications may need {}",
                format_size(*free),
                format_size(*promised)
            );
            let remedy = "free disk space, or move replicas with `landfall vm move VM --to HOST` or --storage NAME";
            findings.push(Problem::critical(codes::STORAGE_FULL, &about, message, remedy));
        } else if u128::from(spare_bytes) < headroom {
            let message = format!(
                "disk space is low: {} remains for the recovery points of {} of replicas",
                format_size(spare_bytes),
                format_size(*replica_bytes)
            );
            let remedy = "free disk space, keep fewer recovery points, or move replicas with `landfall vm move VM --to HOST` or --storage NAME";
            findings.push(Problem::warning(codes::STORAGE_LOW, &about, message, remedy));
        }
    }
}

fn check_links(links: &[LinkFact], level_for: impl Fn(&str) -> Level, findings: &mut Vec<Problem>) {
    for LinkFact { from, to, port, address, outcome } in links {
        let about = Line::new(from, to);
        match outcome {
            Err(LinkError { message: why, remedy }) => {
                let message = format!("{from} cannot reach the {port} port of {to} at {address}: {why}");
                let remedy = match *remedy {
                    Some(remedy) => remedy.to_owned(),
                    None => format!(
                        "allow UDP to {address} through firewalls and NAT in both directions; if the address is \
                         wrong, set `advertise` (or `outside`, for other sites) in the configuration file of {to}"
                    ),
                };
                let level = level_for(from).min(level_for(to));
                findings.push(Problem::of_line(level, &format!("unreachable_{port}"), about, message, remedy));
            }
            Ok(Some(mtu)) if *mtu < MTU_MIN => {
                let message =
                    format!("packets to the {port} port of {to} are limited to {mtu} bytes, which slows transfers");
                let remedy =
                    "raise the path's MTU to 1500 bytes, or allow ICMP \"packet too big\" through the firewalls";
                findings.push(Problem::of_line(Level::Warning, codes::SMALL_MTU, about, message, remedy));
            }
            Ok(_) => {}
        }
    }
}

fn check_certificate(host: &str, until: UnixMillis, now: UnixMillis) -> Option<Problem> {
    let remaining = Duration::from_millis(until.0.saturating_sub(now.0));
    let level = match remaining {
        remaining if remaining < CERTIFICATE_CRITICAL_TIME => Level::Critical,
        remaining if remaining < CERTIFICATE_WARNING_TIME => Level::Warning,
        _ => return None,
    };
    let message = format!(
        "the host's certificate was not renewed and expires in {}, after which other hosts will reject the host",
        format_duration(remaining.as_secs())
    );
    let remedy = "run `landfall event tail` on that host to see the reason; if the certificate has expired, run `landfall \
         token create` on another host (--witness for a witness), then `landfall cluster join TOKEN` on the \
         affected host";
    Some(Problem::new(level, codes::CERTIFICATE_EXPIRES, host, message, remedy))
}

fn check_peer_list(cap: &Fqdn, confirmed: UnixMillis, now: UnixMillis, expired: Level) -> Option<Problem> {
    let age = Duration::from_millis(now.0.saturating_sub(confirmed.0));
    let level = match age {
        age if age > LIST_LIFETIME => expired,
        age if age > PEER_LIST_WARNING_AGE => Level::Warning,
        _ => return None,
    };
    let message = format!(
        "that site's host list was last confirmed {} ago, and its hosts are refused after 24 h",
        format_duration(age.as_secs())
    );
    let remedy =
        "check that the agents of both sites can reach each other's control addresses (see `landfall peer list`)";
    Some(Problem::new(level, codes::PEER_LIST_OLD, cap.as_str(), message, remedy))
}

#[cfg(test)]
mod tests {
    use landfall_proto::calls::CallError;
    use landfall_proto::endpoint::DialError;
    use landfall_proto::model::Family;
    use proptest::prelude::*;

    use super::*;
    use crate::cluster::duplicate_keys::DuplicateKey;
    use crate::cluster::rollback::LogLoss;

    const DAY: u64 = 24 * 3_600_000;
    const NOW: UnixMillis = UnixMillis(1000 * DAY);

    fn findings(facts: &HostFacts) -> Vec<Problem> {
        super::findings(&State::default(), facts)
    }

    #[test]
    fn rejected_certificate_is_blamed_on_the_clock_or_the_pairing_and_only_silence_on_the_firewall() {
        use landfall_proto::endpoint::close::Close;
        use landfall_proto::trust::Distrust;
        let address = "10.0.0.1:7443".parse().unwrap();
        for (error, advice) in [
            (DialError::Untrusted { address, distrust: Distrust::NotValidYet }, "fix the clock"),
            (DialError::Untrusted { address, distrust: Distrust::UnknownIssuer }, "pair the sites again"),
            (DialError::Outdated(address), landfall_proto::Refusal::INSTALL),
            (DialError::Refused { address, close: Close::Removed, reason: String::new() }, "landfall peer list"),
            (DialError::Silent(address), "allow UDP"),
            (DialError::Failed { address, error: Distrust::Expired.to_string() }, "allow UDP"),
        ] {
            let (from, to, outcome) = ("p1".to_owned(), "r1".to_owned(), Err(CallError::Dial(error.clone()).into()));
            let link = LinkFact { from, to, port: "control", address: address.to_string(), outcome };
            let mut found = Vec::new();
            check_links(&[link], |_| Level::Critical, &mut found);
            assert!(found[0].remedy.contains(advice), "{error}");
        }
    }

    fn node(name: &str) -> NodeFact {
        let space = StorageFact {
            name: "default".parse().unwrap(),
            free: 1 << 40,
            promised: 0,
            replica_bytes: 1 << 40,
            fault: None,
        };
        NodeFact {
            node: name.parse().unwrap(),
            live: true,
            vm_service: None,
            settings_behind: false,
            locations: vec![space],
        }
    }

    fn link_fact(outcome: Result<Option<u16>, LinkError>) -> LinkFact {
        LinkFact { from: "p1".into(), to: "r1".into(), port: "data", address: "10.0.0.11:7444".into(), outcome }
    }

    fn healthy() -> HostFacts {
        HostFacts {
            problems: Vec::new(),
            now: NOW,
            cluster: ClusterFact {
                cap: "r.contoso.com".into(),
                has_leader: true,
                quorate: true,
                voters: 3,
                live_voters: 3,
            },
            nodes: vec![node("r1"), node("r2")],
            links: vec![link_fact(Ok(Some(1452))), link_fact(Ok(None))],
            certificates: vec![("r1".into(), UnixMillis(NOW.0 + 4 * DAY))],
            clocks: vec![("r2".into(), 9_000), ("r3".into(), -9_000)],
            peers: vec![("p.contoso.com".parse().unwrap(), UnixMillis(NOW.0 - DAY / 12))],
            unmapped_adapters: Vec::new(),
            rotation: None,
            cap_address: None,
            duplicate_keys: Vec::new(),
            versions: Default::default(),
            rolled_back: Vec::new(),
            quarantined: Vec::new(),
            pending_notices: Vec::new(),
            unknown_storage: Vec::new(),
            leftovers: Vec::new(),
            timed_out: Vec::new(),
        }
    }

    #[test]
    fn health_check_reports_no_problems_for_a_healthy_cluster() {
        assert_eq!(findings(&healthy()), []);
        assert!(healthy().check_count() > 10);
        let alone = ClusterFact { voters: 1, live_voters: 1, ..healthy().cluster };
        assert_eq!(findings(&HostFacts { cluster: alone, ..healthy() }), [], "a standalone server is no fault");
    }

    /// Introduces one problem, and returns the single finding that it causes.
    fn single_finding(mutate: impl FnOnce(&mut HostFacts)) -> (Level, String, String) {
        let mut facts = healthy();
        mutate(&mut facts);
        let found = findings(&facts);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(!found[0].remedy.is_empty() && !found[0].about.is_empty() && !found[0].message.is_empty());
        (found[0].level, found[0].code.clone(), found[0].message.clone())
    }

    fn add_unknown_storage(facts: &mut HostFacts) {
        let (name, there) = ("defualt".parse().unwrap(), ["default".parse().unwrap()].into());
        facts.unknown_storage =
            vec![storage_name::UnknownStorage { referenced_by: "p.contoso.com".into(), name, available: there }];
    }

    type Mutation = Box<dyn FnOnce(&mut HostFacts)>;

    #[test]
    fn health_check_reports_each_problem_once_with_expected_severity() {
        use Level::{Critical, Warning};
        let mutations: Vec<(Level, &str, Mutation)> = vec![
            (Critical, "no_quorum", Box::new(|f| (f.cluster.quorate, f.cluster.live_voters) = (false, 1))),
            (Critical, "no_owner", Box::new(|f| f.cluster.has_leader = false)),
            (Warning, "quorum_at_risk", Box::new(|f| f.cluster.live_voters = 2)),
            (Warning, "no_loss_survivable", Box::new(|f| (f.cluster.voters, f.cluster.live_voters) = (2, 2))),
            (
                Critical,
                "identity_twice",
                Box::new(|f| {
                    f.duplicate_keys.push((
                        "r1".into(),
                        DuplicateKey { who: "r2".into(), addresses: vec!["a".into(), "b".into()] },
                    ));
                }),
            ),
            (
                Critical,
                "rolled_back",
                Box::new(|f| {
                    f.rolled_back.push(("r2".parse().unwrap(), LogLoss { kept: Default::default(), had: None }));
                }),
            ),
            (Critical, "node_down", Box::new(|f| f.nodes[1].live = false)),
            (Critical, "vm_service", Box::new(|f| f.nodes[1].vm_service = Some((Critical, "is stopped".into())))),
            (Warning, "settings_behind", Box::new(|f| f.nodes[1].settings_behind = true)),
            (Critical, "storage_fault", Box::new(|f| f.nodes[0].locations[0].fault = Some("hung".into()))),
            (Critical, "storage_full", Box::new(|f| f.nodes[0].locations[0].promised = 1 << 40)),
            (Warning, "storage_low", Box::new(|f| f.nodes[0].locations[0].free = 99 << 30)),
            (Critical, "unreachable_data", Box::new(|f| f.links[0].outcome = Err(CallError::Silent.into()))),
            (Warning, "small_mtu", Box::new(|f| f.links[0].outcome = Ok(Some(1200)))),
            (Warning, "certificate_expires", Box::new(|f| f.certificates[0].1.0 = NOW.0 + 2 * DAY)),
            (Critical, "certificate_expires", Box::new(|f| f.certificates[0].1.0 = NOW.0 - DAY)),
            (Warning, "clock_skew", Box::new(|f| f.clocks[0].1 = -10_001)),
            (Warning, "peer_list_old", Box::new(|f| f.peers[0].1.0 = NOW.0 - DAY / 8)),
            (Critical, "peer_list_old", Box::new(|f| f.peers[0].1.0 = NOW.0 - DAY - 1)),
            (
                Warning,
                "static_adapter",
                Box::new(|f| f.unmapped_adapters = vec![("web".into(), "eth0".into(), Family::Ipv6)]),
            ),
            (Warning, "unknown_storage", Box::new(add_unknown_storage)),
            (Warning, "no_answer", Box::new(|f| f.timed_out = vec!["r9".into()])),
        ];
        for (level, code, mutate) in mutations {
            let (found, word, message) = single_finding(mutate);
            assert_eq!((found, word.as_str()), (level, code), "{message}");
        }
    }

    proptest! {
        #[test]
        fn any_set_of_problems_is_reported_once_each(
            down in prop::collection::vec(any::<bool>(), 1..6),
            silent in 0usize..4,
            clocks in prop::collection::vec(-20_000i64..20_000, 0..5),
        ) {
            let nodes = down.iter().zip(1..).map(|(down, number)| NodeFact { live: !down, ..node(&format!("r{number}")) });
            let facts = HostFacts {
                nodes: nodes.collect(),
                timed_out: vec!["r9".to_owned(); silent],
                clocks: clocks.iter().map(|ahead| ("r8".to_owned(), *ahead)).collect(),
                ..healthy()
            };
            let skewed = clocks.iter().filter(|ahead| excessive_skew(**ahead).is_some()).count();
            let found = findings(&facts);
            prop_assert_eq!(found.len(), down.iter().filter(|down| **down).count() + silent + skewed);
        }
    }
}
