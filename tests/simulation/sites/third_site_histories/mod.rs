//! Histories of VMs with a third site (R25). Near is the site `Away`, and Far is `Third`.
//!
//! | Module | Subject |
//! |---|---|
//! | `oracles` | What must hold at all times, in addition to the ledger's rules |
//! | `remedies` | The operator who ends each history with one version at Home, and both hops current |
//! | `losses` | Each subset of the sites, lost in each phase |
//! | `random` | Random commands and faults, and sites that lose their state |
//! | `isolation` | What a dead, slow or wrongly operated Far cannot do to the other sites |

mod isolation;
mod losses;
mod oracles;
mod random;
mod remedies;

use std::path::PathBuf;
use std::time::Duration;

use landfall_kit::ledger::{Content, Disks};
use landfall_replica::folder::PointEntry;
pub use oracles::ThirdSiteWatch;

use super::History;
use super::invariants::{points_in, read_point};
use super::stories::A_WHILE;
use super::world::{INTERVAL, SITES, SiteShape, cap};
use crate::world::config;

const HOME: usize = 0;
const NEAR: usize = 1;
const FAR: usize = 2;
/// How long a site may take to become current after a fault or a change of roles, which may need a resync.
const CATCH_UP: Duration = A_WHILE.saturating_mul(4);

/// Creates three paired sites with these numbers of `hosts`.
fn paired_sites(seed: u64, hosts: [usize; 3]) -> History {
    let shapes = hosts.map(|hosts| SiteShape { hosts, shares_storage: false });
    History::new(seed, &shapes, vec![[HOME, NEAR], [NEAR, FAR], [HOME, FAR]])
}

/// Returns the writes in `old` that `new` lacks. Ignores detached disks, and follows renamed ones by their serial.
fn writes_lacking(old: &Disks, new: &Disks) -> Content {
    let lacking = |(name, content): (&String, &Content)| {
        let (_, kept) = new.iter().find(|(other, _)| other.split('@').next() == name.split('@').next())?;
        Some(content - kept)
    };
    old.iter().filter_map(lacking).flatten().collect()
}

impl History {
    /// Starts the oracles, and gives the VMs their third site.
    async fn begin_forwarding(&mut self) {
        self.watch.third_site = Some(ThirdSiteWatch::start(self));
        self.expect(HOME, &format!("site protect --to {} --extend-to {} --yes", cap(NEAR), cap(FAR)), 0).await;
    }

    /// Returns the folder of the replica of `vm` at `site`, and its points.
    fn replica_folder_at(&self, vm: usize, site: usize) -> Option<(PathBuf, Vec<PointEntry>)> {
        let state = self.world.state(site)?;
        let replica_host = &state.cluster.members.get(&state.vm(self.id(vm)).replica()?.host)?.node;
        let host = self.world.nodes.iter().position(|node| node.name == replica_host.as_str())?;
        let folder = self.hypervisors().hosts[host].storage().join(self.id(vm).to_string());
        let points = points_in(&folder);
        Some((folder, points))
    }

    /// Returns the host that runs `vm` at `site`, and a number that changes with each start.
    fn instance_at(&self, vm: usize, site: usize) -> Option<(usize, u64)> {
        let (all, id) = (self.hypervisors(), self.id(vm));
        let host = all.running(id).into_iter().find(|host| all.hosts[*host].site == site)?;
        Some((host, all.hosts[host].domains[&id].run))
    }

    /// Returns the present content of each VM. All must be running at `site`.
    fn contents_running_at(&self, site: usize) -> Vec<Disks> {
        let content = |vm| {
            let (host, _) =
                self.instance_at(vm, site).unwrap_or_else(|| panic!("{} is off at {}", self.name(vm), SITES[site]));
            self.hypervisors().ledger.disks_on(vm, host).clone()
        };
        self.vms().map(content).collect()
    }

    /// Returns true if, within `limit`, the newest points at `to` have all that the VMs at `from` have written so far.
    async fn catches_up(&mut self, from: usize, to: usize, limit: Duration) -> bool {
        let written = self.contents_running_at(from);
        let has_all = |history: &Self, vm: usize| {
            let (folder, points) = history.replica_folder_at(vm, to)?;
            let disks = read_point(&folder, points.last()?).ok()?;
            Some(disks.keys().eq(written[vm].keys()) && writes_lacking(&written[vm], &disks).is_empty())
        };
        self.wait_until(limit, |history| history.vms().all(|vm| has_all(history, vm) == Some(true))).await
    }

    async fn expect_catch_up(&mut self, from: usize, to: usize) {
        assert!(self.catches_up(from, to, CATCH_UP).await, "{} does not get the writes of {}", SITES[to], SITES[from]);
    }

    /// Checks that each write reaches Near with the next point, for several intervals. The margin covers the transfer
    /// and the polling.
    async fn expect_punctual_first_hop(&mut self) {
        for _ in 0..3 {
            let is_punctual = self.catches_up(HOME, NEAR, INTERVAL + Duration::from_secs(4)).await;
            assert!(is_punctual, "the first hop is delayed");
            self.pass(INTERVAL / 3).await;
        }
    }

    fn narrow_second_hop(&self, bytes_a_second: u32) {
        self.record(&format!("the second hop carries {bytes_a_second} bytes a second"));
        for far in self.world.nodes.iter().filter(|node| node.site == FAR) {
            let port = config(&far.name, far.address).data_listen.port();
            for near in self.world.nodes.iter().filter(|node| node.site == NEAR) {
                self.world.net.narrow(near.address, (far.address, port).into(), bytes_a_second);
            }
        }
    }
}
