//! Which test finds which bug.

use landfall_proto::planted::Bug::{self, *};

use super::suites::Suite::{self, *};

/// A bug and the test that finds it.
#[derive(Clone, Copy, Debug)]
pub struct Found {
    pub bug: Bug,
    /// The rule of ARCHITECTURE.md that it breaks.
    pub rule: &'static str,
    pub suite: Suite,
    /// The test's full name.
    pub test: &'static str,
    /// What the test says when it fails.
    pub says: &'static str,
    /// Of a simulation: the seeds that are run.
    pub seeds: Option<&'static str>,
}

impl Found {
    /// Where the test is, for people.
    pub fn shown(&self) -> String {
        format!("{:?}: {}", self.suite, self.test)
    }
}

const fn line(bug: Bug, rule: &'static str, suite: Suite, test: &'static str, says: &'static str) -> Found {
    Found { bug, rule, suite, test, says, seeds: None }
}

const fn seeded(seeds: &'static str, found: Found) -> Found {
    Found { seeds: Some(seeds), ..found }
}

const TIGHT_HISTORY: &str = "sites::resource_limits::no_write_is_lost_with_low_disk_space_and_slow_links";

/// All of them, in the order of [`Bug::ALL`].
pub fn table() -> Vec<Found> {
    [of_reading_and_outages(), of_the_cluster(), of_what_is_kept(), of_who_asks(), of_whole_sites(), of_failbacks()]
        .concat()
}

