//! Checks the destination site before a planned failover, a site move or a failback is committed.

use std::path::Path;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::display::format_size;
use landfall_proto::id::{Fqdn, MemberId, VmId};
use landfall_proto::message::site::{MemberAnswer, MemberRequest, SiteAnswer, SiteRequest};
use landfall_proto::message::space::{SpaceNeed, VmLoad};
use landfall_proto::model::{Action, Goal, Primary, SiteRun};
use landfall_replica::image::indirect::{network_name, stored_in};
use landfall_store::State;

use crate::decide::failover::admission;
use crate::decide::site::space_check;
use crate::failover::admission::peer::request_admission;
use crate::node::network::answers::{count_fitting, unexpected_response_error};
use crate::node::network::{peers, rpc};
use crate::vms::census::collect_inventory;
use crate::vms::context::AgentContext;
use crate::vms::extension::plan_checks;
use crate::vms::requests::{ask_peer, join_bounded};
use crate::vms::status::notes::snapshot_loss_warning;

/// How long a host may take to measure a VM. The other site has twice as long, because it asks its own hosts.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(5);

/// The VMs that a command would move to another site.
#[derive(Clone, Copy)]
pub(crate) enum Move<'a> {
    /// The VM of `failover planned`. One with a damaged disk cannot be measured.
    Vm { primary: &'a Primary, overcommit: bool, is_damaged: bool },
    /// The VMs that take part in a site move or failback.
    Site(&'a SiteRun),
}

/// What the checks add to the command's plan.
#[derive(Default)]
pub(crate) struct Findings {
    pub(crate) notes: Vec<(VmId, String)>,
    pub(crate) warnings: Vec<String>,
    pub(crate) blockers: Vec<Refusal>,
    /// True if a site move must do without reverse replicas, for lack of space at this site.
    pub(crate) skips_replicas: bool,
}

/// Checks that the VMs would start at the site `to` and fit its disks, and notes what they would lose. A check that
/// gets no answer results in a warning.
pub(crate) async fn check_destination(context: &AgentContext, state: &State, to: &Fqdn, moving: Move<'_>) -> Findings {
    let vms: Vec<VmId> = match moving {
        Move::Vm { primary, .. } => vec![primary.vm.id],
        Move::Site(run) => run.taking_part().map(|row| row.vm).collect(),
    };
    let (mut findings, third_sites) = tokio::join!(
        Box::pin(check_hosts(context, state, to, &vms, moving)),
        Box::pin(plan_checks::check_transfers(&context.node, &vms, to)),
    );
    for (vm, check) in third_sites {
        let name = state.vm(vm).spec().map_or(vm.to_string(), |spec| spec.name.to_string());
        findings.notes.extend(check.warnings.into_iter().map(|warning| (vm, warning)));
        findings
            .blockers
            .extend(check.blocker.map(|why| Refusal { message: format!("{name}: {}", why.message), ..why }));
    }
    let is_forwarded = |vm: &VmId| {
        state.vm(*vm).live_cascade().is_some_and(|cascade| cascade.near == *to && state.cap() == Some(&cascade.home))
    };
    if matches!(moving, Move::Site(run) if run.goal == Goal::Move) && vms.iter().any(is_forwarded) {
        findings.skips_replicas = true;
        findings.warnings.push(format!(
            "{to} keeps forwarding the VMs to their third site, so their replication is not reversed. Run {} to \
             bring them back",
            Action::SiteFailback.bare()
        ));
    }
    findings
}

async fn check_hosts(context: &AgentContext, state: &State, to: &Fqdn, vms: &[VmId], moving: Move<'_>) -> Findings {
    let node = &context.node;
    let mut findings = Findings::default();
    match moving {
        Move::Vm { primary, overcommit, is_damaged } => {
            // Probe concurrently, so that an unreachable site delays the command only once.
            let probe = async { peers::probe(node, state.peers.get(to)?).await.ok() };
            let (admitted, answer) = tokio::join!(request_admission(node, state, primary, overcommit), probe);
            findings.warnings = admission::warnings(&admitted);
            findings.blockers = admitted.obstacles;
            if answer.is_none() {
                findings.warnings.push(unchecked_space_warning(to, "that site does not answer"));
            } else if !is_damaged {
                Box::pin(check_space(context, state, to, vms, moving, &mut findings)).await;
            }
        }
        // That site has run the preflight checks for its own plan, because it chooses the hosts.
        Move::Site(_) => Box::pin(check_space(context, state, to, vms, moving, &mut findings)).await,
    }
    let snapshot_note = async |vm: VmId| Some((vm, snapshot_loss_warning(node, vm).await?));
    findings.notes.extend(join_bounded(vms.iter().map(|vm| snapshot_note(*vm)).collect()).await.into_iter().flatten());
    findings
}

async fn check_space(
    context: &AgentContext,
    state: &State,
    to: &Fqdn,
    vms: &[VmId],
    moving: Move<'_>,
    findings: &mut Findings,
) {
    let local = collect_inventory(&context.node).await.vms;
    let measure = async |vm: VmId| {
        let host = local.get(&vm).and_then(|(name, _)| Some(state.cluster.member_named(name)?.id));
        // A VM that has just failed over may not be reported as running yet, so use the host in its failover record.
        let is_running = local.get(&vm).is_some_and(|(_, local_vm)| local_vm.running);
        let host = state.vm(vm).failover().filter(|_| !is_running).map(|failover| failover.host).or(host)?;
        measure_departure(context, host, vm, to, MEASURE_TIMEOUT).await
    };
    let (mut loads, mut needs) = (Vec::new(), Vec::new());
    for (mut load, host_needs) in join_bounded(vms.iter().map(|vm| measure(*vm)).collect()).await.into_iter().flatten()
    {
        match moving {
            Move::Site(run) => {
                load.in_rounds = run.row(load.vm).is_some_and(|row| run.plans_rounds(row));
                findings.notes.extend(volume_write_note(state, &load).map(|note| (load.vm, note)));
                needs.extend(host_needs.into_iter().filter(|_| !load.in_rounds));
            }
            // A planned failover creates no reverse replica, so it needs no space here.
            Move::Vm { .. } => space_check::omit_home_images(state, &mut load),
        }
        loads.push(load);
    }
    if let unchecked @ 1.. = vms.len() - loads.len() {
        let why = "their hosts are unreachable";
        findings.warnings.push(format!("could not check the disk space for {unchecked} of the VMs because {why}"));
    }
    let mut shortages = space_check::shortages(state.cap().unwrap_or(to), needs);
    let can_skip_replicas = matches!(moving, Move::Site(run) if run.goal == Goal::Move);
    if let Some(warning) = space_check::no_reverse_replicas_note(to, &shortages).filter(|_| can_skip_replicas) {
        findings.warnings.push(warning);
        findings.skips_replicas = true;
        shortages.clear();
    }
    match fetch_peer_needs(context, to, loads).await {
        Ok(needs) => {
            findings.warnings.extend(space_check::log_space_warning(to, &needs));
            shortages.extend(space_check::shortages(to, needs));
        }
        Err(why) => findings.warnings.push(unchecked_space_warning(to, &why)),
    }
    let Some(refusal) = space_check::no_space_error(&shortages) else { return };
    match moving {
        Move::Site(run) if !state.runs.choices_of(run).overcommit => findings.blockers.push(refusal),
        Move::Vm { overcommit: false, .. } => findings.blockers.push(refusal.remedy(
            "free or add disk space. To move the VM anyway, add --overcommit; replication then waits for free space",
        )),
        _ => findings.warnings.push(refusal.message),
    }
}

fn unchecked_space_warning(site: &Fqdn, why: &str) -> String {
    format!("could not check the free disk space at {site}: {why}")
}

/// Asks `host` how much data `vm` would take to the site `to`, and how much disk space the host itself would need.
pub(crate) async fn measure_departure(
    context: &AgentContext,
    host: MemberId,
    vm: VmId,
    to: &Fqdn,
    deadline: Duration,
) -> Option<(VmLoad, Vec<SpaceNeed>)> {
    if host == context.node.me {
        return context.failover.disks.space_for_departure(vm, to.clone()).await.ok();
    }
    let request = rpc::member(MemberRequest::Departure(vm, to.clone()));
    let MemberAnswer::Departure(load, needs) = request.try_ask_member(&context.node, host, deadline).await? else {
        return None;
    };
    Some((load, needs))
}

/// Returns a note on how much will be written to the VM's volumes, because Landfall cannot see a thin pool's free
/// space.
fn volume_write_note(state: &State, load: &VmLoad) -> Option<String> {
    let images = &state.vm(load.vm).replica()?.vm.launch.images;
    let is_volume = |path: &Path| network_name(path).is_some() || stored_in(path).starts_with("/dev");
    let on_volumes = load.disks.iter().filter(|usage| {
        images.iter().any(|image| image.target == usage.disk.target && is_volume(Path::new(&image.path)))
    });
    let bytes = on_volumes.map(|usage| usage.written_bytes).reduce(u64::saturating_add)?;
    Some(format!(
        "about {} will be written to the VM's volumes; if they are in a thin pool, make sure that it has this \
         much free space",
        format_size(bytes)
    ))
}

async fn fetch_peer_needs(
    context: &AgentContext,
    peer: &Fqdn,
    mut loads: Vec<VmLoad>,
) -> Result<Vec<SpaceNeed>, String> {
    let mut needs = Vec::new();
    while !loads.is_empty() {
        let count = count_fitting(&loads).max(1);
        let request = rpc::site(SiteRequest::Needs(loads.drain(..count).collect()));
        match ask_peer(&context.node, peer, &request, 2 * MEASURE_TIMEOUT).await.map_err(|why| why.message)? {
            SiteAnswer::Needs(batch) => needs.extend(batch),
            _ => return Err(unexpected_response_error(peer.as_str()).message),
        }
    }
    Ok(needs)
}
