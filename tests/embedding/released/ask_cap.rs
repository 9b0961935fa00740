//! Asks a cluster's CAP as a primary would: pairs a throw-away standalone server with it, then probes; with `place` it also
//! has a replica placed, and gives it up again.
//!
//! ```sh
//! landfall authorization add asker.example.org           # at the cluster to be asked; only for `place`
//! landfall peer invite                                   # there, too; prints a code
//! cargo run --example ask_cap -- CODE [place] [ADDRESS]
//! ```
//!
//! ADDRESS is this machine's, as the cluster's nodes reach it; without one, only a cluster on this very machine can be asked.
//! The answer to the probe says whether this server may replicate there, and if not, what would allow it. Afterwards
//! `landfall peer remove asker.example.org` forgets it.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use landfall_agent::config::NodeConfig;
use landfall_agent::surface::Operations;
use landfall_agent::surface::cluster::ClusterInit;
use landfall_agent::surface::peer::PeerAccept;
use landfall_agent::{Agent, Seams};
use landfall_proto::client::{BrokerClient, ReplicaRequest};
use landfall_proto::id::VmId;
use landfall_proto::model::{DiskSpec, Frequency, VmSpec};

/// How long the CAP may take: an owner's death and its successor's claim fit.
const DEADLINE: Duration = Duration::from_secs(15);

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let code = std::env::args().nth(1).ok_or("give the code that `landfall peer invite` printed")?;
    let own = std::env::args().skip(2).find_map(|word| word.parse().ok()).unwrap_or(IpAddr::from([127, 0, 0, 1]));
    let folder = std::env::temp_dir().join(format!("landfall-asker-{}", std::process::id()));
    std::fs::create_dir_all(&folder)?;
    let text = format!(
        "node = \"asker\"\nfqdn = \"asker.example.org\"\ndata_dir = \"{0}/data\"\nsocket = \"{0}/sock\"\n\
         listen = \"{1}\"\ndata_listen = \"{2}\"\n\
         [vm_service]\nkind = \"directory\"\npath = \"{0}/vms\"\n[[storage]]\nname = \"default\"\npath = \"{0}/replicas\"\n",
        folder.display(),
        free_port(own)?,
        free_port(own)?
    );
    let agent = Agent::start(NodeConfig::parse(Path::new("asker.toml"), &text)?, Seams::machine(), None).await?;
    // A standalone server: its own name is its connection point. It returns once there is an owner, who can pair.
    let init = ClusterInit { name: "Asker".parse()?, cap: None, cap_address: Vec::new(), cap_interface: None };
    agent.cluster_init(init).await?;
    let peer = agent.peer_accept(PeerAccept { code, wait_seconds: None }).await?;
    let membership = agent.member()?;
    let agents = peer.members.iter().map(|member| member.address).collect();
    let broker = BrokerClient::new(membership.control.node.calls.clone(), peer.cap.clone(), agents);
    let probed = broker.probe(DEADLINE).await?;
    println!("{} is answered by {:?}", peer.cap, probed.agents);
    match probed.authorized {
        Ok(()) => println!("this server may replicate there"),
        Err(refusal) => println!("this server may not replicate there: {refusal}"),
    }
    let placed = match std::env::args().any(|word| word == "place") {
        true => place(&broker).await,
        false => Ok(()),
    };
    agent.stop().await;
    std::fs::remove_dir_all(&folder)?;
    placed
}

/// Has the CAP choose a node for a VM that does not exist, and gives the replica up before anything is sent.
async fn place(broker: &BrokerClient) -> Result<(), Box<dyn std::error::Error>> {
    let id = VmId(uuid::Uuid::new_v4());
    let vm = VmSpec {
        id,
        name: "Trial".parse()?,
        disks: vec![DiskSpec { target: "vda".parse()?, bytes: 1 << 20 }],
        adapters: Vec::new(),
        launch: Default::default(),
    };
    let request =
        ReplicaRequest { vm, frequency: Frequency::FiveMinutes, recovery_points: 0, instead_of: None, lineage: None };
    let (at, passed_over) = broker.place(request, DEADLINE).await?;
    println!("{} would receive a replica, at {}", at.node, at.data);
    for node in passed_over {
        println!("{} was passed over: {}", node.node, node.reason);
    }
    broker.remove(id, DEADLINE).await?;
    println!("the replica is given up again");
    Ok(())
}

/// A UDP port of this machine that was free a moment ago.
fn free_port(own: IpAddr) -> std::io::Result<SocketAddr> {
    std::net::UdpSocket::bind((own, 0))?.local_addr()
}
