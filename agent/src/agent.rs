//! The [`Agent`] handle, which owns a node's network endpoints and its cluster membership.

mod boot;
mod reset;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use landfall_api::events::Events;
use landfall_proto::alpn::Alpn;
use landfall_proto::authority::Authority;
use landfall_proto::calls::Calls;
use landfall_proto::certificate::NodeKey;
use landfall_proto::endpoint::tls::Identity;
use landfall_proto::endpoint::{Endpoint, Role};
use landfall_proto::id::{ClusterName, Fqdn, InterfaceName, UnixMillis};
use landfall_proto::invitation::{self, Purpose};
use landfall_proto::message::control::CaKey;
use landfall_proto::message::join::{Ask, JoinAnswer};
use landfall_proto::model::{CaLine, CapAddress, External, Found, HostAddress, Member, MemberList};
use landfall_proto::seam::Outside;
use landfall_proto::trust::Trust;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::space::StateReserve;
use landfall_store::files::Files;
use landfall_store::kv::Kv;
use landfall_vm::config::{NodeConfig, NodeFile};
use landfall_vm::service::VmService;
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;

use crate::cluster::membership::enrolment::{Enrolment, IdentityFiles, STORE_FOLDER};
use crate::cluster::membership::{enrolment, join};
use crate::cluster::owner;
use crate::latest::{Latest, LatestAndUpdate};
use crate::member::{MemberSetup, Membership};
use crate::node::history::History;
use crate::node::network::answers::unexpected_response_error;
use crate::node::vm_service::vm_service_handle::VmSide;
use crate::node::workers::Supervisor;
use crate::node::workers::tasks::TaskSet;
use crate::seams::Seams;
use crate::{cap_address, codes};
pub use boot::ask_before_autostart;

/// How long a stopping agent tries to hand over leadership. Allows for its first lease and a leader change on a busy
/// machine. Process supervisors wait much longer before they kill.
const HAND_OVER_DEADLINE: Duration = Duration::from_secs(5);

/// How long to wait for a new cluster's first leader. Allows for the first election on a slow disk.
const FIRST_LEADER_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a stopping agent waits for its last events to be stored, which takes longer only on a hung disk.
const LAST_EVENTS_DEADLINE: Duration = Duration::from_secs(2);

/// A running agent. Dropping the last handle stops it.
#[derive(Clone)]
pub struct Agent {
    inner: Arc<Inner>,
}

struct Inner {
    config: Arc<NodeConfig>,
    external: External,
    work_dir: Option<PathBuf>,
    seams: Seams,
    identity_files: IdentityFiles,
    key: ArcSwap<NodeKey>,
    trust: Trust,
    control: Endpoint,
    calls: Calls,
    vms: VmSide,
    events: Events,
    history: History,
    /// The tasks that outlast a membership.
    _tasks: TaskSet,
    supervisor: Supervisor,
    membership: watch::Sender<Option<Arc<Membership>>>,
    /// Serializes membership changes: init, join, recover and leave.
    enrolment_lock: Mutex<()>,
    _state_reservation: StateReserve,
}

/// Opens the node's control and data ports.
fn bind(
    outside: &Outside,
    config: &NodeConfig,
    tcp_listen: Option<SocketAddr>,
    trust: &Trust,
    identity: &Identity,
) -> Result<Calls, Refusal> {
    let control = Endpoint::bind(outside, Role::Control, config.listen, trust.clone(), identity.clone())?;
    let data = Endpoint::bind(outside, Role::Data, config.data_listen, trust.clone(), identity.clone())?;
    tcp_listen.into_iter().try_for_each(|address| control.listen_on_tcp(&data, address))?;
    let calls = Calls::new(control, data);
    if config.testing.never_call_back {
        calls.never_call_back();
    }
    Ok(calls)
}

impl Agent {
    /// Starts an agent. If the node is not in a cluster yet, the agent waits for [`Agent::found`] or [`Agent::join`].
    ///
    /// `service` is the node's VM service; a witness has none.
    pub async fn start(config: NodeConfig, seams: Seams, service: Option<Arc<dyn VmService>>) -> Result<Self, Refusal> {
        Self::start_from(config.into(), seams, service).await
    }

