//! Formats VM lists and details as text. The short form for terminals is in `brief`.

use super::brief::{self, health_label, unreported_error};
use crate::peer_name::add_site_column;
use crate::style::Style;
use crate::table::{Facts, Table, ToText, joined, json_name, or_dash, printable};
use landfall_api::shapes::doctor::Level;
use landfall_api::shapes::failover;
use landfall_api::shapes::vm::{
    DiskReading, DiskStatus, FreezeStatus, PointMark, ReplicationStatistics, VmDetail, VmDisabled, VmLocation, VmPower,
    VmStatus,
};
use landfall_proto::display::{format_duration, format_size};

/// Returns `age`, the formatted age of the newest point of `vm`, or why there is none.
fn age_text(vm: &VmStatus, age: Option<String>) -> String {
    or_dash(age.or(vm.age_unknown.then(|| "unknown".to_owned())))
}

impl ToText for VmDisabled {
    fn text(&self, _: &Style) -> String {
        let uuid = self.uuid;
        let summary = format!("Replication of {} ({uuid}) has ended.\n", printable(&self.name));
        let removal = format!(
            "The replica's files were not deleted. Run `landfall storage list` to find them, and `landfall storage \
             remove {uuid}` on each replica host to delete them.\n"
        );
        let Some(why) = &self.replica_left else { return summary + &removal };
        let advice = match self.ends_by_itself {
            true => "That site ends replication automatically when it reconnects. To do so now, run at that site",
            false => "To end replication there too, run at that site",
        };
        // Use standard output, so that a script's log also shows that the other site still has the replica.
        summary
            + &format!(
                "The replica site still has the replica: {}. {advice}: landfall vm disable {uuid}\n",
                printable(why)
            )
    }
}

impl ToText for VmLocation {
    fn text(&self, style: &Style) -> String {
        Facts::default()
            .fact("uuid", self.uuid)
            .fact("node", &self.node)
            .fact("address", self.address)
            .fact("epoch", self.epoch)
            .text(style)
    }
}

impl ToText for Vec<VmStatus> {
    fn text(&self, style: &Style) -> String {
        let mut table = Table::new([
            "NAME", "ROLE", "STATE", "HEALTH", "PRIMARY", "REPLICA", "IN SYNC", "LAG", "RPO", "UUID", "PROVEN",
        ]);
        for vm in self {
            let is_blank = style.is_brief() && !brief::has_health(vm);
            table.row([
                vm.name.clone(),
                json_name(&vm.role),
                if style.is_brief() { brief::state_label(vm) } else { json_name(&vm.state) },
                if is_blank { "-".to_owned() } else { health_label(vm) },
                or_dash(vm.primary_host.as_ref()),
                or_dash(vm.replica_host.as_ref()),
                joined(&vm.in_sync),
                age_text(vm, vm.lag_seconds.map(format_duration)),
                age_text(vm, vm.recoverable_rpo_seconds.map(format_duration)),
                vm.uuid.to_string(),
                or_dash(vm.proven_at.map(|at| format!("{:.10}", at.to_string()))),
            ]);
        }
        // Omit the PROVEN column unless a drill has run, so that existing scripts see the columns they expect.
        if self.iter().all(|vm| vm.proven_at.is_none()) {
            table.drop_last_column();
        }
        add_site_column(&mut table, &self.iter().map(|vm| vm.site_name.as_ref()).collect::<Vec<_>>());
        // Add remarks only on a terminal, so that scripts get nothing but rows.
        let remarks = self.iter().filter(|_| style.zone.is_some()).filter_map(|vm| {
            let worst_reason = vm.health_details.first().filter(|reason| reason.level > Level::Ok);
            let reason = worst_reason.map(|reason| reason.message.clone());
            let progress = brief::zero_hash_progress(vm).or_else(|| brief::copy_progress(vm, true));
            let remark = progress.or(reason).or_else(|| brief::wait_reason(vm.next.as_ref()))?;
            let remedy = worst_reason
                .and_then(|reason| reason.known_remedy())
                .map(|remedy| style.paragraph("  ", &printable(remedy)));
            let site = vm.site_name.as_ref().map(|site| format!("{site}/")).unwrap_or_default();
            Some(format!(
                "\n{}{}",
                style.paragraph("", &printable(&format!("{site}{}: {remark}", vm.name))),
                remedy.unwrap_or_default()
            ))
        });
        table.text(style) + &remarks.collect::<String>()
    }
}

