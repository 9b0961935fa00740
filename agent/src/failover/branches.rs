//! Removes a branch that is kept on this node.

use std::path::PathBuf;

use landfall_api::events::Happening;
use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::PromotionId;
use landfall_replica::evidence::{Evidence, IN_USE};
use landfall_replica::folder::branch::{described, remove_from};

use super::ending::uses;
use crate::keep::replicas::Replicas;
use crate::node::blocking::blocking;

impl Replicas {
    /// The folders that the replica of `vm` has or would have at the storage locations.
    pub(super) fn folders(&self, vm: VmId) -> Vec<PathBuf> {
        self.node.config.storage.iter().map(|location| location.path.join(vm.to_string())).collect()
    }

    /// Removes a branch of a VM from any storage location, at an operator's request; returns whether this node had it.
    /// With `look`, nothing is removed.
    pub async fn drop_branch(&self, vm: VmId, id: PromotionId, look: bool) -> Result<bool, Refusal> {
        let folders = self.folders(vm);
        let found = move || Ok(folders.iter().flat_map(|folder| described(folder)).find(|branch| branch.id == id));
        let Some(branch) = blocking(found).await? else { return Ok(false) };
        if look {
            return Ok(true);
        }
        let uses = uses(&self.node, vm).await;
        let evidence = blocking(move || branch.discarded(&uses)).await.map_err(|why| match why.code.as_str() {
            IN_USE => why.remedy("detach that disk, or move it elsewhere: `virsh blockcopy VM DISK FILE --pivot`"),
            _ => why,
        })?;
        let done = self.remove_branch(vm, id, evidence).await?;
        if done {
            let message = format!("branch {id} of VM {vm} was removed, with everything that was written in it");
            self.node.events.record(Happening::warning("branch_removed", message).vm(vm).node(&self.node.name));
        }
        Ok(done)
    }

    pub(super) async fn remove_branch(&self, vm: VmId, id: PromotionId, evidence: Evidence) -> Result<bool, Refusal> {
        let (state, folders) = (self.node.state(), self.folders(vm));
        let replica = state.replicas.get(&vm).filter(|replica| replica.is_kept_at(self.node.me));
        let mut store = match replica {
            Some(replica) => Some(self.store(replica).await?.lock_owned().await),
            None => None,
        };
        let (store, done) = blocking(move || {
            let dropped = store.as_mut().map_or(Ok(false), |store| store.drop_branch(id, &evidence))?;
            let done = folders
                .iter()
                .try_fold(dropped, |done, at| Ok::<_, Refusal>(done || remove_from(at, id, &evidence)?))?;
            Ok((store, done))
        })
        .await?;
        if let Some((replica, store)) = replica.zip(store) {
            self.record(vm, replica.epoch, &store);
        }
        Ok(done)
    }
}
