//! `landfall point`: lists, creates, exports, verifies, compares and removes recovery points.

pub(super) mod exports;
pub(super) mod rewind;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use hyper::Method;
use landfall_api::client::route;
use landfall_api::shapes::WaitSeconds;
use landfall_api::shapes::failover::{BranchExport, BranchExported};
use landfall_api::shapes::point::{
    CopyProof, PointDiff, PointDifference, PointExport, PointExported, PointProof, PointRemove, PointVerify,
    PointsRemoved, RANGES_LISTED,
};
use landfall_api::shapes::site::{GuestFiles, PointFiles};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::display::format_size;
use landfall_proto::{Class, Refusal};

use crate::amount::{HOUR, WaitArgs, absolute_dir, parse_duration, parse_timeout};
use crate::codes;
use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::summary::{Summary, vm_argument};
use crate::table::{Facts, Table, ToText, joined, or_dash, printable};
use rewind::{CreateArgs, ListArgs, PointArgs};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List a VM's recovery points, oldest first, and the period that its rewind journal covers.
    List(ListArgs),
    /// Create a recovery point now. The point is application-consistent if the VM has a guest agent. By default it is
    /// kept for one week, in addition to normal retention. Run at the site where the VM is running.
    Create(CreateArgs),
    /// Export each disk of a recovery point as a raw image, such as DIR/vda.raw, and verify it against the point's root
    /// hash. DIR is on the replica host, which is named in the output.
    Export {
        /// VM name, UUID, or first 8 digits of the UUID.
        vm: VmSelector,
        #[command(flatten)]
        point: PointArgs,
        /// Export this branch from `failover status` instead of a recovery point. Data that the VM wrote to the branch
        /// has no hashes and cannot be verified. Default: none. Example: --branch 0123456789abcdef0123456789abcdef
        #[arg(long, value_name = "ID", conflicts_with_all = ["point", "before"])]
        branch: Option<String>,
        /// Maximum time to wait (s, m, h, d). Default: no limit. Example: --timeout 2h
        #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
        timeout: Option<WaitSeconds>,
        /// Destination directory, created if missing. Existing images are never overwritten.
        dir: PathBuf,
    },
    /// Verify every byte of a recovery point against its hashes, on every host that stores it. Without --wait,
    /// verification runs in the background; repeat the command to see its progress.
    Verify {
        /// VM name, UUID, or first 8 digits of the UUID.
        vm: VmSelector,
        /// Recovery point number from `point list`. Default: the latest. Example: --point 41
        #[arg(long, value_name = "POINT")]
        point: Option<u64>,
        // Enough for a terabyte at 100 MB/s.
        #[command(flatten)]
        waiting: WaitArgs<{ 3 * HOUR }, true>,
    },
    /// List or extract guest files from a recovery point. Requires `guestfish` on the replica host. The host's kernel
    /// never mounts the guest's file system.
    Files {
        /// VM name, UUID, or first 8 digits of the UUID.
        vm: VmSelector,
        /// File or directory in the guest, such as /etc/fstab.
        path: String,
        /// Destination directory on the replica host. A guest directory is extracted as a tar archive. Default: list
        /// only.
        dir: Option<PathBuf>,
        #[command(flatten)]
        point: PointArgs,
        /// Guest file system that contains PATH. Default: the guest's root file system. Example: --file-system
        /// /dev/sdb1
        #[arg(long, value_name = "DEVICE")]
        file_system: Option<String>,
    },
    /// Delete recovery points from all hosts of this site to free disk space, even points retained by keep_days. The
    /// latest point is never deleted.
    Remove(RemoveArgs),
    /// Show the byte ranges of each disk that differ between two recovery points, in 4 KiB blocks.
    Diff {
        /// VM name, UUID, or first 8 digits of the UUID.
        vm: VmSelector,
        /// Number of the first recovery point, from `point list`.
        from: u64,
        /// Number of the second recovery point.
        to: u64,
        /// Maximum number of ranges to list across all disks. The rest are only counted. Default: 100. Example: --limit
        /// 1000
        #[arg(long, value_name = "COUNT", default_value_t = RANGES_LISTED, hide_default_value = true)]
        limit: u32,
    },
}

