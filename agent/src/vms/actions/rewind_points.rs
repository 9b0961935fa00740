//! Access to a VM's history from either site: lists its rewind journal, builds a recovery point from a rewind point
//! (journal entry), and creates labelled points.

use std::time::Duration;

use landfall_api::shapes::point::{JournalQuery, JournalStatus, PointChoice, PointCreate, PointHolds, PointStatus};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::id::{DiskTarget, Fqdn, MemberId, UnixMillis, VmId};
use landfall_proto::message::control::Point;
use landfall_proto::message::rewind::{JournalListing, RestoreRequest, RewindAnswer, RewindRequest, Which, Window};
use landfall_proto::message::site::{MemberAnswer, MemberRequest};
use landfall_proto::model::{Action, HoldReason, Label, Primary, SiteChange};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::check_label_limit;
use landfall_vm::launching::is_disk_of_guest;

use super::exports::NO_DEADLINE;
use super::points::{POINT_DEADLINE, resolve_including_former};
use crate::codes;
use crate::decide::replica_host::arrival_times;
use crate::decide::replica_host::arrival_times::point_name;
use crate::decide::vms::verb::no_replica_error;
use crate::node::network::answers::unexpected_response_error;
use crate::node::{network::rpc, replication::assignment, replication::rewind};
use crate::vms::census::{collect_inventory, resolve};
use crate::vms::context::AgentContext;
use crate::vms::peer::release;
use crate::vms::status::{history, notes};

/// How long a node may take to plan a restore, for which its VM service inspects every VM.
const PLAN_DEADLINE: Duration = Duration::from_secs(60);

/// Handles a rewind request from a member of this cluster.
pub(crate) async fn handle_member_request(
    context: &AgentContext,
    vm: VmId,
    request: RewindRequest,
) -> Result<RewindAnswer, Refusal> {
    Ok(match request {
        RewindRequest::List(window) => {
            RewindAnswer::Listing(Box::new(context.replicas.points.list_journal(vm, window).await?))
        }
        RewindRequest::Make(which) => context.replicas.points.materialize_point(vm, which).await?,
        RewindRequest::Find(time) => {
            RewindAnswer::Point(context.replicas.points.rewind_point_before(vm, time).await?, Vec::new())
        }
        RewindRequest::Label(label) => label_newest_point(context, vm, label).await.map(|()| RewindAnswer::Done)?,
        RewindRequest::SameDisks(root) => context.replicas.points.same_disks(vm, root).await?,
        RewindRequest::Holds => RewindAnswer::Holds(context.replicas.points.list_holds(vm).await?),
        RewindRequest::ForwardOlder(_) => {
            super::replication_control::forward_older_points(context, vm).await.map(|()| RewindAnswer::Done)?
        }
        RewindRequest::NewVm(form, request) => {
            RewindAnswer::NewVm(form, Box::pin(context.failover.disks.make_new_vm(vm, *request)).await?)
        }
        RewindRequest::Plan(_) => {
            return Err(Refusal::outdated("the other site has a host that is older than 0.7.0"));
        }
        RewindRequest::Restore(request) => {
            match request {
                RestoreRequest::Plan(disks, choices) => {
                    return context
                        .failover
                        .restores
                        .describe_restore(vm, &disks, &choices)
                        .await
                        .map(RewindAnswer::Notes);
                }
                RestoreRequest::Pin(point) => context.replicas.points.pin_target(vm, point).await?,
                RestoreRequest::PinSource(_, point, is_needed) => {
                    context.replicas.points.pin_source(vm, point, is_needed).await?
                }
                RestoreRequest::KeepNewest(target) => context.replicas.points.keep_newest(vm, target).await?,
                RestoreRequest::Relist(point) => context.replicas.points.relist_target(vm, point).await?,
                RestoreRequest::Finished(point) => context.replicas.points.record_finished(vm, point).await?,
                RestoreRequest::Release(point) => context.replicas.points.release_target(vm, point, None).await?,
                RestoreRequest::Postpone(point) => {
                    context.replicas.points.release_target(vm, point, Some(Label::DAYS)).await?
                }
            }
            RewindAnswer::Done
        }
        RewindRequest::Create(text, seconds) => {
            let (state, capture) = (context.node.state(), context.senders.create_point(vm, true).await?);
            let millis = seconds.saturating_mul(1000);
            if state.vm(vm).makes_own_points() {
                let label = Label { point: point_name(&capture.point), text, until: UnixMillis(millis), undoes: false };
                label_newest_point(context, vm, label).await?;
            } else {
                context
                    .senders
                    .label_point(require_primary(&state, vm, "point create")?, &capture, (text, false), millis)
                    .await?;
            }
            RewindAnswer::Point(capture.point, Vec::new())
        }
        _ => return Err(Refusal::invalid("request", "unknown", "upgrade Landfall on this host")),
    })
}

