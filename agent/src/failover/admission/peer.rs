//! Preflight checks between sites: asks the other site whether a VM would start there, and answers such requests.

use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::admission::Admission;
use landfall_proto::message::control::ControlAnswer;
use landfall_proto::message::site::{SiteAnswer, SiteRequest};
use landfall_proto::model::{Peer, Primary, Replica};
use landfall_proto::{Refusal, feature};
use landfall_store::State;
use tokio::time::timeout;

use super::{DEADLINE, RECALL_DEADLINE, Start};
use crate::decide::failover::admission::pending;
use crate::failover::Failover;
use crate::failover::leaving::remote_state::{There, ask_there};
use crate::failover::own_disks::encryption::refuse_plain_vm;
use crate::node::{Node, notes, peers, question};

/// Returns a warning if the site `peer` is too old to run preflight checks on request.
pub fn too_old(state: &State, peer: &Fqdn) -> Option<String> {
    let is_older = state.peers.get(peer)?.list.level.0 < feature::ADMISSION;
    is_older.then(|| {
        format!(
            "{peer} runs an older version of Landfall, which cannot check on request whether a VM would start at \
         that site"
        )
    })
}

/// Asks the replica site whether the VM of `primary` would start there. The result is pending if the request fails.
pub async fn ask(node: &Node, state: &State, primary: &Primary, overcommit: bool) -> Admission {
    let asked = match state.peers.get(&primary.to) {
        None => Err("that site is not paired with this site".to_owned()),
        Some(peer) => match too_old(state, &primary.to) {
            Some(warning) => ask_older(node, peer, primary, warning).await,
            None => ask_now(node, peer, primary.vm.id, overcommit).await,
        },
    };
    asked.unwrap_or_else(|why| {
        let mut admission = Admission::default();
        admission.pending = Some(pending(primary.to.as_str(), &why));
        admission
    })
}

const SILENT: &str = "it does not answer";

async fn ask_now(node: &Node, peer: &Peer, vm: VmId, overcommit: bool) -> Result<Admission, String> {
    // Send a cheap request first, to detect an unreachable site without waiting for the preflight timeout.
    _ = peers::first_answer(node, peer, &question::clock()).await.map_err(|_| SILENT)?;
    let asked = question::site(SiteRequest::Admit { form: Form, vm, overcommit });
    let reply = peers::first_answer_within(node, peer, &asked, DEADLINE + RECALL_DEADLINE).await.map_err(|_| SILENT)?;
    let SiteAnswer::Admission(_, mut admission) = reply.map_err(|why| why.message)? else {
        return Err(SILENT.to_owned());
    };
    let refusals = admission.obstacles.iter_mut().chain(&mut admission.pending).map(|why| &mut why.message);
    refusals.chain(&mut admission.warnings).for_each(|text| *text = format!("at {}, {text}", peer.list.cap));
    Ok(admission)
}

/// Queries an older site, which can only report the results of its periodic background checks.
async fn ask_older(node: &Node, peer: &Peer, primary: &Primary, warning: String) -> Result<Admission, String> {
    let mut admission = Admission::default();
    match ask_there(node, &node.state(), primary).await {
        There::Kept(refusal) => admission.obstacles.push(refusal),
        There::Silent => return Err(SILENT.to_owned()),
        There::Runs | There::Off | There::Untold => {}
    }
    admission.warnings.push(warning);
    let asked = question::rehearsal(primary.vm.id);
    if let Ok(Ok(Ok(notes))) = timeout(2 * RECALL_DEADLINE, peers::first_answer(node, peer, &asked)).await {
        admission.warnings.extend(notes.iter().map(|note| format!("at {}, {}", primary.to, note.message)));
    }
    Ok(admission)
}

/// Returns the replica of `vm` only if `from` is its primary site, so that no site learns about another's VMs.
fn replica_of<'a>(state: &'a State, from: &Fqdn, vm: VmId) -> Result<&'a Replica, Refusal> {
    let replica = state.replicas.get(&vm).filter(|replica| replica.primary == *from);
    replica.ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))
}

/// Handles a preflight request from the site `from`, which was authenticated by its certificate.
pub async fn answer(failover: &Failover, from: &Fqdn, vm: VmId, overcommit: bool) -> Result<SiteAnswer, Refusal> {
    let state = failover.node.state();
    let holder = replica_of(&state, from, vm)?.holder;
    let mut admission = failover.admissions.admit_one(Start::on(holder, vm), overcommit).await;
    if state.site.run_of(vm).is_none_or(|(run, _)| !run.goal.has_two_halves()) {
        admission
            .obstacles
            .extend(refuse_plain_vm(&state, vm, "a planned failover starts the VM from its replica's files").err());
    }
    Ok(SiteAnswer::Admission(Form, admission))
}

/// Handles an older site's request for notes on how a failover would change its VM.
pub async fn answer_older(node: &Node, from: &Fqdn, vm: VmId) -> ControlAnswer {
    match replica_of(&node.state(), from, vm) {
        Ok(replica) => {
            ControlAnswer::Notes(Form, notes::of_member(node, replica.holder, Some(vm), RECALL_DEADLINE).await)
        }
        Err(unknown) => ControlAnswer::Refused(unknown),
    }
}
