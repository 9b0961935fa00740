//! Checks whether VMs may still run at their primary site, in which case an unplanned failover causes split brain.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_api::shapes::Utc;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::Replica;
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use tokio::time::sleep;

use super::PreparedAction;
use crate::codes;
use crate::decide::failover::peer_vm::{PeerVmState, describe_refusal, excerpt, refused_error};
use crate::decide::operations::unreachable_peer;
use crate::decide::vms::claims::marked_note;
use crate::decide::vms::namesake;
use crate::node::network::peer_contact::ask_and_listen;
use crate::node::network::peers::{self, NoAnswer};
use crate::vms::actions::storage_checks::{last_images_note, remote_disk_damage};
use crate::vms::context::AgentContext;
use crate::vms::requests::join_bounded;

/// How often a site that answers is asked about a VM. That outlasts the restart of a VM service, and the time in which
/// the site notices that a host has died.
const ATTEMPTS: usize = 4;
/// The pause between those questions.
const ATTEMPT_PAUSE: Duration = Duration::from_secs(2);

/// An unplanned failover of one VM or of a site.
#[derive(Clone, Copy)]
pub(crate) struct UnplannedFailover<'a> {
    /// The VMs' primary site.
    pub site: &'a Fqdn,
    /// The VMs that would start.
    pub vms: &'a [VmId],
    /// What messages call those VMs.
    pub subject: &'a str,
    /// The command that would move them from the primary site instead.
    pub move_command: &'a str,
    /// Whether the operator accepts that they may run twice.
    pub force: bool,
}

/// What the primary site adds to the plan of an [`UnplannedFailover`].
pub(crate) enum PrimaryCheck {
    /// The site cannot be asked. There is a blocker if it is alive nevertheless.
    Silent { warning: String, blocker: Option<Refusal> },
    /// A note for each VM that may start, and a blocker for each other one.
    Answered(BTreeMap<VmId, Result<String, Refusal>>),
}

impl UnplannedFailover<'_> {
    /// Asks the primary site which of the VMs still run there.
    pub(crate) async fn check(self, context: &AgentContext) -> PrimaryCheck {
        let (Self { site, subject, force, .. }, node) = (self, &context.node);
        let Some(peer) = node.state().peers.get(site).cloned() else {
            let warning = format!(
                "{site} is not paired, so Landfall cannot ask it what is running there. Unless shut off at that \
                 site, {subject} will run at both sites (split brain)."
            );
            return PrimaryCheck::Silent { warning, blocker: None };
        };
        let probe = async { matches!(peers::probe(node, &peer).await, Err(NoAnswer::Unreachable(_))) };
        let (is_silent, is_heard) = ask_and_listen(node, site, probe, |is_silent: &bool| *is_silent && !force).await;
        if is_silent {
            let since = context.monitor.unreachable_since(site);
            let since =
                since.map_or("does not answer".to_owned(), |at| format!("has been unreachable since {}", Utc(at)));
            let warning = format!(
                "{site} {since}. Make sure that the site is down. If only the link has failed, {subject} will run at \
                 both sites (split brain)."
            );
            let heard = format!(
                "{site} does not answer requests, but it just sent data to this site, so {subject} may still be running"
            );
            return PrimaryCheck::Silent {
                warning,
                blocker: is_heard.then(|| self.blocker(codes::PRIMARY_HEARD, heard)),
            };
        }
        let checks = self.vms.iter().map(|vm| async move {
            let mut answer = peers::query_vm_state(node, site, *vm).await;
            for _ in 1..ATTEMPTS {
                if force || !matches!(answer, PeerVmState::Undetermined(_) | PeerVmState::Unreachable) {
                    break;
                }
                sleep(ATTEMPT_PAUSE).await;
                answer = peers::query_vm_state(node, site, *vm).await;
            }
            (*vm, self.judge(context, *vm, answer).await)
        });
        PrimaryCheck::Answered(join_bounded(checks.collect()).await.into_iter().collect())
    }

    async fn judge(self, context: &AgentContext, vm: VmId, answer: PeerVmState) -> Result<String, Refusal> {
        let Self { site, force, .. } = self;
        // If the primary's disks are damaged, do not suggest a planned failover.
        let damage = remote_disk_damage(&context.node, site, vm);
        let unknown = |why: String| {
            let message = format!("the VM may still be running at {site}: {why}");
            Refusal::new(Class::Refused, codes::PRIMARY_UNKNOWN, message).field("vm").remedy(format!(
                "run `landfall node list` at {site}, and repeat this command once all hosts that are up report their \
                 VMs; if you know that the VM is off there, add --force"
            ))
        };
        match answer {
            PeerVmState::Running if force => {
                Ok(format!("the VM is still running at {site} and will run at both sites (split brain)"))
            }
            PeerVmState::Running => Err(damage.await.unwrap_or_else(|| {
                self.blocker(codes::PRIMARY_RUNS, format!("the VM is still running at {site}, which is reachable"))
            })),
            PeerVmState::Off => {
                let note = damage.await.map(|why| why.message).or_else(|| marked_note(&context.node.state(), vm, site));
                Ok(note.unwrap_or_else(|| {
                    format!(
                        "the VM is shut off, but {site} is reachable, so a planned failover from that site would lose \
                         nothing"
                    )
                }))
            }
            PeerVmState::Refused(why) if force => Ok(describe_refusal(site, &why)),
            PeerVmState::Refused(why) => Err(refused_error(site, &why)),
            PeerVmState::Undetermined(why) if !force => Err(unknown(excerpt(&why))),
            PeerVmState::Unreachable if !force => {
                Err(unknown("the site is up, but does not answer about it".to_owned()))
            }
            PeerVmState::Unknown | PeerVmState::Undetermined(_) | PeerVmState::Unreachable => Ok(format!(
                "{site} is reachable, but cannot tell whether the VM is running; make sure that the VM is off at that site"
            )),
        }
    }

    fn blocker(self, code: &'static str, message: String) -> Refusal {
        let Self { site, subject, move_command, .. } = self;
        Refusal::new(Class::Refused, code, message).field("vm").remedy(format!(
            "run `landfall {move_command}` at {site} to move {subject} without data loss; with --force, {subject} may \
             run at both sites (split brain)"
        ))
    }
}