#[rustfmt::skip]
fn of_the_cluster() -> Vec<Found> {
    vec![
        line(NoVoteHold, "R1", Store, "consensus::tests::reconnected_voter_is_never_elected_during_leader_lease", "two lead within a lease"),
        seeded("1", line(LeaseNotChecked, "R1", Simulation, "partitions::leader_paused_beyond_its_lease_does_not_act_on_resume", "it acts before it has asked anybody")),
        seeded("1", line(LeadNotConfirmed, "R1", Simulation, "partitions::isolated_leader_steps_down_before_new_leader_acts", "act at once")),
        line(CommitWithoutQuorum, "R2", Store, "consensus::tests::partitioned_leader_fails_linearizable_reads_and_is_replaced", "right: Err(NoQuorum)"),
        line(VoteNotStored, "R8", Store, "consensus::durability_tests::voter_does_not_vote_twice_in_one_term_after_power_loss", "two candidates of one term have its vote"),
        line(EntryNotSynced, "R8", Store, "consensus::durability_tests::entry_commits_only_after_majority_has_synced_it", "counted while the leader alone has it on disk"),
        line(OwnCopyNotSynced, "R2", Store, "consensus::durability_tests::entry_commits_only_after_leader_has_synced_it", "answered before the leader's own copy is on its disk"),
        line(LeadsOnAfterLoss, "R2", Store, "consensus::durability_tests::leader_that_lost_entries_in_power_failure_does_not_resume_its_term", "it would give the lost entry's place to another one"),
        line(StoreSyncSkipped, "R8", Store, "durable_sled::tests::all_commits_fail_after_one_failed_sync", "Err(KvError::Poisoned(_))"),
        line(StaleTermAccepted, "R1", Store, "consensus::tests::proposal_with_deposed_leaders_term_is_rejected_when_applied", "called `Result::unwrap_err()` on an `Ok` value"),
        line(WitnessClaims, "R1", Store, "state::tests::witness_or_non_member_cannot_claim_leadership", "called `Result::unwrap_err()` on an `Ok` value"),
        line(LateYieldTaken, "R1", Store, "consensus::leader_transfer_tests::transfer_message_from_former_leader_is_ignored", "took a late word"),
        line(EpochNotCompared, "R3", Store, "state::vms::replica::placement_tests::replica_commands_issued_before_the_replica_changed_hosts_are_rejected_as_stale", "called `Result::unwrap_err()` on an `Ok` value"),
        line(InSyncSetNotConsulted, "R13", Store, "state::vms::replica::placement_tests::new_replica_host_must_be_in_sync", "called `Result::unwrap_err()` on an `Ok` value"),
        line(GivenUpNodeJoins, "R13", Store, "state::vms::replica::placement_tests::host_joins_the_in_sync_replica_set_only_through_its_latest_copy_request", "called `Result::unwrap_err()` on an `Ok` value"),
        line(SenderTakenFromLiveNode, "R3", Store, "state::vms::outgoing::primary_tests::host_that_sends_a_vms_changes_is_replaced_only_after_it_releases_the_vm_or_goes_down", "running on two hosts"),
        line(TokenTakesSecondKey, "R11", Store, "state::cluster::members_tests::cluster_join_token_admits_only_one_host_key_and_only_until_it_expires", "called `Result::unwrap_err()` on an `Ok` value"),
        line(IdReused, "R11", Store, "state::cluster::members_tests::removed_host_cannot_rejoin_with_its_already_used_join_token", "ids are never used again"),
        line(RequestRunsTwice, "R6", Store, "state::tests::duplicate_request_is_applied_once_and_expired_request_is_rejected", "carried out twice"),
        line(ForgottenRequestRuns, "R6", Store, "state::tests::duplicate_request_is_applied_once_and_expired_request_is_rejected", "called `Result::unwrap_err()` on an `Ok` value"),
        line(FeedSkipsChanges, "R5", Store, "feed::tests::watcher_starts_after_given_revision_and_waits_if_it_is_in_the_future", "assertion `left == right` failed"),
        line(FeedHidesGap, "R5", Store, "feed::tests::slow_watcher_gets_resync_notice_and_then_new_changes", "Resync"),
        line(ExpectedRevisionIgnored, "R2", Store, "state::settings::revision_tests::settings_change_atomically_and_only_at_expected_revision", "called `Result::unwrap_err()` on an `Ok` value"),
        line(LaggardIsGivenLead, "R9", Store, "consensus::leader_transfer_tests::leadership_transfer_to_lagging_node_or_learner_is_rejected", "Ok(())"),
        line(HeirWaitsForNobody, "R1", Store, "consensus::leader_transfer_tests::leadership_transfer_target_elected_in_later_term_waits_for_old_leaders_lease", "it counts on its lease at once"),
        seeded("1", line(AlwaysVacant, "R1", Simulation, "partitions::isolated_leader_steps_down_before_new_leader_acts", "nobody knows what an owner that was lost still has")),
        seeded("1", line(NothingGivenBack, "R1", Simulation, "leader_transfers::leadership_transfer_completes_faster_than_an_election", "the old owner keeps what it holds")),
        seeded("1", line(HungDiskOwns, "R9", Simulation, "elections::leader_with_hung_disk_is_replaced", "no owner whose disk works within")),
        seeded("11..17", line(StandsOnceCommitted, "R9", Simulation, "elections::leader_is_elected_when_only_the_old_leader_has_the_last_entry", "no owner within")),
        seeded("1", line(RefusalTriedAtOnce, "R9", Simulation, "elections::leader_with_failed_disk_is_replaced_and_catches_up_after_restart", "datagrams in ten seconds")),
        seeded("1", line(StandsUnasked, "R9", Simulation, "partitions::isolated_follower_rejoins_without_changing_the_leader", "assertion `left == right` failed")),
        seeded("1", line(WaitNotDrawn, "R9", Simulation, "elections::nodes_started_simultaneously_elect_a_leader", "no owner of two that stand in step within")),
        seeded("1", line(LoneNodeActsAtOnce, "R1", Simulation, "rollback::founder_rolled_back_to_single_node_state_does_not_become_second_leader", "it acts after")),
        seeded("1", line(FlapperTrusted, "R9", Simulation, "flapping::flapping_node_is_quarantined_until_stable_or_restored_by_operator", "no quarantine within")),
        seeded("0..2", line(RollbackIgnored, "R2", Simulation, "rollback::node_with_rolled_back_disk_never_votes_again", "no word of the loss within")),
        seeded("1", line(GateOpenUnasked, "R2", Simulation, "rollback::restarted_node_does_not_vote_until_peers_confirm_its_state", "it takes part before anybody has answered")),
        line(AddressTakenAtOnce, "R1", Decide, "cluster::cap_address::tests::new_leader_adds_floating_ip_only_after_old_leader_has_lost_it", "held until"),
        line(LateAddressKept, "R1", Agent, "cap_address::keeper::tests::late_floating_ip_lease_renewal_is_skipped_or_undone_if_delayed_in_the_kernel", "assertion `left == right` failed"),
        line(CertificateRenewedLate, "R9", Decide, "cluster::renewal::tests::certificate_is_renewed_at_half_life_or_at_once_if_dated_in_future", "assertion failed: is_due(now, expiry_if_issued_days_ago(4))"),
        line(SuccessorUnsigned, "R12", Store, "state::trust::ca_tests::successor_ca_not_signed_by_current_ca_is_rejected", "called `Result::unwrap_err()` on an `Ok` value"),
        line(RetiredCaCounts, "R11", Store, "state::trust::ca_tests::ca_rotation_completes_once_all_members_and_peers_use_new_ca", "assertion `left == right` failed"),
        line(WildClockBelieved, "R9", Decide, "cluster::renewal::tests::time_from_raft_log_corrects_1970_clock_but_cannot_expire_certificates", "assertion failed: !is_expired(wild, expiry_if_issued_days_ago(1))"),
        seeded("1", line(ClockJumpFollowed, "R15", Simulation, "sites::stories::clocks::clock_that_is_a_year_ahead_for_30_seconds_deletes_nothing_and_raises_an_alert", "has expired early")),
        line(CopyIsLeftOver, "R13", Decide, "replica_host::leftover::tests::leftover_replica_files_are_kept_unless_superseded_on_another_host", "right: Some(InSync)"),
        line(PlacedOnDeadNode, "R9", Decide, "replica_host::placement::tests::replica_placement_never_chooses_an_ineligible_host_and_reports_why", "is suitable, but was not chosen"),
        line(SuccessorBehind, "R9", Decide, "cluster::leader_transfer::tests::leadership_transfer_to_ineligible_node_is_refused_with_reason", "called `Result::unwrap_err()` on an `Ok` value"),
        line(RehomedToAnyNode, "R13", Decide, "cluster::replica_reassignment::tests::replica_is_reassigned_only_to_live_in_sync_host", "replica.in_sync.contains(&to)"),
        line(RehomedWithoutPatience, "R13", Decide, "cluster::replica_reassignment::tests::replica_of_down_host_moves_at_once_to_in_sync_host_but_full_resend_waits_for_timeout", "right: None"),
        line(SilenceConvicts, "R7", Decide, "cluster::node_loss::tests::silent_node_is_not_down_without_a_probe_result", "gossip alone convicts"),
        line(StandstillAccuses, "R7", Decide, "cluster::node_loss::tests::stalled_leader_declares_no_node_down", "right: None"),
    ]
}

