//! Plans `failover reverse` and `failover resolve`, which chooses one version of a VM after a split brain.

use landfall_api::shapes::failover::{FailoverAction, FailoverPlan, FailoverRequest};
use landfall_proto::id::VmId;
use landfall_proto::model::{Action, FailoverId, FailoverState, FailoverStep, Peer, PointName, Side};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::ONLY_FROM_AWAY;

use crate::codes;
use crate::decide::failover::peer_vm::describe_refusal;
use crate::decide::operations::unreachable_peer::refusing_peer_remedy;
use crate::decide::vms::verb::missing_keep_error;
use crate::failover::failed_over::takeover;
use crate::failover::request_reverse_replica;
use crate::node::network::peers::{self, NoAnswer};
use crate::node::network::rpc;
use crate::vms::actions::lost_instances::ensure_instance_intact;
use crate::vms::census::member_name;
use crate::vms::context::AgentContext;
use crate::vms::extension::plan_checks;
use crate::vms::versions;

fn not_failed_over_error(vm: VmId) -> Refusal {
    Refusal::new(Class::NotFound, codes::NO_FAILOVER, format!("VM {vm} is not failed over to this site"))
        .field("vm")
        .remedy("run the command at the site where the VM runs now; check with `landfall failover status VM`")
}

/// Describes both versions of `vm` for the plan of a command that gives one of them up.
pub(crate) async fn describe_versions(context: &AgentContext, vm: VmId, request: &FailoverRequest) -> Vec<String> {
    let is_needed = match request.action {
        FailoverAction::Reverse => true,
        FailoverAction::Resolve | FailoverAction::Cancel => request.dry_run,
        _ => false,
    };
    match context.node.state().vm(vm).peer().filter(|_| is_needed) {
        Some(other) => versions::compare(context, vm, other).await.lines,
        None => Vec::new(),
    }
}

/// Plans the reversal of replication, and collects its blockers from both sites.
pub(crate) async fn prepare_reverse(
    context: &AgentContext,
    state: &State,
    vm: VmId,
    plan: &mut FailoverPlan,
    blockers: &mut Vec<Refusal>,
) {
    let (Some(failover), Some(replica)) = (state.vm(vm).failover(), state.vm(vm).replica()) else {
        return blockers.push(not_failed_over_error(vm));
    };
    plan.node = Some(member_name(state, failover.host));
    plan.point = Some(failover.point.sequence);
    (plan.loss_seconds, plan.loss_bytes) = (Some(0), Some(0));
    plan.steps = vec![
        format!("{} turns the VM's original disks into a replica", replica.primary),
        "the VM keeps running here, and this site becomes its primary site".to_owned(),
        "the disks are resynced, and only the differences are sent".to_owned(),
    ];
    if failover.order.is_none() {
        let message = format!(
            "changes that the VM's old copy made at {} after recovery point {} are saved at that site as a branch",
            replica.primary, failover.point.sequence
        );
        plan.warnings.push(message);
    }
    plan.warnings.extend(
        state
            .vm(vm)
            .live_cascade()
            .map(|cascade| {
                format!(
                    "{} gets no new recovery points until {} is the VM's primary site again",
                    cascade.far, cascade.home
                )
            })
            .filter(|_| !state.vm(vm).is_home()),
    );
    for (_, check) in Box::pin(plan_checks::check_transfers(&context.node, &[vm], &replica.primary)).await {
        plan.warnings.extend(check.warnings);
        blockers.extend(check.blocker);
    }
    if let Some(blocker) = landfall_store::state::not_final(failover) {
        blockers.push(blocker);
    }
    if failover.state == FailoverState::Reversing {
        plan.warnings.push("the VM's replication is already being reversed".to_owned());
    }
    match request_reverse_replica(&context.node, state, vm, failover, true).await {
        Ok(remote_blockers) => blockers.extend(
            remote_blockers
                .into_iter()
                .map(|blocker| Refusal { message: format!("at {}: {}", replica.primary, blocker.message), ..blocker }),
        ),
        Err(refusal) if refusal.code == codes::PEER_UNREACHABLE => {
            let message = format!("{} does not answer", replica.primary);
            blockers.push(Refusal { message, ..refusal }.remedy(format!(
                "repeat the command once that site is back; the VM keeps running meanwhile. If the site is \
                 permanently lost, run {}, then `landfall vm disable {vm}`",
                Action::Complete.of(vm)
            )));
        }
        Err(refusal) => blockers.push(refusal),
    }
}

