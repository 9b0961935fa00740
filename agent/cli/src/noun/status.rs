//! `landfall status`, which prints an overview of the site, and `landfall web`, which serves the web interface.

use landfall_api::shapes::cluster::ClusterStatus;
use landfall_api::shapes::doctor::DoctorReport;
use landfall_api::shapes::failover;
use landfall_api::shapes::next::Phase;
use landfall_api::shapes::node::NodeState;
use landfall_api::shapes::peer::PeerStatus;
use landfall_api::shapes::site::SiteStatus;
use landfall_api::shapes::site::{Readiness, SiteAction, Verdict};
use landfall_api::shapes::third_site::{HopState, VmHops};
use landfall_api::shapes::vm::VmStatus;
use landfall_api::web::Page;
use landfall_proto::Refusal;
use landfall_proto::display::format_duration;
use landfall_proto::id::VmId;
use landfall_proto::model::Action;
use serde::Serialize;

use super::hops::{self, with_hops};
use super::vm::brief::phase_label;
use crate::codes;
use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::table::{Facts, ToText, joined, json_name, or_dash};

/// The API responses from which `status` and `check` build their output.
#[derive(Serialize)]
pub(super) struct Overview {
    pub cluster: ClusterStatus,
    pub peers: Vec<PeerStatus>,
    pub vms: Vec<VmStatus>,
    pub doctor: DoctorReport,
    /// `None` if the request failed.
    pub site: Option<SiteStatus>,
    /// The VMs that have a third site.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hops: Vec<VmHops>,
}

impl Overview {
    /// Fetches all responses concurrently, to stay within the ten seconds that monitoring programs allow.
    pub(super) async fn fetch(session: &Session<'_>) -> Result<Self, Refusal> {
        let (site, hops, cluster, peers, mut vms, doctor) = tokio::try_join!(
            async { Ok(session.fetch("/v1/site").await.ok()) },
            async { Ok(hops::fetch(session).await) },
            session.fetch("/v1/cluster"),
            session.fetch("/v1/peers"),
            session.fetch::<Vec<VmStatus>>("/v1/vms"),
            session.fetch("/v1/doctor?wait_seconds=8")
        )?;
        // The temporary VM of a self-test says nothing about the data at risk.
        vms.retain(|vm| !landfall_proto::selftest::is_selftest(vm.uuid));
        Ok(Self { cluster, peers, vms, doctor, site, hops })
    }

    /// Returns one line per site that says whether it could take over, with the first reason if not.
    pub(super) fn takeover_verdicts(&self) -> Vec<String> {
        let mut verdicts = Vec::from_iter(self.site.iter().flat_map(|site| &site.readiness));
        // At a hub, the few sites that need attention must not get lost among the others.
        if verdicts.len() > 2 {
            verdicts.sort_by_key(|readiness| readiness.verdict != Verdict::NotReady);
        }
        verdicts.into_iter().map(with_first_reason).collect()
    }

    /// Describes the data at risk if a host fails. Returns `None` unless VMs are failed over to this site.
    pub(super) fn host_loss(&self) -> Option<String> {
        let loss = self.site.as_ref()?.host_loss.as_ref()?;
        Some(loss.reasons.first().map_or(&loss.sentence, |why| &why.message).clone())
    }

