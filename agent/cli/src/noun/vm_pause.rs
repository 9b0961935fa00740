//! `landfall vm pause`: pauses a VM's replication, optionally for a limited time.

use clap::Args;
use hyper::Method;
use landfall_api::shapes::WaitSeconds;
use landfall_api::shapes::pause::VmPause;
use landfall_api::shapes::vm::{VmDetail, VmSelector};
use landfall_proto::Refusal;

use super::rewind::vm_route;
use crate::amount::{WaitArgs, parse_duration};
use crate::session::{EarlyExit, Session};
use crate::summary::{Summary, vm_argument};

#[derive(Debug, Args)]
pub(crate) struct PauseArgs {
    /// VM name, UUID, or first 8 digits of the UUID.
    vm: VmSelector,
    /// Resume automatically after this time (at most 7d), unless a longer pause is already in effect. Default: never.
    /// Example: --for 2h
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_pause_length)]
    length: Option<WaitSeconds>,
    /// Remove Landfall's dirty bitmaps from the VM's images so that QEMU can revert to an internal snapshot. The disks
    /// are resynced afterwards. Implies --wait. Default: off.
    #[arg(long)]
    drop_bitmaps: bool,
    #[command(flatten)]
    waiting: WaitArgs<{ VmPause::WAIT_SECONDS }>,
}

fn parse_pause_length(text: &str) -> Result<WaitSeconds, Refusal> {
    WaitSeconds::try_from(parse_duration(text)?.as_secs())
        .map_err(|_| Refusal::invalid("for", text, "use a duration from 1s to 7d"))
}

pub(super) async fn run(args: PauseArgs, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let PauseArgs { vm, length, drop_bitmaps, waiting } = args;
    let path = vm_route(&vm, &["pause"]);
    let request = VmPause { for_seconds: length, drop_bitmaps, wait_seconds: waiting.limit() };
    let answer = match request == VmPause::default() {
        true => session.request(Method::POST, &path, None::<&()>, None, "pausing").await?,
        false => session.request(Method::PUT, &path, Some(&request), request.wait(), "pausing").await?,
    };
    session.report(&answer, |VmDetail { status, notes, .. }| {
        let resume = format!("`landfall vm resume {}`", vm_argument(&vm, status.uuid));
        Summary::new(format!(
            "Replication of {} is paused. The replica will not be updated until replication resumes.",
            status.name
        ))
        .each("Note: ", notes.iter().filter(|_| length.is_some()))
        .next(if drop_bitmaps { format!("revert the VM to the snapshot, then run {resume}") } else { resume })
    })
}