impl ToText for Vec<VmPower> {
    fn text(&self, style: &Style) -> String {
        let mut table = Table::new(["NAME", "NODE", "VM"]);
        self.iter().for_each(|vm| table.row([vm.name.clone(), vm.node.to_string(), json_name(&vm.vm_state)]));
        table.text(style)
    }
}

fn format_disk(disk: &DiskStatus) -> String {
    let path = disk.path.as_ref().map_or_else(String::new, |path| format!(" {}", path.display()));
    let node = disk.node.as_ref().map_or_else(String::new, |node| format!(" on {node}"));
    format!("{} {}{path}{node}", disk.target, format_size(disk.bytes))
}

fn format_disk_reads(disk: &DiskReading) -> String {
    let tracking = if disk.tracked { "its writes are tracked" } else { "its writes are not tracked" };
    format!("{} of {}: {tracking}", format_size(disk.read_bytes), disk.target)
}

fn format_freeze(freeze: &FreezeStatus) -> String {
    match &freeze.failure {
        None => format!("{} for {} ms", freeze.at, freeze.micros.div_ceil(1000)),
        Some(why) => format!("{} failed: {why}", freeze.at),
    }
}

fn format_point(mark: PointMark) -> String {
    format!("{} of {}", mark.point, mark.taken_at)
}

fn format_statistics(stats: &ReplicationStatistics) -> [String; 4] {
    let average = |value: Option<u64>| value.unwrap_or_default();
    [
        format!("{} until {}", stats.since, stats.until),
        format!(
            "{} cycles, {} missed, {} failures, {} of them network failures",
            stats.cycles, stats.missed, stats.failures, stats.network_failures
        ),
        format!(
            "sent {}, at most {}, on average {}",
            format_size(stats.sent_bytes),
            format_size(stats.sent_bytes_max),
            format_size(average(stats.sent_bytes_average))
        ),
        format!("latency at most {} ms, on average {} ms", stats.latency_max_ms, average(stats.latency_average_ms)),
    ]
}

/// Adds each health reason with its remedy or, failing that, the first command to try.
fn with_health_reasons(mut facts: Facts, vm: &VmStatus) -> Facts {
    for reason in &vm.health_details {
        facts = match reason.known_remedy() {
            Some(remedy) => facts.fact("reason", &reason.message).fact("remedy", remedy),
            None => facts.fact("reason", format!("{}: {}", reason.message, reason.command)),
        };
    }
    facts
}

fn status_facts(vm: &VmStatus, style: &Style) -> Facts {
    let facts = Facts::default()
        .fact("name", &vm.name)
        .fact("uuid", vm.uuid)
        .fact("role", json_name(&vm.role))
        .fact("state", json_name(&vm.state))
        .fact("health", health_label(vm));
    with_health_reasons(facts, vm)
        .each("progress", brief::copy_progress(vm, style.is_terminal()))
        .fact("connection point", or_dash(vm.connection_point.as_ref()))
        .fact("primary host", or_dash(vm.primary_host.as_ref()))
        .fact("replica cluster", or_dash(vm.replica_cluster.as_ref()))
        .fact("replica host", or_dash(vm.replica_host.as_ref()))
        .fact("in sync", joined(&vm.in_sync))
        .fact("epoch", or_dash(vm.epoch))
        .fact("last point", or_dash(vm.last_point_at))
        .fact("consistency", or_dash(vm.consistency.map(|consistency| json_name(&consistency))))
        .fact("lag", age_text(vm, vm.lag_seconds.map(format_duration)))
        .fact(
            "recoverable rpo",
            age_text(vm, vm.recoverable_rpo_seconds.map(|age| failover::text(age, vm.loss_if_died, format_duration))),
        )
        .each("boot order", vm.order)
        .each("ready at port", vm.port)
        .each("proven", vm.proven_at)
        .each("oldest byte read", vm.read_back_at)
        .fact("sent", format_size(vm.sent_bytes))
        .fact("on the wire", format_size(vm.wire_bytes))
}

