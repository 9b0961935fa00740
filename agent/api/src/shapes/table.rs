//! The table of all local API operations. The traits, the router, docs/openapi.json and the fake agent for tests are
//! generated from its rows.
//!
//! A row gives the HTTP method, the path, the command that uses it, and a mode: `call` runs to completion, `read` is
//! cancelled if the client disconnects, and `feed` returns a stream. The keyword before each argument names the method
//! of `server::request::Extractor` that supplies it.

pub(crate) mod names;

/// Passes the rows of [`Operations`](super::Operations) to the macro `$make`.
macro_rules! operations {
    ($make:ident) => {
        $make! {
            /// Creates a site. Changes nothing if this host already belongs to that site, and fails for another.
            POST "/v1/cluster" => "cluster init"
            call cluster_init(body request: ClusterInit) -> Result<ClusterStatus, Refusal>;
            /// Joins a site. Fails if this host already belongs to one, unless it joined with this token.
            POST "/v1/cluster/join" => "cluster join"
            call cluster_join(body request: ClusterJoin) -> Result<ClusterStatus, Refusal>;
            /// Returns the site's status as seen by this host.
            GET "/v1/cluster" => "cluster status"
            call cluster_status() -> Result<ClusterStatus, Refusal>;
            /// Removes this host from its site and archives its state. The agent then waits for init or join.
            POST "/v1/cluster/leave" => "cluster leave"
            call cluster_leave(body request: ClusterLeave) -> Result<ClusterLeft, Refusal>;
            /// Restarts the site with only this host, after a majority of its hosts is permanently lost.
            POST "/v1/cluster/recover" => "cluster recover"
            call cluster_recover(body request: ClusterRecover) -> Result<ClusterRecovered, Refusal>;
            /// Starts or finishes the gradual replacement of the site's CA.
            POST "/v1/cluster/rotate-ca" => "cluster rotate-ca"
            call cluster_rotate_ca(body request: ClusterRotateCa) -> Result<ClusterRotation, Refusal>;
            /// Creates a join token.
            POST "/v1/tokens" => "token create"
            call token_create(body request: TokenCreate) -> Result<TokenCreated, Refusal>;
            /// Lists the join tokens and pairing codes that have not expired.
            GET "/v1/tokens" => "token list"
            call token_list() -> Result<Vec<TokenStatus>, Refusal>;
            /// Revokes a join token or pairing code.
            DELETE "/v1/tokens/{id}" => "token revoke"
            call token_revoke(path id: TokenId) -> Result<TokenRevoked, Refusal>;
            /// Lists the site's hosts and their state according to gossip, sorted by ID.
            GET "/v1/nodes" => "node list"
            call node_list() -> Result<Vec<NodeStatus>, Refusal>;
            /// Returns the details of one host.
            GET "/v1/nodes/{node}" => "node show"
            call node_show(path node: NodeName) -> Result<NodeDetail, Refusal>;
            /// Stops placing replicas on a host and moves its replicas away. With a wait, responds when the drain is done,
            /// and fails if anything could not be moved.
            POST "/v1/nodes/{node}/drain" => "node drain"
            call node_drain(path node: NodeName, query wait: Option<WaitSeconds>) -> Result<NodeDrained, Refusal>;
            /// Lets a drained host accept replicas again.
            POST "/v1/nodes/{node}/restore" => "node restore"
            call node_restore(path node: NodeName) -> Result<NodeDrained, Refusal>;
            /// Permanently removes a host from the site.
            DELETE "/v1/nodes/{node}" => "node remove"
            call node_remove(path node: NodeName, query wait: Option<WaitSeconds>) -> Result<NodeRemoved, Refusal>;
            /// Returns the leader, which serves the site's client access point (CAP).
            GET "/v1/broker" => "broker status"
            call broker_status() -> Result<BrokerStatus, Refusal>;
            /// Makes another host the leader, and reports how long the site had none.
            POST "/v1/broker/move" => "broker move"
            call broker_move(body request: BrokerMove) -> Result<BrokerMoved, Refusal>;
            /// Returns all settings.
            GET "/v1/settings" => "settings show"
            call settings_show() -> Result<Settings, Refusal>;
            /// Changes settings and returns all settings at the new revision.
            PATCH "/v1/settings" => "settings set"
            call settings_set(body request: SettingsSet, caller caller: Caller) -> Result<Settings, Refusal>;
            /// Lists the retained settings revisions, oldest first.
            GET "/v1/settings/history" => "settings history"
            call settings_history() -> Result<Vec<SettingsRevision>, Refusal>;
            /// Streams the changes after revision `from`, as described for `SettingsEvent`. A slow client gets a `resync`.
            GET "/v1/settings/watch" => "settings watch"
            feed settings_watch(query from: Option<Revision>) -> Result<Stream<SettingsEvent>, Refusal>;
            /// Adds an authorization, replacing any existing one for the same primary.
            POST "/v1/authorizations" => "authorization add"
            call authorization_add(body entry: Authorization) -> Result<AuthorizationStatus, Refusal>;
            /// Lists the VMs whose replication would stop if the authorization were removed.
            GET "/v1/authorizations/{primary}" => "authorization remove --dry-run"
            call authorization_preview(path primary: PrimaryPattern) -> Result<AuthorizationRemoved, Refusal>;
            /// Removes an authorization and stops the replication that depends on it.
            DELETE "/v1/authorizations/{primary}" => "authorization remove"
            call authorization_remove(path primary: PrimaryPattern) -> Result<AuthorizationRemoved, Refusal>;
            /// Lists the authorizations, including their trust and limits.
            GET "/v1/authorizations" => "authorization list"
            call authorization_status() -> Result<Vec<AuthorizationStatus>, Refusal>;
            /// Changes the trust or the limits of a primary, and adds its entry if there is none.
            PATCH "/v1/authorizations/{primary}" => "authorization add"
            call authorization_change(path primary: PrimaryPattern, body request: AuthorizationChange)
                -> Result<AuthorizationStatus, Refusal>;
            /// Creates a pairing code.
            POST "/v1/peers/invite" => "peer invite"
            call peer_invite(body request: PeerInvite) -> Result<PeerInvited, Refusal>;
            /// Pairs with the site that created a code. Safe to retry after a lost response.
            POST "/v1/peers" => "peer accept"
            call peer_accept(body request: PeerAccept) -> Result<PeerStatus, Refusal>;
            /// Lets a paired site replicate here, by enabling replication and adding an authorization if needed.
            POST "/v1/peers/{cap}/authorize" => "peer accept --authorize"
            call peer_authorize(path cap: Fqdn, caller caller: Caller) -> Result<(), Refusal>;
            /// Lists the paired sites, sorted by CAP.
            GET "/v1/peers" => "peer list"
            call peer_list() -> Result<Vec<PeerStatus>, Refusal>;
            /// Unpairs a site and stops all replication to and from it.
            DELETE "/v1/peers/{cap}" => "peer remove"
            call peer_remove(path cap: Fqdn) -> Result<PeerRemoved, Refusal>;
            /// Creates a pairing code that also enables replication here and authorizes the site that uses it.
            POST "/v1/peers/invite/authorized" => "peer invite --authorize"
            call peer_invite_authorized(body request: PeerInvite) -> Result<PeerInvited, Refusal>;
            /// Lists this site's VMs and replicas, sorted by name.
            GET "/v1/vms" => "vm list"
            call vm_list() -> Result<Vec<VmStatus>, Refusal>;
            /// Returns the details of one VM.
            GET "/v1/vms/{vm}" => "vm show"
            call vm_show(path vm: VmSelector) -> Result<VmDetail, Refusal>;
            /// Returns a VM's replica host.
            GET "/v1/vms/{vm}/location" => "vm locate"
            call vm_locate(path vm: VmSelector) -> Result<VmLocation, Refusal>;
            /// Enables replication for a VM of this site.
            PUT "/v1/vms/{vm}/replication" => "vm enable"
            call vm_enable(path vm: VmSelector, body request: VmEnable) -> Result<VmDetail, Refusal>;
            /// Disables a VM's replication and keeps its files. Affects both sites if run at the primary, and otherwise
            /// only the replica site.
            DELETE "/v1/vms/{vm}/replication" => "vm disable"
            call vm_disable(path vm: VmSelector, query wait: Option<WaitSeconds>) -> Result<VmDisabled, Refusal>;
            /// Changes how a VM is replicated.
            PATCH "/v1/vms/{vm}/replication" => "vm set"
            call vm_set(path vm: VmSelector, body request: VmSet) -> Result<VmDetail, Refusal>;
            /// Moves a VM's replica to another host.
            POST "/v1/vms/{vm}/move" => "vm move"
            call vm_move(path vm: VmSelector, body request: VmMove) -> Result<VmLocation, Refusal>;
            /// Pauses a VM's replication at this site.
            POST "/v1/vms/{vm}/pause" => "vm pause"
            call vm_pause(path vm: VmSelector) -> Result<VmDetail, Refusal>;
            /// Resumes a VM's replication, and starts a scheduled initial replication immediately.
            POST "/v1/vms/{vm}/resume" => "vm resume"
            call vm_resume(path vm: VmSelector) -> Result<VmDetail, Refusal>;
            /// Resyncs a VM: compares its disks with the replica before sending more changes.
            POST "/v1/vms/{vm}/resync" => "vm resync"
            call vm_resync(path vm: VmSelector) -> Result<VmDetail, Refusal>;
            /// Resets a VM's replication statistics.
            DELETE "/v1/vms/{vm}/statistics" => "vm reset-statistics"
            call vm_reset_statistics(path vm: VmSelector) -> Result<VmDetail, Refusal>;
            /// Exports a VM's disks as a seed for offline transport, or imports a seed into its replica.
            POST "/v1/vms/{vm}/seed" => "vm seed"
            call vm_seed(path vm: VmSelector, body request: SeedRequest) -> Result<Seeded, Refusal>;
            /// Lists a VM's recovery points, oldest first.
            GET "/v1/vms/{vm}/points" => "point list"
            call point_list(path vm: VmSelector) -> Result<Vec<PointStatus>, Refusal>;
            /// Returns the byte ranges that differ between two recovery points.
            POST "/v1/vms/{vm}/points/diff" => "point diff"
            call point_diff(path vm: VmSelector, body request: PointDiff) -> Result<PointDifference, Refusal>;
            /// Writes the disks of a point as raw images.
            POST "/v1/vms/{vm}/points/export" => "point export"
            call point_export(path vm: VmSelector, body request: PointExport) -> Result<PointExported, Refusal>;
            /// Reads a point back and compares it with its hashes.
            POST "/v1/vms/{vm}/points/verify" => "point verify"
            call point_verify(path vm: VmSelector, body request: PointVerify) -> Result<PointProof, Refusal>;
            /// Performs a failover action on a VM, or returns its plan for a dry run.
            POST "/v1/vms/{vm}/failover" => "failover"
            call failover(path vm: VmSelector, body request: FailoverRequest) -> Result<FailoverAnswer, Refusal>;
            /// Returns the status of a VM's failover.
            GET "/v1/vms/{vm}/failover" => "failover status"
            call failover_status(path vm: VmSelector) -> Result<FailoverStatus, Refusal>;
            /// Returns the addresses that each adapter would get if this site started the VM now.
            GET "/v1/vms/{vm}/network" => "network show"
            call network_show(path vm: VmSelector) -> Result<NetworkStatus, Refusal>;
            /// Sets an adapter's failover addresses at this site.
            PUT "/v1/vms/{vm}/network" => "network set"
            call network_set(path vm: VmSelector, body request: NetworkSet) -> Result<NetworkStatus, Refusal>;
            /// Clears an adapter's failover addresses.
            POST "/v1/vms/{vm}/network/clear" => "network clear"
            call network_clear(path vm: VmSelector, body request: NetworkClear) -> Result<NetworkStatus, Refusal>;
            /// Starts a VM on its host.
            POST "/v1/vms/{vm}/start" => "vm start"
            call vm_start(path vm: VmSelector, body request: VmStart) -> Result<Vec<VmPower>, Refusal>;
            /// Shuts a VM down.
            POST "/v1/vms/{vm}/stop" => "vm stop"
            call vm_stop(path vm: VmSelector) -> Result<Vec<VmPower>, Refusal>;
            /// Lists the replica files on the site's hosts.
            GET "/v1/storage" => "storage list"
            call storage_list() -> Result<StorageList, Refusal>;
            /// Deletes this host's files of a replica that is no longer in use, unless they include branches or failover
            /// images.
            DELETE "/v1/storage/{vm}" => "storage remove"
            call storage_remove(path vm: VmSelector) -> Result<StorageRemoved, Refusal>;
            /// Lists the rules that map peers' subnets to local subnets, sorted by peer.
            GET "/v1/network/map" => "network map list"
            call network_map_status() -> Result<Vec<NetworkMapStatus>, Refusal>;
            /// Adds a subnet mapping rule.
            POST "/v1/network/map" => "network map add"
            call network_map_create(body request: NetworkMapCreate) -> Result<NetworkMapStatus, Refusal>;
            /// Removes a subnet mapping rule.
            POST "/v1/network/map/remove" => "network map remove"
            call network_map_remove(body request: NetworkMapRemove) -> Result<NetworkMapRule, Refusal>;
            /// Checks this host, its site and its peers for problems, within the given time limit.
            GET "/v1/doctor" => "doctor"
            call doctor(query wait: Option<WaitSeconds>) -> Result<DoctorReport, Refusal>;
            /// Shuts down all VMs on this host.
            POST "/v1/vm-service/stop-vms" => "vm stop --all"
            call vm_stop_all() -> Result<Vec<VmPower>, Refusal>;
            /// Records that the VM service has applied a settings revision.
            PUT "/v1/vm-service/applied"
            call vm_service_applied(body applied: VmServiceApplied) -> Result<(), Refusal>;
            /// Records the VM service's report on this host's VMs.
            PUT "/v1/vm-service/status"
            call vm_service_status(report status: VmServiceStatus) -> Result<(), Refusal>;
            /// Returns the alert that this host should deliver, if any.
            POST "/v1/notices" => "notify"
            call notice_poll(body request: NoticePoll) -> Result<NoticeDue, Refusal>;
            /// Holds alerts back for a while, and returns all silences that are in force.
            POST "/v1/notices/silence" => "notify"
            call notice_silence(body request: SilenceRequest) -> Result<Vec<Silence>, Refusal>;
            /// Streams past events, oldest first, and then new ones. A slow client sees gaps in the IDs.
            GET "/v1/events" => "event tail"
            feed event_tail(query query: EventQuery) -> Result<Stream<Event>, Refusal>;
            /// Lists the stored events of all hosts of the site, oldest first, and names the hosts that are missing.
            GET "/v1/events/history" => "event list"
            read event_list(query query: HistoryQuery) -> Result<EventList, Refusal>;
        }
    };
}

