//! Reads a VM's disk I/O statistics. The counters start at zero when its QEMU process starts.

use std::collections::BTreeMap;

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, VmId};

use super::open_files::qemu_processes;
use crate::aside::blocking;
use crate::instant::{DiskWaits, DiskWrites};
use crate::libvirt::daemon::virsh::{ASK, Failure, Trouble, Virsh};

/// Returns the request count and total latency of all disks of `vm`, or `None` if it is not running here.
pub(in crate::libvirt) async fn disk_waits(virsh: &Virsh, vm: VmId) -> Result<Option<DiskWaits>, Refusal> {
    match virsh.run(ASK, &["domblkstat", &vm.to_string()]).await {
        Ok(stats) => Ok(Some(parse_waits(&stats))),
        Err(Failure { trouble: Trouble::NoDomain | Trouble::NotRunning, .. }) => Ok(None),
        Err(failure) => Err(failure.into()),
    }
}

fn parse_waits(stats: &str) -> DiskWaits {
    let sum = |names: [&str; 3]| {
        let rows = stats.lines().filter_map(|line| line.trim().split_once(' '));
        rows.filter(|(name, _)| names.contains(name)).filter_map(|(_, number)| number.parse::<u64>().ok()).sum()
    };
    DiskWaits {
        requests: sum(["rd_req", "wr_req", "flush_operations"]),
        nanos: sum(["rd_total_times", "wr_total_times", "flush_total_times"]),
    }
}

/// Returns the bytes written to each disk of `vm`, or `None` if it is not running here.
pub(in crate::libvirt) async fn disk_writes(virsh: &Virsh, vm: VmId) -> Result<Option<DiskWrites>, Refusal> {
    let age = blocking(move || Ok(qemu_processes(vm).iter().filter_map(|process| process.age()).max())).await?;
    let Some(age) = age else { return Ok(None) };
    let stats = virsh.run(ASK, &["domstats", "--block", &vm.to_string()]).await?;
    Ok(Some(DiskWrites { seconds: age.as_secs(), bytes: written_bytes(&stats) }))
}

fn written_bytes(stats: &str) -> BTreeMap<DiskTarget, u64> {
    let rows: BTreeMap<&str, &str> = stats.lines().filter_map(|line| line.trim().split_once('=')).collect();
    let disk = |(key, name): (&&str, &&str)| {
        let bytes = rows.get(format!("{}.wr.bytes", key.strip_suffix(".name")?).as_str())?;
        name.parse().ok().zip(bytes.parse().ok())
    };
    rows.iter().filter_map(disk).collect()
}
