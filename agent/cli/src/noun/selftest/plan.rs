//! Everything that a self-test checks and decides before it creates anything.

use landfall_api::client::route;
use landfall_api::shapes::cluster::ClusterStatus;
use landfall_api::shapes::peer::PeerLevel;
use landfall_api::shapes::run::RunState;
use landfall_api::shapes::site::SiteStatus;
use landfall_proto::id::Fqdn;
use landfall_proto::level::Level;
use landfall_proto::{Class, Refusal};

use super::domain::{Hardware, first_disk};
use super::host::Host;
use super::record::Record;
use super::volume::Storage;
use super::waiting::Deadline;
use crate::codes;
use crate::table::joined;

/// A self-test that can start.
#[derive(Debug)]
pub(super) struct Plan {
    pub record: Record,
    pub storage: Storage,
    pub hardware: Hardware,
    pub site: ClusterStatus,
    pub peer: Fqdn,
    pub peer_level: Level,
    /// The output of `virsh version --daemon`.
    pub versions: String,
    /// The security module with which libvirt confines QEMU.
    pub security_module: Option<String>,
}

impl Plan {
    pub(super) async fn new(
        host: &Host,
        to: Option<Fqdn>,
        like: Option<&str>,
        pool: Option<&str>,
        deadline: Deadline,
    ) -> Result<Self, Refusal> {
        let site: ClusterStatus = host.get("/v1/cluster").await?;
        if site.node != host.name {
            let message = format!("the configuration file is that of {}, but the agent is {}", host.name, site.node);
            return Err(Refusal::new(Class::Usage, codes::INVALID_VALUE, message)
                .field("config")
                .remedy("specify this agent's configuration file with --config"));
        }
        let status: SiteStatus = host.get("/v1/site").await?;
        require_idle(&status)?;
        let peer = to.map_or_else(|| only_peer(&status), Ok)?;
        let PeerLevel { level: peer_level, .. } = host.get(&route(&["peers", peer.as_str(), "level"])).await?;

        let capabilities = host.virsh_xml(&["capabilities"], deadline).await?;
        let unknown_vm = |error: Refusal| error.field("like").remedy("run `virsh list --all` to see this host's VMs");
        let model = match like {
            Some(vm) => {
                Some(host.virsh_xml(&["dumpxml", "--inactive", "--domain", vm], deadline).await.map_err(unknown_vm)?)
            }
            None => None,
        };
        let architectures = capabilities.all("guest/arch");
        let mut x86 = architectures.iter().filter(|architecture| architecture.is("name", &["x86_64"]));
        let has_kvm = x86.any(|x86| x86.all("domain").iter().any(|domain| domain.is("type", &["kvm"])));
        let storage = Storage::choose(host, pool, model.as_ref().and_then(first_disk), deadline).await?;
        let mut modules = capabilities.all("host/secmodel/model").into_iter().map(|model| model.text.clone());
        let security_module = modules.find(|module| !["dac", "none"].contains(&module.as_str()));
        Ok(Self {
            record: Record { number: uuid::Uuid::new_v4().as_fields().0, place: storage.place.clone() },
            storage,
            hardware: model.as_ref().map_or_else(|| Hardware::standard(has_kvm), Hardware::like),
            site,
            peer,
            peer_level,
            versions: host.virsh(&["version", "--daemon"], deadline).await?,
            security_module,
        })
    }
}

fn require_idle(status: &SiteStatus) -> Result<(), Refusal> {
    let mut runs = status.peers.iter().filter_map(|peer| peer.run.as_ref());
    let Some(run) = runs.find(|run| run.state == RunState::Running) else { return Ok(()) };
    let message = format!("the self-test does not start while another operation is in progress: {}", run.summary);
    Err(Refusal::new(Class::Refused, codes::SELFTEST_SITE_BUSY, message)
        .remedy("repeat the command when `landfall site status` shows that it has ended"))
}

fn only_peer(status: &SiteStatus) -> Result<Fqdn, Refusal> {
    let caps: Vec<&Fqdn> = status.peers.iter().map(|peer| &peer.cap).collect();
    match caps[..] {
        [only] => Ok(only.clone()),
        [] => Err(Refusal::new(Class::NotFound, codes::UNKNOWN_PEER, "no site is paired with this one")
            .remedy("run `landfall peer invite --authorize` at the other site, and `landfall peer accept` here")),
        _ => Err(Refusal::new(Class::Usage, codes::USAGE, "several sites are paired with this one")
            .field("to")
            .remedy(format!("choose one with --to: {}", joined(&caps)))),
    }
}

#[cfg(test)]
mod tests {}