/// Passes the rows of [`SiteOperations`](super::site::SiteOperations) to the macro `$make`.
macro_rules! site_operations {
    ($make:ident) => { $make! {
        /// Returns the site's protection, and the latest run and readiness for each peer.
        GET "/v1/site" => "site status"
        call site_overview() -> Result<SiteStatus, Refusal>;
        /// Lists this site's VMs and replicas with their size and protection, sorted by name.
        GET "/v1/site/vms"
        call vm_summaries() -> Result<Vec<VmSummary>, Refusal>;
        /// Lists both hops of each VM that has a third site, sorted by name.
        GET "/v1/site/hops"
        call vm_hops() -> Result<Vec<VmHops>, Refusal>;
        /// Lists the free space and the failover reserve of each storage location. Omits hosts that do not answer.
        GET "/v1/site/storage"
        call storage_space() -> Result<Vec<StorageSpace>, Refusal>;
        /// Describes every setting: its default, its unit and the values that it accepts.
        GET "/v1/settings/declarations"
        call settings_declarations() -> Result<Vec<SettingDeclaration>, Refusal>;
        /// Returns the channels on which this host fails to deliver notifications.
        GET "/v1/site/deliveries"
        call delivery_status() -> Result<DeliveryStatus, Refusal>;
        /// Records this host's deliveries of notifications, and returns the heartbeat that is due, if any.
        POST "/v1/site/deliveries" => "notify"
        call delivery_report(body report: DeliveryReport) -> Result<HeartbeatDue, Refusal>;
        /// Makes this site the permanent home of VMs that failed over from another site.
        POST "/v1/site/adopt" => "site adopt"
        call site_adopt(body request: SiteAdopt) -> Result<SiteAdopted, Refusal>;
        /// Starts, in boot order, the VMs that a cancelled failover has left off at every site.
        POST "/v1/site/start" => "site start"
        call site_start(body request: SiteStart) -> Result<SiteStarted, Refusal>;
        /// Ends a split brain by keeping the versions of the VMs at one site.
        POST "/v1/site/resolve" => "site resolve"
        call site_resolve(body request: SiteResolve) -> Result<SiteResolved, Refusal>;
        /// Rebuilds the replicas that were lost with their storage, from a second copy or from the primary site.
        POST "/v1/site/storage/rebuild" => "storage rebuild"
        call storage_rebuild(body request: StorageRebuild) -> Result<StorageRebuilt, Refusal>;
        /// Makes the replicas that another installation left in the site's storage replicas of this site.
        POST "/v1/site/storage/import" => "storage import"
        call storage_import(body request: StorageImport) -> Result<StorageImported, Refusal>;
        /// Enables replication for all current and future VMs.
        PUT "/v1/site/protection" => "site protect"
        call site_protect(body request: SiteProtect) -> Result<SiteProtected, Refusal>;
        /// Like `PUT /v1/site/protection`, but can also add a third site, and move VMs to another replica site.
        PUT "/v1/site/replica-sites" => "site protect --extend-to"
        call site_set_replica_sites(body request: ReplicaSites) -> Result<SiteProtected, Refusal>;
        /// Sets or removes the third site of a VM.
        PUT "/v1/vms/{vm}/third-site" => "vm set --extend-to"
        call vm_extend(path vm: VmSelector, body request: VmExtend) -> Result<VmExtended, Refusal>;
        /// Estimates the bandwidth and disk space needed to protect the site. Changes nothing and needs no peer.
        POST "/v1/site/estimate" => "site protect --dry-run"
        read site_estimate(body request: EstimateRequest) -> Result<SiteEstimate, Refusal>;
        /// Counts the points that new settings, or a VM's new number of recovery points, would delete. Changes nothing.
        POST "/v1/site/retention-preview"
        read retention_preview(body request: RetentionPreview) -> Result<RetentionLoss, Refusal>;
        /// Removes the protection rule. VMs that are already replicated remain so.
        DELETE "/v1/site/protection" => "site protect --off"
        call site_unprotect() -> Result<SiteStatus, Refusal>;
        /// Starts a run, or returns an identical run in progress. Fails if a run with other options is in progress.
        POST "/v1/site/runs" => "site"
        call run_start(body start: RunRequest, caller caller: Caller) -> Result<RunStatus, Refusal>;
        /// Starts a run that restarts a lost host's failed-over VMs on other hosts, from their newest points.
        POST "/v1/site/lost-host" => "site failover --lost-host"
        call host_lost(body request: LostHost, caller caller: Caller) -> Result<RunStatus, Refusal>;
        /// Shuts failed-over VMs down, and starts them on another host without loss.
        POST "/v1/site/restarts" => "vm move --restart"
        call vms_restart(body request: Restart) -> Result<Vec<RestartedVm>, Refusal>;
        /// Lists the runs that the site retains, at most 200, newest first. Omits the runs of self-tests.
        GET "/v1/site/runs"
        call run_list() -> Result<Vec<RunSummary>, Refusal>;
        /// Returns the status of a run.
        GET "/v1/site/runs/{run}" => "site status ID"
        call run_detail(path run: RunSelector, query peer: Option<Fqdn>) -> Result<RunStatus, Refusal>;
        /// Cancels a run.
        POST "/v1/site/runs/{run}/cancel" => "site cancel"
        call run_cancel(path run: RunSelector, body request: RunCancel) -> Result<RunStatus, Refusal>;
        /// Lets a failback write in batches if the home site lacks the disk space to log all differences first.
        POST "/v1/site/runs/{run}/in-place"
        call run_in_place(path run: RunSelector) -> Result<RunStatus, Refusal>;
        /// Starts a failback with additional options.
        POST "/v1/site/failback" => "site failback --in-place"
        call failback_start(body request: FailbackStart, caller caller: Caller) -> Result<RunStatus, Refusal>;
        /// Returns the HTML report of a run that has a result.
        GET "/v1/site/runs/{run}/report" => "site report"
        call run_report(path run: RunSelector, query peer: Option<Fqdn>) -> Result<RunReport, Refusal>;
        /// Returns a month's RPO and runs for one other site, as figures and as HTML.
        GET "/v1/site/report" => "site report --month"
        read month_report(query query: MonthQuery) -> Result<MonthReport, Refusal>;
        /// Sets a VM's boot order and the port that indicates readiness.
        PATCH "/v1/vms/{vm}/boot" => "vm set"
        call vm_boot(path vm: VmSelector, body request: BootSet) -> Result<VmBoot, Refusal>;
        /// Changes which disks of a VM are replicated.
        PATCH "/v1/vms/{vm}/disks" => "vm set --exclude"
        call vm_select_disks(path vm: VmSelector, body request: DiskSelection) -> Result<VmDetail, Refusal>;
        /// Moves every copy of a VM's replica to another storage location.
        POST "/v1/vms/{vm}/storage" => "vm move --storage"
        call vm_move_storage(path vm: VmSelector, body request: VmStorageMove) -> Result<VmStorageMoved, Refusal>;
        /// Pauses a VM's replication, optionally for a limited time or waiting until its disks are released.
        PUT "/v1/vms/{vm}/pause" => "vm pause --wait"
        call vm_pause_with(path vm: VmSelector, body request: VmPause) -> Result<VmDetail, Refusal>;
        /// Returns whether the guest of a VM's test failover responds.
        GET "/v1/vms/{vm}/guest" => "failover test --wait"
        call vm_guest(path vm: VmSelector) -> Result<GuestStatus, Refusal>;
        /// Opens, uses or closes a TCP connection to a VM's copy in a drill.
        POST "/v1/vms/{vm}/connections" => "site connect"
        call vm_connection(path vm: VmSelector, body request: ConnectionRequest) -> Result<ConnectionStatus, Refusal>;
        /// Returns the screenshot of a VM from a run, by default from the latest run that started the VM here.
        GET "/v1/vms/{vm}/screenshot"
        call run_screenshot(path vm: VmSelector, query run: RunSelector) -> Result<Screenshot, Refusal>;
        /// Returns a VM's replication statistics for the last day, oldest first.
        GET "/v1/vms/{vm}/history"
        call vm_history(path vm: VmSelector) -> Result<Vec<HistorySample>, Refusal>;
        /// Lists or extracts a guest's files from a recovery point.
        POST "/v1/vms/{vm}/points/files" => "point files"
        read point_files(path vm: VmSelector, body request: PointFiles) -> Result<GuestFiles, Refusal>;
        /// Writes the disks of a branch as raw images.
        POST "/v1/vms/{vm}/branches/export" => "point export --branch"
        call branch_export(path vm: VmSelector, body request: BranchExport) -> Result<BranchExported, Refusal>;
        /// Lists a VM's exports and seeds in progress at this site.
        GET "/v1/vms/{vm}/exports" => "vm exports"
        call vm_exports(path vm: VmSelector) -> Result<VmExports, Refusal>;
        /// Stops a VM's exports and seeds, and deletes their unfinished files.
        DELETE "/v1/vms/{vm}/exports" => "vm exports --stop"
        call vm_exports_stop(path vm: VmSelector) -> Result<VmExports, Refusal>;
        /// Removes recovery points.
        POST "/v1/vms/{vm}/points/remove" => "point remove"
        call point_remove(path vm: VmSelector, body request: PointRemove) -> Result<PointsRemoved, Refusal>;
        /// Returns the span of a VM's rewind journal and its labelled points. A primary asks the replica site.
        GET "/v1/vms/{vm}/trail"
        call vm_trail(path vm: VmSelector) -> Result<JournalStatus, Refusal>;
        /// Returns a VM's rewind journal, including the rewind points in a period.
        POST "/v1/vms/{vm}/trail" => "point list --from"
        read vm_ticks(path vm: VmSelector, body request: JournalQuery) -> Result<JournalStatus, Refusal>;
        /// Turns the selected point or rewind point into a recovery point that other operations can use by number, and
        /// holds it for 15 minutes.
        POST "/v1/vms/{vm}/points/make" => "point export --before"
        read point_make(path vm: VmSelector, body request: PointChoice) -> Result<PointStatus, Refusal>;
        /// Takes a labelled recovery point now. Run at the site that sends the VM.
        POST "/v1/vms/{vm}/points" => "point create"
        call point_create(path vm: VmSelector, body request: PointCreate) -> Result<PointStatus, Refusal>;
        /// Starts a run that restores a VM to an earlier point, or returns an identical run in progress.
        POST "/v1/vms/{vm}/restore" => "vm restore"
        read vm_restore(path vm: VmSelector, body request: VmRestore, caller caller: Caller)
            -> Result<RunStatus, Refusal>;
        /// Restores a VM, writing in batches if its host lacks the disk space to log all differences first.
        POST "/v1/vms/{vm}/restore/in-place" => "vm restore --in-place"
        read vm_restore_in_place(path vm: VmSelector, body request: VmRestore, caller caller: Caller)
            -> Result<RunStatus, Refusal>;
        /// Restores a VM to an earlier point, with additional options.
        PUT "/v1/vms/{vm}/restore" => "vm restore --no-undo"
        read restore_start(path vm: VmSelector, body request: RestoreStart, caller caller: Caller)
            -> Result<RunStatus, Refusal>;
        /// Makes a point into a new VM beside the original. It is off, and its adapters are disconnected.
        POST "/v1/vms/{vm}/restore/as" => "vm restore --as"
        call vm_restore_as(path vm: VmSelector, body request: RestoreAs) -> Result<RestoredAs, Refusal>;
        /// Returns why each of a VM's recovery points is retained. A primary also asks the replica site.
        GET "/v1/vms/{vm}/points/holds"
        call point_holds(path vm: VmSelector) -> Result<Vec<PointHolds>, Refusal>;
        /// Abandons images that a restore or failback left partly written and cannot complete.
        POST "/v1/vms/{vm}/unbar" => "vm unbar"
        call vm_unbar(path vm: VmSelector, body request: VmUnbar) -> Result<VmUnbarred, Refusal>;
        /// Ends the warning that a VM has changed an unusual amount of data. Its held recovery points stay.
        POST "/v1/vms/{vm}/acknowledge" => "vm acknowledge"
        call vm_acknowledge(path vm: VmSelector) -> Result<VmAcknowledged, Refusal>;
        /// Approves a failback action that requires consent at the VM's home site.
        POST "/v1/vms/{vm}/failover/allow" => "failover allow"
        call failback_allow(path vm: VmSelector, body request: FailbackAllow) -> Result<FailbackAllowed, Refusal>;
        /// Deletes this host's files of a former replica, including its branches and failover images.
        POST "/v1/storage/{vm}/purge" => "storage remove --yes"
        call storage_purge(path vm: VmSelector, body request: StoragePurge) -> Result<StorageRemoved, Refusal>;
        /// Lists the branches of a VM that are retained at this site.
        GET "/v1/vms/{vm}/branches" => "failover status"
        call vm_branches(path vm: VmSelector) -> Result<Vec<BranchStatus>, Refusal>;
        /// Returns the format version of a paired site.
        GET "/v1/peers/{cap}/level" => "site selftest"
        call peer_level(path cap: Fqdn) -> Result<PeerLevel, Refusal>;
        /// Unpairs a site, and deletes its authorization and its replicas on all hosts. Safe to repeat.
        POST "/v1/site/peers/purge" => "peer remove --delete-replicas"
        call peer_purge(body request: PeerPurge) -> Result<PeerPurged, Refusal>;
    } };
}

pub(crate) use operations;
pub(crate) use site_operations;
