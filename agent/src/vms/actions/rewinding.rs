//! Access to a VM's history from either site: lists its trail (rewind journal), builds a recovery point from a tick
//! (journal entry), and creates labelled points.

use std::time::Duration;

use landfall_api::shapes::point::PointStatus;
use landfall_api::shapes::rewind::{PointChoice, PointCreate, PointHolds, TrailQuery, TrailStatus};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::id::{DiskTarget, Fqdn, MemberId, UnixMillis, VmId};
use landfall_proto::internal::RestoreRequest;
use landfall_proto::level::Form;
use landfall_proto::message::control::Point;
use landfall_proto::message::rewind::{RewindAnswer, RewindRequest, TrailListing, Which, Window};
use landfall_proto::message::site::{MemberAnswer, MemberRequest};
use landfall_proto::model::{Command, Label, Primary, SiteChange};
use landfall_proto::{Class, Refusal, feature};
use landfall_store::State;
use landfall_store::state::check_room_for_label;
use landfall_vm::launching::is_disk_of_guest;

use super::points::{POINT_DEADLINE, resolve_any};
use crate::codes;
use crate::decide::replica_host::dating;
use crate::decide::replica_host::dating::name_of;
use crate::decide::vms::verb::no_replica;
use crate::node::answers::mismatched;
use crate::node::levels::known_everywhere;
use crate::node::{assignment, question, rewind};
use crate::vms::context::AgentContext;
use crate::vms::peer::release;
use crate::vms::status::census::{census, resolve};
use crate::vms::status::{history, notes};

/// How long a node may take to plan a restore, for which its VM service inspects every VM.
const PLAN_DEADLINE: Duration = Duration::from_secs(60);

/// Handles a rewind request from a member of this cluster.
pub(crate) async fn here(context: &AgentContext, vm: VmId, asked: RewindRequest) -> Result<RewindAnswer, Refusal> {
    Ok(match asked {
        RewindRequest::List(window) => RewindAnswer::Listing(Box::new(context.replicas.list_trail(vm, window).await?)),
        RewindRequest::Make(which) => context.replicas.make_point(vm, which).await?,
        RewindRequest::Find(time) => RewindAnswer::Point(context.replicas.tick_before(vm, time).await?, Vec::new()),
        RewindRequest::Label(label) => label_newest(context, vm, label).await.map(|()| RewindAnswer::Done)?,
        RewindRequest::SameDisks(_, root) => context.replicas.same_disks(vm, root).await?,
        RewindRequest::Holds(_) => RewindAnswer::Holds(Form, context.replicas.holds(vm).await?),
        RewindRequest::Plan(disks) => RewindAnswer::Notes(context.failover.restores.plan_restore(vm, &disks).await?),
        RewindRequest::Restore(_, asked) => {
            match asked {
                RestoreRequest::Plan(disks, choices) => {
                    return context
                        .failover
                        .restores
                        .describe_restore(vm, &disks, &choices)
                        .await
                        .map(RewindAnswer::Notes);
                }
                RestoreRequest::Pin(point) => context.replicas.pin_target(vm, point).await?,
                RestoreRequest::Relist(point) => context.replicas.relist_target(vm, point).await?,
                RestoreRequest::Release(point) => context.replicas.release_target(vm, point, None).await?,
                RestoreRequest::Postpone(point) => {
                    context.replicas.release_target(vm, point, Some(Label::DAYS)).await?
                }
            }
            RewindAnswer::Done
        }
        RewindRequest::Create(text, seconds) => {
            let (state, taken) = (context.node.state(), context.senders.point_now(vm, true).await?);
            let millis = seconds.saturating_mul(1000);
            if state.makes_own_points(vm) {
                let label = Label { point: name_of(&taken.point), text, until: UnixMillis(millis), undoes: false };
                label_newest(context, vm, label).await?;
            } else {
                context.senders.label(sent(&state, vm, "point create")?, &taken, (text, false), millis).await?;
            }
            RewindAnswer::Point(taken.point, Vec::new())
        }
        _ => return Err(Refusal::invalid("request", "unknown", "upgrade Landfall on this host")),
    })
}

/// Handles a rewind request from the site `from`, which may only read, label, pin and describe the points of its own
/// VMs.
pub(crate) async fn for_primary(
    context: &AgentContext,
    from: &Fqdn,
    vm: VmId,
    asked: RewindRequest,
) -> Result<RewindAnswer, Refusal> {
    let state = context.node.state();
    let holder = assignment::replica_to_read(&state, from, vm)?.holder;
    match asked {
        RewindRequest::Make(Which::Before(time)) => {
            let answer = ask(context, holder, vm, asked).await?;
            if let RewindAnswer::Point(point, _) = &answer {
                dating::refuse_during_stay(&state, vm, time, point)?;
            }
            Ok(answer)
        }
        RewindRequest::Disks(_, point, seen) => {
            if state.are_new_disks(vm, point, &seen) {
                context
                    .node
                    .proposer
                    .commit(Command::Site(Form, Box::new(SiteChange::Disks(Form, vm, point, seen))))
                    .await?;
            }
            Ok(RewindAnswer::Done)
        }
        RewindRequest::List(_)
        | RewindRequest::Make(_)
        | RewindRequest::Label(_)
        | RewindRequest::SameDisks(..)
        | RewindRequest::Restore(
            _,
            RestoreRequest::Pin(_)
            | RestoreRequest::Relist(_)
            | RestoreRequest::Release(_)
            | RestoreRequest::Postpone(_),
        )
        | RewindRequest::Holds(_) => ask(context, holder, vm, asked).await,
        _ => Err(Refusal::new(Class::Refused, codes::NOT_ALLOWED, "only members of the site may send this request")),
    }
}