    /// Like [`Agent::start`], but also applies the configuration keys `outside`, `tcp_listen`, `steps` and `work_dir`.
    pub async fn start_from(
        file: NodeFile,
        seams: Seams,
        service: Option<Arc<dyn VmService>>,
    ) -> Result<Self, Refusal> {
        let NodeFile { config, outside: address, tcp_listen, steps, work_dir, .. } = file;
        let external = External { address, tcp_port: tcp_listen.map(|listen| listen.port()), is_given: false };
        let files: Arc<dyn Files> = seams.storage.files(&config.data_dir)?;
        let identity_files = IdentityFiles::new(Arc::clone(&files));
        let key = Arc::new(identity_files.load_or_create_key(seams.outside.random.as_ref())?);
        let enrolment = identity_files.enrolment(&config.node)?;
        // Start without a member identity: a member must restore its trust settings before it accepts connections.
        let (trust, identity) = (Trust::default(), Identity::stranger(Arc::clone(&key)));
        let calls = bind(&seams.outside, &config, tcp_listen, &trust, &identity)?;
        let clock = Arc::clone(&seams.outside.clock);
        let (events, supervisor, tasks) = (Events::new(Arc::clone(&clock)), Supervisor::default(), TaskSet::default());
        let history = History::new(config.node.clone(), events.clone(), files, Arc::clone(&clock));
        tasks.spawner().spawn(supervisor.supervise("event-writer", &history, History::store_events));
        let inner = Inner {
            _state_reservation: StateReserve::keep(&config.data_dir)?,
            config: Arc::new(config),
            external,
            work_dir,
            vms: VmSide::new(service, clock).with_hooks_dir(steps),
            events,
            history,
            _tasks: tasks,
            supervisor,
            seams,
            identity_files,
            key: ArcSwap::new(key),
            trust,
            control: calls.endpoint(Alpn::Control).clone(),
            calls,
            membership: watch::Sender::new(None),
            enrolment_lock: Mutex::default(),
        };
        let agent = Self { inner: Arc::new(inner) };
        if let Some(enrolment) = enrolment {
            agent.start_membership(enrolment, false).await?;
        }
        Ok(agent)
    }

    /// Returns the membership, or `None` if the node is not in a cluster.
    pub fn membership(&self) -> Option<Arc<Membership>> {
        self.inner.membership.latest()
    }

    /// Returns the membership. Fails if the node is not in a cluster.
    pub fn member(&self) -> Result<Arc<Membership>, Refusal> {
        self.membership().ok_or_else(|| {
            Refusal::new(
                Class::Refused,
                codes::NO_CLUSTER,
                format!("host {} is not part of a site yet", self.inner.config.node),
            )
            .remedy(
                "to join a site, run `landfall token create` on one of its hosts and `landfall cluster join \
                 TOKEN` here; to create a site, run `landfall cluster init`; if this host was a member before, \
                 check that data_dir is mounted",
            )
        })
    }

    /// Returns the handle to the node's VM service and its latest report.
    pub fn vms(&self) -> &VmSide {
        &self.inner.vms
    }

    /// Returns the log of recent events.
    pub fn events(&self) -> &Events {
        &self.inner.events
    }

    pub(crate) fn history(&self) -> &History {
        &self.inner.history
    }

    pub(crate) fn wall_time(&self) -> UnixMillis {
        self.inner.seams.outside.clock.wall()
    }

    pub(crate) fn supervisor(&self) -> &Supervisor {
        &self.inner.supervisor
    }

    /// Waits until the store, consensus or lease fails, and returns the error. The process should then exit.
    pub async fn broken(&self) -> Refusal {
        let mut membership = self.inner.membership.subscribe();
        loop {
            let current = membership.latest_and_update();
            tokio::select! {
                refusal = async {
                    match current {
                        Some(membership) => membership.wait_for_failure().await,
                        None => std::future::pending().await,
                    }
                } => return refusal,
                changed = membership.changed() => if changed.is_err() { std::future::pending::<()>().await },
            }
        }
    }

