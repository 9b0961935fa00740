//! Serves `landfall-control/1`: requests from this cluster's agents, and a few from paired clusters.

use landfall_proto::id::{Fqdn, MemberId, RequestId, VmId};
use landfall_proto::message::broker::{BrokerAnswer, Location};
use landfall_proto::message::control::{ControlAnswer, ControlRequest};
use landfall_proto::model::{Command, FailoverId, Member};
use landfall_proto::trust::Caller;
use landfall_proto::verb::{Verb, vm_between};
use landfall_proto::{Class, Refusal};

use crate::cluster::membership::{address_change, renewal, rollback, rotation};
use crate::cluster::owner;
use crate::codes;
use crate::decide::cluster::proposal_rights;
use crate::failover::split_brain::rights;
use crate::node::Node;
use crate::node::network::{admission, connectivity, peer_contact, peers};
use crate::node::quorum::no_quorum::no_quorum_error;
use crate::node::vm_service::{notes, vm_list};
use crate::send::seed;
use crate::serve::broker;
use crate::serve::vm_service_wait::{await_registered, await_settings};
use crate::site::requests;
use crate::vms::context::AgentContext;
use crate::vms::peer::{release, split_brain};

impl AgentContext {
    /// Answers one request of an authenticated caller.
    pub async fn answer(&self, caller: &Caller, request: ControlRequest) -> ControlAnswer {
        let verb = Verb::of_control(&request);
        if let Err(refusal) = admission::authorize(&self.node, caller, verb, vm_between(&request)) {
            return ControlAnswer::Refused(refusal);
        }
        if request == ControlRequest::ReachBack {
            return connectivity::handle_reverse_test(&self.node, caller).await;
        }
        match caller {
            Caller::Member { member } => match request {
                ControlRequest::Renew { public_key } => {
                    renewal::handle_request(&self.node, &self.identity_files, member, &public_key)
                }
                ControlRequest::Recall => rollback::handle_query(&self.node, member.id),
                ControlRequest::RotateCa { dry_run } => {
                    match rotation::rotate_ca(&self.node, &self.identity_files, dry_run).await {
                        Ok((missed, position)) => ControlAnswer::Rotates { missed, position },
                        Err(refusal) => ControlAnswer::Refused(refusal),
                    }
                }
                ControlRequest::KeepCa { term, step, key } => {
                    rotation::handle_new_key(&self.node, &self.identity_files, member.id, term, &step, &key)
                }
                ControlRequest::AskCa(ca) => rotation::handle_key_request(&self.node, &self.identity_files, &ca),
                ControlRequest::Job(details) => {
                    wrap_answer(Box::pin(requests::handle_member(self, *details)).await, ControlAnswer::Job)
                }
                ControlRequest::Propose { request, command } => self.answer_proposal(member, request, *command).await,
                request => self.answer_member(request).await,
            },
            Caller::PeerNode { cap, .. } => match request {
                ControlRequest::Moved { vm, to } => self.answer_moved(cap, vm, to),
                ControlRequest::Members(news) => peers::handle_exchange(&self.node, cap, *news).await,
                ControlRequest::Resumed(vm) => {
                    self.senders.handle_replica_resumed(cap, vm);
                    ControlAnswer::Done
                }
                ControlRequest::HandOff { vm, id, order, point, wish } => {
                    let details = release::RightRequest { vm, id, order, point, action: wish };
                    self.after_import(cap, vm, release::handle_hand_off(self, cap, details)).await
                }
                ControlRequest::Runs(vm) => release::answer_is_running(self, cap, vm).await,
                ControlRequest::Return { vm, back, parent, check } => {
                    let details = split_brain::ReversalRequest { vm, back, parent, dry_run: check };
                    split_brain::handle_reversal(self, cap, details).await
                }
                ControlRequest::Branch { vm, id, parent, point } => {
                    split_brain::handle_branch_notice(self, cap, vm, id, parent, point).await
                }
                ControlRequest::Branches(vm) => split_brain::handle_branch_query(self, cap, vm),
                ControlRequest::Abandon { vm, id, look } => {
                    self.after_import(cap, vm, split_brain::handle_abandon(self, cap, vm, id, look)).await
                }
                ControlRequest::GiveUp { vm, id } => split_brain::handle_give_up(self, cap, vm, id).await,
                ControlRequest::Rights { vm, before, contested } => {
                    rights::handle_query(&self.node, cap, vm, before, contested).await
                }
                ControlRequest::Site(details) => {
                    wrap_answer(Box::pin(requests::handle_peer(self, cap, *details)).await, ControlAnswer::Site)
                }
                ControlRequest::Rehearsal(_) => ControlAnswer::Refused(superseded_error()),
                ControlRequest::Clock => ControlAnswer::Clock(self.node.outside.clock.wall()),
                _ => ControlAnswer::Refused(members_only_error()),
            },
            Caller::Unlisted { .. } | Caller::Stranger { .. } => ControlAnswer::Refused(members_only_error()),
        }
    }