#[rustfmt::skip]
fn of_what_is_kept() -> Vec<Found> {
    vec![
        line(PinIgnored, "R4", Replica, "folder::chains::chain_tests::recovery_point_in_use_is_kept_without_blocking_pruning_of_the_others", "assertion"),
        line(WantedPointGoes, "R4", Replica, "folder::receiving::head_tests::reserved_recovery_point_survives_restart_and_is_pruned_once_released", "right: [2, 4]"),
        line(RootNotVerified, "R4", Replica, "folder::receiving::session_tests::invalid_change_set_is_refused_and_changes_nothing", "called `Result::unwrap_err()` on an `Ok` value"),
        line(BaseNotCompared, "R4", Replica, "folder::receiving::session_tests::invalid_change_set_is_refused_and_changes_nothing", "called `Result::unwrap_err()` on an `Ok` value"),
        line(StagedNotSynced, "R13", Replica, "folder::receiving::session_tests::received_change_set_and_its_directory_are_fsynced_before_acknowledgement", "answered before it is on disk"),
        line(RewriteNotMarked, "R4", Replica, "folder::receiving::rewrite_tests::partly_overwritten_recovery_point_cannot_be_read_until_the_write_ahead_log_is_applied", "a torn point is given out"),
        line(AgreedSetDropped, "R13", Replica, "folder::receiving::agreed_tests::unapplied_change_set_is_dropped_if_only_on_second_replica_and_forwarded_if_only_on_first", "assertion `left == right` failed"),
        line(JoinerNotWaitedFor, "R13", Agent, "replica_host::copies::tests::joining_replica_host_must_acknowledge_writes_while_its_admission_is_undecided", "whatever is in flight waits for it"),
        line(OldAssignmentTaken, "R3", Replica, "folder::receiving::session_tests::replica_refuses_stale_fencing_epochs_across_restart_and_new_session_ends_older_one", "right: (\"stale_epoch\""),
        line(OldSenderTaken, "R3", Replica, "folder::receiving::session_tests::replica_refuses_stale_fencing_epochs_across_restart_and_new_session_ends_older_one", "called `Result::unwrap_err()` on an `Ok` value"),
        line(DeclinedIsTaken, "R3", Store, "state::vms::operation::failover_tests::cancel_racing_with_a_planned_failover_leaves_the_vm_runnable_at_exactly_one_site", "Declined"),
        line(NoticeDropped, "R9", Agent, "cluster::owner::notices::tests::sending_notifications_to_peers_never_blocks_and_limits_the_number_in_flight", "assertion failed: !notices.send"),
        line(RemovedStaysConnected, "R11", Wire, "network::removed_member_is_disconnected_and_cannot_reconnect", "it takes too long"),
        line(RemovedComesBack, "R11", Wire, "trust::certificate_name_key_and_id_must_match_member_list", "Ok(Unlisted"),
        seeded("0..1", line(SnapshotBelieved, "R11", Simulation, "removals::node_restarted_without_quorum_still_rejects_removed_member", "believed again after")),
        line(PeerListGoesBack, "R11", Store, "state::peers::pairing_tests::stale_peer_member_list_is_rejected", "called `Result::unwrap_err()` on an `Ok` value"),
        line(TableUnbounded, "R10", Store, "state::tests::numbers_of_join_tokens_authorizations_and_cluster_members_are_limited", "called `Result::unwrap_err()` on an `Ok` value"),
        line(FrameLengthBelieved, "R10", Proto, "frame::tests::oversized_frame_is_rejected_before_payload_is_read", "the stream ended within a frame"),
        line(LeftOverBytesTaken, "R12", Proto, "codec::tests::unknown_format_trailing_bytes_and_empty_input_give_distinct_errors", "left: Ok(7)"),
        seeded("0..8", line(AtLeastIgnored, "R2", Simulation, "linearizability::settings_and_replica_placement_are_linearizable_under_faults", "not linearizable")),
    ]
}