/// Reports a point that is held after an unusual change as a kept point, which every version understands.
fn with_released_reasons(mut answer: RewindAnswer) -> RewindAnswer {
    if let RewindAnswer::Holds(points) = &mut answer {
        let holds = points.iter_mut().flat_map(|point| &mut point.holds);
        holds.filter(|hold| hold.reason == HoldReason::UnusualChange).for_each(|hold| hold.reason = HoldReason::Kept);
    }
    answer
}

/// Handles a rewind request from the site `from`, which may only read, label, pin and describe the points of its own
/// VMs.
pub(crate) async fn handle_primary_request(
    context: &AgentContext,
    from: &Fqdn,
    vm: VmId,
    request: RewindRequest,
) -> Result<RewindAnswer, Refusal> {
    let state = context.node.state();
    let host = match request {
        // A restore that a failover has ended must still be able to give up its pin.
        RewindRequest::Restore(RestoreRequest::Postpone(_)) => assignment::replica_sent_by(&state, from, vm)?.host,
        _ => assignment::replica_readable_by(&state, from, vm)?.host,
    };
    match request {
        RewindRequest::Make(Which::Before(time)) => {
            let answer = send_to_member(context, host, vm, request).await?;
            if let RewindAnswer::Point(point, _) = &answer {
                arrival_times::check_not_failed_over_at(&state, vm, time, point)?;
            }
            Ok(answer)
        }
        RewindRequest::Disks(point, disks) => {
            if state.vm(vm).are_new_disks(point, &disks) {
                context.node.proposer.commit_change(SiteChange::Disks { vm, since: point, disks }).await?;
            }
            Ok(RewindAnswer::Done)
        }
        RewindRequest::Behind(report) => {
            if state.vm(vm).behind_report() != report {
                context.node.proposer.commit_change(SiteChange::Behind(vm, report)).await?;
            }
            Ok(RewindAnswer::Done)
        }
        RewindRequest::List(_)
        | RewindRequest::Make(_)
        | RewindRequest::Label(_)
        | RewindRequest::SameDisks(..)
        | RewindRequest::Restore(
            RestoreRequest::Pin(_)
            | RestoreRequest::PinSource(..)
            | RestoreRequest::KeepNewest(_)
            | RestoreRequest::Relist(_)
            | RestoreRequest::Finished(..)
            | RestoreRequest::Release(_)
            | RestoreRequest::Postpone(_),
        ) => send_to_member(context, host, vm, request).await,
        RewindRequest::Holds => send_to_member(context, host, vm, request).await.map(with_released_reasons),
        _ => Err(Refusal::new(Class::Refused, codes::NOT_ALLOWED, "only members of the site may send this request")
            .remedy(Refusal::UPGRADE)),
    }
}

/// Sends a rewind request to `member`, or handles it directly if that is this node.
pub(crate) async fn send_to_member(
    context: &AgentContext,
    member: MemberId,
    vm: VmId,
    request: RewindRequest,
) -> Result<RewindAnswer, Refusal> {
    if member == context.node.me {
        return Box::pin(handle_member_request(context, vm, request)).await;
    }
    let deadline = match request {
        RewindRequest::Create(..) => POINT_DEADLINE,
        RewindRequest::NewVm(..) => NO_DEADLINE,
        RewindRequest::Restore(RestoreRequest::Plan(..)) => PLAN_DEADLINE,
        _ => rewind::REQUEST_TIMEOUT / 2,
    };
    let question = rpc::member(MemberRequest::Rewind(vm, request));
    match question.ask_member(&context.node, member, deadline, codes::NODE_UNREACHABLE).await? {
        MemberAnswer::Rewind(answer) => Ok(answer),
        _ => Err(unexpected_response_error("the VM's host")),
    }
}

async fn label_newest_point(context: &AgentContext, vm: VmId, label: Label) -> Result<(), Refusal> {
    // Hold the store's lock until the label is committed, or the next change set could replace this point.
    let store = context.replicas.store(&context.replicas.find_replica(vm).await?).await?.lock_owned().await;
    if store.points().last().map(point_name) != Some(label.point) {
        let message = format!("a newer recovery point arrived before point {} could be labelled", label.point.sequence);
        return Err(Refusal::new(Class::Failed, codes::NOT_SENT, message).remedy("repeat the command"));
    }
    let until = context.node.retention_clock.after(label.until.0);
    let change = SiteChange::Label(vm, Label { until, ..label });
    context.node.proposer.commit_change(change).await
}