    async fn answer_member(&self, request: ControlRequest) -> ControlAnswer {
        let node = &self.node;
        match request {
            ControlRequest::Place { primary, place } => {
                let answer = broker::place_forwarded(node, &primary, *place).await;
                ControlAnswer::Broker(Box::new(answer.unwrap_or_else(BrokerAnswer::Refused)))
            }
            ControlRequest::Probe => ControlAnswer::Alive { faults: self.replicas.statistics.staging_faults() },
            ControlRequest::ProbeFor(member) => ControlAnswer::Reached(connectivity::probe(node, member).await),
            // This node is excluded from consensus, so the caller must not count on its vote.
            ControlRequest::Hears if !node.gate.is_open() => {
                ControlAnswer::Refused(rollback::not_participating_error())
            }
            ControlRequest::Hears => ControlAnswer::Hears(owner::has_leader(node)),
            ControlRequest::HandOver { to } => change_owner(node, to).await,
            ControlRequest::AwaitRegistered { term, vm, epoch, position } => {
                done_or_refused(await_registered(node, term, vm, epoch, position).await)
            }
            ControlRequest::Run(vm) => {
                ControlAnswer::Run(self.failover.admissions.fresh_run_status(vm).await.map(Box::new))
            }
            ControlRequest::ResetStatistics(vm) => done_or_refused(self.senders.reset_statistics(vm)),
            ControlRequest::Moved { .. }
            | ControlRequest::Members(_)
            | ControlRequest::HandOff { .. }
            | ControlRequest::Runs(_)
            | ControlRequest::Rehearsal(..)
            | ControlRequest::ReachBack
            | ControlRequest::Site(..)
            | ControlRequest::Job(..)
            | ControlRequest::Return { .. }
            | ControlRequest::Branch { .. }
            | ControlRequest::Branches(_)
            | ControlRequest::Abandon { .. }
            | ControlRequest::GiveUp { .. }
            | ControlRequest::Renew { .. }
            | ControlRequest::Recall
            | ControlRequest::RotateCa { .. }
            | ControlRequest::KeepCa { .. }
            | ControlRequest::AskCa(_)
            | ControlRequest::Propose { .. }
            | ControlRequest::Rights { .. }
            | ControlRequest::Resumed(_) => ControlAnswer::Refused(peers_only_error()),
            ControlRequest::Vms => ControlAnswer::Refused(superseded_error()),
            ControlRequest::Clock => ControlAnswer::Clock(node.outside.clock.wall()),
            ControlRequest::CouldHoldAddress => owner::handle_address_query(node),
            ControlRequest::Figures(vm) => ControlAnswer::Figures(Box::new(self.vm_stats(vm).await)),
            ControlRequest::AwaitSettings(revision) => done_or_refused(await_settings(node, revision).await),
            ControlRequest::VmsAfter(after) => list_vms_after(node, after).await,
            ControlRequest::Confirm => confirm_leadership(node),
            ControlRequest::Prove { vm, point, begin } => {
                let proof = Box::pin(self.replicas.integrity.verify_point(vm, point, begin)).await;
                proof.map_or_else(ControlAnswer::Refused, ControlAnswer::Proof)
            }
            ControlRequest::Export { vm, point, folder } => self.answer_export(vm, point, folder).await,
            ControlRequest::DropBranch { vm, id, look } => self.answer_drop_branch(vm, id, look).await,
            ControlRequest::Difference { vm, from, to, limit } => {
                let differences = self.replicas.points.diff_points(vm, from, to, limit).await;
                differences.map_or_else(ControlAnswer::Refused, ControlAnswer::Difference)
            }
            ControlRequest::Seed { vm, folder, import } => self.answer_seed(vm, folder, import).await,
            ControlRequest::Files(vm) => {
                ControlAnswer::Files(Box::new(self.replicas.inventory.list_vm_files(vm).await))
            }
            ControlRequest::Heard(peer) => peer_contact::answer_query(node, &peer),
            ControlRequest::Power(vm, on) => done_or_refused(node.vms.set_power(vm, on).await),
            ControlRequest::Notes(vm) => ControlAnswer::Notes(notes::collect_local(node, vm).await),
            ControlRequest::Index(vm, query) => self.senders.serve_index_request(vm, query).await,
            ControlRequest::Stored(after) => self.answer_stored_files(after).await,
        }
    }

    /// Commits a command proposed by `from`, if that member is allowed to. An already committed request gets its
    /// original answer, even if it has since changed the proposer's rights (invariant R6).
    async fn answer_proposal(&self, from: &Member, request: Option<RequestId>, command: Command) -> ControlAnswer {
        let node = &self.node;
        address_change::record_announcement(node, from, &command);
        let Some(term) = node.owner.active_term() else { return ControlAnswer::Refused(no_quorum_error()) };
        let state = node.state();
        let is_already_committed = request.is_some_and(|request| state.sessions.remembers(request));
        if !is_already_committed && let Err(refusal) = proposal_rights::check_proposer(&state, from, &command) {
            node.events.turn_away("request_refused", from.node.as_str(), &refusal);
            return ControlAnswer::Applied { answer: Err(refusal), position: state.applied };
        }
        match node.proposer.commit_as_leader(request, term, command).await {
            Ok((answer, position)) => ControlAnswer::Applied { answer, position },
            Err(refusal) => ControlAnswer::Refused(refusal),
        }
    }

