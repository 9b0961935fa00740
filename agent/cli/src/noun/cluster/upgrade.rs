//! `landfall cluster upgrade --check`: prints the upgrade order and whether this host can safely restart now.

use landfall_api::shapes::cluster::{ClusterStatus, MemberStatus};
use landfall_api::shapes::doctor::Level;
use landfall_api::shapes::node::{MemberRole, NodeState};
use landfall_api::shapes::vm::{ReplicationState, VmRole, VmStatus};
use serde::Serialize;

use crate::codes;
use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::table::{Facts, Table, ToText, json_name, or_dash};

#[derive(Serialize)]
struct UpgradeAdvice {
    /// The version of this program.
    program: &'static str,
    /// The hosts in upgrade order: witnesses first, the leader last.
    order: Vec<MemberStatus>,
    /// The results of the checks, most severe first.
    remarks: Vec<Remark>,
}

#[derive(Serialize, PartialEq, Eq)]
struct Remark {
    level: Level,
    message: String,
}

pub(super) async fn check(session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let (cluster, vms): (ClusterStatus, Vec<VmStatus>) =
        tokio::try_join!(session.fetch("/v1/cluster"), session.fetch("/v1/vms"))?;
    let mut remarks = vec![check_quorum(&cluster)];
    remarks.extend(vms.iter().filter_map(|vm| check_vm(&cluster, vm)));
    let replica_sites =
        vms.iter().filter(|vm| vm.role == VmRole::Primary).filter_map(|vm| vm.connection_point.as_ref());
    for cap in replica_sites.collect::<std::collections::BTreeSet<_>>() {
        remarks.push(Remark {
            level: Level::Ok,
            message: format!("{cap} stores this site's replicas; upgrade that site first if you can"),
        });
    }
    remarks.sort_by_key(|remark| std::cmp::Reverse(remark.level));
    let code = match remarks[0].level {
        Level::Ok => 0,
        Level::Warning => 1,
        Level::Critical => 3,
    };
    let mut order = cluster.members;
    order.sort_by_key(|member| (member.role != MemberRole::Witness, cluster.owner.as_ref() == Some(&member.node)));
    session.print_value(&UpgradeAdvice { program: env!("CARGO_PKG_VERSION"), order, remarks })?;
    Err(EarlyExit::Exit(code))
}

fn is_up(member: &MemberStatus) -> bool {
    matches!(member.state, NodeState::Up | NodeState::Drained)
}

fn check_quorum(cluster: &ClusterStatus) -> Remark {
    let (this_node, voters) =
        (&cluster.node, || cluster.members.iter().filter(|member| member.role != MemberRole::Learner));
    let keeps_majority =
        2 * voters().filter(|voter| is_up(voter) && voter.node != *this_node).count() > voters().count();
    let (level, message) = match (cluster.members.iter().find(|member| !is_up(member)), keeps_majority) {
        (Some(down_host), false) => (
            Level::Critical,
            format!(
                "{} is unreachable, so restarting {this_node} would break quorum; bring that host back first",
                down_host.node
            ),
        ),
        (Some(down_host), true) => (
            Level::Warning,
            format!("{} is unreachable; wait until that host is back before you upgrade", down_host.node),
        ),
        (None, true) => {
            (Level::Ok, format!("all hosts are reachable, and the site keeps quorum while {this_node} restarts"))
        }
        // Not a warning, because waiting would not help.
        (None, false) => (
            Level::Ok,
            format!(
                "all hosts are reachable; with fewer than three voters, the site has no leader while {this_node} restarts"
            ),
        ),
    };
    Remark { level, message }
}

fn check_vm(cluster: &ClusterStatus, vm: &VmStatus) -> Option<Remark> {
    use ReplicationState::{
        FailedOverWaitingCompletion, InitialReplication, Moving, PreparedForFailover, Resynchronizing, Seeding,
    };
    let lacks_copy = vm.has_problem(codes::COPIES_MISSING);
    let (level, problem) = match vm.state {
        _ if lacks_copy && vm.in_sync.iter().eq([&cluster.node]) => {
            (Level::Critical, "the only copy of the replica is on this host; wait until the second copy is complete")
        }
        _ if lacks_copy => {
            (Level::Warning, "the replica's second copy is not complete; wait for it before you upgrade")
        }
        InitialReplication | Seeding | Moving | Resynchronizing => (
            Level::Warning,
            "the VM is being copied or resynced; wait, or its disks must be read again after a restart",
        ),
        PreparedForFailover | FailedOverWaitingCompletion => {
            (Level::Warning, "the VM's failover is not finished; complete or cancel it before you upgrade")
        }
        _ => return None,
    };
    Some(Remark { level, message: format!("{}: {problem}", vm.name) })
}

impl ToText for UpgradeAdvice {
    fn text(&self, style: &Style) -> String {
        let mut table = Table::new(["ORDER", "NODE", "ROLE", "STATE", "VERSION", "LEVEL"]);
        for (member, number) in self.order.iter().zip(1_u32..) {
            table.row([
                number.to_string(),
                member.node.to_string(),
                json_name(&member.role),
                json_name(&member.state),
                or_dash(member.version.as_ref()),
                or_dash(member.level),
            ]);
        }
        let facts = Facts::default().fact("program", self.program);
        let facts =
            self.remarks.iter().fold(facts, |facts, remark| facts.fact(&json_name(&remark.level), &remark.message));
        format!("{}\n{}", table.text(style), facts.text(style))
    }
}
