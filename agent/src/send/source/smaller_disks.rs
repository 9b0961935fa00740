//! Tells a disk that has shrunk, which is usually a mistake, from a smaller disk that has replaced it.

use landfall_proto::{Refusal, feature};
use landfall_vm::launching::is_disk_of_guest;

use super::SourceReader;
use super::disk::direct_reads::{DirectDisks, DirectReadPass};
use crate::send::spool::backlog::Backlog;

impl SourceReader {
    /// Lets the VM's layout follow each smaller disk that shares no data with its index. A requested resync starts with
    /// empty indexes, so it accepts a disk that has shrunk too.
    pub(super) async fn accept_smaller_replacements(&self, backlog: &Backlog) -> Result<(), Refusal> {
        let mut replacements = Vec::new();
        let is_supported = self.destination.level(&self.node.state()) >= feature::DESCENT;
        let report = self.node.vms.vm(self.primary.vm.id).filter(|_| is_supported && self.destination.is_peer());
        let present = report.map(|report| report.vm.disks).unwrap_or_default();
        for new in present.into_iter().filter(|disk| is_disk_of_guest(disk.target.as_str())) {
            let mut replicated = backlog.disks.iter();
            let Some(old) = replicated.find(|old| old.spec.target == new.target && new.bytes < old.spec.bytes).cloned()
            else {
                continue;
            };
            let source = self.disk_source(&DirectReadPass::begin(self, &DirectDisks::default(), None), &new).await?;
            let compare = self.sender_folder.run_locked(move |folder| {
                let content = source.method.open()?;
                let shares_data = folder.open_index(&old)?.shares_data_with(&content);
                content.close();
                shares_data
            });
            replacements.extend((!compare.await?).then_some(new));
        }
        *self.sender_folder.smaller_replacements.lock() = replacements;
        Ok(())
    }
}
