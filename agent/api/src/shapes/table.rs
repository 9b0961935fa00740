//! Every operation of the local API, declared once. The traits, the router, docs/openapi.json and the fake of the tests are
//! made of these rows.
//!
//! A row has the method, the path and the command that sends it. `call` answers once, `feed` with a stream, and `read` once unless the
//! caller hangs up. The word before an argument says where it comes from (`server::ask::Asked`).
//! A row with a body came after its trait was released.

/// Every name that a row uses.
pub(crate) mod names {
    pub(crate) use landfall_proto::Refusal;
    pub(crate) use landfall_proto::id::{Fqdn, NodeName, PrimaryPattern, Revision};
    pub(crate) use landfall_vm::attach::status::{VmServiceApplied, VmServiceStatus};

    pub(crate) use crate::shapes::adoption::*;
    pub(crate) use crate::shapes::authorization::*;
    pub(crate) use crate::shapes::branch::*;
    pub(crate) use crate::shapes::broker::*;
    pub(crate) use crate::shapes::ca::*;
    pub(crate) use crate::shapes::cluster::*;
    pub(crate) use crate::shapes::connection::*;
    pub(crate) use crate::shapes::consent::*;
    pub(crate) use crate::shapes::disabled::*;
    pub(crate) use crate::shapes::disks::*;
    pub(crate) use crate::shapes::doctor::*;
    pub(crate) use crate::shapes::estimate::*;
    pub(crate) use crate::shapes::event::*;
    pub(crate) use crate::shapes::failover::*;
    pub(crate) use crate::shapes::network::*;
    pub(crate) use crate::shapes::node::*;
    pub(crate) use crate::shapes::notice::*;
    pub(crate) use crate::shapes::pause::*;
    pub(crate) use crate::shapes::peer::*;
    pub(crate) use crate::shapes::point::*;
    pub(crate) use crate::shapes::recovery::*;
    pub(crate) use crate::shapes::restart::*;
    pub(crate) use crate::shapes::rewind::*;
    pub(crate) use crate::shapes::run::*;
    pub(crate) use crate::shapes::seed::*;
    pub(crate) use crate::shapes::settings::*;
    pub(crate) use crate::shapes::site::*;
    pub(crate) use crate::shapes::storage::*;
    pub(crate) use crate::shapes::token::*;
    pub(crate) use crate::shapes::vm::*;
    pub(crate) use crate::shapes::vm_set::*;
    pub(crate) use crate::shapes::{Caller, Stream, WaitSeconds};
}

