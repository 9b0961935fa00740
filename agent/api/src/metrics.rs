//! Exports metrics in the Prometheus text format. The encoder is our own because the usual crate does not escape label
//! values.
//!
//! Every agent reports all VMs of its site, so no VM's series disappear when a host fails. VM names appear only in the
//! `_info` series.

use std::convert::Infallible;
use std::fmt::Display;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use landfall_proto::selftest::is_selftest;
use procfs_core::FromRead;
use procfs_core::process::Status;
use tokio::net::TcpListener;

use crate::shapes::cluster::ClusterStatus;
use crate::shapes::node::NodeState;
use crate::shapes::notice::{Channel, DeliveryStatus};
use crate::shapes::run::RunState;
use crate::shapes::site::{Readiness, SitePeer, SiteStatus, Verdict};
use crate::shapes::third_site::{HopRole, HopState, ReplicaSiteStatus, ReplicaVerdict, VmHops};
use crate::shapes::vm::{Health, VmRole, VmStatus};
use crate::shapes::{Operations, Utc};

/// Serves `/metrics`, and no other route, until the future is dropped.
pub async fn serve(listener: TcpListener, operations: Arc<dyn Operations>) -> Infallible {
    let router = Router::new().route("/metrics", axum::routing::get(handle_scrape)).with_state(operations);
    crate::server::tcp::serve(listener, router).await
}