/// Returns the primary record of `vm`. Fails with advice for `command` if this is not the VM's primary site.
pub(crate) fn require_primary<'a>(state: &'a State, vm: VmId, command: &str) -> Result<&'a Primary, Refusal> {
    let record = state.vm(vm);
    record.primary().ok_or_else(|| match record.replica() {
        Some(replica) if record.is_failed_over() => {
            let message = format!("{} is failed over to this site and has no new recovery points yet", replica.vm.name);
            Refusal::new(Class::Refused, codes::FAILED_OVER, message)
                .remedy(format!("run `landfall vm show {vm}` to see why"))
        }
        Some(replica) => {
            Refusal::new(Class::Refused, codes::VM_IS_REPLICA, format!("{} is a replica at this site", replica.vm.name))
                .remedy(format!("run `landfall {command}` at {}, the VM's primary site", replica.primary))
        }
        None => Refusal::new(Class::NotFound, codes::NOT_REPLICATED, format!("VM {vm} is not replicated"))
            .remedy("run `landfall vm enable VM --to SITE` to enable replication first"),
    })
}

fn into_listing(answer: RewindAnswer) -> Result<JournalListing, Refusal> {
    if let RewindAnswer::Listing(listing) = answer {
        Ok(*listing)
    } else {
        Err(unexpected_response_error("the replica host"))
    }
}

/// Fails if the replica site cannot accept another label. Checked up front, so that the VM is not disturbed in vain.
/// `undoes` is true for the label of an undo point, which may also use the labels reserved for restores.
pub(crate) async fn check_label_capacity(
    context: &AgentContext,
    primary: &Primary,
    undoes: bool,
) -> Result<(), Refusal> {
    let empty_window = Window { from: UnixMillis(0), to: UnixMillis(0), rows: 0 };
    let remote =
        into_listing(rewind::ask_replica_site(&context.node, primary, RewindRequest::List(empty_window)).await?)?;
    check_label_limit(primary.vm.id, &remote.labels, undoes)
}

/// Returns the node of this site that stores the recovery points of `vm`, and those points.
pub(super) async fn find_points_host(context: &AgentContext, vm: VmId) -> Result<(MemberId, Vec<Point>), Refusal> {
    let state = context.node.state();
    if let Some(replica) = state.vm(vm).replica() {
        return Ok((replica.host, release::replica_report(context, &state, replica).await?.points));
    }
    let former = history::former_replicas(context, vm).await.into_iter().next();
    former.map(|(former, points)| (former.host, points)).ok_or_else(|| no_replica_error(vm))
}

/// Returns a VM's rewind journal. The primary site fetches it from the replica site.
pub async fn journal(context: &AgentContext, vm: &VmSelector, query: JournalQuery) -> Result<JournalStatus, Refusal> {
    let is_summary = query.rows == Some(0);
    let (vm, state, request) =
        (resolve_including_former(context, vm).await?, context.node.state(), RewindRequest::List(query.window()?));
    let (site, answer) = match state.vm(vm).primary() {
        // `vm show` asks for the summary, and must not wait for a site that is known to be down.
        Some(Primary { to, .. }) if is_summary && context.monitor.unreachable_since(to).is_some() => {
            let message = format!("{to}, which stores the VM's recovery points, does not answer");
            return Err(Refusal::new(Class::Unreachable, codes::PEER_UNREACHABLE, message)
                .remedy("try again once `landfall status` shows that the site is reachable"));
        }
        Some(primary) => (Some(primary.to.clone()), rewind::ask_replica_site(&context.node, primary, request).await?),
        None => (None, send_to_member(context, find_points_host(context, vm).await?.0, vm, request).await?),
    };
    let advise =
        |site: &Fqdn| [Action::Test, Action::Unplanned].map(|action| state.vm(vm).advise(action).wait().at(site));
    let advice = site.iter().flat_map(advise).collect();
    Ok(JournalStatus { advice, ..JournalStatus::of(vm, site, into_listing(answer)?) })
}

/// Builds the chosen recovery point at this site. The point is retained for a few minutes.
pub async fn make_point(context: &AgentContext, vm: &VmSelector, choice: PointChoice) -> Result<PointStatus, Refusal> {
    let which = choice.which()?;
    make_local_point(context, resolve_including_former(context, vm).await?, which).await.map(Into::into)
}

pub(crate) async fn make_local_point(context: &AgentContext, vm: VmId, which: Which) -> Result<Point, Refusal> {
    let (member, _) = find_points_host(context, vm).await?;
    Ok(rewind::build_point(which, |request| send_to_member(context, member, vm, request)).await?.0)
}

