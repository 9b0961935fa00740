//! Asks the replica sites which VMs they have taken, before a host that has just booted starts any.
//!
//! After a power cut, the other hosts of the site may still be off, so this needs no quorum. A failover that it learns
//! of is saved in a file. The agent commits it before it would lift the bar.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use landfall_proto::Refusal;
use landfall_proto::atomic_file::{self, AfterPowerCut};
use landfall_proto::calls::Calls;
use landfall_proto::extension::{ExtensionAnswer, ExtensionRequest};
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::message::control::ControlAnswer;
use landfall_proto::message::site::{SiteAnswer, SiteRequest};
use landfall_proto::model::{Command, FailoverStep, Peer, Rival};
use landfall_replica::image::durable::{self, fault};
use landfall_store::State;
use tokio::time::{Instant, sleep, timeout_at};

use crate::decide::vms::claims::{BarChange, bar_change};
use crate::node::network::peers::{self, PEER_DEADLINE};
use crate::node::workers::blocking::blocking;
use crate::node::{Node, network::rpc};

/// The pause before a site that has not answered is asked again.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// How many VMs a site is asked about at a time.
const CONCURRENCY: usize = 32;
/// How long the other sites may take to answer instead of a silent replica site.
const THIRD_SITE_TIMEOUT: Duration = Duration::from_secs(1);

/// The questions of a booting host.
pub(crate) struct BootCheck<'a> {
    pub(crate) calls: Calls,
    /// The state after all of this host's log entries.
    pub(crate) state: &'a State,
    pub(crate) data_dir: &'a Path,
    pub(crate) bar: Bar<'a>,
}

/// Blocks the start of a VM on this host. Performs blocking I/O.
pub type Bar<'a> = &'a (dyn Fn(VmId) -> Result<(), Refusal> + Sync);

