//! The `doctor` findings about replica folders that are not replicas of this site.

use std::collections::BTreeMap;

use landfall_api::shapes::doctor::Problem;
use landfall_proto::display::format_size;
pub use landfall_proto::message::space::{Leftover, LeftoverKind};

use crate::codes;
use crate::site::summarize_names;

/// Returns one warning for each kind of leftover in each storage location.
pub fn findings(leftovers: &[Leftover]) -> Vec<Problem> {
    let mut groups: BTreeMap<(LeftoverKind, &str), Vec<&Leftover>> = BTreeMap::new();
    leftovers.iter().for_each(|folder| groups.entry((folder.kind, &folder.location)).or_default().push(folder));
    groups.into_iter().map(|((kind, location), folders)| finding(kind, location, &folders)).collect()
}

fn finding(kind: LeftoverKind, location: &str, folders: &[&Leftover]) -> Problem {
    let mut names: Vec<String> = folders.iter().map(|folder| folder.name.clone()).collect();
    names.sort_unstable();
    let names = summarize_names(&names);
    let (subject, it, was) = match folders.len() {
        1 => (format!("1 replica ({names}) is"), "it", "was"),
        count => (format!("{count} replicas ({names}) are"), "each", "were"),
    };
    let size = format_size(folders.iter().fold(0, |sum, folder| folder.bytes.saturating_add(sum)));
    let has_writes = folders.iter().any(|folder| folder.has_writes);
    let writes = if has_writes { ", including branches or the images of a failover" } else { "" };
    let host = location.split(':').next().unwrap_or_default();
    let removal = format!(
        "if a VM no longer exists, these files may be its only copy, which `landfall storage import VM` makes usable; \
         if you have retired it for good, run `landfall storage remove VM` on {host}"
    );
    let (code, message, remedy) = match kind {
        LeftoverKind::Importable => (
            codes::NOT_IMPORTED,
            format!("{subject} from an earlier installation; {it} may be the VM's only copy"),
            "run `landfall storage import`, which copies no data and starts no VM",
        ),
        LeftoverKind::Stale => (
            codes::NOT_IMPORTED,
            format!("{subject} from an earlier installation, and {was} stale by then ({size}{writes})"),
            "run `landfall storage import --dry-run` to see why, and `landfall storage import VM` if the VM has no \
             better copy",
        ),
        LeftoverKind::Duplicate => (
            codes::FILES_LEFT,
            format!("{subject} from an earlier installation, beside this site's own replica ({size}{writes})"),
            "the files may have data that this site's replica lacks; to use them instead, stop the VM's replication \
             with `landfall vm disable VM` here, then run `landfall storage import VM`; otherwise move the directory \
             that `landfall storage list` shows elsewhere",
        ),
        LeftoverKind::Renamed => (
            codes::FILES_LEFT,
            format!("{subject} from an earlier installation, and {was} renamed to make room ({size}{writes})"),
            "the files may have data that this site's replica lacks; to use them instead, run `landfall vm disable VM` \
             here, put the directory that `landfall storage list` shows in place of the replica's, and run `landfall \
             storage import VM`; otherwise move it elsewhere",
        ),
        LeftoverKind::Ended => (
            codes::FILES_LEFT,
            format!("{subject} left over after replication ended ({size}{writes})"),
            removal.as_str(),
        ),
    };
    Problem::warning(code, location, message, remedy)
}

#[cfg(test)]
#[path = "leftover_findings_tests.rs"]
mod tests;