#[rustfmt::skip]
fn of_who_asks() -> Vec<Found> {
    vec![
        line(VerbsForEverybody, "R12", Wire, "permissions::every_operation_is_allowed_for_exactly_the_listed_callers", "Gossip by Primary"),
        line(ProposalsTakenFromAnybody, "R12", Decide, "cluster::proposal_rights::tests::every_raft_command_is_accepted_only_from_authorized_proposers", "Found by "),
        line(OldTermCarriedOut, "R1", Decide, "cluster::proposal_rights::tests::request_with_a_stale_fencing_term_is_refused", "carried out under an older term"),
        line(TwinsUnheard, "R11", Decide, "cluster::duplicate_keys::tests::node_key_used_from_two_ips_at_once_raises_alarm_but_an_ip_change_does_not", "both go on"),
        line(OldDisableNoticeKept, "R6", Store, "state::vms::outgoing::disable_notices_tests::replication_disabled_notice_is_queued_until_delivered_reenabled_or_sites_unpaired", "an old report would end the new replication"),
        line(ForeignDefinitionTaken, "R14", Vm, "libvirt::replicas::definition::foreign_tests::host_paths_programs_and_sockets_in_hostile_domain_xml_never_reach_the_replica_vm", "FOREIGN"),
        line(OverwrittenWithoutPoint, "R15", Replica, "folder::failovers::old_images::tests::failback_does_not_overwrite_original_image_if_its_recovery_point_was_pruned", "the image is overwritten"),
        line(BaseImageOverwritten, "R15", Replica, "folder::failovers::old_images::tests::failback_does_not_overwrite_an_image_that_backs_another_image", "the image is overwritten"),
        line(OtherOptionsWatched, "R16", Decide, "site::run::tests::repeated_site_failover_command_joins_the_running_failover_only_if_options_match", "it only watches the other run"),
        line(SuspectSiteObeyed, "R17", Store, "state::vms::operation::rewind_tests::possibly_compromised_site_cannot_stop_or_take_over_recovered_vm", "the suspect site has stopped the VM"),
        line(ReplayNotVerified, "R4", Replica, "folder::journal::tests::journal_recovery_point_with_wrong_root_hash_is_refused_as_damaged", "it is listed"),
        line(ForkMerged, "R4", Replica, "folder::journal::tests::journal_recovery_point_in_use_survives_journal_pruning_without_harming_later_ones", "later points have lost their base"),
        line(RestoredWithoutPoint, "R15", Replica, "folder::journal::history_tests::in_place_restore_refuses_forged_data_and_refuses_to_overwrite_unreplicated_writes", "the write is lost"),
        line(HalfRestoredSent, "R4", Store, "state::vms::operation::restore_tests::restore_is_cancellable_until_the_first_disk_write_and_a_half_restored_vm_cannot_start", "half written disks are sent"),
    ]
}