/// Returns plan warnings about the disks and snapshots that `vm` would lose by starting from this site's point
/// `number`.
pub(crate) async fn dropped_data_warnings(
    context: &AgentContext,
    vm: VmId,
    number: u64,
) -> Result<Vec<String>, Refusal> {
    let (member, _) = find_points_host(context, vm).await?;
    let (_, point_disks) =
        rewind::build_point(Which::Number(number), |request| send_to_member(context, member, vm, request)).await?;
    // Prefer the host's report, which also includes disks that are not replicated.
    let reported = collect_inventory(&context.node).await.vms.remove(&vm).map(|(_, local)| local.vm);
    let current_disks =
        reported.or_else(|| Some(context.node.state().vm(vm).sending()?.vm)).map(|spec| spec.disks).unwrap_or_default();
    let snapshots = notes::snapshot_loss_warning(&context.node, vm).await;
    let state = context.node.state();
    let warning = |disk: DiskTarget| {
        if point_disks.iter().all(|(kept, _)| kept.target != disk) {
            return Some(format!(
                "the VM will start without disk {disk}, which is not in that recovery point; the disk's image is kept"
            ));
        }
        was_another_disk(&state, vm, &disk, number).then(|| {
            format!(
                "the VM will start with a different disk as {disk}, which had that name in the recovery point; the \
                 present disk's image is kept"
            )
        })
    };
    let guest_disks = current_disks.into_iter().map(|disk| disk.target).filter(|disk| is_disk_of_guest(disk.as_str()));
    Ok(guest_disks.filter_map(warning).chain(snapshots).collect())
}

/// Returns true if `target` is known to have named a different disk of `vm` at point `number` than it does now.
fn was_another_disk(state: &State, vm: VmId, target: &DiskTarget, number: u64) -> bool {
    let [then, now] = [state.vm(vm).disks_at(number), state.vm(vm).disk_rows().next_back()]
        .map(|row| Some(row?.disks.iter().find(|disk| disk.target == *target)?.id));
    then.zip(now).is_some_and(|(then, now)| then != now)
}

/// Returns why each of a VM's recovery points is retained, both at this site and at its replica site.
pub async fn list_holds(context: &AgentContext, vm: &VmSelector) -> Result<Vec<PointHolds>, Refusal> {
    let vm = resolve_including_former(context, vm).await?;
    let state = context.node.state();
    let to_holds = |site: Option<Fqdn>, answer: RewindAnswer| match answer {
        RewindAnswer::Holds(points) => Ok(points.into_iter().map(move |point| PointHolds::of(site.clone(), point))),
        _ => Err(unexpected_response_error("the replica host")),
    };
    let mut rows = Vec::new();
    match find_points_host(context, vm).await {
        Ok((member, _)) => {
            rows.extend(to_holds(None, send_to_member(context, member, vm, RewindRequest::Holds).await?)?)
        }
        Err(_) if state.vm(vm).primary().is_some() => {}
        Err(why) => return Err(why),
    }
    if let Some(primary) = state.vm(vm).primary() {
        rows.extend(to_holds(
            Some(primary.to.clone()),
            rewind::ask_replica_site(&context.node, primary, RewindRequest::Holds).await?,
        )?);
    }
    Ok(rows)
}

/// Builds a recovery point if `requested` names a rewind point. The caller reports an unknown number.
pub(crate) async fn materialize_requested(
    context: &AgentContext,
    vm: VmId,
    requested: Option<u64>,
) -> Result<(), Refusal> {
    let Some(number) = requested.filter(|_| context.node.state().vm(vm).may_have_journal()) else { return Ok(()) };
    let is_unlisted = |(_, points): &(MemberId, Vec<Point>)| points.iter().all(|point| point.sequence != number);
    let Some((member, _)) = find_points_host(context, vm).await.ok().filter(is_unlisted) else { return Ok(()) };
    match rewind::build_point(Which::Number(number), |requested| send_to_member(context, member, vm, requested)).await {
        Err(refusal) if refusal.class != Class::NotFound => Err(refusal),
        _ => Ok(()),
    }
}

/// `point create`: creates a labelled recovery point of the VM's current state.
pub async fn create_point(
    context: &AgentContext,
    vm: &VmSelector,
    request: PointCreate,
) -> Result<PointStatus, Refusal> {
    let (vm, state) = (resolve(&context.node, vm).await?, context.node.state());
    let (text, seconds) = (request.label.trim().to_owned(), request.keep_seconds.unwrap_or(Label::DAYS * 86_400));
    Label::check(&text, seconds)?;
    if seconds == 0 {
        return Err(Refusal::invalid("keep", "0s", "specify a duration such as 2h or 30d"));
    }
    let sender = match state.vm(vm).failover().filter(|_| state.vm(vm).makes_own_points()) {
        Some(failover) => failover.host,
        None => {
            let primary = require_primary(&state, vm, "point create")?;
            check_label_capacity(context, primary, false).await?;
            primary.sender.unwrap_or(context.node.me)
        }
    };
    match send_to_member(context, sender, vm, RewindRequest::Create(text, seconds)).await? {
        RewindAnswer::Point(point, _) => Ok(point.into()),
        _ => Err(unexpected_response_error("the VM's host")),
    }
}