impl BootCheck<'_> {
    /// Bars each VM that the state or one of its replica sites says is taken. Gives up at `deadline`.
    pub(crate) async fn bar_taken_vms(&self, deadline: Instant) {
        let state = self.state;
        let is_barred = |vm: &VmId| state.vm(*vm).is_locked() && (self.bar)(*vm).is_ok();
        let vms: Vec<VmId> = state.vms.primaries.keys().copied().filter(|vm| !is_barred(vm)).collect();
        let ask_site = async |peer: &Peer| {
            let site = &peer.list.cap;
            let is_at_site =
                |vm: &VmId| state.vm(*vm).peer() == Some(site) || state.vm(*vm).is_other_replica_site(site);
            let mut open = vms.iter().copied().filter(is_at_site).collect();
            if timeout_at(deadline - THIRD_SITE_TIMEOUT, self.ask_until_answered(peer, &mut open)).await.is_err() {
                tracing::warn!(
                    "{site} is unreachable or refuses this host, so VMs may start here even if it has failed them over"
                );
                let ask_others = async |vm| tokio::join!(self.ask_for_mark(vm, site), self.ask_third_sites(vm));
                _ = timeout_at(deadline, join_all(open.into_iter().map(ask_others))).await;
            }
        };
        join_all(state.peers.values().map(ask_site)).await;
    }

    async fn ask_until_answered(&self, peer: &Peer, open: &mut BTreeSet<VmId>) {
        let (state, site) = (self.state, &peer.list.cap);
        let ask = async |vm| (vm, peers::try_ask_peer(&self.calls, peer, &rpc::branches(vm), PEER_DEADLINE).await);
        while !open.is_empty() {
            let mut answers = stream::iter(open.clone()).map(ask).buffer_unordered(CONCURRENCY);
            while let Some((vm, Ok(answer))) = answers.next().await {
                open.remove(&vm);
                match answer {
                    Ok(ControlAnswer::Branch(Some((id, parent, point)))) if state.vm(vm).is_new_bar(site, id) => {
                        self.bar(vm, site, Some(&Rival::new(site, id, parent, point)));
                    }
                    // This host was off when its site handed the VM over. A suspect site's word is not enough (R17).
                    Ok(ControlAnswer::HandOff(_)) if !state.vm(vm).is_recovered() && state.vm(vm).rival().is_none() => {
                        self.bar(vm, site, None);
                    }
                    Ok(_) => {}
                    Err(refusal) => tracing::warn!(%vm, %refusal, "{site} does not say whether it has taken the VM"),
                }
            }
            if !open.is_empty() {
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Bars `vm` if it has moved on from its silent replica site to another one of the same trust group.
    async fn ask_third_sites(&self, vm: VmId) {
        let ask = async |peer: &Peer| {
            let (state, site) = (self.state, &peer.list.cap);
            let answer = peers::try_ask_peer(&self.calls, peer, &rpc::branches(vm), THIRD_SITE_TIMEOUT).await;
            if let Ok(Ok(ControlAnswer::Branch(Some((id, parent, point))))) = answer
                && state.vm(vm).is_new_bar(site, id)
                && parent == state.vm(vm).lineage()
            {
                self.bar(vm, site, Some(&Rival::new(site, id, parent, point)));
            }
        };
        join_all(self.state.peers.values().filter(|peer| self.state.vm(vm).may_have_branch(&peer.list.cap)).map(ask))
            .await;
    }

    /// Bars `vm` if its third site has an outage mark. Only the `silent` site could tell that this failover is over.
    async fn ask_for_mark(&self, vm: VmId, silent: &Fqdn) -> Option<()> {
        let far = Some(&self.state.vm(vm).extension()?.cascade.far).filter(|far| *far != silent)?;
        let question = rpc::site(SiteRequest::Extension(ExtensionRequest::Claims(vec![(vm, None)])));
        let answer = peers::try_ask_peer(&self.calls, self.state.peers.get(far)?, &question, THIRD_SITE_TIMEOUT).await;
        if let SiteAnswer::Extension(ExtensionAnswer::Claims(reports)) = answer.ok()?.ok()?
            && let Some(report) = reports.iter().find(|report| report.vm == vm)
            && let BarChange::Set(FailoverStep::Branch(rival)) = bar_change(self.state, self.state, far, report)?
        {
            self.bar(vm, far, Some(&rival));
        }
        Some(())
    }

    /// Bars `vm`, and saves the `rival` that the agent must commit.
    fn bar(&self, vm: VmId, site: &Fqdn, rival: Option<&Rival>) {
        let path = saved_path(self.data_dir, vm);
        let save = |rival| {
            let paths = [path.as_path(), &durable::temporary(&path)];
            atomic_file::replace(paths, &serde_json::to_vec(rival)?, 0o600, AfterPowerCut::New, |_| Ok(()))
        };
        match (self.bar)(vm).and_then(|()| rival.map_or(Ok(()), save).map_err(|error| fault("write", &path, &error))) {
            Ok(()) => tracing::warn!(%vm, "{site} has newer data, so the VM may not start here; run `landfall status`"),
            Err(refusal) => tracing::error!(%vm, %refusal, "{site} has newer data, but the VM may start here"),
        }
    }
}

fn saved_path(data_dir: &Path, vm: VmId) -> PathBuf {
    data_dir.join(format!("failed-over-{vm}.json"))
}

/// Commits the failover of `vm` that this host has learned of at boot, if any. The state must be current.
pub(in crate::failover) async fn commit_saved(node: &Node, vm: VmId) -> Result<(), Refusal> {
    let path = saved_path(&node.config.data_dir, vm);
    let read = path.clone();
    let Some(bytes) = blocking(move || Ok(std::fs::read(read).ok())).await? else { return Ok(()) };
    // The state machine refuses a failover that has ended since, and the other site reports the end of any other.
    if let Ok(rival) = serde_json::from_slice::<Rival>(&bytes)
        && node.state().vm(vm).is_new_bar(&rival.from, rival.id)
        && let Err(refusal) =
            node.proposer.commit(Command::Failover { vm, step: Box::new(FailoverStep::Branch(Box::new(rival))) }).await
        && refusal.is_retryable()
    {
        return Err(refusal);
    }
    blocking(move || durable::remove(&path)).await
}