/// Plans `failover resolve`, which keeps one site's version of the VM.
pub(crate) async fn prepare_resolve(
    context: &AgentContext,
    state: &State,
    vm: VmId,
    request: &FailoverRequest,
    plan: &mut FailoverPlan,
) -> Result<(), Refusal> {
    let keep = request.keep.ok_or_else(missing_keep_error)?;
    let steps: &[&str] =
        match (state.vm(vm).rival(), state.vm(vm).failover().filter(|failover| failover.order.is_none())) {
            (Some(rival), _) => {
                plan.point = Some(rival.point.sequence);
                if keep == Side::Here && !state.vm(vm).is_recovered() {
                    // A site that is unreachable now rejects the choice later, and the operator must choose again.
                    peers::refuse_if_suspected(&context.node, &rival.from, vm).await?;
                }
                match keep {
                    Side::Here => &[
                        "the other site stops its copy of the VM, and saves what it wrote as a branch",
                        "the disks are resynced, and replication continues from this site",
                    ],
                    Side::There => &["stop the VM at this site and block it from starting; its disks are kept"],
                }
            }
            (None, Some(failover)) => {
                plan.point = Some(failover.point.sequence);
                plan.node = Some(member_name(state, failover.host));
                if request.dry_run && keep == Side::Here && state.vm(vm).takeover_at_home().is_none() {
                    // The other site must answer, and must not have chosen to keep its own version.
                    let blockers = request_reverse_replica(&context.node, state, vm, failover, true).await?;
                    let is_fatal = |blocker: &Refusal| {
                        matches!(
                            blocker.code.as_str(),
                            codes::KEPT_HERE | codes::OTHER_PROMOTION | codes::NO_PRIMARY | ONLY_FROM_AWAY
                        )
                    };
                    blockers
                        .into_iter()
                        .find(is_fatal)
                        .map_or(Ok(()), |why| Err(with_way_to_follow(state, vm, why)))?;
                }
                match keep {
                    Side::Here => {
                        &["the other site stops its copy of the VM and blocks it from starting; its disks are kept"]
                    }
                    Side::There => &[
                        "stop the VM at this site, and save what it wrote as a branch",
                        "replication continues from the other site",
                    ],
                }
            }
            (None, None) => {
                let message = format!("this site knows of no split brain for VM {vm}, so there is nothing to resolve");
                let refusal = Refusal::new(Class::NotFound, codes::NO_BRANCH, message).field("vm");
                return Err(refusal.remedy("run `landfall failover status VM` at each site to check the VM's state"));
            }
        };
    plan.steps = steps.iter().map(|step| (*step).to_owned()).collect();
    Ok(())
}

/// If the other site has chosen its own version, says how to follow that choice. A suspect site cannot enforce it.
fn with_way_to_follow(state: &State, vm: VmId, why: Refusal) -> Refusal {
    match state.vm(vm).peer().filter(|_| why.code == codes::KEPT_HERE && state.vm(vm).is_recovered()) {
        Some(peer) => {
            why.remedy(format!("to follow that choice, run {} here", Action::SiteResolve.bare().keep(peer).only(vm)))
        }
        None => why,
    }
}

/// Returns the step that permanently stops replication of a VM whose failover to this site is complete, or `None` for
/// any other VM. Fails if the primary site is up and may still have the VM, since reversing is then preferable.
pub(crate) async fn detach_step(
    context: &AgentContext,
    state: &State,
    vm: VmId,
) -> Result<Option<FailoverStep>, Refusal> {
    let (Some(failover), Some(replica)) = (state.vm(vm).failover(), state.vm(vm).replica()) else {
        return Ok(None);
    };
    if failover.state != FailoverState::Completed {
        return Ok(None);
    }
    if let Some(peer) = state.peers.get(&replica.primary) {
        let (node, home, question) = (&context.node, &replica.primary, rpc::runs(vm));
        let (reply, probe) =
            tokio::join!(Box::pin(peers::ask_peer(node, peer, &question)), Box::pin(peers::probe(node, peer)));
        let (reverse, name) = (state.vm(vm).advise(Action::Reverse), state.vm(vm).argument());
        let steps = format!("run {reverse} to reverse the replication, then `landfall vm disable {name}`");
        let answers_error =
            |message: String| Refusal::new(Class::Refused, codes::OTHER_SITE_ANSWERS, message).field("vm");
        if reply.is_ok_and(|reply| reply.err().is_none_or(|why| why.code == codes::PRIMARY_UNKNOWN)) {
            let message = format!("{home} is reachable and is still the primary site of {}", replica.vm.name);
            return Err(answers_error(message).remedy(steps));
        }
        if let Err(NoAnswer::Rejected(why)) = probe {
            return Err(answers_error(describe_refusal(home, &why)).remedy(format!(
                "{}; once that site accepts this one, {steps}. If it no longer has the VM, run {} instead",
                refusing_peer_remedy(home, why.code == codes::OLDER_VERSION),
                Action::SiteAdopt.bare()
            )));
        }
    }
    ensure_instance_intact(context, state, vm).await?;
    Ok(Some(FailoverStep::Detach { id: failover.id }))
}

/// If the failed-over version at this site is the one to keep, asks the primary site to commit that decision.
pub(crate) async fn ask_primary_to_yield(context: &AgentContext, state: &State, vm: VmId) -> Result<(), Refusal> {
    let (Some(failover), Some(replica)) = (state.vm(vm).failover(), state.vm(vm).replica()) else { return Ok(()) };
    let to = &replica.primary;
    let peer = state.peers.get(to).ok_or_else(|| Refusal::not_found("peer", to.as_str()))?;

    let (id, parent, point) = (failover.id, failover.parent, failover.point);
    match ask_peer_to_yield(context, peer, vm, (id, parent, point)).await {
        // The VM must be able to start here even if its home site has failed again. When that site returns, the
        // operator must choose again.
        Err(why) if why.class == Class::Unreachable && state.vm(vm).takeover_at_home().is_some() => {
            takeover::commit_takeover(&context.node, state, vm, None).await
        }
        result => result,
    }
}

/// Tells `peer` about the failover `id`, and asks it to stop its old copy of `vm` permanently.
pub(crate) async fn ask_peer_to_yield(
    context: &AgentContext,
    peer: &Peer,
    vm: VmId,
    (id, parent, point): (FailoverId, Option<FailoverId>, PointName),
) -> Result<(), Refusal> {
    peers::ask_peer(&context.node, peer, &rpc::branch(vm, id, parent, point)).await??;
    peers::ask_peer(&context.node, peer, &rpc::give_up(vm, id)).await??;
    versions::record_given_up(&context.node, vm, id).await
}