async fn export_branch(vm: &VmSelector, request: BranchExport, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let path = route(&["vms", &vm.to_string(), "branches", "export"]);
    exports::watch_progress(vm, session);
    let answer = session.request_export(&path, &request, request.wait_seconds, "exporting").await?;
    if !session.prints_tables() {
        return Ok(session.console().write_data(&answer.line())?);
    }
    let BranchExported { branch, node, files } = answer.shape()?;
    let files: String = files.iter().map(|file| format!("  {}\n", printable(&file.to_string_lossy()))).collect();
    Ok(session.console().write_data(format!("Exported branch {branch} of {vm} on {node}:\n{files}").as_bytes())?)
}

pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    match verb {
        Verb::List(listing) => rewind::list(listing, session).await,
        Verb::Create(creation) => rewind::create(creation, session).await,
        Verb::Export { vm, branch: Some(branch), timeout, dir, .. } => {
            export_branch(&vm, BranchExport { branch, dir: absolute_dir(&dir)?, wait_seconds: timeout }, session).await
        }
        Verb::Export { vm, point, timeout, dir, .. } => {
            let path = route(&["vms", &vm.to_string(), "points", "export"]);
            let point = point.resolve(&vm, session).await?;
            exports::watch_progress(&vm, session);
            let request = PointExport { point, dir: absolute_dir(&dir)?, wait_seconds: timeout };
            let answer = session.request_export(&path, &request, timeout, "exporting").await?;
            session.report(&answer, |PointExported { point, node, files, .. }| {
                let location = node.map_or_else(String::new, |node| format!(" on {node}"));
                let files = files.iter().map(|file| format!("{} ({})", file.path.display(), format_size(file.bytes)));
                Summary::new(format!("Exported and verified recovery point {point} of {vm}{location}:"))
                    .each("  ", files)
            })
        }
        Verb::Verify { vm, point, waiting } => {
            let request = PointVerify { point, wait_seconds: waiting.transfer_limit(session.console().can_prompt()) };
            let path = route(&["vms", &vm.to_string(), "points", "verify"]);
            let answer =
                session.request(Method::POST, &path, Some(&request), request.wait_seconds, "verifying").await?;
            session.report(&answer, |PointProof { uuid, point, bytes: size, copies, .. }| {
                let is_reading = copies.iter().any(|copy| copy.verified_at.is_none() && copy.fault.is_none());
                let wait = format!("`landfall point verify {} --point {point} --wait`", vm_argument(&vm, uuid));
                Summary::new(format!("Point {point} of {vm} ({}):", format_size(size)))
                    .each("  ", copies.iter().map(format_verification))
                    .each("Next: ", is_reading.then_some(wait))
            })
        }
        Verb::Files { vm, path, dir, point, file_system } => {
            let point = point.resolve(&vm, session).await?;
            let request = PointFiles { path, point, file_system, dir: dir.as_deref().map(absolute_dir).transpose()? };
            let path = route(&["vms", &vm.to_string(), "points", "files"]);
            let answer =
                session.request_long(Method::POST, &path, Some(&request), None, "reading the guest's files").await?;
            session.print::<GuestFiles>(&answer)
        }
        Verb::Remove(removal) => remove(removal, session).await,
        Verb::Diff { vm, from, to, limit } => {
            let path = route(&["vms", &vm.to_string(), "points", "diff"]);
            let request = PointDiff { from, to, limit };
            let answer = session.request_long(Method::POST, &path, Some(&request), None, "comparing").await?;
            session.print::<PointDifference>(&answer)
        }
    }
}

fn format_verification(copy: &CopyProof) -> String {
    let CopyProof { node, read_bytes, verified_at, repaired, fault } = copy;
    let state = match (fault, verified_at) {
        (Some(fault), _) => format!("not read: {fault}"),
        (None, Some(time)) => format!("verified at {time}"),
        (None, None) => format!("{} read", format_size(*read_bytes)),
    };
    let repaired = repaired.as_ref().map_or_else(String::new, |repaired| format!(", repaired {repaired}"));
    format!("{node}: {state}{repaired}")
}

impl ToText for PointProof {
    fn text(&self, style: &Style) -> String {
        Facts::default()
            .fact("uuid", self.uuid)
            .fact("point", self.point)
            .fact("read", format!("{} of {}", format_size(self.read_bytes), format_size(self.bytes)))
            .fact("verified at", or_dash(self.verified_at))
            .each("repaired", &self.repaired)
            .each("on", self.copies.iter().map(format_verification))
            .fact("root", self.root)
            .text(style)
    }
}

