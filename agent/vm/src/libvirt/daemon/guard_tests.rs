//! Tests the guard's cleanup of open resources, and its line format.

use std::io::Read;
use std::os::unix::process::ExitStatusExt;

use super::*;

/// A process that waits for input that never comes. The kernel shows its `arguments` only once it runs.
fn waiting(arguments: &[&str]) -> Child {
    let mut command = Command::new("sh");
    command.args(["-c", "echo; read line"]).args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    child
}

#[tokio::test]
async fn cleanup_process_kills_only_leftover_nbd_servers_when_its_parent_closes_the_pipe() {
    let [mut left, mut ended, mut other] = ["lf-a", "lf-b", "lf-c"].map(|socket| waiting(&[socket]));
    let pid = |child: &Child| child.id() as i32;
    let input = format!(
        "open server {} lf-a\nopen server {} lf-b\nnonsense\nended server {1} lf-b\nopen server {} lf-x\n",
        pid(&left),
        pid(&ended),
        pid(&other)
    );
    let (sender, lines) = mpsc::channel(8);
    input.lines().for_each(move |line| sender.try_send(line.to_owned()).unwrap());
    run_all_cleanups(&Virsh::new("qemu:///system"), track_leases(lines, async |_| ()).await).await;
    assert_eq!(left.wait().unwrap().signal(), Some(Signal::TERM.as_raw()));
    for still in [&mut ended, &mut other] {
        assert_eq!(still.try_wait().unwrap(), None, "it was ended before, or is another program");
        still.kill().unwrap();
        still.wait().unwrap();
    }
}

#[tokio::test]
async fn backup_job_cleanup_retries_while_libvirt_is_unreachable_until_qemu_exits() {
    let vm: VmId = "6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c0f7".parse().unwrap();
    let mut qemu = waiting(&["qemu", "-uuid", &vm.to_string()]);
    let (virsh, job) = (Virsh::new("qemu:///system?socket=/nowhere"), Cleanup::Job(vm, "lf-1".to_owned()));
    let mut ending = Box::pin(run_cleanup(&virsh, &job));
    assert!(tokio::time::timeout(2 * RETRY_DELAY, &mut ending).await.is_err());
    qemu.kill().unwrap();
    qemu.wait().unwrap();
    ending.await;
}

#[test]
fn pending_libvirt_cleanup_actions_round_trip_through_text() {
    let vm: VmId = "6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c001".parse().unwrap();
    for open in [
        Cleanup::Job(vm, "lf-1".to_owned()),
        Cleanup::Server(7, "lf-2".to_owned()),
        Cleanup::Bitmap(vm, "landfall-r1-3".to_owned()),
        Cleanup::Helper(vm),
        Cleanup::Paused(vm),
    ] {
        assert_eq!(Cleanup::parse(&open.to_string()), Some(open));
    }
    assert_eq!(Cleanup::parse("job x lf-1"), None);
}
