//! What people read when a VM's host or site is lost: the one command that brings it up, then each next one of the way
//! home, and where to give it.

use landfall_api::shapes::Utc;
use landfall_api::shapes::doctor::{Finding, Level};
use landfall_api::shapes::failover::FailoverAction;
use landfall_api::shapes::loss::{self, LossIfDied};
use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_proto::model::{DepartureState, PromotionState, Replica, Side};
use landfall_store::state::State;

use super::reason::{Reasons, Verdict};

/// No node of the cluster that runs a VM answers the cluster of its replica.
pub const PRIMARY_SILENT: &str = "primary_silent";
/// The same, about that cluster.
pub const PEER_SILENT: &str = "peer_silent";

/// The VM in a command: its name if that is one plain word of a shell and no other VM's.
fn word(state: &State, vm: VmId) -> String {
    let all = || state.replicas.values().map(|one| &one.vm).chain(state.primaries.values().map(|one| &one.vm));
    let is_plain = |name: &&str| {
        !name.starts_with('-')
            && name.chars().all(|letter| letter.is_alphanumeric() || "._-".contains(letter))
            && all().all(|other| other.id == vm || other.name.as_str() != *name)
    };
    let name = all().find(|one| one.id == vm).map(|one| one.name.as_str()).filter(is_plain);
    name.map_or_else(|| vm.to_string(), str::to_owned)
}

fn command(state: &State, vm: VmId) -> String {
    format!("landfall failover unplanned {} --wait", word(state, vm))
}

/// What comes next for a VM that is failed over, as docs/failover.md has it; `None` where nobody has to do anything.
fn next_step(state: &State, vm: VmId) -> Option<String> {
    let run = |verb: &str, flags: &str| format!("`landfall failover {verb} {}{flags}`", word(state, vm));
    let (complete, reverse) = (|| run("complete", ""), || run("reverse", " --wait"));
    if let Some(rival) = state.rivals.get(&vm) {
        let keep = |side: &str| run("resolve", &format!(" --keep {side} --wait"));
        return match rival.keep {
            None => Some(format!(
                "to keep what the VM has written at {} since the failover: {}; to keep this site's old copy instead: {}",
                rival.from,
                keep("there"),
                keep("here")
            )),
            Some(Side::There) => {
                Some(format!("protect it again at the other site ({}): {}, then {}", rival.from, complete(), reverse()))
            }
            Some(Side::Here) => None,
        };
    }
    if let Some(departure) = state.departures.get(&vm) {
        let to = &state.primaries.get(&vm).filter(|_| matches!(departure.state, DepartureState::Departed(_)))?.to;
        return Some(format!("protect it again at the other site ({to}): {}", reverse()));
    }
    let (promotion, from) = (state.promotions.get(&vm)?, &state.replicas.get(&vm)?.primary);
    match promotion.state {
        PromotionState::Running if promotion.order.is_none() => {
            Some(format!("once you have seen that it works, make that final at this site: {}", complete()))
        }
        PromotionState::Running => Some(format!("protect it again at this site: {}", reverse())),
        PromotionState::Completed => Some(format!("once {from} answers, protect it again at this site: {}", reverse())),
        PromotionState::Withdrawing | PromotionState::Reversing | PromotionState::Abandoning => None,
    }
}

/// What to do if the VM is down where it ran; `None` if it has no replica, or is failed over already.
pub fn remedy(state: &State, vm: VmId) -> Option<String> {
    let has_left = state.departures.get(&vm).is_some_and(|departure| departure.state.released().is_some());
    if has_left || state.promotions.contains(&vm) || state.rivals.contains(&vm) {
        return None;
    }
    let site = match state.primaries.get(&vm) {
        Some(primary) => format!("the other site ({})", primary.to),
        None => format!("this site ({})", state.cap().filter(|_| state.replicas.contains(&vm))?),
    };
    Some(format!("if the VM is down, bring it up on any node of {site}: `{}`", command(state, vm)))
}

/// `verdict` with what to do: the reasons with one of `codes` say that the VM may be down.
fn with_remedy(state: &State, vm: VmId, codes: &[&str], mut verdict: Verdict) -> Verdict {
    for detail in &mut verdict.details {
        match detail.code.as_str() {
            "failed_over" | "branched" => detail.remedy = next_step(state, vm),
            code if codes.contains(&code) => detail.remedy = remedy(state, vm),
            _ => {}
        }
    }
    verdict
}