impl ToText for PointDifference {
    fn text(&self, style: &Style) -> String {
        let mut table = Table::new(["DISK", "OFFSET", "BYTES"]);
        for disk in &self.disks {
            for range in &disk.ranges {
                table.row([disk.target.to_string(), range.offset.to_string(), range.bytes.to_string()]);
            }
            let rest = match disk.left_out {
                0 => String::new(),
                left_out => format!(", {left_out} ranges not listed"),
            };
            table.row([
                disk.target.to_string(),
                "all".to_owned(),
                format!("{}{rest}", format_size(disk.differing_bytes)),
            ]);
        }
        table.text(style)
    }
}

impl ToText for PointExported {
    fn text(&self, style: &Style) -> String {
        let location = self.node.as_ref().map_or_else(String::new, |node| format!("The files are on {node}.\n"));
        let mut table = Table::new(["POINT", "DISK", "SIZE", "FILE", "ROOT"]);
        for file in &self.files {
            let path = file.path.display().to_string();
            table.row([
                self.point.to_string(),
                file.target.to_string(),
                format_size(file.bytes),
                path,
                file.root.to_string(),
            ]);
        }
        table.text(style) + &location
    }
}

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// VM name, UUID, or first 8 digits of the UUID.
    vm: VmSelector,
    /// Recovery point number from `point list`. Can be repeated. Default: none. Example: --point 41
    #[arg(long, value_name = "POINT", value_delimiter = ',', required_unless_present = "older_than")]
    point: Vec<u64>,
    /// Delete the recovery points that this site received at least this long ago, except the newest and those that a
    /// failover, test or restore needs. Default: none. Example: --older-than 7d
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, conflicts_with = "point")]
    older_than: Option<Duration>,
    /// List the matching recovery points without deleting them. Default: off.
    #[arg(long)]
    dry_run: bool,
    /// Do not prompt for confirmation. Default: off.
    #[arg(long)]
    yes: bool,
}

/// Lists the removed points, and marks those that retention would not have removed yet.
fn format_points(PointsRemoved { points, kept, .. }: &PointsRemoved) -> String {
    let mark = |point: &u64| if kept.contains(point) { " (labelled or long-term)" } else { "" };
    points.iter().map(|point| format!("{point}{}", mark(point))).collect::<Vec<_>>().join(", ")
}

async fn remove(removal: RemoveArgs, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let RemoveArgs { vm, point, older_than, dry_run, yes } = removal;
    let path = route(&["vms", &vm.to_string(), "points", "remove"]);
    let older_than_seconds = older_than.map(|age| age.as_secs());
    let mut request = PointRemove { points: point, older_than_seconds, dry_run: dry_run || !yes };
    let mut answer = session.request_long(Method::POST, &path, Some(&request), None, "removing").await?;
    let preview: PointsRemoved = answer.shape()?;
    if !dry_run && !yes && !preview.points.is_empty() {
        let message =
            format!("These recovery points of {vm} would be permanently removed: {}", format_points(&preview));
        if !session.console().can_prompt() {
            return Err(Refusal::new(Class::Refused, codes::NOT_CONFIRMED, message)
                .remedy("confirm with --yes")
                .into());
        }
        session.console().confirm(&format!("{message}. Remove them?"))?;
        // Remove exactly the confirmed points. Others may have passed the age limit during the prompt.
        request = PointRemove { points: preview.points, ..PointRemove::default() };
        answer = session.request_long(Method::POST, &path, Some(&request), None, "removing").await?;
    }
    session.report(&answer, |removed: PointsRemoved| {
        if removed.points.is_empty() {
            return Summary::new(format!("{vm} has no recovery points of that age that can be removed."));
        }
        let freed = removed.freed_bytes.iter().map(|(node, freed)| format!("{node}: {} freed", format_size(*freed)));
        let unreachable = removed
            .silent
            .iter()
            .map(|node| format!("{node} is unreachable; repeat this command when the host is back"));
        let verb = if dry_run { "would be" } else { "were" };
        Summary::new(format!("These recovery points of {vm} {verb} removed: {}", format_points(&removed)))
            .each("  ", freed.chain(unreachable))
    })
}

impl ToText for PointsRemoved {
    fn text(&self, style: &Style) -> String {
        Facts::default()
            .fact("uuid", self.uuid)
            .fact("points", format_points(self))
            .each("freed", self.freed_bytes.iter().map(|(node, freed)| format!("{node}: {}", format_size(*freed))))
            .fact("silent", joined(&self.silent))
            .text(style)
    }
}
