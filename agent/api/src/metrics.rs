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
use tokio::net::TcpListener;

use crate::shapes::cluster::ClusterStatus;
use crate::shapes::node::NodeState;
use crate::shapes::readiness::{Readiness, Verdict};
use crate::shapes::run::RunState;
use crate::shapes::site::{SitePeer, SiteStatus};
use crate::shapes::vm::{Health, VmRole, VmStatus};
use crate::shapes::{Operations, Utc};

/// Serves `/metrics`, and no other route, until the future is dropped.
pub async fn serve(listener: TcpListener, operations: Arc<dyn Operations>) -> Infallible {
    let router = Router::new().route("/metrics", axum::routing::get(answer)).with_state(operations);
    crate::server::tcp::serve(listener, router).await
}

pub(crate) async fn answer(State(operations): State<Arc<dyn Operations>>) -> Response {
    let mut text = Text::default();
    text.family("build_info", "The agent's version.", [(labels([("version", &env!("CARGO_PKG_VERSION"))]), 1.0)]);
    text.one("resident_memory_bytes", "The agent's resident memory.", resident_bytes());
    let cluster = operations.cluster_status().await.ok();
    let quorate = cluster.as_ref().is_some_and(|cluster| cluster.quorate);
    text.one("cluster_quorate", "Whether this host belongs to a site that has quorum.", Some(quorate.into()));
    if let Some(cluster) = cluster {
        text.cluster(&cluster, operations.as_ref()).await;
        if let Ok(site) = async { operations.site()?.site_overview().await }.await {
            text.site(&site.status);
            text.readiness(&site.readiness);
        }
        text.vms(&operations.vm_list().await.unwrap_or_default());
    }
    ([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text.0).into_response()
}

/// A per-VM metric: its name, its help text, and a function that returns its value, if any.
type OfVm = (&'static str, &'static str, fn(&VmStatus) -> Option<f64>);

const OF_VMS: [OfVm; 13] = [
    ("vm_health", "0 normal, 1 warning, 2 critical.", |vm| {
        [Health::Normal, Health::Warning, Health::Critical].iter().position(|one| *one == vm.health).map(|at| at as f64)
    }),
    ("vm_copies", "Number of hosts that have an up-to-date copy of the replica.", |vm| Some(vm.in_sync.len() as f64)),
    ("vm_last_point_timestamp_seconds", "Time of the newest recovery point.", |vm| vm.last_point_at.map(seconds)),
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
    ("vm_tested_timestamp_seconds", "Time of the last test failover.", |vm| vm.last_tested_at.map(seconds)),
    ("vm_proven_timestamp_seconds", "When the VM last booted in a drill.", |vm| vm.proven_at.map(seconds)),
    ("vm_verified_timestamp_seconds", "When a recovery point was last read back and verified.", |vm| {
        vm.last_verified_at.map(seconds)
    }),
];

#[derive(Default)]
struct Text(String);

impl Text {
    fn family(&mut self, name: &str, help: &str, samples: impl IntoIterator<Item = (String, f64)>) {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        self.0 += &format!("# HELP landfall_{name} {help}\n# TYPE landfall_{name} {kind}\n");
        self.0.extend(samples.into_iter().map(|(labels, value)| format!("landfall_{name}{labels} {value}\n")));
    }

    fn one(&mut self, name: &str, help: &str, value: Option<f64>) {
        self.family(name, help, value.map(|value| (String::new(), value)));
    }

    async fn cluster(&mut self, cluster: &ClusterStatus, operations: &dyn Operations) {
        let names = labels([("cluster", &cluster.cluster), ("cap", &cluster.cap), ("node", &cluster.node)]);
        self.family("cluster_info", "The names of this host and its site.", [(names, 1.0)]);
        let owns = cluster.owner.as_ref() == Some(&cluster.node);
        self.one("cluster_owner", "Whether this host is the site's leader.", Some(owns.into()));
        self.one(
            "cluster_tolerated_losses",
            "How many voting hosts can fail without loss of quorum.",
            Some(cluster.tolerates_losses.into()),
        );
        let expiry = operations.certificate_expiry().map(seconds);
        self.one("certificate_expiry_timestamp_seconds", "When this host's certificate expires.", expiry);
        let (mut up, mut free) = (Vec::new(), Vec::new());
        for member in &cluster.members {
            up.push((
                labels([("node", &member.node)]),
                matches!(member.state, NodeState::Up | NodeState::Drained).into(),
            ));
            for room in operations.node_show(member.node.clone()).await.into_iter().flat_map(|node| node.storage) {
                free.push((labels([("node", &member.node), ("storage", &room.name)]), room.free_bytes as f64));
            }
        }
        self.family("node_up", "Whether a member is up, or drained on purpose.", up);
        self.family("storage_free_bytes", "Free space at a storage location.", free);
        let peers = operations.peer_list().await.unwrap_or_default().into_iter();
        let peers = peers.map(|peer| (labels([("peer", &peer.cap)]), peer.silent_since.is_some().into()));
        self.family("peer_silent", "Whether all hosts of a paired site are unreachable.", peers);
    }

    fn site(&mut self, site: &SiteStatus) {
        let unprotected = site.unprotected.iter().filter(|vm| !vm.is_exempt).count();
        self.one(
            "vms_unprotected",
            "Number of VMs at this site without a replica, excluding exempt VMs.",
            Some(unprotected as f64),
        );
        let each = |value: fn(&SitePeer) -> Option<f64>| {
            site.peers.iter().filter_map(move |peer| Some((labels([("peer", &peer.cap)]), value(peer)?)))
        };
        let failed = each(|peer| {
            let failed = peer.drill.as_ref().is_some_and(|drill| drill.state == RunState::Failed);
            (peer.received > 0).then(|| failed.into())
        });
        self.family("drill_failed", "Whether the last drill of a paired site's VMs failed.", failed);
        let overdue = each(|peer| (peer.received > 0).then(|| peer.drill_overdue_since.is_some().into()));
        self.family("drill_overdue", "Whether a scheduled drill is overdue.", overdue);
        let recovery = each(|peer| Some(peer.drill.as_ref()?.recovery_seconds? as f64));
        self.family("drill_recovery_seconds", "How long the VMs took to become ready in the last drill.", recovery);
    }

    fn readiness(&mut self, all: &[Readiness]) {
        let verdicts = all.iter().map(|one| {
            let rank = [Verdict::Ready, Verdict::Unproven].iter().position(|verdict| *verdict == one.verdict);
            (labels([("from", &one.from), ("to", &one.to)]), rank.unwrap_or(2) as f64)
        });
        self.family("site_readiness", "Whether a site could take over: 0 ready, 1 unproven, 2 not ready.", verdicts);
        let reasons = all.iter().flat_map(|one| {
            one.reasons.iter().map(|why| (labels([("from", &one.from), ("to", &one.to), ("reason", &why.code)]), 1.0))
        });
        self.family("site_readiness_reason", "Why a site is not ready.", reasons);
    }

    fn vms(&mut self, vms: &[VmStatus]) {
        let replicated = || vms.iter().filter_map(|vm| Some((vm, vm.connection_point.as_ref()?)));
        let names = replicated().map(|(vm, peer)| {
            let role = if vm.role == VmRole::Primary { "primary" } else { "replica" };
            (labels([("uuid", &vm.uuid), ("vm", &vm.name), ("role", &role), ("peer", peer)]), 1.0)
        });
        self.family("vm_info", "The name and the role of a replicated VM.", names);
        for (name, help, value) in OF_VMS {
            self.family(
                name,
                help,
                replicated().filter_map(|(vm, _)| Some((labels([("uuid", &vm.uuid)]), value(vm)?))),
            );
        }
    }
}

fn labels<const N: usize>(pairs: [(&str, &dyn Display); N]) -> String {
    let escaped =
        |value: &dyn Display| value.to_string().replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
    format!("{{{}}}", pairs.map(|(name, value)| format!("{name}=\"{}\"", escaped(value))).join(","))
}

fn seconds(time: Utc) -> f64 {
    time.0.0 as f64 / 1e3
}

fn resident_bytes() -> Option<f64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    Some(status.split_once("VmRSS:")?.1.split_whitespace().next()?.parse::<f64>().ok()? * 1024.0)
}
