//! The codes of this crate's refusals and findings, and those of the crates below it.

pub use landfall_api::codes::*;
pub use landfall_store::codes::*;

/// Whether the code `word` is declared, here or below, as one that passes by itself.
pub fn passes(word: &str) -> bool {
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

landfall_proto::declare_codes! {
    ADDRESSES_OUT_OF_REACH = "addresses_out_of_reach", Stays, "A guest has failover addresses, but no agent that could set them, or an emulated adapter that cannot take them.";
    AUTHORIZATION_REMOVED = "authorization_removed", Stays, "The entry that allowed the replication was removed.";
    CA_ROTATION_NODE = "ca_rotation_node", Stays, "A host has no certificate of the new CA yet.";
    CA_ROTATION_PEER = "ca_rotation_peer", Stays, "A paired site has not taken the new CA yet.";
    CANNOT_SEND = "cannot_send", Stays, "The VM's changes are not being sent. The message has the cause.";
    CAP_ADDRESS_FOREIGN = "cap_address_foreign", Stays, "Another machine also has the CAP's address.";
    CAP_ADDRESS_UNANNOUNCED = "cap_address_unannounced", Stays, "The owner cannot announce the CAP's address, so clients find it late after a move.";
    CAP_ADDRESS_UNFIT = "cap_address_unfit", Stays, "This host cannot hold the CAP's address.";
    CAP_ADDRESS_UNHELD = "cap_address_unheld", Stays, "The owner does not have the CAP's address.";
    CAP_ADDRESS_UNREACHABLE = "cap_address_unreachable", Stays, "No agent answers at the CAP's address.";
    CERTIFICATE_EXPIRES = "certificate_expires", Stays, "The host's certificate was not renewed, and expires soon.";
    CLOCK_SKEW = "clock_skew", Stays, "Two clocks differ so much that the ages of points mislead.";
    CONNECTION_LOST = "connection_lost", Stays, "A connection broke. Landfall tries again.";
    CONSENT_NEEDED = "consent_needed", Stays, "A failback would drop a disk's encryption, or overwrite an image whose use is unknown. `landfall failover allow` at the VM's home permits that.";
    COPY_DAMAGED = "copy_damaged", Stays, "One copy of the replica is damaged.";
    COPY_FAULT = "copy_fault", Stays, "A second copy cannot be made or kept up.";
    CYCLES_MISSED = "cycles_missed", Stays, "Cycles took longer than their interval.";
    DECLINED = "declined", Stays, "The other site has declined the VM, which stays here.";
    DISK_DAMAGED = "disk_damaged", Stays, "A disk's image is missing, corrupt or unreadable. `landfall vm restore` gives it a new one.";
    DISK_RESIZED = "disk_resized", Stays, "A disk has shrunk, so nothing is sent.";
    DRILL_FAILED = "drill_failed", Stays, "The last drill has failed.";
    DRILL_OVERDUE = "drill_overdue", Stays, "A scheduled drill has not run.";
    FAILED_OVER_STOPPED = "failed_over_stopped", Stays, "The VM is failed over to this site, but does not run.";
    FAILOVER_ROOM_LOW = "failover_room_low", Stays, "The VMs that are failed over will soon have no room for their writes.";
    FILES_LEFT = "files_left", Stays, "A host still has files of a replica that has ended.";
    GIVEN_BACK = "given_back", Stays, "The VM did not start on its new host, and has returned to where it was.";
    HOLDER_SILENT = "holder_silent", Stays, "The replica's host does not report.";
    IDENTITY_TWICE = "identity_twice", Stays, "Two machines use the key of one host.";
    IMAGES_NEWER = "images_newer", Stays, "A failback has left images at a full site that are newer than all its recovery points.";
    IMAGES_REDEFINED = "images_redefined", Stays, "The VM's definition at home no longer names the images that its failback has written, or one of them has changed.";
    INITIAL_COPY_INCOMPLETE = "initial_copy_incomplete", Stays, "The first copy is not complete.";
    INITIAL_COPY_SCHEDULED = "initial_copy_scheduled", Passes, "The first copy begins later.";
    KEPT_POINTS_EXPOSED = "kept_points_exposed", Stays, "The primary may run programs here, and so could erase kept points.";
    LATENCY_HIGH = "latency_high", Stays, "Cycles take long for their interval.";
    LEVEL_KEPT_DOWN = "level_kept_down", Stays, "A host of an older version keeps the site from using new features.";
    LINE_TOO_SLOW = "line_too_slow", Stays, "The guest writes faster than the line carries.";
    MISSING_HERE = "missing_here", Stays, "This site lacks something that VMs need.";
    NO_ANSWER = "no_answer", Stays, "Something was not checked, because no answer came in time.";
    NO_APPLICATION_POINT = "no_application_point", Stays, "Application-consistent points are missing.";
    NO_HALF = "no_half", Stays, "The other site knows nothing of this run.";
    NO_LOSS_SURVIVABLE = "no_loss_survivable", Stays, "The site has two voters, and stops deciding if one fails.";
    NO_MEMORY = "no_memory", Stays, "The VM fits into no host's memory.";
    NO_NODE = "no_node", Stays, "No host can take the replica. The message says why not, for each.";
    NO_OWNER = "no_owner", Stays, "No host owns the CAP.";
    NO_POOL = "no_pool", Stays, "libvirt's pool `default` cannot take a new image.";
    NO_QUORUM_LEFT = "no_quorum_left", Stays, "Ending the CA's rotation now would leave no majority.";
    NO_ROOM_FOR_OUTAGE = "no_room_for_outage", Stays, "A host of the other site would probably fill up in an outage of a week.";
    NO_SENDER = "no_sender", Stays, "No host sends the VM now.";
    NO_WAY_HOME = "no_way_home", Stays, "VMs that fail over could not come home.";
    NODE_BEHIND = "node_behind", Stays, "The host does not have the site's newest state yet.";
    NODE_DOWN = "node_down", Stays, "The host is considered lost.";
    NODE_QUARANTINED = "node_quarantined", Stays, "The host comes and goes, and gets nothing new for a while.";
    NODE_ANSWERS = "node_answers", Stays, "The host is not lost: it answers.";
    NODE_SILENT = "node_silent", Stays, "The VM's host does not answer.";
    NODE_TOO_OLD = "node_too_old", Stays, "The host's version is too old for its site.";
    NOT_READY = "not_ready", Stays, "The guest has not answered in time.";
    NOT_RUNNING = "not_running", Stays, "The VM does not run, although its failover says so.";
    NOTHING_LOST = "nothing_lost", Stays, "The site has one member, so there is nothing to recover.";
    NOTHING_PROVEN = "nothing_proven", Stays, "No VM has booted in the drill.";
    NOTHING_TO_CANCEL = "nothing_to_cancel", Stays, "No run can be cancelled.";
    OLD_DISKS = "old_disks", Stays, "The replica has only the disks with which its VM left.";
    ON_SEVERAL_NODES = "on_several_nodes", Stays, "The VM is on more than one host, so nothing is sent.";
    ONE_WAY = "one_way", Stays, "Only one of two sites can call the other.";
    OTHER_LINEAGE = "other_lineage", Stays, "No point has what the VM had at that time: it ran at the site of its points, or a restore had set it back.";
    OTHER_OPTIONS = "other_options", Stays, "A run with other options is under way.";
    OTHERS_ANSWER = "others_answer", Stays, "Other members still answer, so `cluster recover` would split the site.";
    OVER_QUOTA = "over_quota", Stays, "The primary's next changes do not fit into its quota.";
    OWNER_UNREACHABLE = "owner_unreachable", Stays, "The owner of the CAP does not answer.";
    PAUSED = "paused", Stays, "The replication is paused at the VM's site.";
    PEER_LIST_OLD = "peer_list_old", Stays, "A site's member list was not confirmed for long, so its hosts are refused.";
    PEER_REMOVED = "peer_removed", Stays, "The other site is no longer paired.";
    PEER_SILENT = "peer_silent", Stays, "The other site gives no sign of life.";
    POINT_DAMAGED = "point_damaged", Stays, "A point is damaged on every host that has it.";
    POINT_LATE = "point_late", Stays, "The newest point is older than it should be.";
    POINT_UNCONFIRMED = "point_unconfirmed", Stays, "The point was acknowledged while its holder had no quorum.";
    PRIMARY_RUNS = "primary_runs", Stays, "The VM still runs at its site.";
    PRIMARY_SILENT = "primary_silent", Stays, "No host of the VM's site answers.";
    PRIMARY_STILL_SENDS = "primary_still_sends", Stays, "Another site still replicates a VM with this UUID.";
    PRIMARY_STUCK = "primary_stuck", Stays, "The VM's site cannot send it until a person mends the cause.";
    PRIMARY_UNKNOWN = "primary_unknown", Stays, "It is not known whether the VM runs at its site.";
    QUARANTINED = "quarantined", Stays, "The host has failed repeatedly, and should not own the CAP.";
    QUORATE = "quorate", Stays, "A majority answers, so there is nothing to recover.";
    QUORUM_AT_RISK = "quorum_at_risk", Stays, "If one more voter fails, the site stops deciding.";
    READ_BACK_OVERDUE = "read_back_overdue", Stays, "Parts of the replica were not read back for long.";
    REPLICA_FAULT = "replica_fault", Stays, "The replica's host reports a fault.";
    REPLICA_LEFT = "replica_left", Stays, "The other site still keeps a replica whose replication has ended.";
    REPLICATION_ENDED = "replication_ended", Stays, "The primary has ended the replication. The replica stays for its kept points.";
    RESERVE_USED = "reserve_used", Stays, "The room that is reserved for failovers is in use.";
    REVERSAL_FAILING = "reversal_failing", Stays, "Reversing the replication fails.";
    RIGHT_GIVEN_UP = "right_given_up", Stays, "The other site was chosen to run the VM, but does not confirm it.";
    ROLLED_BACK = "rolled_back", Stays, "The host's data folder was put back to an older state. It must join anew.";
    ROOM_KEPT = "room_kept", Stays, "The next changes do not fit, because the room is kept for other primaries.";
    ROOM_SHORT = "room_short", Stays, "The storage lacks room for a failover.";
    RUN_GIVEN_UP = "run_given_up", Stays, "A run was taken back because it could not go on, or one of your steps has failed in it.";
    RUN_LOST = "run_lost", Stays, "The host of a failed-over VM no longer has its images.";
    RUN_STALLED = "run_stalled", Stays, "A VM has blocked a run for more than five minutes.";
    RUN_TOO_LARGE = "run_too_large", Stays, "More VMs replicate than one run takes.";
    RUNS_FROM_LATER = "runs_from_later", Stays, "The VM is at this site already, with writes from after that time.";
    RUNS_TWICE = "runs_twice", Stays, "The VM runs at both sites.";
    SENDER_SILENT = "sender_silent", Stays, "The host that sends the VM does not report.";
    SETTINGS_BEHIND = "settings_behind", Stays, "A host's VM service has not applied the newest settings.";
    SHORT_HISTORY = "short_history", Stays, "Neither `keep_days` nor `rewind` is set, so no point outlasts a weekend.";
    SINGLE_COPY = "single_copy", Stays, "A failed-over VM is on one host alone, although a second could have it.";
    SITE_TOO_SMALL = "site_too_small", Stays, "This site lacks the memory to start all VMs.";
    SLOW_LINE = "slow_line", Stays, "A round trip between two hosts takes long.";
    SMALL_MTU = "small_mtu", Stays, "The line carries only small packets, which slows transfers.";
    STATIC_ADAPTER = "static_adapter", Stays, "An adapter has a static address at home, but none for a failover.";
    STEPS_DIFFER = "steps_differ", Stays, "The hosts of this site have different steps.";
    STILL_RUNNING = "still_running", Stays, "The VM does not stop, or another program writes its disks.";
    STILL_STOPPING = "still_stopping", Stays, "The VM has not stopped yet.";
    STOOD_STILL = "stood_still", Stays, "The VM stood still for long while its changes were captured.";
    STORAGE_FAULT = "storage_fault", Stays, "Nothing can be stored in a storage location.";
    STORAGE_FULL = "storage_full", Stays, "A storage location is full.";
    STORAGE_LOW = "storage_low", Stays, "A storage location will soon be full.";
    TAKEN_BACK = "taken_back", Stays, "Another command has ended the VM's failover.";
    TEST_FORGOTTEN = "test_forgotten", Stays, "A test failover has run for more than a day.";
    TIME_SHOWN_TWICE = "time_shown_twice", Stays, "The clock of the replica's host was set back, so that time does not name one state.";
    TOO_FEW_ISSUERS = "too_few_issuers", Stays, "Too few hosts can receive the new CA's key.";
    TRANSIENT_OFF = "transient_off", Stays, "The VM is transient and off. Its last writes are sent once it starts.";
    UNDO_PENDING = "undo_pending", Passes, "A restore is still uploading the VM's present state. `--no-undo` skips that.";
    UNKNOWN_STORAGE = "unknown_storage", Stays, "A rule names a storage location that no host has.";
    UNREACHABLE_CONTROL = "unreachable_control", Stays, "One host cannot reach the control port of another.";
    UNREACHABLE_DATA = "unreachable_data", Stays, "One host cannot reach the data port of another.";
    VM_CRITICAL = "vm_critical", Stays, "The replication of some VMs is critical.";
    VM_GONE = "vm_gone", Stays, "The VM is no longer defined at its site.";
    VM_SERVICE = "vm_service", Stays, "A host's VM service is stopped or degraded.";
    VM_STAYS_BEHIND = "vm_stays_behind", Stays, "VMs of this site would stay behind in a failback.";
    VM_STOPPED = "vm_stopped", Stays, "The VM has stopped while it should boot.";
    VM_UNPROTECTED = "vm_unprotected", Stays, "The VM has no replica.";
    VM_UNPROVEN = "vm_unproven", Stays, "No drill has shown that the VM boots.";
}