/// Adds the primary site's warning or blocker to the plan for `replica`.
pub(super) async fn check_primary_site(
    context: &AgentContext,
    state: &State,
    replica: &Replica,
    force: bool,
    prepared: &mut PreparedAction,
) {
    let (site, vm) = (&replica.primary, replica.vm.id);
    prepared.plan.warnings.extend(last_images_note(state, vm));
    prepared.plan.warnings.extend(namesake::failover_warning(state, vm));
    let failover =
        UnplannedFailover { site, vms: &[vm], subject: "the VM", move_command: "failover planned VM", force };
    let verdict = match Box::pin(failover.check(context)).await {
        PrimaryCheck::Silent { blocker: Some(blocker), .. } => Err(blocker),
        PrimaryCheck::Silent { warning, .. } => {
            estimate_loss_if_dead(context, site, prepared);
            Ok(Some(warning))
        }
        PrimaryCheck::Answered(mut verdicts) => verdicts.remove(&vm).transpose(),
    };
    match verdict {
        Ok(warning) => prepared.plan.warnings.extend(warning),
        // For one VM, the obstacle to name is that it runs. A site's plan lists the damaged VMs separately.
        Err(why) if why.code == codes::DISK_DAMAGED => {
            let message = format!("the VM is still running at {site}; {}", why.message);
            prepared.blockers.insert(0, Refusal { code: codes::PRIMARY_RUNS.to_owned(), message, ..why });
        }
        // First in the list, so that an operator who forces past another blocker sees it.
        Err(blocker) => prepared.blockers.insert(0, blocker),
    }
}

/// Estimates the data loss on the assumption that `site` failed when it became unreachable.
pub(super) fn estimate_loss_if_dead(context: &AgentContext, site: &Fqdn, prepared: &mut PreparedAction) {
    let point_and_outage = prepared.chosen_point.as_ref().zip(context.monitor.unreachable_since(site));
    prepared.choice.if_died =
        point_and_outage.and_then(|(point, since)| unreachable_peer::loss_if_died(point.taken_at, since));
    prepared.plan.loss_if_died = prepared.choice.if_died.map(Into::into);
}
