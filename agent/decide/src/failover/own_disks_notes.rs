//! The notes that describe a disk write plan to the operator.

use landfall_proto::display::format_size;
use landfall_proto::id::DiskTarget;
use landfall_replica::image::Image;

use super::{Change, DiskAction, Plan, Purpose, TargetContent, new_image_note};

impl Plan {
    /// Returns the notes that a dry run prints, one sentence each.
    pub fn notes(&self) -> Vec<String> {
        let mut notes = self.disk_notes();
        let paths: Vec<_> = self.overwritten_images().map(|image| image.path.to_string_lossy()).collect();

        match &self.purpose {
            _ if paths.is_empty() => {}
            Purpose::Restore(site) => {
                notes.push(format!("the VM's current state is first saved as a recovery point at {site}"))
            }
            _ => {
                notes.insert(0, format!("the VM's disks will be written back to {} on {}", paths.join(", "), self.node))
            }
        }
        notes
    }

    /// Returns only the notes about individual disks.
    pub fn disk_notes(&self) -> Vec<String> {
        self.actions.iter().filter_map(|(target, action)| self.note(target, action)).collect()
    }

    /// Returns the notes about disks that a restore skips although they are not excluded.
    pub fn skipped_disk_notes(&self) -> Vec<String> {
        let skipped = self.actions.iter().filter(|(_, act)| matches!(act, DiskAction::NotWanted | DiskAction::Gone));
        skipped.filter_map(|(target, action)| self.note(target, action)).collect()
    }

    fn note(&self, target: &DiskTarget, action: &DiskAction) -> Option<String> {
        let Purpose::Restore(site) = &self.purpose else {
            return if let DiskAction::New { path, why, .. } = action {
                Some(new_image_note(target, path, why))
            } else {
                None
            };
        };
        Some(match action {
            DiskAction::Written { image, content, growth } => written_note(image, *content, *growth),
            DiskAction::New { path, why, .. } => new_image_note(target, path, why),
            DiskAction::Unchanged => format!("disk {target} has not changed since that recovery point"),
            DiskAction::Excluded => format!("disk {target} is excluded from replication, and is left unchanged"),
            DiskAction::NotWanted if self.is_replaced(target.as_str()) => format!(
                "disk {target} was added after that recovery point, and is left unchanged; to restore the earlier {target} \
                 into it, add --overwrite {target}"
            ),
            DiskAction::NotWanted => {
                format!("disk {target} was added after that recovery point, and is left unchanged")
            }
            DiskAction::Gone => {
                format!(
                    "the VM no longer has that recovery point's disk {target}; run `landfall point export` at \
                     {site} to save the disk to a file"
                )
            }
        })
    }
}

/// Formats an upper bound. Adds 0.1 MiB because sizes are rounded down to one decimal.
fn format_upper_bound(bytes: u64) -> String {
    format_size(bytes + (1 << 20) / 10)
}

fn written_note(image: &Image, content: TargetContent, growth: u64) -> String {
    let mut note = format!("{} will be overwritten", image.path.display());
    if content.bytes < image.bytes {
        note.push_str(", and keeps its larger size");
    }
    if let Change::Estimated(overlap) = content.change {
        note.push_str(&format!(": up to {} differ", format_upper_bound(overlap.differing_bytes)));
    }
    if growth > 0 {
        note.push_str(&format!("; the file grows by up to {}", format_upper_bound(growth)));
    }
    note
}