/// Sends a rewind request to `member`, or handles it directly if that is this node.
pub(crate) async fn ask(
    context: &AgentContext,
    member: MemberId,
    vm: VmId,
    asked: RewindRequest,
) -> Result<RewindAnswer, Refusal> {
    if member == context.node.me {
        return Box::pin(here(context, vm, asked)).await;
    }
    let deadline = match asked {
        RewindRequest::Create(..) => POINT_DEADLINE,
        RewindRequest::Plan(_) | RewindRequest::Restore(_, RestoreRequest::Plan(..)) => PLAN_DEADLINE,
        _ => rewind::DEADLINE / 2,
    };
    let question = question::member(MemberRequest::Rewind(Form, vm, asked));
    match question.ask_member(&context.node, member, deadline, codes::NODE_UNREACHABLE).await? {
        MemberAnswer::Rewind(_, answer) => Ok(answer),
        _ => Err(mismatched("the VM's host")),
    }
}

async fn label_newest(context: &AgentContext, vm: VmId, label: Label) -> Result<(), Refusal> {
    // Hold the lock until the commit, or the next change set could replace this point.
    let store = context.replicas.store(&context.replicas.history(vm).await?).await?.lock_owned().await;
    if store.points().last().map(name_of) != Some(label.point) {
        let message = format!("a newer recovery point arrived before point {} could be labelled", label.point.sequence);
        return Err(Refusal::new(Class::Failed, codes::NOT_SENT, message).remedy("repeat the command"));
    }
    let until = UnixMillis(context.node.outside.clock.wall().0.saturating_add(label.until.0));
    let change = SiteChange::Label(Form, vm, Label { until, ..label });
    context.node.proposer.commit(Command::Site(Form, Box::new(change))).await.map(drop)
}

/// Returns the primary record of `vm`. Fails with advice for `command` if this is not the VM's primary site.
pub(crate) fn sent<'a>(state: &'a State, vm: VmId, command: &str) -> Result<&'a Primary, Refusal> {
    let record = state.vm(vm);
    record.primary.ok_or_else(|| match record.replica {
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
            .remedy("run `landfall vm enable VM --to CAP` to enable replication first"),
    })
}

fn listing(answer: RewindAnswer) -> Result<TrailListing, Refusal> {
    if let RewindAnswer::Listing(listing) = answer { Ok(*listing) } else { Err(mismatched("the replica host")) }
}

/// Fails if the replica site cannot accept another label. Checked up front, so that the VM is not disturbed in vain.
pub(crate) async fn check_label(context: &AgentContext, primary: &Primary, undoes: bool) -> Result<(), Refusal> {
    let nothing = Window { from: UnixMillis(0), to: UnixMillis(0), rows: 0 };
    let there = listing(rewind::ask(&context.node, primary, RewindRequest::List(nothing)).await?)?;
    check_room_for_label(primary.vm.id, &there.labels, undoes)
}

/// Returns the node of this site that stores the recovery points of `vm`, and those points.
async fn keeper(context: &AgentContext, vm: VmId) -> Result<(MemberId, Vec<Point>), Refusal> {
    let state = context.node.state();
    if let Some(replica) = state.replicas.get(&vm) {
        return Ok((replica.holder, release::holder_of(context, &state, replica).await?.points));
    }
    let former = history::former(context, vm).await.into_iter().next();
    former.map(|(former, points)| (former.holder, points)).ok_or_else(|| no_replica(vm))
}

/// Returns a VM's trail (rewind journal). The primary site fetches it from the replica site.
pub async fn trail(context: &AgentContext, vm: &VmSelector, query: TrailQuery) -> Result<TrailStatus, Refusal> {
    known_everywhere(&context.node, "a trail", feature::HISTORY)?;
    let (vm, state, asked) =
        (resolve_any(context, vm).await?, context.node.state(), RewindRequest::List(query.window()?));
    let (site, answer) = match state.primaries.get(&vm) {
        Some(primary) => (Some(primary.to.clone()), rewind::ask(&context.node, primary, asked).await?),
        None => (None, ask(context, keeper(context, vm).await?.0, vm, asked).await?),
    };
    Ok(TrailStatus::of(vm, site, listing(answer)?))
}

