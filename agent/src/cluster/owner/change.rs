//! An orderly change of the CAP's owner, so that no node has to detect that the owner is gone.
//!
//! The owner stops acting, releases what it holds, and waits until its earlier actions are surely out. It commits that
//! it yields the CAP, so that no command of its term is executed any more. Then it gives the consensus lead to the next
//! node (`store/src/consensus/yielding.rs`), which claims the CAP. Two owners never act together: the old one stops
//! first, and acts again only after a new claim.
//!
//! Nobody acts for about 0.1 s, instead of the 2.5 to 3 s that an election takes. If the successor does not claim the
//! CAP, the old owner does not stand for a lease, so that another node can be elected; the command reports who owns
//! the CAP then.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::id::{MemberId, Term};
use landfall_proto::seam::Time;
use landfall_proto::{Class, Refusal};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::codes;
use crate::decide::cluster::succession::{self, Heir};
use crate::decide::cluster::voters;
use crate::node::lease::orders::Order;
use crate::node::no_quorum::no_quorum;
use crate::node::targets::control_target;
use crate::node::{Node, member_view, question};

/// How long the next owner may take until it answers that it acts, once it has claimed the CAP.
const ACTS_DEADLINE: Duration = Duration::from_secs(2);

/// The pause between two questions whether the next owner acts.
const ACTS_INTERVAL: Duration = Duration::from_millis(10);

/// How long the next owner may take to receive the entries that it lacks.
const CATCH_UP_DEADLINE: Duration = Duration::from_secs(3);

/// A completed owner change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnerChanged {
    /// Who owns the CAP now.
    pub owner: MemberId,
    /// Its term.
    pub term: Term,
    /// How long nobody acted, at most: until the old owner was notified that the new one acts.
    pub gap: Duration,
}

/// Gives the CAP, which this node owns, to `to` or else to the best node. Refuses without a change if an operator
/// should not give it to that node.
pub async fn order(node: &Node, to: Option<MemberId>) -> Result<OwnerChanged, Refusal> {
    if let Some(to) = to {
        wait_while_behind(node, to).await;
    }
    let own = node.owner.acting().ok_or_else(no_quorum)?;
    if to == Some(node.me) {
        return Ok(OwnerChanged { owner: node.me, term: own, gap: Duration::ZERO });
    }
    let heirs = heirs(node);
    let heir = match to {
        Some(to) => {
            let named = heirs.iter().find(|heir| heir.member == to);
            let named = named.ok_or_else(|| Refusal::not_found("node", &to.to_string()))?;
            succession::check(named)?;
            named
        }
        None => succession::best(&heirs).ok_or_else(nobody)?,
    };
    give(node, heir, &heirs).await
}

/// Gives `member` time to receive the log entries that it lacks, for example those of the previous change of owner.
async fn wait_while_behind(node: &Node, member: MemberId) {
    let is_behind = |heir: &Heir| {
        heir.member == member && succession::check_able(heir).is_err_and(|refusal| refusal.code == codes::NODE_BEHIND)
    };
    let mut status = node.consensus.watch_status();
    let caught_up = async {
        while node.owner.acting().is_some() && heirs(node).iter().any(is_behind) && status.changed().await.is_ok() {}
    };
    _ = timeout(CATCH_UP_DEADLINE, caught_up).await;
}

/// Hands the CAP, which this node owns, to `heir` of `heirs`; refused, with nothing changed, if that node cannot own
/// it.
pub async fn give(node: &Node, heir: &Heir, heirs: &[Heir]) -> Result<OwnerChanged, Refusal> {
    succession::check_able(heir)?;
    let to = heir.member;
    if !heir.votes {
        let _grouping = node.proposer.grouping().lock().await;
        let next = voters::instead(&node.consensus.status().voters, node.me, to, heirs);
        node.consensus.change_voters(next).await.map_err(|error| error.refusal())?;
    }
    let (answer, answered) = oneshot::channel();
    node.owner.orders.place(Order { to, at: node.outside.clock.now(), answer })?;
    let (owner, term, stopped) = answered.await.map_err(|_| no_quorum())??;
    let gap = acts(node, owner, term).await.since(stopped);
    let name = |member| node.state().members.get(&member).map(|member| member.node.to_string()).unwrap_or_default();
    if owner != to {
        let message = format!(
            "{} did not take over as the site's leader; the leader is now {} (term {term})",
            name(to),
            name(owner)
        );
        return Err(Refusal::new(Class::Failed, codes::NOT_TAKEN_OVER, message)
            .field("node")
            .remedy("try again, or choose another host from `landfall node list`"));
    }
    let message =
        format!("{} is now the site's leader; the site had no leader for at most {} ms", name(owner), gap.as_millis());
    node.events
        .record(Happening::info("cap_handed_over", message).with("term", &term).with("gap_ms", &gap.as_millis()));
    Ok(OwnerChanged { owner, term, gap })
}

/// The time at which `owner` is known to act under `term`, or else the end of the wait.
async fn acts(node: &Node, owner: MemberId, term: Term) -> Time {
    let deadline = Instant::now() + ACTS_DEADLINE;
    let target = control_target(&node.state(), owner).filter(|_| owner != node.me);
    while Instant::now() < deadline {
        let acts = match &target {
            None => node.owner.acting() >= Some(term),
            Some(target) => {
                let asked = question::confirm().ask(&node.calls, target, ACTS_DEADLINE).await;
                matches!(asked, Ok(Ok((acting, _))) if acting >= term)
            }
        };
        if acts {
            break;
        }
        sleep(ACTS_INTERVAL).await;
    }
    node.outside.clock.now()
}

fn nobody() -> Refusal {
    Refusal::new(Class::Refused, codes::NO_HEIR, "no other host can take over as the site's leader").remedy(
        "run `landfall node list` and check that another host is up, is a voter, and is neither drained nor \
             a witness",
    )
}

/// Every other member as a next owner.
pub fn heirs(node: &Node) -> Vec<Heir> {
    let (state, status, live) = (node.state(), node.consensus.status(), member_view::live(node));
    let (down, quarantined) = (node.down.borrow(), node.quarantines.held());
    state
        .members
        .values()
        .filter(|member| member.id != node.me)
        .map(|member| Heir {
            member: member.id,
            node: member.node.clone(),
            witness: member.witness,
            drained: state.drained.contains(&member.id),
            quarantined: quarantined.contains_key(&member.id),
            up: live.get(&member.id) == Some(&true) && !down.contains_key(&member.id),
            votes: status.voters.contains(&member.id),
            lag: status.followers.get(&member.id).filter(|seen| seen.matched.is_some()).map(|seen| seen.lag),
        })
        .collect()
}