/// A bug that a random history of simulated sites finds under `seeds`.
const fn by_history(seeds: &'static str, bug: Bug, rule: &'static str, says: &'static str) -> Found {
    seeded(seeds, line(bug, rule, Simulation, "sites::no_write_is_lost_and_no_vm_runs_twice", says))
}

#[rustfmt::skip]
fn of_whole_sites() -> Vec<Found> {
    vec![
        by_history("2..3", LeavingVmNotBarred, "R18", "starts, although its host could know"),
        by_history("35..36", ReleasedBeforeLastWrites, "R15", "does not start with what it wrote"),
        by_history("1..2", LastDifferencesNotWritten, "R15", "does not start with what it wrote"),
        seeded("1", line(OldCopyNotStopped, "R18", Simulation, "sites::stories::split_brain::failback_after_forced_failover_with_split_brain_needs_confirmation_before_stopping_a_vm", "Answer { code: None")),
        seeded("1", line(BranchNotAnnounced, "R18", Simulation, "sites::stories::split_brain::either_site_can_resolve_split_brain_in_favor_of_the_original_site_while_the_link_is_down", "this site knows of no split brain")),
        seeded("1", line(CancelDropsWrites, "R15", Simulation, "sites::stories::outages::new_failover_ignores_recovery_points_of_a_cancelled_failover_by_default", "are lost")),
        by_history("17..18", RestoreSkipsDisk, "R15", "does not start with what it wrote"),
        by_history("0..1", SenderStaysWithDefinition, "R18", "does not say that web runs on"),
        by_history("10..11", OffReadWhileItRuns, "R18", "is torn"),
        by_history("38..39", BeforeIgnored, "R16", "later than the time of"),
        by_history("35..36", MovedVmStaysOff, "R9", "although no person has stopped it"),
        seeded("1", line(OffAssumed, "R18", Simulation, "sites::stories::migrations::migrated_vm_replicates_from_new_host_despite_leftover_definition", "right: Some(3)")),
        by_history("2..3", LossNotAnnounced, "R15", "but was announced as of"),
        seeded("3..4", line(PartListed, "R20", Simulation, TIGHT_HISTORY, "is torn")),
        seeded("3..4", line(PartOverwritesPoint, "R20", Simulation, TIGHT_HISTORY, "is torn")),
        line(TailsNotRecorded, "R4", Replica, "folder::receiving::direct_tests::data_of_an_abandoned_batch_does_not_reach_the_first_recovery_point", "point 1"),
        line(ReplacedFolderNotRestored, "R4", Replica, "folder::copying::import_tests::replica_keeps_old_or_new_points_if_its_replacement_stops_at_any_step", "has lost the points"),
        seeded("1", line(ClaimIgnored, "R25", Simulation, "sites::stories::third_site_guards::claim_of_near_refuses_a_failover_at_far", "right: Some(3)")),
        line(EarlyActivation, "R25", Store, "state::vms::third_site::home_tests::chain_is_inactive_until_near_has_a_point_of_the_present_replication", "active before Near has a new point"),
        line(MarkIgnored, "R25", Store, "state::vms::third_site::forwarding_tests::marked_far_refuses_homes_chain_points_and_removal", "a marked Far follows Home's chain"),
        line(OverruledDropped, "R25", Store, "state::vms::third_site::overrule_tests::overruled_failover_bars_home_again_when_its_site_returns", "an overruled failover counts as over"),
        line(FarRedirectsHome, "R25", Store, "state::vms::third_site::home_tests::failover_at_far_blocks_starts_but_neither_redirects_nor_resyncs_the_first_hop", "Far has redirected Home"),
        seeded("1", line(ForwardedUnderFailover, "R25", Simulation, "sites::stories::third_site_guards::claim_of_near_refuses_a_failover_at_far", "Far has Near's lineage")),
        seeded("1", line(ForwardedDataIsContact, "R25", Simulation, "sites::stories::third_site_guards::forwarded_data_is_no_sign_of_life_of_home", "Far takes Home for alive")),
        seeded("3..4", line(RoundForgetsWrites, "R20", Simulation, TIGHT_HISTORY, "is torn")),
        seeded("1", line(LostImagesMadeAnew, "R15", Simulation, "sites::stories::moves_and_lost_hosts::failed_over_vm_with_lost_images_restarts_from_the_newest_recovery_point", "lost")),
        seeded("1", line(LostRunForgotten, "R18", Simulation, "sites::stories::moves_and_lost_hosts::lost_host_returning_after_failover_is_made_permanent_does_not_keep_its_stale_vm", "the lost host still has the VM")),
    ]
}