    /// Creates a cluster with this node as its only member.
    ///
    /// `cap` is the site's DNS name (client access point, CAP). `address` gives it floating IPs on an interface.
    pub async fn found(
        &self,
        cluster: ClusterName,
        cap: Fqdn,
        address: Option<(Vec<HostAddress>, InterfaceName)>,
    ) -> Result<(), Refusal> {
        let inner = &self.inner;
        let _guard = inner.enrolment_lock.lock().await;
        self.ensure_not_member()?;
        self.clear_unfinished_enrolment()?;
        let config = &inner.config;
        if config.witness {
            return Err(Refusal::new(
                Class::Refused,
                codes::WITNESS,
                "a witness cannot create a site, because it may not issue certificates",
            )
            .field("witness")
            .remedy(
                "run `landfall cluster init` on a host that is not a witness, then join this one with a token from \
                 `landfall token create --witness`",
            ));
        }
        let cap_address = match address {
            Some((addresses, interface)) => {
                Some(self.check_cap_address(CapAddress::new(addresses, interface, config.listen.port())?)?)
            }
            None => None,
        };
        let outside = &inner.seams.outside;
        let authority = Authority::found(&cap, outside.random.as_ref(), outside.clock.as_ref())?;
        let fqdn = join::node_fqdn(&cap, config.fqdn.as_ref(), &config.node);
        let (id, key) = (Found::FOUNDER, inner.key.load_full());
        let certificate =
            authority.issue(&fqdn, id, key.public_key(), outside.random.as_ref(), outside.clock.as_ref())?;
        let founder = Member {
            id,
            node: config.node.clone(),
            fqdn: fqdn.clone(),
            key: key.fingerprint(),
            control: config.advertise,
            data: config.data_advertise,
            witness: false,
            // External addresses are committed later, once the cluster's format level supports them.
            outside: Default::default(),
        };
        let found = Found {
            cluster,
            cap: cap.clone(),
            cluster_id: outside.random.u128(),
            ca: authority.certificate().to_vec(),
            timing: config.testing.timing(),
            cap_address,
            founder: founder.clone(),
        };
        let cap_addresses = found.cap_address.iter().flat_map(CapAddress::sockets).collect();
        let members =
            MemberList { cap, position: id.0, members: vec![founder], cap_addresses, level: Default::default() };
        let ca_line = CaLine::of(found.ca.clone());
        let enrolment =
            Enrolment { node: config.node.clone(), fqdn, member: id, certificate, found, members, line: ca_line };
        inner.identity_files.save_enrolment(&enrolment, &[CaKey(authority.pkcs8().to_vec())])?;
        self.start_membership(enrolment, true).await?;
        // Wait for a leader, so that the caller's next request can be served.
        let mut tenure = self.member()?.control.node.owner.watch();
        drop(timeout(FIRST_LEADER_TIMEOUT, tenure.wait_for(Option::is_some)).await);
        Ok(())
    }

    /// Joins the cluster that issued `token`. Also renews the expired certificate of an existing member.
    pub async fn join(&self, token: &str) -> Result<(), Refusal> {
        let inner = &self.inner;
        let _guard = inner.enrolment_lock.lock().await;
        let lapsed = self.membership().filter(|membership| membership.has_lapsed());
        if lapsed.is_none() {
            self.ensure_not_member()?;
            self.clear_unfinished_enrolment()?;
        }
        let config = &inner.config;
        let invitation = invitation::from_text(Purpose::Join, token)?;
        let ask = Ask::Member {
            node: config.node.clone(),
            fqdn: config.fqdn.clone(),
            public_key: inner.key.load().public_key().to_vec(),
            control: config.advertise,
            data: config.data_advertise,
            witness: config.witness,
        };
        let JoinAnswer::Member(welcome) = join::send_request(&inner.control, &invitation, &ask).await? else {
            return Err(unexpected_response_error("the member"));
        };
        if let Some(membership) = lapsed {
            return membership.rejoin(&inner.identity_files, *welcome);
        }
        let fqdn = join::node_fqdn(&welcome.found.cap, config.fqdn.as_ref(), &config.node);
        let ca_keys = welcome.ca_keys.clone();
        let enrolment = Enrolment::from_welcome(config.node.clone(), fqdn, *welcome);
        inner.identity_files.save_enrolment(&enrolment, &ca_keys)?;
        self.start_membership(enrolment, true).await
    }

    fn clear_unfinished_enrolment(&self) -> Result<(), Refusal> {
        let inner = &self.inner;
        let archive_name = format!("left-unfinished-{}", inner.seams.outside.clock.wall().0);
        IdentityFiles::archive_leftovers(&*inner.seams.storage, &inner.config.data_dir, &archive_name)
    }

