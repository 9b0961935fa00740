//! Error and finding codes of this crate, with re-exports of those of its dependencies.

pub use landfall_api::codes::*;
use landfall_proto::refusal::Alert;
pub use landfall_store::codes::*;

/// Returns true if this crate or a dependency declares the code `word` as a condition that clears by itself.
pub fn is_transient(word: &str) -> bool {
    let crates = [
        landfall_proto::codes::DECLARED,
        landfall_store::codes::DECLARED,
        landfall_replica::codes::DECLARED,
        landfall_vm::codes::DECLARED,
        landfall_api::codes::DECLARED,
        DECLARED,
    ];
    crates.into_iter().flatten().any(|code| code.word == word && code.course == Course::Passes)
}

/// Returns when a finding with the code `word` alerts, or `None` if it alerts only when it is critical.
pub fn declared_alert(word: &str) -> Option<Alert> {
    let crates = [
        landfall_proto::codes::ALERTS,
        landfall_store::codes::ALERTS,
        landfall_replica::codes::ALERTS,
        landfall_vm::codes::ALERTS,
        landfall_api::codes::ALERTS,
        ALERTS,
    ];
    crates.into_iter().flatten().find(|(code, _)| *code == word).map(|(_, alert)| *alert)
}

landfall_proto::declare_codes! {
    ADDRESSES_OUT_OF_REACH = "addresses_out_of_reach", Stays, "A VM has failover addresses, but no agent in the guest can set them, or its adapter is emulated.";
    AUTHORIZATION_REMOVED = "authorization_removed", Stays, "The authorization entry that allowed the replication was removed.";
    CA_ROTATION_NODE = "ca_rotation_node", Stays, "A host has no certificate from the new CA yet.";
    CA_ROTATION_PEER = "ca_rotation_peer", Stays, "A paired site has not accepted the new CA yet.";
    CANNOT_SEND = "cannot_send", Stays, "The VM's changes are not being replicated. The message gives the cause.";
    CAP_ADDRESS_FOREIGN = "cap_address_foreign", Stays, "Another machine is using the site's floating (CAP) address.";
    CAP_ADDRESS_UNANNOUNCED = "cap_address_unannounced", Stays, "The leader cannot announce the site's floating (CAP) address, so clients are slow to find a new leader.";
    CAP_ADDRESS_UNFIT = "cap_address_unfit", Stays, "This host cannot take over the site's floating (CAP) address.";
    CAP_ADDRESS_UNHELD = "cap_address_unheld", Stays, "The leader does not have the site's floating (CAP) address.";
    CAP_ADDRESS_UNREACHABLE = "cap_address_unreachable", Stays, "No agent answers at the site's floating (CAP) address.";
    CERTIFICATE_EXPIRES = "certificate_expires", Stays, "The host's certificate was not renewed, and expires soon.", Alerts;
    CLOCK_JUMPED = "clock_jumped", Stays, "A host's clock has jumped, or the site was off for more than a day. Nothing expires because of that.", Alerts;
    CLOCK_SKEW = "clock_skew", Stays, "Two clocks differ so much that the ages of recovery points are inaccurate.";
    CONNECTION_LOST = "connection_lost", Stays, "A connection was lost. Landfall retries automatically.";
    CONSENT_NEEDED = "consent_needed", Stays, "A failback would remove a disk's encryption, or overwrite an image whose use is unknown. Run `landfall failover allow` at the VM's primary site to permit this.";
    COPY_DAMAGED = "copy_damaged", Stays, "One copy of the replica is damaged.", AlertsAtOnce;
    COPY_FAULT = "copy_fault", Stays, "A second copy of the replica cannot be created or kept in sync.", Alerts;
    CYCLES_MISSED = "cycles_missed", Stays, "Replication cycles took longer than the replication interval.";
    DECLINED = "declined", Stays, "The other site declined to take over the VM, so the VM stays at this site.";
    DELIVERY_FAILED = "delivery_failed", Stays, "The host could not deliver an alert or a heartbeat by mail or through the hook.", Alerts;
    DISK_DAMAGED = "disk_damaged", Stays, "A disk image is missing, corrupt or unreadable. Run `landfall vm restore` to replace it.";
    DISK_RESIZED = "disk_resized", Stays, "A disk has shrunk, so the VM is not being replicated.";
    DRILL_FAILED = "drill_failed", Stays, "The last drill failed.", Alerts;
    DRILL_OVERDUE = "drill_overdue", Stays, "A scheduled drill did not run.", Alerts;
    EXCLUDED_NAME_REUSED = "excluded_name_reused", Stays, "Another disk has the name of an excluded disk, and is replicated.";
    FAILED_OVER_STOPPED = "failed_over_stopped", Stays, "The VM is failed over to this site, but is not running.";
    FAILOVER_ROOM_LOW = "failover_room_low", Stays, "The VMs that are failed over will soon run out of disk space.";
    NETWORKS_NOT_SET = "networks_not_set", Stays, "VMs of several primary sites use a network of the same name, and this site's authorization has no `--networks`.";
    NOT_IMPORTED = "not_imported", Stays, "A host has replicas from an earlier installation. Run `landfall storage import`.";
    FILES_LEFT = "files_left", Stays, "A host still has files of a replica whose replication has ended.";
    FORWARDING_LATE = "forwarding_late", Stays, "Forwarding to the third site fails, or is behind schedule.", Alerts;
    FORWARDING_SUSPENDED = "forwarding_suspended", Stays, "Nothing is forwarded to the third site until the VM is back at its home site.";
    GIVEN_BACK = "given_back", Stays, "The VM did not start on its new host, and was moved back.";
    HOLDER_SILENT = "holder_silent", Stays, "The replica host is unreachable.";
    IDENTITY_TWICE = "identity_twice", Stays, "Two machines are using the same host key.";
    FIRMWARE_STATE_LOST = "firmware_state_lost", Stays, "A failover would lose a VM's UEFI variables or TPM state.";
    IMAGES_NEWER = "images_newer", Stays, "A failback left disk images that are newer than all recovery points at a site whose storage is full.";
    IMAGES_REDEFINED = "images_redefined", Stays, "The VM's definition at its primary site no longer names the images that the failback wrote, or one of them has changed.";
    INITIAL_COPY_INCOMPLETE = "initial_copy_incomplete", Stays, "Initial replication is not complete.";
    INITIAL_COPY_SCHEDULED = "initial_copy_scheduled", Passes, "Initial replication is scheduled for later.";
    KEPT_POINTS_EXPOSED = "kept_points_exposed", Stays, "The primary site is allowed to run programs here, so it could erase retained recovery points.";
    LARGE_DISKS_STALL = "large_disks_stall", Stays, "A VM's disks are so large that each of its frequent cycles stalls their I/O noticeably.";
    LATENCY_HIGH = "latency_high", Stays, "Replication cycles are slow compared with the replication interval.";
    LEFT_OFF = "left_off", Stays, "VMs run at no site since their failover was cancelled. Run `landfall site start` at their primary site, or `landfall vm stop` for a VM that should stay off.", Alerts;
    LEVEL_KEPT_DOWN = "level_kept_down", Stays, "A host with an older version prevents the site from using new features.";
    LINE_TOO_SLOW = "line_too_slow", Stays, "The guest writes data faster than the link can transfer it.";
    MISSING_HERE = "missing_here", Stays, "The replica site lacks a network, device or file that VMs need.", Alerts;
    MOVED = "moved", Stays, "Another host receives the replica now.";
    NO_ANSWER = "no_answer", Stays, "A check timed out with no answer.";
    NO_APPLICATION_POINT = "no_application_point", Stays, "Application-consistent recovery points are missing.", Alerts;
    NO_HALF = "no_half", Stays, "The other site has no record of this move or failback.";
    NO_LOSS_SURVIVABLE = "no_loss_survivable", Stays, "The site has two voting hosts, and loses quorum if either one fails.";
    NO_MEMORY = "no_memory", Stays, "No host has enough memory for the VM.";
    NO_NODE = "no_node", Stays, "No host can take the replica. The message gives the reason for each host.";
    NO_OWNER = "no_owner", Stays, "The site has no leader.";
    NO_POOL = "no_pool", Stays, "A new image cannot be created in libvirt's `default` pool.";
    NO_QUORUM_LEFT = "no_quorum_left", Stays, "Finishing the CA rotation now would leave the site without quorum.";
    NO_RECIPIENT = "no_recipient", Stays, "Neither `notify_mail` nor a hook program receives the site's alerts. They go to root if the host can send mail.";
    NO_ROOM_FOR_OUTAGE = "no_room_for_outage", Stays, "A host of the other site would probably run out of disk space during a week-long failover.";
    NO_SENDER = "no_sender", Stays, "No host is currently replicating the VM.";
    NO_WAY_HOME = "no_way_home", Stays, "VMs could not fail back after a failover.";
    NODE_BEHIND = "node_behind", Stays, "The host does not have the site's newest state yet.";
    NODE_DOWN = "node_down", Stays, "The host is considered down.";
    NODE_QUARANTINED = "node_quarantined", Stays, "The host went down repeatedly, and temporarily gets no new replicas.";
    NODE_ANSWERS = "node_answers", Stays, "The host is still reachable, so it cannot be treated as lost.";
    NODE_SILENT = "node_silent", Stays, "The VM's host does not answer.";
    NODE_TOO_OLD = "node_too_old", Stays, "The host's version is too old for its site.";
    NOT_READY = "not_ready", Stays, "The guest did not respond in time.";
    NOT_RUNNING = "not_running", Stays, "The VM should be running after its failover, but is not.";
    NOTHING_LOST = "nothing_lost", Stays, "The site has only one host, so there is nothing to recover.";
    NOTHING_PROVEN = "nothing_proven", Stays, "No VM was confirmed to boot in the drill.";
    NOTHING_TO_CANCEL = "nothing_to_cancel", Stays, "There is no site operation to cancel.";
    OLD_DISKS = "old_disks", Stays, "The replica only has the VM's disks from when the VM left this site.";
    OLDER_DISKS = "older_disks", Stays, "The disks on the source host differ from the newest recovery point and are older.";
    ON_SEVERAL_NODES = "on_several_nodes", Stays, "The VM is on more than one host, so it is not being replicated.";
    ONE_WAY = "one_way", Stays, "Connections between two sites work in one direction only.";
    OTHER_LINEAGE = "other_lineage", Stays, "No recovery point has the VM's state at that time. The VM was running at the replica's site, or a restore had rolled it back.";
    OTHER_OPTIONS = "other_options", Stays, "The same operation is already under way with different options.";
    OTHERS_ANSWER = "others_answer", Stays, "Other hosts are still reachable, so `cluster recover` would split the site.";
    OVER_QUOTA = "over_quota", Stays, "The primary site's next changes would exceed its quota.";
    OWNER_UNREACHABLE = "owner_unreachable", Stays, "The site's leader does not answer.";
    PEER_LIST_OLD = "peer_list_old", Stays, "A site's host list has not been confirmed for too long, so its hosts are refused.";
    PEER_REFUSES = "peer_refuses", Stays, "The other site is up, but refuses this site's connections or requests.";
    PEER_REMOVED = "peer_removed", Stays, "The other site is no longer paired.";
    PEER_SILENT = "peer_silent", Stays, "The other site is unreachable.";
    POINT_DAMAGED = "point_damaged", Stays, "A recovery point is damaged on every host that has it.", AlertsAtOnce;
    FAILOVER_SUPERSEDED = "failover_superseded", Stays, "One of a VM's two replica sites still has a failover, although another version has been chosen since.";
    NOT_SENT = "not_sent", Stays, "The other site has not acknowledged the VM's latest changes yet.";

    POINT_LATE = "point_late", Stays, "The newest recovery point is older than it should be.", Alerts;
    POINT_UNCONFIRMED = "point_unconfirmed", Stays, "The recovery point was acknowledged while the replica host had no quorum.";
    PRIMARY_HEARD = "primary_heard", Stays, "The VM's primary site cannot be queried, but it sent data a moment ago.";
    PRIMARY_REFUSES = "primary_refuses", Stays, "The VM's primary site is up, but refuses to tell this site whether the VM is running.", Alerts;
    PRIMARY_RUNS = "primary_runs", Stays, "The VM is still running at its primary site.";
    PRIMARY_SILENT = "primary_silent", Stays, "The VM's primary site is unreachable.";
    PRIMARY_STILL_SENDS = "primary_still_sends", Stays, "Another site still replicates a VM with this UUID.";
    PRIMARY_STUCK = "primary_stuck", Stays, "The primary site cannot replicate the VM until an administrator fixes the cause.";
    PRIMARY_UNKNOWN = "primary_unknown", Stays, "It is not known whether the VM runs at its site.";
    QUARANTINED = "quarantined", Stays, "The host failed repeatedly, and should not lead the site.";
    QUOTA_LOW = "quota_low", Stays, "A primary site uses at least 80% of its quota.", Alerts;
    QUORATE = "quorate", Stays, "The site has quorum, so there is nothing to recover.";
    QUORUM_AT_RISK = "quorum_at_risk", Stays, "If one more voting host fails, the site loses quorum.";
    READ_BACK_OVERDUE = "read_back_overdue", Stays, "Parts of the replica are overdue for verification.";
    REPLICA_FAULT = "replica_fault", Stays, "The replica host reports an error.";
    REPLICA_LEFT = "replica_left", Stays, "The other site still keeps a replica whose replication has ended.";
    REPLICA_SITE_STALE = "replica_site_stale", Stays, "One of the VM's two replica sites gets no new recovery points, because the VM replicates directly to the other.", AlertsLate;
    REPLICAS_UNPAIRED = "replicas_unpaired", Stays, "This site still stores the replicas of a site that is no longer paired.";
    REPLICATION_ENDED = "replication_ended", Stays, "The primary site disabled replication. The replica remains because it has retained recovery points.", Alerts;
    RESERVE_USED = "reserve_used", Stays, "The disk space reserved for failovers is in use.";
    RESTORING = "restoring", Stays, "A restore is writing the VM's disks. Replication continues afterwards.";
    REVERSAL_FAILING = "reversal_failing", Stays, "Reversing the replication keeps failing.";
    RIGHT_GIVEN_UP = "right_given_up", Stays, "The other site was chosen to run the VM, but does not confirm it.";
    ROLLED_BACK = "rolled_back", Stays, "The host's data directory was rolled back to an older state. The host must rejoin the site.";
    ROOM_KEPT = "room_kept", Stays, "The next changes do not fit, because the remaining disk space is reserved for other primary sites.";
    ROOM_SHORT = "room_short", Stays, "There is not enough disk space for a failover.", Alerts;
    RUN_GIVEN_UP = "run_given_up", Stays, "A site operation was rolled back because it could not continue, or one of its hook scripts failed.", Alerts;
    RUN_LOST = "run_lost", Stays, "The host of a failed-over VM no longer has its images.";
    RUN_STALLED = "run_stalled", Stays, "A VM has held up a site operation for more than five minutes.";
    RUN_TOO_LARGE = "run_too_large", Stays, "More VMs are replicated than one site operation can handle.";
    RUNS_FROM_LATER = "runs_from_later", Stays, "The VM is already at this site, with data newer than the requested time.";
    RUNS_HERE = "runs_here", Stays, "The VM is already at this site, and is newer than the recovery point.";
    SECOND_VERSION = "second_version", Stays, "Split brain: the VM kept running at its home site through a failover, or was used there afterwards. Run `landfall site resolve` to choose a version.";
    RUNS_TWICE = "runs_twice", Stays, "The VM is running at both sites (split brain).", AlertsAtOnce;
    SELFTEST_LEFT = "selftest_left", Stays, "The temporary VM of a self-test exists. If no self-test is running, run `landfall site selftest --clean`.";
    SENDER_SILENT = "sender_silent", Stays, "The host that sends the VM's changes is unreachable.";
    SESSION_ENDED = "session_ended", Stays, "A replication session has ended.";
    SETTINGS_BEHIND = "settings_behind", Stays, "A host's VM service has not applied the newest settings.";
    SHORT_HISTORY = "short_history", Stays, "Neither `keep_days` nor `rewind` is set, so no recovery point is retained over a weekend.";
    SINGLE_COPY = "single_copy", Stays, "A failed-over VM's data is on only one host, although a second host could hold a copy.", Alerts;
    SITE_TOO_SMALL = "site_too_small", Stays, "This site does not have enough memory to start all VMs.", Alerts;
    SLOW_LINE = "slow_line", Stays, "The round-trip time between two hosts is high.";
    SMALL_MTU = "small_mtu", Stays, "The link has a small MTU, which slows transfers.";
    STATIC_ADAPTER = "static_adapter", Stays, "An adapter has a static address at the primary site, but no failover address.";
    STAYS_OFF = "stays_off", Stays, "The VM had been shut off for a long time, so Landfall does not start it.";
    STEPS_DIFFER = "steps_differ", Stays, "The hosts of this site have different hook scripts.";
    STILL_RUNNING = "still_running", Stays, "The VM did not stop, or another program is writing to its disks.";
    STILL_STOPPING = "still_stopping", Stays, "The VM has not stopped yet.";
    STOOD_STILL = "stood_still", Stays, "The VM was paused for a long time while its changes were captured.";
    STORAGE_FAULT = "storage_fault", Stays, "A storage location is unusable.";
    STORAGE_FULL = "storage_full", Stays, "A storage location is full.";
    STORAGE_LIMITED = "storage_limited", Stays, "A storage location lacks features that save time or space.";
    STORAGE_SHARED = "storage_shared", Stays, "Two hosts use the same directory as a storage location.";
    STORAGE_SQUASHED = "storage_squashed", Stays, "The server of a storage location maps root to another user.";
    STORAGE_UNSUITABLE = "storage_unsuitable", Stays, "A storage location lacks a feature that replicas or a setting need.", Alerts;
    STORAGE_LOW = "storage_low", Stays, "A storage location will soon be full.", Alerts;
    TAKEN_BACK = "taken_back", Stays, "Another command ended the VM's failover.";
    TEST_FORGOTTEN = "test_forgotten", Stays, "A test failover has been running for more than a day.";
    THIRD_SITE_REFUSES = "third_site_refuses", Stays, "One of the VM's two replica sites refuses its role.", Alerts;
    THIRD_SITE_SILENT = "third_site_silent", Stays, "One of the VM's three sites is unreachable or refuses this site. The first hop does not need it.";
    THIRD_SITE_UNPAIRED = "third_site_unpaired", Stays, "One of the VM's three sites is not paired with this site.", Alerts;
    TIME_SHOWN_TWICE = "time_shown_twice", Stays, "The replica host's clock was set back, so the requested time is ambiguous.";
    TOO_FEW_ISSUERS = "too_few_issuers", Stays, "Too few hosts can receive the new CA's key.";
    TRANSIENT_OFF = "transient_off", Stays, "The VM is transient and off. Its last writes are sent once it starts.";
    TWO_DEFINITIONS = "two_definitions", Stays, "The VM is off and defined on two hosts, and either may have the newer disks.";
    UNDO_PENDING = "undo_pending", Passes, "A restore is still uploading the VM's present state. `--no-undo` skips that.";
    UNKNOWN_STORAGE = "unknown_storage", Stays, "A rule names a storage location that no host has.";
    UNREACHABLE_CONTROL = "unreachable_control", Stays, "One host cannot reach the control port of another.";
    UNREACHABLE_DATA = "unreachable_data", Stays, "One host cannot reach the data port of another.";
    UNUSUAL_CHANGE = "unusual_change", Stays, "A VM has changed much more data than in any hour of the previous 35 days, or a disk has lost almost all its data. An earlier recovery point is held.", AlertsAtOnce;
    VM_CRITICAL = "vm_critical", Stays, "The replication of some VMs is critical.", AlertsLate;
    VM_GONE = "vm_gone", Stays, "The VM is no longer defined at its site.";
    VM_NAMESAKE = "vm_namesake", Stays, "The VM seems to be down, but another VM at its site has its name and may have replaced it.";
    VM_NOT_EXTENDED = "vm_not_extended", Stays, "The protection rule has not given the VM its third site.", AlertsLate;
    VM_SERVICE = "vm_service", Stays, "A host's VM service is stopped or degraded.", Alerts;
    VM_STAYS_BEHIND = "vm_stays_behind", Stays, "VMs of this site would stay behind in a failback.";
    VM_STOPPED = "vm_stopped", Stays, "The VM stopped while it was booting.";
    VM_UNPROTECTED = "vm_unprotected", Stays, "The VM has no replica.", AlertsLate;
    VM_UNPROVEN = "vm_unproven", Stays, "No drill in the last 90 days has shown that the VM boots.";
    WORKER_PANICKED = "worker_panicked", Stays, "A background task of the agent hit an internal error and was restarted.";
    WRITE_STALLED = "write_stalled", Stays, "A failback or restore has been waiting for the VM's storage for a minute.";
}
