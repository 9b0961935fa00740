//! Implements `event list`: reads the stored events of every host, and merges them by time.

use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::shapes::event::{EventList, HistoryQuery, MissingHost, StoredEvent};
use landfall_proto::Refusal;
use landfall_proto::id::{MemberId, NodeName};
use landfall_proto::level::Form;
use landfall_proto::message::site::{EventPage, MemberAnswer, MemberRequest};
use tokio::time::timeout;

use crate::node::history::parse_page;
use crate::node::network::rpc;
use crate::{Agent, codes};

/// How long a host may take to read one page.
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Lists the newest events that match `query`. A host that is in no site lists only its own.
pub(super) async fn list(agent: &Agent, query: &HistoryQuery) -> EventList {
    let mut hosts: Vec<(NodeName, Option<MemberId>)> = vec![(agent.config().node.clone(), None)];
    if let Some(membership) = agent.membership() {
        let (me, state) = (membership.control.node.me, membership.control.node.state());
        let others = state.cluster.members.values().filter(|member| member.id != me);
        hosts.extend(others.map(|member| (member.node.clone(), Some(member.id))));
    }
    let reads = hosts.into_iter().map(|(node, member)| async move {
        let mut events = Vec::new();
        let result = read_host(agent, member, query, &mut events).await;
        (events, result.err().map(|reason| MissingHost { node, reason }))
    });
    let mut list = EventList::default();
    for (events, missing) in join_all(reads).await {
        list.events.extend(events);
        list.missing.extend(missing);
    }
    list.events.sort_by_key(|stored| (stored.event.at.0, stored.recorded_by.clone(), stored.event.id));
    // An event is written again if its sync has failed.
    list.events.dedup();
    list.has_older = list.events.len() > query.limit;
    list.events.drain(..list.events.len().saturating_sub(query.limit));
    list
}

/// Adds the matching events of `member`, or of this host if it is `None`. Reads each log beyond the limit, which
/// shows whether there are older events.
async fn read_host(
    agent: &Agent,
    member: Option<MemberId>,
    query: &HistoryQuery,
    events: &mut Vec<StoredEvent>,
) -> Result<(), String> {
    let (since, until) = (query.since.map(|time| time.0), query.until.map(|time| time.0));
    for of_requests in [true, false] {
        let mut page = EventPage { of_requests, before: None, since, until, peer: query.peer.clone() };
        let earlier_count = events.len();
        while events.len() - earlier_count <= query.limit {
            let answer = timeout(PAGE_TIMEOUT, Box::pin(read_page(agent, member, page.clone()))).await;
            let answer = answer.map_err(|_| "the host or its disk does not answer".to_owned())?;
            let MemberAnswer::Events(_, lines, next) = answer.map_err(|refusal| refusal.message)? else {
                return Err("the answer does not match the request".to_owned());
            };
            events.extend(parse_page(&lines));
            // Also stop if the cursor does not move, so that a repeated page cannot cause an endless loop.
            if next.is_none() || (page.before.is_some() && next >= page.before) {
                break;
            }
            page.before = next;
        }
    }
    Ok(())
}

async fn read_page(agent: &Agent, member: Option<MemberId>, page: EventPage) -> Result<MemberAnswer, Refusal> {
    let Some(member) = member else { return agent.history().read_page(page).await };
    // A host of an older version is never sent the request, and the error says that it is older.
    let question = rpc::member(MemberRequest::Events(Form, page));
    question.ask_member(&agent.context()?.node, member, PAGE_TIMEOUT, codes::NODE_UNREACHABLE).await
}
