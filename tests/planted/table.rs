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

const TIGHT_HISTORY: &str = "sites::proportions::no_write_is_lost_with_tight_room_and_slow_lines";

/// All of them, in the order of [`Bug::ALL`].
pub fn table() -> Vec<Found> {
    [of_reading_and_outages(), of_the_cluster(), of_what_is_kept(), of_who_asks(), of_whole_sites(), of_failbacks()]
        .concat()
}

#[rustfmt::skip]
fn of_the_cluster() -> Vec<Found> {
    vec![
        line(NoVoteHold, "R1", Store, "consensus::tests::a_returning_voter_never_wins_within_a_lease", "two lead within a lease"),
        seeded("1", line(LeaseNotChecked, "R1", Simulation, "cuts::an_owner_that_stood_still_acts_only_once_a_majority_has_confirmed_it", "it acts before it has asked anybody")),
        seeded("1", line(LeadNotConfirmed, "R1", Simulation, "cuts::an_owner_that_is_cut_off_stops_before_another_acts", "act at once")),
        line(CommitWithoutQuorum, "R2", Store, "consensus::tests::a_leader_that_is_cut_off_confirms_nothing_and_another_takes_over", "right: Err(NoQuorum)"),
        line(VoteNotStored, "R8", Store, "consensus::parallel_tests::a_voter_that_lost_its_power_does_not_vote_again_in_the_same_term", "two candidates of one term have its vote"),
        line(EntryNotSynced, "R8", Store, "consensus::parallel_tests::an_entry_counts_once_a_majority_has_it_on_disk", "counted while the leader alone has it on disk"),
        line(OwnCopyNotSynced, "R2", Store, "consensus::parallel_tests::an_entry_that_the_leader_has_not_synced_counts_once_it_has", "answered before the leader's own copy is on its disk"),
        line(LeadsOnAfterLoss, "R2", Store, "consensus::parallel_tests::a_leader_that_lost_entries_with_the_power_does_not_go_on_in_its_term", "it would give the lost entry's place to another one"),
        line(StoreSyncSkipped, "R8", Store, "durable_sled::tests::after_one_failed_sync_every_call_fails", "Err(KvError::Poisoned(_))"),
        line(StaleTermAccepted, "R1", Store, "consensus::tests::a_proposal_of_a_deposed_owner_is_refused_though_it_commits", "called `Result::unwrap_err()` on an `Ok` value"),
        line(WitnessClaims, "R1", Store, "state::tests::neither_a_witness_nor_a_stranger_claims_the_cap", "called `Result::unwrap_err()` on an `Ok` value"),
        line(LateYieldTaken, "R1", Store, "consensus::leader_transfer_tests::a_late_word_of_a_lead_that_is_over_releases_nobody", "took a late word"),
        line(EpochNotCompared, "R3", Store, "state::replica_tests::every_decision_names_the_epoch_that_it_was_made_on", "called `Result::unwrap_err()` on an `Ok` value"),
        line(InSyncSetNotConsulted, "R13", Store, "state::replica_tests::a_new_holder_comes_out_of_the_in_sync_set", "called `Result::unwrap_err()` on an `Ok` value"),
        line(GivenUpNodeJoins, "R13", Store, "state::replica_tests::only_a_node_that_was_told_to_copy_joins_the_set_and_only_by_that_entry", "called `Result::unwrap_err()` on an `Ok` value"),
        line(SenderTakenFromLiveNode, "R3", Store, "state::primary_tests::the_sender_changes_by_release_or_when_it_is_down", "running on two hosts"),
        line(TokenTakesSecondKey, "R11", Store, "state::member_tests::a_ticket_admits_one_key_until_it_expires", "called `Result::unwrap_err()` on an `Ok` value"),
        line(IdReused, "R11", Store, "state::member_tests::a_removed_node_does_not_come_back_with_its_old_ticket", "ids are never used again"),
        line(RequestRunsTwice, "R6", Store, "state::tests::the_same_request_is_applied_once_and_a_forgotten_one_is_refused", "carried out twice"),
        line(ForgottenRequestRuns, "R6", Store, "state::tests::the_same_request_is_applied_once_and_a_forgotten_one_is_refused", "called `Result::unwrap_err()` on an `Ok` value"),
        line(FeedSkipsChanges, "R5", Store, "feed::tests::a_watcher_begins_where_it_says_and_one_that_is_ahead_waits", "assertion `left == right` failed"),
        line(FeedHidesGap, "R5", Store, "feed::tests::a_slow_watcher_is_told_to_resync_and_goes_on_from_there", "Resync"),
        line(ExpectedRevisionIgnored, "R2", Store, "state::setting_tests::settings_change_together_at_the_revision_that_was_seen", "called `Result::unwrap_err()` on an `Ok` value"),
        line(LaggardIsGivenLead, "R9", Store, "consensus::leader_transfer_tests::a_node_that_lacks_an_entry_or_does_not_vote_is_given_nothing", "Ok(())"),
        line(HeirWaitsForNobody, "R1", Store, "consensus::leader_transfer_tests::whoever_wins_another_term_than_it_was_to_stand_in_waits_for_the_lease_of_the_one_before", "it counts on its lease at once"),
        seeded("1", line(AlwaysVacant, "R1", Simulation, "cuts::an_owner_that_is_cut_off_stops_before_another_acts", "nobody knows what an owner that was lost still has")),
        seeded("1", line(NothingGivenBack, "R1", Simulation, "handovers::the_cap_is_given_at_once", "the old owner keeps what it holds")),
        seeded("1", line(HungDiskOwns, "R9", Simulation, "elections::an_owner_whose_disk_hangs_is_succeeded", "no owner whose disk works within")),
        seeded("11..17", line(StandsOnceCommitted, "R9", Simulation, "elections::an_owner_that_alone_has_the_last_entry_leads_again", "no owner within")),
        seeded("1", line(RefusalTriedAtOnce, "R9", Simulation, "elections::an_owner_whose_disk_fails_is_succeeded_and_votes_again_only_once_it_was_started_anew", "datagrams in ten seconds")),
        seeded("1", line(StandsUnasked, "R9", Simulation, "cuts::a_node_that_was_cut_off_and_returns_leaves_the_owner_alone", "assertion `left == right` failed")),
        seeded("1", line(WaitNotDrawn, "R9", Simulation, "elections::two_nodes_that_stand_in_step_are_parted", "no owner of two that stand in step within")),
        seeded("1", line(LoneNodeActsAtOnce, "R1", Simulation, "rollback::a_node_whose_disk_is_of_the_time_before_the_others_acts_beside_nobody", "it acts after")),
        seeded("1", line(FlapperTrusted, "R9", Simulation, "flapping::a_node_that_comes_and_goes_is_left_alone_until_it_is_steady", "no quarantine within")),
        seeded("0..2", line(RollbackIgnored, "R2", Simulation, "rollback::a_node_whose_disk_was_put_back_takes_no_part_any_more", "no word of the loss within")),
        seeded("1", line(GateOpenUnasked, "R2", Simulation, "rollback::a_node_takes_no_part_before_the_others_have_answered", "it takes part before anybody has answered")),
        line(AddressTakenAtOnce, "R1", Decide, "cluster::cap_address::tests::a_new_owner_adds_the_address_only_after_the_old_one_has_lost_it", "held until"),
        line(LateAddressKept, "R1", Agent, "cap_address::keeper::tests::a_renewal_that_is_late_is_not_sent_and_one_that_became_late_is_taken_back", "assertion `left == right` failed"),
        line(CertificateRenewedLate, "R9", Decide, "cluster::renewal::tests::a_certificate_is_renewed_at_half_of_its_life_and_one_from_the_future_at_once", "assertion failed: is_due(now, made(4))"),
        line(SuccessorUnsigned, "R12", Store, "state::ca_tests::a_successor_that_the_present_ca_has_not_signed_is_refused", "called `Result::unwrap_err()` on an `Ok` value"),
        line(RetiredCaCounts, "R11", Store, "state::ca_tests::a_rotation_ends_once_every_member_and_every_peer_has_followed", "assertion `left == right` failed"),
        line(WildClockBelieved, "R9", Decide, "cluster::renewal::tests::a_board_that_begins_in_1970_knows_better_and_one_wild_clock_ends_nobodys_certificate", "assertion failed: !is_expired(wild, made(1))"),
        line(CopyIsLeftOver, "R13", Decide, "replica_host::leftover::tests::only_what_another_holder_has_superseded_is_not_kept", "right: Some(InSync)"),
        line(PlacedOnDeadNode, "R9", Decide, "replica_host::placement::tests::each_reason_keeps_a_node_out_and_is_told", "is suitable, but was not chosen"),
        line(SuccessorBehind, "R9", Decide, "cluster::leader_transfer::tests::whoever_cannot_own_it_is_told_why", "called `Result::unwrap_err()` on an `Ok` value"),
        line(RehomedToAnyNode, "R13", Decide, "cluster::replica_reassignment::tests::only_a_live_member_of_the_set_is_ever_assigned", "replica.in_sync.contains(&to)"),
        line(RehomedWithoutPatience, "R13", Decide, "cluster::replica_reassignment::tests::a_copy_takes_over_at_once_and_without_one_the_primary_is_not_asked_early", "right: None"),
        line(SilenceConvicts, "R7", Decide, "cluster::node_loss::tests::a_node_that_was_never_asked_is_not_down_however_long_it_is_silent", "gossip alone convicts"),
        line(StandstillAccuses, "R7", Decide, "cluster::node_loss::tests::an_owner_that_stood_still_accuses_no_one", "right: None"),
    ]
}