    /// Checks that this node can hold the site's floating IP address, so that `cluster init` fails early if not.
    fn check_cap_address(&self, cap: CapAddress) -> Result<CapAddress, Refusal> {
        let config = &self.inner.config;
        for (field, host_address) in [("advertise", config.advertise), ("data_advertise", config.data_advertise)] {
            if cap.has(&host_address.ip()) {
                let remedy =
                    format!("this is the host's own address ({field}); choose an address that no machine uses");
                return Err(Refusal::invalid("cap_address", &host_address.ip().to_string(), &remedy));
            }
        }
        let interface = config.cap_interface.as_ref().unwrap_or(cap.interface());
        cap_address::check_interface(&*self.inner.seams.hosts, interface, &cap)?;
        Ok(cap)
    }

    fn ensure_not_member(&self) -> Result<(), Refusal> {
        match self.membership() {
            None => Ok(()),
            Some(membership) => {
                let cluster = &membership.enrolment.found.cluster;
                let message = format!("host {} already belongs to site {cluster}", self.inner.config.node);
                Err(Refusal::new(Class::Refused, codes::ALREADY_MEMBER, message).remedy(
                    "a host can belong to only one site, so run `landfall cluster leave` first (add --force if \
                     no other host is reachable)",
                ))
            }
        }
    }

    /// Opens the store and starts the membership. `is_new` is true if the node has just created or joined the cluster.
    async fn start_membership(&self, enrolment: Enrolment, is_new: bool) -> Result<(), Refusal> {
        let (inner, folder) = (&self.inner, self.inner.config.data_dir.join(STORE_FOLDER));
        if !is_new && inner.identity_files.members()?.is_some() && !inner.seams.storage.has_store(&folder) {
            return Err(enrolment::store_missing_error(&folder, &enrolment));
        }
        let kv = inner.seams.storage.store(&folder, &inner.config.node)?;
        if !is_new && inner.identity_files.members()?.is_some() && enrolment::is_store_empty(&*kv)? {
            return Err(enrolment::store_empty_error(&folder, &enrolment));
        }
        crate::node::files::work_dir::relocate_dirs(&inner.config, inner.work_dir.as_deref(), &inner.events).await;
        self.start_membership_with_store(kv, enrolment, is_new).await
    }

    async fn start_membership_with_store(
        &self,
        kv: Arc<dyn Kv>,
        enrolment: Enrolment,
        is_new: bool,
    ) -> Result<(), Refusal> {
        let inner = &self.inner;
        let ca_line = &enrolment.line;
        let identity =
            Identity::member(inner.key.load_full(), &enrolment.certificate, &ca_line.first)?.following(ca_line);
        let setup = MemberSetup {
            identity,
            config: Arc::clone(&inner.config),
            external: inner.external.clone(),
            outside: inner.seams.outside.clone(),
            identity_files: inner.identity_files.clone(),
            calls: inner.calls.clone(),
            trust: inner.trust.clone(),
            vms: inner.vms.clone(),
            supervisor: inner.supervisor.clone(),
            events: inner.events.clone(),
            history: inner.history.clone(),
            kv,
            hosts: Arc::clone(&inner.seams.hosts),
            new: is_new,
        };
        let membership = Membership::start(setup, enrolment).await?;
        inner.membership.send_replace(Some(Arc::new(membership)));
        Ok(())
    }

    /// Prepares for shutdown: stops running for leader, and hands over leadership if this node has it. Returns within
    /// `HAND_OVER_DEADLINE`, whatever the outcome.
    pub async fn retire(&self) {
        let Some(membership) = self.membership() else { return };
        let node = &membership.control.node;
        node.consensus.set_succeeds(false);
        if node.owner.active_term().is_none() {
            return;
        }
        match timeout(HAND_OVER_DEADLINE, owner::transfer_leadership(node, None)).await {
            Ok(Ok(_)) => {}
            Ok(Err(refusal)) => tracing::info!(%refusal, "the agent is stopping without handing over the leader role"),
            Err(_) => tracing::warn!("handing over the leader role timed out; the other hosts will elect a new leader"),
        }
    }

    /// Shuts the agent down gracefully, notifying its peers and releasing its addresses. The VM service and the VMs
    /// keep running.
    pub async fn stop(&self) {
        let membership = self.inner.membership.send_replace(None);
        if let Some(membership) = membership {
            membership.stop().await;
        }
        let [control, data] = [Alpn::Control, Alpn::Data].map(|alpn| self.inner.calls.endpoint(alpn));
        tokio::join!(control.shut_down(), data.shut_down());
        drop(timeout(LAST_EVENTS_DEADLINE, self.inner.history.flush_all()).await);
    }

    /// Returns the node's configuration.
    pub fn config(&self) -> &NodeConfig {
        &self.inner.config
    }
}