    /// Describes the worst RPO among the VMs: how much data would be lost if their site failed now.
    pub(super) fn describe_rpo(&self) -> String {
        let vms_at_risk = self.vms.iter().filter_map(|vm| Some((vm.rpo()?, vm)));
        let is_forwarded = |hops: &VmHops| hops.state == HopState::Active && hops.near.claims && !hops.far.claims;
        let is_failed_over = |vm: &&VmStatus| {
            matches!(vm.phase, Some(Phase::FailedOver | Phase::Reversing | Phase::Left | Phase::Branched))
        };
        let failed_over: Vec<VmId> = self.vms.iter().filter(is_failed_over).map(|vm| vm.uuid).collect();
        let forwarded = self.hops.iter().filter(|hops| is_forwarded(hops) && failed_over.contains(&hops.uuid)).count();
        let name = |vm: &VmStatus| match &vm.site_name {
            Some(site) if self.vms.iter().any(|other| other.name == vm.name && other.uuid != vm.uuid) => {
                format!("{site}/{}", vm.name)
            }
            _ => vm.name.clone(),
        };
        match vms_at_risk.max_by_key(|(age, vm)| (*age, &vm.name)) {
            None if forwarded > 0 && forwarded < failed_over.len() => {
                let (count, verb) = (failed_over.len(), if forwarded == 1 { "has" } else { "have" });
                format!("only {forwarded} of the {count} failed-over VMs {verb} a replica, at a third site")
            }
            None if forwarded > 0 => "the failed-over VMs are replicated only to their third site".to_owned(),
            None if self.host_loss().is_some() => "no VM is being replicated to another site".to_owned(),
            None => "no VM is being replicated".to_owned(),
            Some((_, vm)) if vm.age_unknown => format!("unknown for {}, because a clock is wrong", name(vm)),
            Some((u64::MAX, vm)) => format!("this site knows of no recovery point for {}", name(vm)),
            Some((age, vm)) if vm.loss_if_died.is_some() => {
                format!("{} would lose {}", name(vm), failover::text(age, vm.loss_if_died, format_duration))
            }
            Some((age, vm)) => format!("at most {} would be lost ({})", format_duration(age), name(vm)),
        }
    }
}

fn with_first_reason(readiness: &Readiness) -> String {
    readiness
        .reasons
        .first()
        .map_or(readiness.sentence.clone(), |why| format!("{}: {}", readiness.sentence, why.message))
}

/// Returns true if `remedy` already names every command that `advice` names.
fn repeats(advice: &str, remedy: &str) -> bool {
    advice.contains('`') && advice.split('`').skip(1).step_by(2).all(|command| remedy.contains(command))
}

pub(crate) async fn run(session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let overview = Overview::fetch(session).await?;
    session.print_value(&overview)
}

impl ToText for Overview {
    fn text(&self, style: &Style) -> String {
        let Self { cluster, peers, vms, doctor, site, hops } = self;
        let not_up = cluster.members.iter().filter(|member| member.state != NodeState::Up);
        let not_up: Vec<String> =
            not_up.map(|member| format!(", {} {}", member.node, json_name(&member.state))).collect();
        let (host_count, leader) = (cluster.members.len(), or_dash(cluster.owner.as_ref()));
        let quorum =
            if cluster.quorate { format!("{} {leader}", style.heading("owner")) } else { "no quorum".to_owned() };
        let unreachable = format!(" ({})", style.heading("silent"));
        let peers: Vec<String> = peers
            .iter()
            .map(|peer| {
                format!("{}{}", peer.cluster, if peer.silent_since.is_some() { unreachable.as_str() } else { "" })
            })
            .collect();
        let facts = Facts::default()
            .fact("site", format!("{} ({}), asked at {}", cluster.cluster, cluster.cap, cluster.node))
            .fact("nodes", format!("{} of {host_count} up{}; {quorum}", host_count - not_up.len(), not_up.concat()))
            .fact("peers", joined(&peers))
            .fact("VMs", format_phase_counts(vms))
            .each("moving", vms.iter().filter_map(describe_restart))
            .fact("exposure", self.describe_rpo())
            .each("host loss", self.host_loss())
            .each("takeover", self.takeover_verdicts())
            .each("silence", site.iter().flat_map(|site| &site.silences).map(ToString::to_string));
        let facts = with_hops(facts, hops);
        let next = site.iter().flat_map(|site| &site.next).find(|next| next.action != SiteAction::Drill);
        let Some((top_finding, other_findings)) = doctor.shown().split_first() else {
            let unready =
                site.iter().flat_map(|site| &site.readiness).find(|readiness| readiness.verdict != Verdict::Ready);
            let remedy = unready.and_then(|readiness| readiness.reasons.first()).map(|reason| &reason.remedy);
            return facts
                .fact("to do", next.map(|next| &next.sentence).or(remedy).map_or("nothing", String::as_str))
                .text(style);
        };
        // In a split brain (each site has its own version of the VM), advise choosing a version, not a failback.
        let must_choose = |vm: &VmStatus| {
            top_finding.vms.contains(&vm.uuid)
                && vm.next.as_ref().is_some_and(|step| step.action == Some(Action::KeepThere))
        };
        let is_choosing = style.is_brief() && vms.iter().any(must_choose);
        let next = next.filter(|next| !is_choosing || next.action != SiteAction::Failback);
        facts
            .fact(&json_name(&top_finding.level), format!("{}: {}", top_finding.about, top_finding.message))
            .fact("to do", &top_finding.remedy)
            .each(
                "all VMs",
                next.map(|next| &next.sentence).filter(|next| {
                    **next != top_finding.remedy && (style.width.is_none() || !repeats(next, &top_finding.remedy))
                }),
            )
            .each(
                "also",
                (!other_findings.is_empty()).then(|| format!("{} more; run `landfall doctor`", other_findings.len())),
            )
            .text(style)
    }
}