#[rustfmt::skip]
fn of_what_is_kept() -> Vec<Found> {
    vec![
        line(PinIgnored, "R4", Replica, "folder::chains::chain_tests::a_pinned_point_stays_and_holds_no_others_back", "assertion"),
        line(WantedPointGoes, "R4", Replica, "folder::receiving::head_tests::a_point_that_somebody_will_read_stays_also_over_a_restart_and_goes_when_nobody_will", "right: [2, 4]"),
        line(RootNotVerified, "R4", Replica, "folder::receiving::session_tests::a_set_that_does_not_fit_is_refused_and_changes_nothing", "called `Result::unwrap_err()` on an `Ok` value"),
        line(BaseNotCompared, "R4", Replica, "folder::receiving::session_tests::a_set_that_does_not_fit_is_refused_and_changes_nothing", "called `Result::unwrap_err()` on an `Ok` value"),
        line(StagedNotSynced, "R13", Replica, "folder::receiving::session_tests::what_is_staged_whole_is_synced_with_its_name_before_that_is_answered", "answered before it is on disk"),
        line(RewriteNotMarked, "R4", Replica, "folder::receiving::rewrite_tests::a_point_that_is_overwritten_in_part_is_not_given_out", "a torn point is given out"),
        line(AgreedSetDropped, "R13", Replica, "folder::receiving::agreed_tests::what_only_one_copy_has_staged_is_dropped_there_and_what_only_the_holder_has_is_passed_on_from_its_log", "assertion `left == right` failed"),
        line(JoinerNotWaitedFor, "R13", Agent, "replica_host::copies::tests::a_joiner_is_waited_for_from_before_it_is_proposed_until_its_own_answer", "whatever is in flight waits for it"),
        line(OldAssignmentTaken, "R3", Replica, "folder::receiving::session_tests::lower_epochs_are_refused_even_after_a_restart_and_a_newer_session_ends_an_older_one", "right: (\"stale_epoch\""),
        line(OldSenderTaken, "R3", Replica, "folder::receiving::session_tests::lower_epochs_are_refused_even_after_a_restart_and_a_newer_session_ends_an_older_one", "called `Result::unwrap_err()` on an `Ok` value"),
        line(DeclinedIsTaken, "R3", Store, "state::promotion_tests::a_cancel_that_races_the_hand_over_leaves_the_vm_on_one_side", "Declined"),
        line(NoticeDropped, "R9", Agent, "cluster::owner::notices::tests::whoever_gives_a_notice_out_waits_for_no_peer_and_no_more_than_the_bound_are_under_way", "assertion failed: !notices.send"),
        line(RemovedStaysConnected, "R11", Wire, "network::a_removed_member_loses_its_open_connections_and_cannot_return", "it takes too long"),
        line(RemovedComesBack, "R11", Wire, "trust::name_key_and_id_must_all_agree_with_the_list", "Ok(Unlisted"),
        seeded("0..1", line(SnapshotBelieved, "R11", Simulation, "removals::a_node_that_starts_again_without_a_quorum_believes_nobody_who_was_removed", "believed again after")),
        line(PeerListGoesBack, "R11", Store, "state::peer_tests::a_member_list_never_goes_back", "called `Result::unwrap_err()` on an `Ok` value"),
        line(TableUnbounded, "R10", Store, "state::tests::every_table_has_a_bound", "called `Result::unwrap_err()` on an `Ok` value"),
        line(FrameLengthBelieved, "R10", Proto, "frame::tests::a_frame_that_claims_too_much_is_refused_before_its_content", "the stream ended within a frame"),
        line(LeftOverBytesTaken, "R12", Proto, "codec::tests::another_format_and_left_over_bytes_are_named", "left: Ok(7)"),
        seeded("0..8", line(AtLeastIgnored, "R2", Simulation, "histories::settings_places_and_locates_are_linearizable_whatever_fails", "not linearizable")),
    ]
}