    /// Runs `answer`, a request of the site `home` about a failover of `vm`, once the VM's folder is imported.
    async fn after_import(&self, home: &Fqdn, vm: VmId, answer: impl Future<Output = ControlAnswer>) -> ControlAnswer {
        match Box::pin(crate::replica_host::imports::import_for(&self.node, home, vm, None)).await {
            Ok(()) => answer.await,
            Err(refusal) => ControlAnswer::Refused(refusal),
        }
    }

    fn answer_moved(&self, cap: &Fqdn, vm: VmId, to: Location) -> ControlAnswer {
        match peers::expired_list_error(&self.node, cap) {
            Some(refusal) => ControlAnswer::Refused(refusal),
            None => {
                self.senders.handle_replica_moved(cap, vm, to);
                ControlAnswer::Done
            }
        }
    }

    async fn answer_drop_branch(&self, vm: VmId, id: FailoverId, dry_run: bool) -> ControlAnswer {
        match self.replicas.drop_branch(vm, id, dry_run).await {
            Ok(true) => ControlAnswer::Done,
            Ok(false) => ControlAnswer::Refused(Refusal::not_found("branch", &id.to_string())),
            Err(refusal) => ControlAnswer::Refused(refusal),
        }
    }

    async fn answer_export(&self, vm: VmId, point: Option<u64>, folder: String) -> ControlAnswer {
        let exported = self.replicas.points.export(vm, point, folder.into()).await;
        let node = self.node.name.clone();
        exported.map_or_else(ControlAnswer::Refused, |summary| ControlAnswer::Exported {
            node,
            point: summary.point,
            files: summary.files,
        })
    }

    async fn answer_stored_files(&self, after: Option<VmId>) -> ControlAnswer {
        let stored = self.replicas.inventory.list_stored_page(after).await;
        stored.map_or_else(ControlAnswer::Refused, |(files, more)| ControlAnswer::Stored(files, more))
    }

    async fn answer_seed(&self, vm: VmId, folder: String, import: bool) -> ControlAnswer {
        match seed::export_or_import(&self.node, &self.replicas, vm, folder.into(), import).await {
            Ok(seeded) => {
                ControlAnswer::Seeded { node: self.node.name.clone(), taken_at: seeded.taken_at, files: seeded.files() }
            }
            Err(refusal) => ControlAnswer::Refused(refusal),
        }
    }
}

async fn change_owner(node: &Node, to: Option<MemberId>) -> ControlAnswer {
    match owner::transfer_leadership(node, to).await {
        Ok(owner::OwnerChanged { owner, term, gap }) => {
            let gap_ms = u64::try_from(gap.as_millis()).unwrap_or(u64::MAX);
            ControlAnswer::HandedOver { owner, term, gap_ms }
        }
        Err(refusal) => ControlAnswer::Refused(refusal),
    }
}

fn superseded_error() -> Refusal {
    Refusal::outdated("only versions before 0.7.0 send this request".to_owned())
}

fn members_only_error() -> Refusal {
    Refusal::new(Class::Refused, codes::NOT_ALLOWED, "only members of the site may send this request")
}

async fn list_vms_after(node: &Node, after: Option<VmId>) -> ControlAnswer {
    // Return an error, because an empty list would claim that no VM runs on this host.
    let Some(all) = node.vms.query_local_vms().await else {
        return ControlAnswer::Refused(Refusal::new(
            Class::Failed,
            codes::VM_SERVICE_SILENT,
            "the host's VM service is not responding; check `systemctl status landfall-vms` on that host",
        ));
    };
    let (vms, more) = vm_list::page_after(all, after);
    ControlAnswer::VmsAfter(vms, more)
}

fn confirm_leadership(node: &Node) -> ControlAnswer {
    match (node.owner.active_term(), node.state().applied) {
        (Some(term), position) => ControlAnswer::Confirmed { term, position },
        (None, _) => ControlAnswer::Refused(no_quorum_error()),
    }
}

fn peers_only_error() -> Refusal {
    Refusal::new(Class::Refused, codes::NOT_ALLOWED, "only other sites and joining hosts may send this request")
}

fn done_or_refused(outcome: Result<(), Refusal>) -> ControlAnswer {
    outcome.map_or_else(ControlAnswer::Refused, |()| ControlAnswer::Done)
}

fn wrap_answer<A>(outcome: Result<Option<A>, Refusal>, answer: fn(Box<A>) -> ControlAnswer) -> ControlAnswer {
    outcome.map_or_else(ControlAnswer::Refused, |value| value.map_or(ControlAnswer::Done, |value| answer(value.into())))
}