#[rustfmt::skip]
fn of_reading_and_outages() -> Vec<Found> {
    vec![
        line(BitmapArmedLate, "R4", Views, "vm_read_through_nbd_exports_is_replicated_with_and_without_change_tracking", "the first copy"),
        seeded("1..2", line(RestartedFromOldPoint, "R15", Simulation, "sites::stories::outages::failed_over_vm_restarts_from_newest_recovery_point_after_host_loss_and_fails_back", "which a reachable host has in a point")),
        seeded("1", line(CancelledPointTaken, "R16", Simulation, "sites::stories::outages::new_failover_ignores_recovery_points_of_a_cancelled_failover_by_default", "a cancelled point is taken")),
        seeded("1", line(EarlierPointsDisplaced, "R15", Simulation, "sites::stories::outages::recovery_points_from_before_a_failover_are_retained_until_the_failover_is_completed", "an earlier point has gone")),
        seeded("1", line(OlderDisksReplicated, "R23", Simulation, "sites::restored_hosts::host_restored_from_backup_suspends_replication_until_vms_get_newer_data", "replaces the newer data")),
    ]
}

#[rustfmt::skip]
fn of_failbacks() -> Vec<Found> {
    const DISASTERS: &str = "sites::disasters::vm_is_recovered_while_the_fault_remains_unrepaired";
    const TAKEOVER: &str = "sites::stories::takeovers::failback_does_not_overwrite_a_vm_that_the_original_site_force_started_meanwhile";
    const STORY: &str = "sites::stories::failback_rounds::failback_reuses_original_images_and_saves_their_overwritten_data_at_the_recovery_site";
    vec![
        seeded("1", line(LastRoundNotAwaited, "R21", Simulation, STORY, "does not start with what it wrote")),
        seeded("1", line(TakeoverIsOldCopy, "R15", Simulation, TAKEOVER, "replaces production")),
        seeded("1", line(RunningVmIsOldCopy, "R23", Simulation, "sites::stories::split_brain::failback_is_refused_if_production_kept_running_at_the_original_site", "replaces production")),
        seeded("2..3", line(TargetNotPinned, "R22", Simulation, DISASTERS, "the clean point is lost")),
        seeded("3..4", line(LastImagesIgnored, "R22", Simulation, DISASTERS, "ignores the newer images")),
        seeded("1", line(UnsentNotKept, "R15", Simulation, STORY, "are lost")),
        seeded("1", line(HandBackForksBack, "R21", Simulation, STORY, "lacks the outage")),
        line(TrimsCounted, "R17", Replica, "folder::receiving::parts_tests::changed_byte_count_of_received_change_set_excludes_trims_and_new_disks", "a trim counts"),
        line(BatchesNotCounted, "R17", Decide, "replica_host::unusual_change::tests::disk_rewritten_over_saturated_link_raises_one_change_rate_warning_despite_earlier_backlog", "raised no warning"),
        line(HoldDisplaced, "R17", Store, "state::vms::history::unusual_change_tests::later_unusual_write_warning_does_not_evict_a_recovery_point_kept_by_an_earlier_one", "a hold was displaced"),
        seeded("1", line(UntrackedChangeNotHeld, "R26", Simulation, "sites::untracked_changes::newer_data_outlasts_an_image_from_a_backup_without_an_alert", "are lost")),
        seeded("1", line(OlderPointForwarded, "R25", Simulation, "sites::stories::third_site_guards::old_disk_at_near_does_not_set_far_back_until_an_operator_or_a_new_point_says_so", "Near has set Far back")),
        line(TextNotCleaned, "R14", Hostile, "text::peer_text_is_sanitized_in_command_output_and_the_notify_hook", "control characters in"),
        seeded("1", line(SelftestBlocksRun, "R22", Simulation, "sites::stories::selftests::selftest_failback_does_not_delay_real_failover", "the self-test blocks the failover")),
        seeded("1", line(SelftestRunsHooks, "R16", Simulation, "sites::stories::selftests::hook_scripts_and_automatic_vm_protection_ignore_the_selftest_vm", "a hook script runs for the self-test")),
    ]
}