#[rustfmt::skip]
fn of_who_asks() -> Vec<Found> {
    vec![
        line(VerbsForEverybody, "R12", Wire, "authority::every_verb_is_for_exactly_those_parties", "Gossip by Primary"),
        line(ProposalsTakenFromAnybody, "R12", Decide, "cluster::proposal_rights::tests::every_command_is_taken_from_exactly_those_whose_it_is", "Found by "),
        line(OldTermCarriedOut, "R1", Decide, "cluster::proposal_rights::tests::what_was_ordered_under_a_term_that_is_over_is_not_carried_out", "carried out under an older term"),
        line(TwinsUnheard, "R11", Decide, "cluster::duplicate_keys::tests::a_node_that_moves_or_comes_back_is_one_and_a_key_in_two_hands_is_two", "both go on"),
        line(OldFarewellKept, "R6", Store, "state::disable_notices::tests::the_other_cluster_is_to_be_told_until_it_was_or_the_vm_is_enabled_there_again", "an old report would end the new replication"),
        line(ForeignDefinitionTaken, "R14", Vm, "libvirt::replicas::definition::foreign_tests::no_foreign_path_program_or_socket_comes_through_in_a_test_a_failover_or_at_home", "FOREIGN"),
        line(OverwrittenWithoutPoint, "R15", Replica, "folder::failovers::old_images::tests::an_image_whose_point_was_not_held_is_not_overwritten", "the image is overwritten"),
        line(BaseImageOverwritten, "R15", Replica, "folder::failovers::old_images::tests::an_image_below_another_is_not_overwritten", "the image is overwritten"),
        line(OtherOptionsWatched, "R16", Decide, "site::run::tests::a_command_watches_a_run_only_if_it_asks_for_the_same", "it only watches the other run"),
        line(SuspectSiteObeyed, "R17", Store, "state::history::tests::a_suspect_site_neither_stops_nor_takes_a_recovered_vm", "the suspect site has stopped the VM"),
        line(ReplayNotVerified, "R4", Replica, "folder::trail::tests::a_tick_that_does_not_get_its_root_is_no_point", "it is listed"),
        line(ForkMerged, "R4", Replica, "folder::trail::tests::a_tick_in_use_outlasts_its_trail_and_harms_no_later_point", "later points have lost their base"),
        line(RestoredWithoutPoint, "R15", Replica, "folder::trail::history_tests::a_restore_overwrites_only_what_a_point_has_and_only_with_the_point_that_was_chosen", "the write is lost"),
        line(HalfRestoredSent, "R4", Store, "state::restore::tests::a_restore_is_cancelled_until_its_first_write_and_nothing_half_written_runs_or_is_sent", "half written disks are sent"),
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
        by_history("20..21", OldCopyNotStopped, "R18", "the advice does not end at a protected VM"),
        by_history("28..29", BranchNotAnnounced, "R18", "starts, although its host could know"),
        seeded("1", line(CancelDropsWrites, "R15", Simulation, "sites::stories::outages::after_a_cancel_no_failover_takes_the_cancelled_points_unasked", "are lost")),
        by_history("17..18", RestoreSkipsDisk, "R15", "does not start with what it wrote"),
        by_history("0..1", SenderStaysWithDefinition, "R18", "does not say that web runs on"),
        by_history("10..11", OffReadWhileItRuns, "R18", "is torn"),
        by_history("38..39", BeforeIgnored, "R16", "later than the time of"),
        by_history("35..36", MovedVmStaysOff, "R9", "although no person has stopped it"),
        seeded("1", line(OffAssumed, "R18", Simulation, "sites::stories::hosts::a_vm_that_has_left_its_definition_behind_is_sent_from_its_new_host_and_counts_as_running", "right: Some(3)")),
        by_history("2..3", LossNotAnnounced, "R15", "but was announced as of"),
        seeded("3..4", line(PartListed, "R20", Simulation, TIGHT_HISTORY, "is torn")),
        seeded("3..4", line(PartOverwritesPoint, "R20", Simulation, TIGHT_HISTORY, "is torn")),
        seeded("3..4", line(RoundForgetsWrites, "R20", Simulation, TIGHT_HISTORY, "is torn")),
        seeded("1", line(LostImagesMadeAnew, "R15", Simulation, "sites::stories::runs::a_vm_whose_images_are_gone_starts_from_its_newest_point_and_not_from_its_first", "lost")),
        seeded("1", line(LostRunForgotten, "R18", Simulation, "sites::stories::runs::a_lost_host_that_returns_after_the_vm_was_adopted_does_not_adopt_its_old_copy", "the lost host still has the VM")),
    ]
}