/// Builds the chosen recovery point at this site. The point is retained for a few minutes.
pub async fn make(context: &AgentContext, vm: &VmSelector, choice: PointChoice) -> Result<PointStatus, Refusal> {
    known_everywhere(&context.node, "--before for one VM", feature::HISTORY)?;
    let which = choice.which()?;
    made_here(context, resolve_any(context, vm).await?, which).await.map(Into::into)
}

pub(crate) async fn made_here(context: &AgentContext, vm: VmId, which: Which) -> Result<Point, Refusal> {
    let (member, _) = keeper(context, vm).await?;
    Ok(rewind::made(which, |asked| ask(context, member, vm, asked)).await?.0)
}

/// Returns plan warnings about the disks and snapshots that `vm` would lose by starting from this site's point
/// `number`.
pub(crate) async fn left_behind(context: &AgentContext, vm: VmId, number: u64) -> Result<Vec<String>, Refusal> {
    let (member, _) = keeper(context, vm).await?;
    let (_, then) = rewind::made(Which::Number(number), |asked| ask(context, member, vm, asked)).await?;
    // Prefer the host's report, which also includes disks that are not replicated.
    let seen = census(&context.node).await.local.remove(&vm).map(|(_, local)| local.vm);
    let now = seen.or_else(|| Some(context.node.state().sending(vm)?.vm)).map(|spec| spec.disks).unwrap_or_default();
    let snapshots = notes::ending_snapshots(&context.node, vm).await;
    let is_dropped =
        |disk: &DiskTarget| is_disk_of_guest(disk.as_str()) && then.iter().all(|(kept, _)| kept.target != *disk);
    let dropped = now.into_iter().map(|disk| disk.target).filter(is_dropped);
    Ok(dropped
        .map(|disk| {
            format!(
                "the VM will start without disk {disk}, which is not in that recovery point; the disk's image is kept"
            )
        })
        .chain(snapshots)
        .collect())
}

/// Returns why each of a VM's recovery points is retained, both at this site and at its replica site.
pub async fn holds(context: &AgentContext, vm: &VmSelector) -> Result<Vec<PointHolds>, Refusal> {
    known_everywhere(&context.node, "showing why recovery points are retained", feature::STAYS)?;
    let vm = resolve_any(context, vm).await?;
    let state = context.node.state();
    let listed = |site: Option<Fqdn>, answer: RewindAnswer| match answer {
        RewindAnswer::Holds(_, points) => Ok(points.into_iter().map(move |point| PointHolds::of(site.clone(), point))),
        _ => Err(mismatched("the replica host")),
    };
    let mut all = Vec::new();
    match keeper(context, vm).await {
        Ok((member, _)) => all.extend(listed(None, ask(context, member, vm, RewindRequest::Holds(Form)).await?)?),
        Err(_) if state.primaries.contains(&vm) => {}
        Err(why) => return Err(why),
    }
    if let Some(primary) = state.primaries.get(&vm) {
        all.extend(listed(
            Some(primary.to.clone()),
            rewind::ask(&context.node, primary, RewindRequest::Holds(Form)).await?,
        )?);
    }
    Ok(all)
}

/// Builds a recovery point if `requested` names a tick (rewind journal entry). The caller reports an unknown number.
pub(crate) async fn make_if_tick(context: &AgentContext, vm: VmId, asked: Option<u64>) -> Result<(), Refusal> {
    let Some(number) = asked.filter(|_| context.node.state().rewind_span().is_some()) else { return Ok(()) };
    let is_unlisted = |(_, points): &(MemberId, Vec<Point>)| points.iter().all(|point| point.sequence != number);
    let Some((member, _)) = keeper(context, vm).await.ok().filter(is_unlisted) else { return Ok(()) };
    match rewind::made(Which::Number(number), |asked| ask(context, member, vm, asked)).await {
        Err(refusal) if refusal.class != Class::NotFound => Err(refusal),
        _ => Ok(()),
    }
}

/// `point create`: creates a labelled recovery point of the VM's current state.
pub async fn create(context: &AgentContext, vm: &VmSelector, request: PointCreate) -> Result<PointStatus, Refusal> {
    known_everywhere(&context.node, "`point create`", feature::HISTORY)?;
    let (vm, state) = (resolve(&context.node, vm).await?, context.node.state());
    let (text, seconds) = (request.label.trim().to_owned(), request.keep_seconds.unwrap_or(Label::DAYS * 86_400));
    Label::check(&text, seconds)?;
    if seconds == 0 {
        return Err(Refusal::invalid("keep", "0s", "specify a duration such as 2h or 30d"));
    }
    let sender = match state.vm(vm).promotion.filter(|_| state.makes_own_points(vm)) {
        Some(promotion) => promotion.holder,
        None => {
            let primary = sent(&state, vm, "point create")?;
            check_label(context, primary, false).await?;
            primary.sender.unwrap_or(context.node.me)
        }
    };
    match ask(context, sender, vm, RewindRequest::Create(text, seconds)).await? {
        RewindAnswer::Point(point, _) => Ok(point.into()),
        _ => Err(mismatched("the VM's host")),
    }
}