pub(crate) async fn handle_scrape(State(operations): State<Arc<dyn Operations>>) -> Response {
    let mut text = MetricsWriter::default();
    text.write_family(
        "build_info",
        "The agent's version.",
        [(format_labels([("version", &env!("CARGO_PKG_VERSION"))]), 1.0)],
    );
    text.write_scalar("resident_memory_bytes", "The agent's resident memory.", resident_bytes());
    let cluster = operations.cluster_status().await.ok();
    let quorate = cluster.as_ref().is_some_and(|cluster| cluster.quorate);
    text.write_scalar("cluster_quorate", "Whether this host belongs to a site that has quorum.", Some(quorate.into()));
    if let Some(cluster) = cluster {
        text.write_cluster(&cluster, operations.as_ref()).await;
        if let Ok(site) = operations.site_overview().await {
            text.write_site(&site);
            text.write_readiness(&site.readiness);
        }
        if let Ok(deliveries) = operations.delivery_status().await {
            text.write_deliveries(&deliveries);
        }
        let mut vms = operations.vm_list().await.unwrap_or_default();
        // The VM of a self-test stops and moves on purpose, which must raise no alert.
        vms.retain(|vm| !is_selftest(vm.uuid));
        text.write_vms(&vms);
        let hops = operations.vm_hops().await.unwrap_or_default();
        if !hops.is_empty() {
            text.write_hops(&hops);
        }
    }
    ([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text.0).into_response()
}

/// A per-VM metric: its name, its help text, and a function that returns its value, if any.
type VmMetric = (&'static str, &'static str, fn(&VmStatus) -> Option<f64>);

const VM_METRICS: [VmMetric; 13] = [
    ("vm_health", "0 normal, 1 warning, 2 critical.", |vm| {
        [Health::Normal, Health::Warning, Health::Critical]
            .iter()
            .position(|health| *health == vm.health)
            .map(|rank| rank as f64)
    }),
    ("vm_copies", "Number of hosts that have an up-to-date copy of the replica.", |vm| Some(vm.in_sync.len() as f64)),
    ("vm_last_point_timestamp_seconds", "Time of the newest recovery point.", |vm| vm.last_point_at.map(unix_seconds)),
    ("vm_interval_seconds", "The replication interval.", |vm| vm.interval_seconds.map(f64::from)),
    ("vm_sent_bytes_total", "Bytes of disk content that were sent.", |vm| {
        (vm.wire_bytes > 0).then_some(vm.sent_bytes as f64)
    }),
    ("vm_wire_bytes_total", "Bytes sent over the link to transfer disk content.", |vm| {
        (vm.wire_bytes > 0).then_some(vm.wire_bytes as f64)
    }),
    ("vm_missed_cycles_total", "Replication intervals in which no cycle ran.", |vm| {
        Some(vm.totals?.missed_cycles as f64)
    }),
    ("vm_failed_cycles_total", "Failed replication attempts.", |vm| Some(vm.totals?.failures as f64)),
    ("vm_frozen_seconds_total", "Total time for which the guest was frozen.", |vm| {
        Some(vm.totals?.frozen_micros as f64 / 1e6)
    }),
    ("vm_pending_bytes", "Size of the change set that the replica host has not yet acknowledged.", |vm| {
        Some(vm.totals?.pending_bytes as f64)
    }),
    ("vm_tested_timestamp_seconds", "Time of the last test failover.", |vm| vm.last_tested_at.map(unix_seconds)),
    ("vm_proven_timestamp_seconds", "When the VM last booted in a drill.", |vm| vm.proven_at.map(unix_seconds)),
    ("vm_verified_timestamp_seconds", "When a recovery point was last read back and verified.", |vm| {
        vm.last_verified_at.map(unix_seconds)
    }),
];

/// A metric of a VM's second hop, in the form of a [`VmMetric`].
type HopMetric = (&'static str, &'static str, fn(&VmHops) -> Option<f64>);

const HOP_METRICS: [HopMetric; 5] = [
    ("vm_forwarding_active", "Whether the VM is forwarded to its third site.", |vm| {
        Some((vm.state == HopState::Active).into())
    }),
    ("vm_forwarding_lag_seconds", "How far the third site is behind the site that forwards.", |vm| {
        Some(vm.lag_seconds? as f64)
    }),
    ("vm_forwarding_failing", "Whether the site that forwards reports an error.", |vm| {
        Some(vm.forwarding_error.is_some().into())
    }),
    ("vm_outage_marked", "Whether the third site's newest points come from a failover.", |vm| Some(vm.marked.into())),
    ("vm_held_points", "Number of replaced recovery points that this third site holds.", |vm| {
        (vm.role == HopRole::Far).then_some(vm.holds.len() as f64)
    }),
];

#[derive(Default)]
struct MetricsWriter(String);

impl MetricsWriter {
    fn write_family(&mut self, name: &str, help: &str, samples: impl IntoIterator<Item = (String, f64)>) {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        self.0 += &format!("# HELP landfall_{name} {help}\n# TYPE landfall_{name} {kind}\n");
        self.0.extend(samples.into_iter().map(|(labels, value)| format!("landfall_{name}{labels} {value}\n")));
    }

    fn write_scalar(&mut self, name: &str, help: &str, value: Option<f64>) {
        self.write_family(name, help, value.map(|value| (String::new(), value)));
    }

    async fn write_cluster(&mut self, cluster: &ClusterStatus, operations: &dyn Operations) {
        let names = format_labels([("cluster", &cluster.cluster), ("cap", &cluster.cap), ("node", &cluster.node)]);
        self.write_family("cluster_info", "The names of this host and its site.", [(names, 1.0)]);
        let is_leader = cluster.owner.as_ref() == Some(&cluster.node);
        self.write_scalar("cluster_owner", "Whether this host is the site's leader.", Some(is_leader.into()));
        self.write_scalar(
            "cluster_tolerated_losses",
            "How many voting hosts can fail without loss of quorum.",
            Some(cluster.tolerates_losses.into()),
        );
        let expiry = operations.certificate_expiry().map(unix_seconds);
        self.write_scalar("certificate_expiry_timestamp_seconds", "When this host's certificate expires.", expiry);
        let (mut up_samples, mut free_space_samples) = (Vec::new(), Vec::new());
        for member in &cluster.members {
            up_samples.push((
                format_labels([("node", &member.node)]),
                matches!(member.state, NodeState::Up | NodeState::Drained).into(),
            ));
            for storage in operations.node_show(member.node.clone()).await.into_iter().flat_map(|node| node.storage) {
                free_space_samples.push((
                    format_labels([("node", &member.node), ("storage", &storage.name)]),
                    storage.free_bytes as f64,
                ));
            }
        }
        self.write_family("node_up", "Whether a member is up, or drained on purpose.", up_samples);
        self.write_family("storage_free_bytes", "Free space at a storage location.", free_space_samples);
        let peers = operations.peer_list().await.unwrap_or_default().into_iter();
        let peers = peers.map(|peer| (format_labels([("peer", &peer.cap)]), peer.silent_since.is_some().into()));
        self.write_family("peer_silent", "Whether all hosts of a paired site are unreachable.", peers);
    }

    fn write_site(&mut self, site: &SiteStatus) {
        let unprotected_count = site.unprotected.iter().filter(|vm| !vm.is_exempt).count();
        self.write_scalar(
            "vms_unprotected",
            "Number of VMs at this site without a replica, excluding exempt VMs.",
            Some(unprotected_count as f64),
        );
        let per_peer = |value: fn(&SitePeer) -> Option<f64>| {
            site.peers.iter().filter_map(move |peer| Some((format_labels([("peer", &peer.cap)]), value(peer)?)))
        };
        let failed_samples = per_peer(|peer| {
            let has_failed = peer.drill.as_ref().is_some_and(|drill| drill.state == RunState::Failed);
            (peer.received > 0).then(|| has_failed.into())
        });
        self.write_family("drill_failed", "Whether the last drill of a paired site's VMs failed.", failed_samples);
        let overdue_samples = per_peer(|peer| (peer.received > 0).then(|| peer.drill_overdue_since.is_some().into()));
        self.write_family("drill_overdue", "Whether a scheduled drill is overdue.", overdue_samples);
        let recovery_samples = per_peer(|peer| Some(peer.drill.as_ref()?.recovery_seconds? as f64));
        self.write_family(
            "drill_recovery_seconds",
            "How long the VMs took to become ready in the last drill.",
            recovery_samples,
        );
        let quota_samples = per_peer(|peer| Some(peer.quota.as_ref()?.quota_bytes as f64));
        self.write_family(
            "peer_quota_bytes",
            "The disk space that a primary site may use on each host.",
            quota_samples,
        );
        let used_samples = per_peer(|peer| Some(peer.quota.as_ref()?.used_bytes as f64));
        self.write_family(
            "peer_quota_used_bytes",
            "How much of its quota a primary site uses on the host that stores most of its data.",
            used_samples,
        );
    }

    fn write_readiness(&mut self, entries: &[Readiness]) {
        let verdicts = entries.iter().map(|entry| {
            let rank = [Verdict::Ready, Verdict::Unproven].iter().position(|verdict| *verdict == entry.verdict);
            (format_labels([("from", &entry.from), ("to", &entry.to)]), rank.unwrap_or(2) as f64)
        });
        self.write_family(
            "site_readiness",
            "Whether a site could take over: 0 ready, 1 unproven, 2 not ready.",
            verdicts,
        );
        let reasons = entries.iter().flat_map(|entry| {
            entry
                .reasons
                .iter()
                .map(|why| (format_labels([("from", &entry.from), ("to", &entry.to), ("reason", &why.code)]), 1.0))
        });
        self.write_family("site_readiness_reason", "Why a site is not ready.", reasons);
    }

    fn write_deliveries(&mut self, deliveries: &DeliveryStatus) {
        let samples = Channel::ALL.iter().map(|channel| {
            (format_labels([("channel", &channel.name())]), f64::from(deliveries.failing.contains(channel)))
        });
        self.write_family("delivery_failed", "Whether this host's last delivery on a channel failed.", samples);
    }

    fn write_vms(&mut self, vms: &[VmStatus]) {
        let replicated_vms = || vms.iter().filter_map(|vm| Some((vm, vm.connection_point.as_ref()?)));
        let names = replicated_vms().map(|(vm, peer)| {
            let role = if vm.role == VmRole::Primary { "primary" } else { "replica" };
            (format_labels([("uuid", &vm.uuid), ("vm", &vm.name), ("role", &role), ("peer", peer)]), 1.0)
        });
        self.write_family("vm_info", "The name and the role of a replicated VM.", names);
        for (name, help, value) in VM_METRICS {
            self.write_family(
                name,
                help,
                replicated_vms().filter_map(|(vm, _)| Some((format_labels([("uuid", &vm.uuid)]), value(vm)?))),
            );
        }
    }

    fn write_hops(&mut self, vms: &[VmHops]) {
        let per_site = |value: fn(&ReplicaSiteStatus) -> Option<f64>| {
            let replicas = vms.iter().flat_map(|vm| [(vm.uuid, &vm.near), (vm.uuid, &vm.far)]);
            replicas.filter_map(move |(uuid, replica)| {
                Some((format_labels([("uuid", &uuid), ("site", &replica.site)]), value(replica)?))
            })
        };
        let age_samples = per_site(|replica| Some(replica.age_seconds? as f64));
        self.write_family(
            "vm_replica_site_age_seconds",
            "Time since the newest point at one of a VM's two replica sites was captured.",
            age_samples,
        );
        let current_samples = per_site(|replica| Some((replica.verdict == ReplicaVerdict::Current).into()));
        self.write_family(
            "vm_replica_site_current",
            "Whether one of a VM's two replica sites answers and has a current point.",
            current_samples,
        );
        for (name, help, value) in HOP_METRICS {
            self.write_family(
                name,
                help,
                vms.iter().filter_map(|vm| Some((format_labels([("uuid", &vm.uuid)]), value(vm)?))),
            );
        }
    }
}

fn format_labels<const N: usize>(pairs: [(&str, &dyn Display); N]) -> String {
    let escape_value =
        |value: &dyn Display| value.to_string().replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
    format!("{{{}}}", pairs.map(|(name, value)| format!("{name}=\"{}\"", escape_value(value))).join(","))
}

fn unix_seconds(time: Utc) -> f64 {
    time.0.0 as f64 / 1e3
}

fn resident_bytes() -> Option<f64> {
    Some(Status::from_file("/proc/self/status").ok()?.vmrss? as f64 * 1024.0)
}