#[rustfmt::skip]
fn of_reading_and_outages() -> Vec<Found> {
    vec![
        line(BitmapArmedLate, "R4", Views, "a_vm_that_is_read_in_instants_is_replicated_whatever_its_hypervisor_knows", "the first copy"),
        seeded("1..2", line(RestartedFromOldPoint, "R15", Simulation, "sites::stories::outages::a_vm_starts_from_its_newest_point_when_its_host_dies_and_comes_home_with_it", "which a reachable host has in a point")),
        seeded("1", line(CancelledPointTaken, "R16", Simulation, "sites::stories::outages::after_a_cancel_no_failover_takes_the_cancelled_points_unasked", "a cancelled point is taken")),
        seeded("1", line(EarlierPointsDisplaced, "R15", Simulation, "sites::stories::outages::no_point_from_before_a_failover_goes_until_it_is_completed", "an earlier point has gone")),
        seeded("1", line(OlderDisksReplicated, "R23", Simulation, "sites::restored_hosts::a_restored_host_waits_until_its_vms_take_the_newer_data", "replaces the newer data")),
    ]
}

#[rustfmt::skip]
fn of_failbacks() -> Vec<Found> {
    const DISASTERS: &str = "sites::disasters::a_recovery_needs_nothing_from_the_broken_part";
    const TAKEOVER: &str = "sites::stories::takeovers::a_failback_does_not_overwrite_the_version_that_home_has_started";
    const STORY: &str = "sites::stories::rounds::a_vm_comes_home_in_rounds_and_its_old_copy_stays_at_the_other_site";
    vec![
        seeded("1", line(LastRoundNotAwaited, "R21", Simulation, STORY, "does not start with what it wrote")),
        seeded("1", line(TakeoverIsOldCopy, "R15", Simulation, TAKEOVER, "replaces production")),
        seeded("1", line(RunningVmIsOldCopy, "R23", Simulation, "sites::stories::second_versions::a_failback_does_not_replace_production_that_never_stopped", "replaces production")),
        seeded("2..3", line(TargetNotPinned, "R22", Simulation, DISASTERS, "the clean point is lost")),
        seeded("3..4", line(LastImagesIgnored, "R22", Simulation, DISASTERS, "ignores the newer images")),
        seeded("1", line(UnsentNotKept, "R15", Simulation, STORY, "are lost")),
        seeded("1", line(HandBackForksBack, "R21", Simulation, STORY, "lacks the outage")),
        line(TrimsCounted, "R17", Replica, "folder::receiving::parts_tests::a_staged_change_counts_neither_trims_nor_new_disks", "a trim counts"),
        line(BatchesNotCounted, "R17", Decide, "replica_host::unusual_change::tests::a_disk_rewritten_over_a_saturated_link_warns_once_even_after_a_smaller_backlog", "raised no warning"),
        line(HoldDisplaced, "R17", Store, "state::unusual_change::tests::a_later_warning_displaces_no_hold", "a hold was displaced"),
        line(TextNotCleaned, "R14", Hostile, "text::only_the_harmless_part_of_a_peers_text_reaches_commands_and_the_hook", "control characters in"),
        seeded("1", line(SelftestBlocksRun, "R22", Simulation, "sites::stories::selftests::real_vms_start_without_delay_if_home_is_lost_during_the_failback_of_a_selftest", "the self-test blocks the failover")),
        seeded("1", line(SelftestRunsHooks, "R16", Simulation, "sites::stories::selftests::neither_hook_scripts_nor_the_protection_rule_act_on_a_selftest_vm", "a hook script runs for the self-test")),
    ]
}