/// `verdict` at the VM's own cluster.
pub fn at_primary(state: &State, vm: VmId, verdict: Verdict) -> Verdict {
    with_remedy(state, vm, &["sender_silent", "no_sender"], verdict)
}

/// `verdict` at the replica's cluster. `lost` is the age in seconds of the newest point that can run, and
/// the loss if the VM's site is dead.
pub fn at_replica(
    state: &State,
    replica: &Replica,
    silent: Option<UnixMillis>,
    lost: Option<(u64, Option<LossIfDied>)>,
    verdict: Verdict,
) -> Verdict {
    let vm = replica.vm.id;
    let Some((age, if_died)) = lost.filter(|_| replica.stopped.is_none() && !state.promotions.contains(&vm)) else {
        return with_remedy(state, vm, &[], verdict);
    };
    let mut reasons = Reasons::from(vm, verdict.details);
    if let Some(since) = silent {
        let message = format!(
            "its site {} has been silent since {}; a failover loses {}",
            replica.primary,
            Utc(since),
            loss::text(age, if_died, span)
        );
        reasons.critical(PRIMARY_SILENT, message, command(state, vm));
    }
    with_remedy(state, vm, &[PRIMARY_SILENT, "point_late"], reasons.verdict(verdict.state))
}

/// The refusal of a failover that was tried at the wrong site, or of the wrong kind for a VM that is down.
pub fn refused(state: &State, vm: VmId, action: FailoverAction, refusal: Refusal) -> Refusal {
    let misses = match action {
        // An unplanned failover loses data: it is no remedy while a node has the VM.
        FailoverAction::Planned => match refusal.code.as_str() {
            "no_primary" | "no_quorum" => true,
            "not_replicating" => state.primaries.get(&vm).is_some_and(|primary| primary.sender.is_none()),
            _ => false,
        },
        FailoverAction::Unplanned => refusal.code == "no_replica",
        _ => false,
    };
    let Some(remedy) = remedy(state, vm).filter(|_| misses) else { return refusal };
    let otherwise = refusal.remedy.clone().filter(|_| action == FailoverAction::Planned);
    refusal.remedy(otherwise.map_or_else(|| remedy.clone(), |otherwise| format!("{remedy}; otherwise: {otherwise}")))
}

/// The finding about a silent peer.
pub fn silent_peer(cap: &Fqdn, since: UnixMillis) -> Finding {
    Finding {
        level: Level::Critical,
        code: PEER_SILENT.to_owned(),
        about: cap.to_string(),
        message: format!("none of its nodes has answered since {}", Utc(since)),
        remedy: "find out whether that site is down, or only the line to it: then its VMs still run".to_owned(),
    }
}

/// `findings` without those that only follow from another one. VMs that may be down come first.
pub fn causes(state: &State, findings: &[Finding]) -> Vec<Finding> {
    let about =
        |code: &str| findings.iter().filter(|one| one.code == code).map(|one| one.about.as_str()).collect::<Vec<_>>();
    let (down, silent, orphans) = (about("node_down"), about(PEER_SILENT), about(PRIMARY_SILENT));
    let peers = state.peers.values().filter(|peer| silent.contains(&peer.list.cap.as_str()));
    let gone: Vec<&str> =
        peers.flat_map(|peer| &peer.list.members).map(|member| member.fqdn.as_str()).chain(down.clone()).collect();
    let follows = |finding: &Finding| match finding.code.as_str() {
        "unreachable_control" | "unreachable_data" | "no_answer" => {
            finding.about.split(" -> ").any(|end| gone.contains(&end))
        }
        "quorum_at_risk" => !down.is_empty(),
        "point_late" => orphans.contains(&finding.about.as_str()),
        _ => false,
    };
    let mut causes: Vec<Finding> = findings.iter().filter(|finding| !follows(finding)).cloned().collect();
    causes.sort_by_key(|finding| !matches!(finding.code.as_str(), PRIMARY_SILENT | "sender_silent"));
    causes
}

/// Seconds for people, rounded up: a loss is never made to look smaller.
pub fn span(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds.div_ceil(60)),
        _ => format!("{} h", seconds.div_ceil(3600)),
    }
}