impl ToText for VmDetail {
    fn text(&self, style: &Style) -> String {
        if style.is_brief() {
            return brief::facts(self).text(style);
        }
        let interval = self.frequency_seconds.map(|frequency| format_duration(u32::from(frequency).into()));
        let freeze_time = self.frozen_micros.map(|micros| format!("{}.{:03} ms", micros / 1000, micros % 1000));
        status_facts(&self.status, style)
            .fact("vm", or_dash(self.vm_state.map(|state| json_name(&state))))
            .fact("frequency", or_dash(interval))
            .each("testing interval", self.testing_interval_ms.map(|interval| format!("{interval} ms")))
            .fact("recovery points", or_dash(self.recovery_points))
            .fact("storage", or_dash(self.storage.as_ref()))
            .fact("trust group", or_dash(self.trust_group.as_ref()))
            .fact("sender epoch", or_dash(self.sender_epoch))
            .each("disk", self.disks.iter().map(format_disk))
            .each("replica's files", &self.replica_folders)
            .each("note", &self.notes)
            .each("stale disk", self.stale_images.iter().map(|image| format!("{image}: no longer in use")))
            .each("files unknown at", &self.silent_nodes)
            .each(
                "adapter",
                self.adapters
                    .iter()
                    .map(|adapter| format!("{} {} {}", adapter.name, json_name(&adapter.kind), adapter.mac)),
            )
            .fact("activity", or_dash(self.activity.as_ref()))
            .fact("frozen by", or_dash(self.freeze.as_ref()))
            .fact("frozen for", or_dash(freeze_time))
            .fact("changes from", or_dash(self.source.as_ref()))
            .each("compared", self.compared.iter().map(|compared| format!("{}: {}", compared.at, compared.message)))
            .each("last cycle read", self.reading.iter().flat_map(|reading| &reading.disks).map(format_disk_reads))
            .each(
                "read whole",
                self.reading
                    .iter()
                    .flat_map(|reading| &reading.read_whole)
                    .map(|whole| format!("{}: {}", whole.at, whole.message)),
            )
            .each("guest frozen", self.reading.iter().flat_map(|reading| &reading.guest_freezes).map(format_freeze))
            .each("last test failover", self.tested_at)
            .each("paused since", self.paused_since)
            .each("initial copy starts", self.starts_at)
            .each("limit", self.bandwidth_limit.iter().map(|limit| format!("{limit} Mbit/s")))
            .each(
                "limited now to",
                self.limited_to_kbit.map(|kbit| format!("{}.{:03} Mbit/s", kbit / 1000, kbit % 1000)),
            )
            .each("excluded disk", &self.excluded_disks)
            .each("sent point", self.sent_point.map(format_point))
            .each("durable point", self.durable_point.map(format_point))
            .each("verified point", self.verified_point.map(format_point))
            .each("pending", self.pending_bytes.map(format_size))
            .each("holder reached", self.route.map(|route| route.phrase()))
            .each("clock skew", self.clock_skew_ms.map(|skew| format!("{skew} ms")))
            .each("statistics", self.statistics.iter().flat_map(format_statistics))
            .fact("missed cycles", or_dash(self.missed_cycles))
            .each("fault", unreported_error(self))
            .each("moving to", &self.moving_to)
            .each("copies wanted", self.copies_wanted)
            .each("copying to", &self.copying_to)
            .each("rival", &self.rivals)
            .each("passed over", self.passed_over.iter().map(|passed| format!("{}: {}", passed.node, passed.reason)))
            .text(style)
    }
}