/// Hands the rows of [`Operations`](super::Operations) to the macro `$make`.
macro_rules! operations {
    ($make:ident) => { $make! { self;
        /// Founds a cluster; refused where this agent belongs to one.
        POST "/v1/cluster" => "cluster init"
        call cluster_init(body request: ClusterInit) -> Result<ClusterStatus, Refusal>;
        /// Joins a cluster; refused where this agent belongs to one. Repeating it after a lost answer is safe.
        POST "/v1/cluster/join" => "cluster join"
        call cluster_join(body request: ClusterJoin) -> Result<ClusterStatus, Refusal>;
        /// The cluster as this agent sees it.
        GET "/v1/cluster" => "cluster status"
        call cluster_status() -> Result<ClusterStatus, Refusal>;
        /// Takes this agent's node out of its cluster; its state is set aside, and the agent waits for init or join.
        POST "/v1/cluster/leave" => "cluster leave"
        call cluster_leave(body request: ClusterLeave) -> Result<ClusterLeft, Refusal>;
        /// Starts the cluster's next incarnation with this agent's node alone, if its majority is lost for good.
        POST "/v1/cluster/recover" => "cluster recover"
        call cluster_recover(body request: ClusterRecover) -> Result<ClusterRecovered, Refusal>;
        /// Has a new CA take the present one's place, step by step.
        POST "/v1/cluster/rotate-ca" => "cluster rotate-ca"
        call cluster_rotate_ca(body request: ClusterRotateCa) -> Result<ClusterRotation, Refusal>;
        /// Makes a join token.
        POST "/v1/tokens" => "token create"
        call token_create(body request: TokenCreate) -> Result<TokenCreated, Refusal>;
        /// The tokens and codes that have not expired.
        GET "/v1/tokens" => "token list"
        call token_list() -> Result<Vec<TokenStatus>, Refusal>;
        /// Makes a token or code worthless.
        DELETE "/v1/tokens/{id}" => "token revoke"
        call token_revoke(path id: TokenId) -> Result<TokenRevoked, Refusal>;
        /// Every member with what gossip says of it, by id.
        GET "/v1/nodes" => "node list"
        call node_list() -> Result<Vec<NodeStatus>, Refusal>;
        /// One member.
        GET "/v1/nodes/{node}" => "node show"
        call node_show(path node: NodeName) -> Result<NodeDetail, Refusal>;
        /// Drains a node: it gets nothing new, and what it holds is moved away. With a wait the answer comes when that is
        /// done, and is a failure where something stays.
        POST "/v1/nodes/{node}/drain" => "node drain"
        call node_drain(path node: NodeName, query wait: Option<WaitSeconds>) -> Result<NodeDrained, Refusal>;
        /// Ends a drain.
        POST "/v1/nodes/{node}/restore" => "node restore"
        call node_restore(path node: NodeName) -> Result<NodeDrained, Refusal>;
        /// Removes a member for good.
        DELETE "/v1/nodes/{node}" => "node remove"
        call node_remove(path node: NodeName, query wait: Option<WaitSeconds>) -> Result<NodeRemoved, Refusal>;
        /// Who answers primaries.
        GET "/v1/broker" => "broker status"
        call broker_status() -> Result<BrokerStatus, Refusal>;
        /// Gives the CAP to another node, and says how long nobody acted.
        POST "/v1/broker/move" => "broker move"
        call broker_move(body request: BrokerMove) -> Result<BrokerMoved, Refusal>;
        /// Every setting.
        GET "/v1/settings" => "settings show"
        call settings_show() -> Result<Settings, Refusal>;
        /// Changes settings, and answers them all at the new revision.
        PATCH "/v1/settings" => "settings set"
        call settings_set(body request: SettingsSet, caller caller: Caller) -> Result<Settings, Refusal>;
        /// The revisions that are remembered, oldest first.
        GET "/v1/settings/history" => "settings history"
        call settings_history() -> Result<Vec<SettingsRevision>, Refusal>;
        /// What changes from `from` on; see `SettingsEvent` for how it begins. A reader that is too slow gets a `resync`.
        GET "/v1/settings/watch" => "settings watch"
        feed settings_watch(query from: Option<Revision>) -> Result<Stream<SettingsEvent>, Refusal>;
        /// Adds an entry, or replaces the one with the same primary.
        POST "/v1/authorizations" => "authorization add"
        call authorization_add(body entry: Authorization) -> Result<Authorization, Refusal>;
        /// Which VMs' replication would stop if that entry were removed. Nothing is changed.
        GET "/v1/authorizations/{primary}" => "authorization remove --dry-run"
        call authorization_preview(path primary: PrimaryPattern) -> Result<AuthorizationRemoved, Refusal>;
        /// Removes an entry and stops the replication of the VMs that lived under it.
        DELETE "/v1/authorizations/{primary}" => "authorization remove"
        call authorization_remove(path primary: PrimaryPattern) -> Result<AuthorizationRemoved, Refusal>;
        /// The authorization table, with trust and limits.
        GET "/v1/authorizations" => "authorization list"
        call authorization_status() -> Result<Vec<AuthorizationStatus>, Refusal> {
            Ok(self.authorization_list().await?.into_iter().map(Into::into).collect())
        }
        /// Changes the trust or the limits of a primary, and adds its entry if there is none.
        PATCH "/v1/authorizations/{primary}" => "authorization add"
        call authorization_change(path primary: PrimaryPattern, body request: AuthorizationChange)
            -> Result<AuthorizationStatus, Refusal> { Err(not_supported()) }
        /// Makes a pairing code.
        POST "/v1/peers/invite" => "peer invite"
        call peer_invite(body request: PeerInvite) -> Result<PeerInvited, Refusal>;
        /// Pairs with the cluster that made a code. Repeating it after a lost answer is safe.
        POST "/v1/peers" => "peer accept"
        call peer_accept(body request: PeerAccept) -> Result<PeerStatus, Refusal>;
        /// Lets a paired cluster replicate here: enables replication, and adds an entry unless one covers it.
        POST "/v1/peers/{cap}/authorize" => "peer accept --authorize"
        call peer_authorize(path cap: Fqdn, caller caller: Caller) -> Result<(), Refusal> { Err(not_supported()) }
        /// The peers, by CAP.
        GET "/v1/peers" => "peer list"
        call peer_list() -> Result<Vec<PeerStatus>, Refusal>;
        /// Forgets a peer and stops the replication with it.
        DELETE "/v1/peers/{cap}" => "peer remove"
        call peer_remove(path cap: Fqdn) -> Result<PeerRemoved, Refusal>;
        /// Makes a pairing code whose first use also enables replication here and authorizes the cluster that uses it.
        POST "/v1/peers/invite/authorized" => "peer invite --authorize"
        call peer_invite_authorized(body request: PeerInvite) -> Result<PeerInvited, Refusal> { Err(not_supported()) }
        /// The VMs of this cluster, primaries and replicas, by name.
        GET "/v1/vms" => "vm list"
        call vm_list() -> Result<Vec<VmStatus>, Refusal>;
        /// One VM.
        GET "/v1/vms/{vm}" => "vm show"
        call vm_show(path vm: VmSelector) -> Result<VmDetail, Refusal>;
        /// Where the replica of a VM is received.
        GET "/v1/vms/{vm}/location" => "vm locate"
        call vm_locate(path vm: VmSelector) -> Result<VmLocation, Refusal>;
        /// Replicates a VM of this cluster.
        PUT "/v1/vms/{vm}/replication" => "vm enable"
        call vm_enable(path vm: VmSelector, body request: VmEnable) -> Result<VmDetail, Refusal>;
        /// Ends the replication of a VM: at the primary's side on both, at the replica's on that one. Files stay.
        DELETE "/v1/vms/{vm}/replication" => "vm disable"
        call vm_disable(path vm: VmSelector, query wait: Option<WaitSeconds>) -> Result<VmDisabled, Refusal>;
        /// Changes how a VM is replicated.
        PATCH "/v1/vms/{vm}/replication" => "vm set"
        call vm_set(path vm: VmSelector, body request: VmSet) -> Result<VmDetail, Refusal>;
        /// Hands the replica of a VM to another node.
        POST "/v1/vms/{vm}/move" => "vm move"
        call vm_move(path vm: VmSelector, body request: VmMove) -> Result<VmLocation, Refusal>;
        /// Pauses the replication of a VM at this side.
        POST "/v1/vms/{vm}/pause" => "vm pause"
        call vm_pause(path vm: VmSelector) -> Result<VmDetail, Refusal>;
        /// Goes on with it; a first copy that was to begin later begins.
        POST "/v1/vms/{vm}/resume" => "vm resume"
        call vm_resume(path vm: VmSelector) -> Result<VmDetail, Refusal>;
        /// Compares both sides of a VM before anything more is sent.
        POST "/v1/vms/{vm}/resync" => "vm resync"
        call vm_resync(path vm: VmSelector) -> Result<VmDetail, Refusal>;
        /// Counts the statistics of a VM from zero.
        DELETE "/v1/vms/{vm}/statistics" => "vm reset-statistics"
        call vm_reset_statistics(path vm: VmSelector) -> Result<VmDetail, Refusal>;
        /// Writes the disks of a VM as files to be carried, or takes such files for its replica.
        POST "/v1/vms/{vm}/seed" => "vm seed"
        call vm_seed(path vm: VmSelector, body request: SeedRequest) -> Result<Seeded, Refusal>;
        /// The recovery points of a VM, oldest first.
        GET "/v1/vms/{vm}/points" => "point list"
        call point_list(path vm: VmSelector) -> Result<Vec<PointStatus>, Refusal>;
        /// Which bytes differ between two points.
        POST "/v1/vms/{vm}/points/diff" => "point diff"
        call point_diff(path vm: VmSelector, body request: PointDiff) -> Result<PointDifference, Refusal>;
        /// Writes the disks of a point as raw images.
        POST "/v1/vms/{vm}/points/export" => "point export"
        call point_export(path vm: VmSelector, body request: PointExport) -> Result<PointExported, Refusal>;
        /// Reads a point back and compares it with its hashes.
        POST "/v1/vms/{vm}/points/verify" => "point verify"
        call point_verify(path vm: VmSelector, body request: PointVerify) -> Result<PointProof, Refusal>;
        /// A verb of failover: test, planned, unplanned, complete, cancel.
        POST "/v1/vms/{vm}/failover" => "failover"
        call failover(path vm: VmSelector, body request: FailoverRequest) -> Result<FailoverAnswer, Refusal>;
        /// How far the failover of a VM is.
        GET "/v1/vms/{vm}/failover" => "failover status"
        call failover_status(path vm: VmSelector) -> Result<FailoverStatus, Refusal>;
        /// What each adapter of a VM would have if this cluster brought it up now.
        GET "/v1/vms/{vm}/network" => "network show"
        call network_show(path vm: VmSelector) -> Result<NetworkStatus, Refusal>;
        /// Gives an adapter of a VM its failover addresses at this cluster.
        PUT "/v1/vms/{vm}/network" => "network set"
        call network_set(path vm: VmSelector, body request: NetworkSet) -> Result<NetworkStatus, Refusal>;
        /// Takes failover addresses away from an adapter.
        POST "/v1/vms/{vm}/network/clear" => "network clear"
        call network_clear(path vm: VmSelector, body request: NetworkClear) -> Result<NetworkStatus, Refusal>;
        /// Starts a VM on the node that has it.
        POST "/v1/vms/{vm}/start" => "vm start"
        call vm_start(path vm: VmSelector) -> Result<Vec<VmPower>, Refusal> { Err(not_supported()) }
        /// Shuts a VM down.
        POST "/v1/vms/{vm}/stop" => "vm stop"
        call vm_stop(path vm: VmSelector) -> Result<Vec<VmPower>, Refusal> { Err(not_supported()) }
        /// Which replicas have files on this node.
        GET "/v1/storage" => "storage list"
        call storage_list() -> Result<StorageList, Refusal>;
        /// Removes the files of a replica that has ended from this node.
        DELETE "/v1/storage/{vm}" => "storage remove"
        call storage_remove(path vm: VmSelector) -> Result<StorageRemoved, Refusal>;
        /// Which subnet here stands for which of a peer's, by peer.
        GET "/v1/network/map" => "network map list"
        call network_map_status() -> Result<Vec<NetworkMapStatus>, Refusal> {
            Ok(self.network_map_list().await?.into_iter().map(Into::into).collect())
        }
        /// Adds such a rule.
        POST "/v1/network/map" => "network map add"
        call network_map_create(body request: NetworkMapCreate) -> Result<NetworkMapStatus, Refusal> {
            let NetworkMapCreate { peer, from, to, gateways, dns } = request;
            if !gateways.is_empty() || !dns.is_empty() {
                return Err(not_supported());
            }
            self.network_map_add(NetworkMapAdd { peer, from, to }).await.map(Into::into)
        }
        /// Removes one.
        POST "/v1/network/map/remove" => "network map remove"
        call network_map_remove(body request: NetworkMapRemove) -> Result<NetworkMapRule, Refusal>;
        /// Looks for faults of this node, its cluster and its peers, for so long at most.
        GET "/v1/doctor" => "doctor"
        call doctor(query wait: Option<WaitSeconds>) -> Result<DoctorReport, Refusal>;
        /// Shuts all VMs of this node down.
        POST "/v1/vm-service/stop-vms" => "vm stop --all"
        call vm_stop_all() -> Result<Vec<VmPower>, Refusal> { Err(not_supported()) }
        /// The VM service has applied a revision.
        PUT "/v1/vm-service/applied"
        call vm_service_applied(body applied: VmServiceApplied) -> Result<(), Refusal>;
        /// The VM service says what runs here.
        PUT "/v1/vm-service/status"
        call vm_service_status(report status: VmServiceStatus) -> Result<(), Refusal>;
        /// What operators are to be notified of by this node.
        POST "/v1/notices" => "notify"
        call notice_poll(body request: NoticePoll) -> Result<NoticeDue, Refusal> { Err(not_supported()) }
        /// Past events, oldest first, then new ones. A slow reader misses events, and sees it by their ids.
        GET "/v1/events" => "event tail"
        feed event_tail(query query: EventQuery) -> Result<Stream<Event>, Refusal>;
    } };
}