/// Describes a failed-over VM's move to another host. The move needs its own row, because `status` shows only the first
/// `doctor` finding, which is then about the unreachable primary site.
fn describe_restart(vm: &VmStatus) -> Option<String> {
    let restart = vm.health_details.iter().find(|detail| detail.code == codes::RESTARTING)?;
    Some(format!("{}: {}", vm.name, restart.remedy))
}

/// Formats the number of VMs in each phase.
pub(crate) fn format_phase_counts(vms: &[VmStatus]) -> String {
    let mut counts =
        Vec::from([Phase::Sending, Phase::Receiving, Phase::Unprotected].map(|phase| (phase_label(phase), 0)));
    for words in vms.iter().filter_map(|vm| vm.phase).map(phase_label) {
        match counts.iter_mut().find(|(label, _)| *label == words) {
            Some((_, count)) => *count += 1,
            None => counts.push((words, 1)),
        }
    }
    joined(&counts.iter().map(|(words, count)| format!("{count} {words}")).collect::<Vec<_>>())
}

pub(crate) async fn serve_web(port: u16, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let cluster: ClusterStatus = session.fetch("/v1/cluster").await?;
    let page = Page::open(session.client().clone(), port).await?;
    session.console().write_data(format!("{}\n", page.address).as_bytes())?;
    let tunnel = format!("ssh -L {0}:127.0.0.1:{0} {1}", page.port, cluster.node);
    session.console().hint(&format!(
        "Anyone with this URL has the same access to Landfall as you. To connect from another machine, run \
         `{tunnel}`. Press Ctrl-C to stop."
    ));
    match page.serve().await {}
}

#[cfg(test)]
mod tests {
    use landfall_api::shapes::samples;
    use landfall_api::shapes::third_site::{HopRole, ReplicaSiteStatus};
    use landfall_api::shapes::vm::ReplicationState;

    use super::*;

    /// Returns the exposure at Near if the VMs 1 to 5 are failed over, and those in `extended` have a third site.
    fn exposure(extended: &[u128]) -> String {
        let id = |number| VmId(uuid::Uuid::from_u128(number));
        let (state, phase) = (ReplicationState::FailedOver, Some(Phase::FailedOver));
        let vms = (1..=5).map(|number| VmStatus { uuid: id(number), state, phase, ..samples::vm_status() }).collect();
        let hops = extended.iter().map(|number| {
            let [near, far] = ["near.test", "far.test"].map(|site| ReplicaSiteStatus::new(site.parse().unwrap()));
            let near = ReplicaSiteStatus { claims: true, ..near };
            VmHops::new(id(*number), HopRole::Near, "home.test".parse().unwrap(), near, far)
        });
        let (cluster, doctor) = (samples::cluster_status(), samples::doctor_report());
        Overview { cluster, peers: Vec::new(), vms, doctor, site: None, hops: hops.collect() }.describe_rpo()
    }

    #[test]
    fn exposure_counts_the_failed_over_vms_that_have_a_third_site() {
        assert_eq!(exposure(&[]), "no VM is being replicated");
        assert_eq!(exposure(&[1]), "only 1 of the 5 failed-over VMs has a replica, at a third site");
        assert_eq!(exposure(&[1, 2, 3, 4, 9]), "only 4 of the 5 failed-over VMs have a replica, at a third site");
        assert_eq!(exposure(&[1, 2, 3, 4, 5]), "the failed-over VMs are replicated only to their third site");
    }
}
