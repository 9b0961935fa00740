//! Start blocks ("bars") on shared volumes: while one host writes them for a failback or restore, no other host may
//! start a VM from them.

use std::collections::BTreeMap;

use landfall_proto::Refusal;
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::model::{LaunchImage, PromotionId};
use serde::{Deserialize, Serialize};

use super::State;
use crate::limits;

/// A start block on the old volumes of one VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VolumeBar {
    /// The host that writes the volumes.
    pub by: MemberId,
    /// The failover by which the VM left the volumes, or the token of its restore.
    pub left_by: PromotionId,
    /// The blocked volumes.
    pub volumes: Vec<LaunchImage>,
    /// The responses of the other hosts: `None` if the host has blocked the volumes, or else its error.
    pub answers: BTreeMap<MemberId, Option<Refusal>>,
}

/// The maximum total bytes of a bar's paths. With `REASON_MAX`, this keeps a row small enough for a snapshot.
const PATHS_MAX: usize = 4 << 10;
const REASON_MAX: usize = 128;

impl State {
    pub(super) fn bar_volumes(
        &mut self,
        (by, vm, left_by): (MemberId, VmId, PromotionId),
        volumes: &[LaunchImage],
    ) -> Result<(), Refusal> {
        if volumes.is_empty() {
            self.site.bars.take(&vm);
            return Ok(());
        }
        if self.replicated(vm).is_none() && !self.site.half_restored.contains(&vm) {
            return Err(Refusal::not_found("replica", &vm.to_string()));
        }
        if volumes.len() > limits::DISKS || volumes.iter().map(|volume| volume.path.len()).sum::<usize>() > PATHS_MAX {
            return Err(Refusal::invalid("volumes", &volumes.len().to_string(), "give the VM's volumes shorter paths"));
        }
        let existing_bar = self.site.bars.get(&vm).filter(|bar| bar.left_by == left_by && bar.volumes == volumes);
        // Discard failed responses, so that those hosts are asked again.
        let mut answers = existing_bar.map(|bar| bar.answers.clone()).unwrap_or_default();
        answers.retain(|_, objection| objection.is_none());
        self.site.bars.put(vm, VolumeBar { by, left_by, volumes: volumes.to_vec(), answers });
        Ok(())
    }

    pub(super) fn record_bar_answer(
        &mut self,
        member: MemberId,
        vm: VmId,
        volumes: &[LaunchImage],
        why: Option<&Refusal>,
    ) {
        let truncate = |why: &Refusal| {
            let leading_chars = why.message.char_indices().take_while(|(at, _)| *at < REASON_MAX);
            Refusal::new(why.class, "", leading_chars.map(|(_, letter)| letter).collect::<String>())
        };
        let members = self.members.clone();
        if let Some(bar) = self.site.bars.edit(&vm).filter(|bar| bar.volumes == volumes) {
            bar.answers.insert(member, why.map(truncate));
            bar.answers.retain(|member, _| members.contains(member));
        }
    }
}