/// The same for [`SiteOperations`](super::site::SiteOperations).
macro_rules! site_operations {
    ($make:ident) => { $make! { self;
        /// Protection, the latest run and the verdict, for each peer.
        GET "/v1/site" => "site status"
        call site_overview() -> Result<SiteOverview, Refusal> {
            Ok(SiteOverview { status: self.site_status().await?, readiness: Vec::new(), host_loss: None })
        }
        /// Makes this site the home of the VMs that have come from another one.
        POST "/v1/site/adopt" => "site adopt"
        call site_adopt(body request: SiteAdopt) -> Result<SiteAdopted, Refusal> { Err(not_supported()) }
        /// Replicates every VM, also new ones.
        PUT "/v1/site/protection" => "site protect"
        call site_protect(body request: SiteProtect) -> Result<SiteProtected, Refusal>;
        /// What that would take of the line and of each host. Nothing is changed, and no site need be paired.
        POST "/v1/site/estimate" => "site protect --dry-run"
        read site_estimate(body request: EstimateRequest) -> Result<SiteEstimate, Refusal> { Err(not_supported()) }
        /// Ends that rule. What is replicated stays so.
        DELETE "/v1/site/protection" => "site protect --off"
        call site_unprotect() -> Result<SiteStatus, Refusal>;
        /// Begins a run, or finds the same one under way. Refused while one with other options is.
        POST "/v1/site/runs" => "site"
        call run_start(joined start: RunStart, caller caller: Caller) -> Result<RunStatus, Refusal> {
            let given = [("overcommit", start.overcommit), ("to", start.to.is_some()), ("with", !start.with.is_empty())];
            if let Some((option, _)) = given.iter().find(|(_, is_given)| *is_given) {
                return Err(Refusal::invalid(option, "given", "omit the option, because this version of the agent does not have it"));
            }
            self.run_begin(start.request, caller).await
        }
        /// Begins a run that starts the failed-over VMs of a lost host on the other hosts, from their newest points.
        POST "/v1/site/lost-host" => "site failover --lost-host"
        call host_lost(body request: LostHost, caller caller: Caller)
            -> Result<RunStatus, Refusal> { Err(not_supported()) }
        /// Shuts failed-over VMs down, and starts them on another host without loss.
        POST "/v1/site/restarts" => "vm move --restart"
        call vms_restart(body request: Restart) -> Result<Vec<RestartedVm>, Refusal> { Err(not_supported()) }
        /// How far a run is.
        GET "/v1/site/runs/{run}" => "site status ID"
        call run_detail(path run: RunSelector) -> Result<RunDetail, Refusal> { Ok(self.run_status(run).await?.into()) }
        /// Takes a run back.
        POST "/v1/site/runs/{run}/cancel" => "site cancel"
        call run_cancel(path run: RunSelector, body request: RunCancel) -> Result<RunStatus, Refusal>;
        /// Lets a failback write piece by piece what home has no room to log whole.
        POST "/v1/site/runs/{run}/in-place"
        call run_in_place(path run: RunSelector) -> Result<RunStatus, Refusal> { Err(not_supported()) }
        /// Begins a failback with options.
        POST "/v1/site/failback" => "site failback --in-place"
        call failback_start(body request: FailbackStart, caller caller: Caller)
            -> Result<RunStatus, Refusal> { Err(not_supported()) }
        /// The report of a run that has its result.
        GET "/v1/site/runs/{run}/report" => "site report"
        call run_report(path run: RunSelector) -> Result<RunReport, Refusal>;
        /// Sets when a VM starts in a run, and what shows that it is ready.
        PATCH "/v1/vms/{vm}/boot" => "vm set"
        call vm_boot(path vm: VmSelector, body request: BootSet) -> Result<VmBoot, Refusal>;
        /// Changes which disks of a VM are replicated.
        PATCH "/v1/vms/{vm}/disks" => "vm set --exclude"
        call vm_select_disks(path vm: VmSelector, body request: DiskSelection)
            -> Result<VmDetail, Refusal> { Err(not_supported()) }
        /// Pauses the replication of a VM for a time, or waits until other programs can work on the VM.
        PUT "/v1/vms/{vm}/pause" => "vm pause --wait"
        call vm_pause_with(path vm: VmSelector, body request: VmPause)
            -> Result<VmDetail, Refusal> { Err(not_supported()) }
        /// Whether the guest of a VM's test failover answers.
        GET "/v1/vms/{vm}/guest" => "failover test --wait"
        call vm_guest(path vm: VmSelector) -> Result<GuestStatus, Refusal>;
        /// Opens, uses or closes a TCP connection to a VM's copy in a drill.
        POST "/v1/vms/{vm}/connections" => "site connect"
        call vm_connection(path vm: VmSelector, body request: ConnectionRequest)
            -> Result<ConnectionStatus, Refusal> { Err(not_supported()) }
        /// The last picture of a VM's screen from a run.
        GET "/v1/vms/{vm}/screenshot"
        call vm_screenshot(path vm: VmSelector) -> Result<Screenshot, Refusal>;
        /// A VM's replication during the last day, oldest first.
        GET "/v1/vms/{vm}/history"
        call vm_history(path vm: VmSelector) -> Result<Vec<HistorySample>, Refusal>;
        /// Lists or copies a file of a guest out of a recovery point.
        POST "/v1/vms/{vm}/points/files" => "point files"
        read point_files(path vm: VmSelector, body request: PointFiles) -> Result<GuestFiles, Refusal>;
        /// Writes the disks of a branch as raw images.
        POST "/v1/vms/{vm}/branches/export" => "point export --branch"
        call branch_export(path vm: VmSelector, body request: BranchExport)
            -> Result<BranchExported, Refusal> { Err(not_supported()) }
        /// The exports and seeds of a VM that are under way at this site.
        GET "/v1/vms/{vm}/exports" => "vm exports"
        call vm_exports(path vm: VmSelector) -> Result<VmExports, Refusal> { Err(not_supported()) }
        /// Stops them. Their unfinished files are removed.
        DELETE "/v1/vms/{vm}/exports" => "vm exports --stop"
        call vm_exports_stop(path vm: VmSelector) -> Result<VmExports, Refusal> { Err(not_supported()) }
        /// Removes recovery points.
        POST "/v1/vms/{vm}/points/remove" => "point remove"
        call point_remove(path vm: VmSelector, body request: PointRemove)
            -> Result<PointsRemoved, Refusal> { Err(not_supported()) }
        /// How far back a VM's trail reaches, and its labelled points. The site that sends the VM asks the other one.
        GET "/v1/vms/{vm}/trail"
        call vm_trail(path vm: VmSelector) -> Result<TrailStatus, Refusal> { Err(not_supported()) }
        /// The same with its ticks.
        POST "/v1/vms/{vm}/trail" => "point list --from"
        read vm_ticks(path vm: VmSelector, body request: TrailQuery)
            -> Result<TrailStatus, Refusal> { Err(not_supported()) }
        /// Finds a point or a tick, makes it a point, and keeps that for 15 minutes. Other operations take its number.
        POST "/v1/vms/{vm}/points/make" => "point export --before"
        read point_make(path vm: VmSelector, body request: PointChoice)
            -> Result<PointStatus, Refusal> { Err(not_supported()) }
        /// Takes a labelled point now, at the site that sends the VM.
        POST "/v1/vms/{vm}/points" => "point create"
        call point_create(path vm: VmSelector, body request: PointCreate)
            -> Result<PointStatus, Refusal> { Err(not_supported()) }
        /// Begins a run that gives a VM an older state, or finds the same one under way.
        POST "/v1/vms/{vm}/restore" => "vm restore"
        read vm_restore(path vm: VmSelector, body request: VmRestore, caller caller: Caller)
            -> Result<RunStatus, Refusal> { Err(not_supported()) }
        /// The same, but differences that its host has no room to log whole are written piece by piece.
        POST "/v1/vms/{vm}/restore/in-place" => "vm restore --in-place"
        read vm_restore_in_place(path vm: VmSelector, body request: VmRestore, caller caller: Caller)
            -> Result<RunStatus, Refusal> { Err(not_supported()) }
        /// The same with any options.
        PUT "/v1/vms/{vm}/restore" => "vm restore --no-undo"
        read restore_start(path vm: VmSelector, body request: RestoreStart, caller caller: Caller)
            -> Result<RunStatus, Refusal> { Err(not_supported()) }
        /// Why each point of a VM stays. The site that sends the VM asks the other one too.
        GET "/v1/vms/{vm}/points/holds"
        call point_holds(path vm: VmSelector) -> Result<Vec<PointHolds>, Refusal> { Err(not_supported()) }
        /// Gives up images that a restore or a failback has left half written, and that nothing will complete.
        POST "/v1/vms/{vm}/unbar" => "vm unbar"
        call vm_unbar(path vm: VmSelector, body request: VmUnbar) -> Result<VmUnbarred, Refusal> { Err(not_supported()) }
        /// Allows a failback to do something to a VM that needs consent at its home.
        POST "/v1/vms/{vm}/failover/allow" => "failover allow"
        call failback_allow(path vm: VmSelector, body request: FailbackAllow)
            -> Result<FailbackAllowed, Refusal> { Err(not_supported()) }
        /// The branches of a VM that the nodes of this site keep.
        GET "/v1/vms/{vm}/branches" => "failover status"
        call vm_branches(path vm: VmSelector) -> Result<Vec<BranchStatus>, Refusal> {
            Ok(Vec::new())
        }
    } };
}

pub(crate) use operations;
pub(crate) use site_operations;
