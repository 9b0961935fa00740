//! Implements `event list` and `site report --month`, which read the history of every host and merge it.

use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::shapes::event::{
    EventList, HistoryQuery, MissingHost, MonthQuery, MonthReport, ReportedRun, StoredEvent,
};
use landfall_proto::Refusal;
use landfall_proto::id::{MemberId, NodeName, UnixMillis};
use landfall_proto::level::Form;
use landfall_proto::message::site::{EventLog, EventPage, MemberAnswer, MemberRequest};
use tokio::time::timeout;

use crate::decide::site::report::month::{Evidence, Scope};
use crate::node::history::{parse_page, rpo};
use crate::node::network::rpc;
use crate::{Agent, codes};

/// How long a host may take to read one page.
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of entries that a report reads from one log of one host: a month of the most VMs that a site can have.
const REPORT_ENTRIES_MAX: usize = 300_000;

/// Lists the newest events that match `query`.
pub(super) async fn list(agent: &Agent, query: &HistoryQuery) -> EventList {
    let (since, until) = (query.since.map(|time| time.0), query.until.map(|time| time.0));
    let mut list = EventList::default();
    for log in [EventLog::Requests, EventLog::Other] {
        let page = EventPage { log, before: None, since, until, peer: query.peer.clone() };
        list.events.extend(read_hosts(agent, &page, query.limit, parse_page, &mut list.missing).await);
    }
    list.events.sort_by_key(|stored| (stored.event.at.0, stored.recorded_by.clone(), stored.event.id));
    // An event is written again if its sync has failed.
    list.events.dedup();
    list.has_older = list.events.len() > query.limit;
    list.events.drain(..list.events.len().saturating_sub(query.limit));
    list
}

/// Builds the report of a month.
pub(super) async fn month_report(agent: &Agent, query: MonthQuery) -> Result<MonthReport, Refusal> {
    let node = agent.context()?.node;
    let scope = Scope::new(&node.state(), query, node.outside.clock.wall())?;
    let (since, until, peer) = (Some(UnixMillis(scope.from)), Some(UnixMillis(scope.until)), Some(scope.peer.clone()));
    let (page, mut missing) = (EventPage { log: EventLog::Rpo, before: None, since, until, peer }, Vec::new());
    let records = read_hosts(agent, &page, REPORT_ENTRIES_MAX, rpo::parse_page, &mut missing).await;
    // A run may end after the month in which it began.
    let page = EventPage { log: EventLog::Requests, until: None, ..page };
    let runs = read_hosts(agent, &page, REPORT_ENTRIES_MAX, parse_runs, &mut missing).await;
    scope.report(&node.state(), Evidence { records, runs, missing })
}

fn parse_runs(lines: &[u8]) -> Vec<ReportedRun> {
    let read =
        |stored: &StoredEvent| ReportedRun::from_fields(&stored.event.fields).or(ReportedRun::from_request(stored));
    parse_page(lines).iter().filter_map(read).collect()
}

/// Reads one log of each host that is not `missing` yet, and adds those that fail to `missing`. A host that is in no
/// site reads only its own.
async fn read_hosts<T>(
    agent: &Agent,
    page: &EventPage,
    limit: usize,
    parse: fn(&[u8]) -> Vec<T>,
    missing: &mut Vec<MissingHost>,
) -> Vec<T> {
    let mut hosts: Vec<(NodeName, Option<MemberId>)> = vec![(agent.config().node.clone(), None)];
    if let Some(membership) = agent.membership() {
        let (me, state) = (membership.control.node.me, membership.control.node.state());
        let others = state.cluster.members.values().filter(|member| member.id != me);
        hosts.extend(others.map(|member| (member.node.clone(), Some(member.id))));
    }
    hosts.retain(|(node, _)| missing.iter().all(|host| host.node != *node));
    let reads = hosts.into_iter().map(|(node, member)| async move {
        let mut entries = Vec::new();
        let result = read_host(agent, member, page.clone(), limit, parse, &mut entries).await;
        (entries, result.err().map(|reason| MissingHost { node, reason }))
    });
    let mut all = Vec::new();
    for (entries, failure) in join_all(reads).await {
        all.extend(entries);
        missing.extend(failure);
    }
    all
}

/// Adds the matching entries of `member`, or of this host if it is `None`. Reads beyond the limit, which shows whether
/// there are older entries.
async fn read_host<T>(
    agent: &Agent,
    member: Option<MemberId>,
    mut page: EventPage,
    limit: usize,
    parse: fn(&[u8]) -> Vec<T>,
    entries: &mut Vec<T>,
) -> Result<(), String> {
    while entries.len() <= limit {
        let answer = timeout(PAGE_TIMEOUT, Box::pin(read_page(agent, member, page.clone()))).await;
        let answer = answer.map_err(|_| "the host or its disk does not answer".to_owned())?;
        let MemberAnswer::Events(_, lines, next) = answer.map_err(|refusal| refusal.message)? else {
            return Err("the answer does not match the request".to_owned());
        };
        entries.extend(parse(&lines));
        // Also stop if the cursor does not move, so that a repeated page cannot cause an endless loop.
        if next.is_none() || (page.before.is_some() && next >= page.before) {
            break;
        }
        page.before = next;
    }
    Ok(())
}

async fn read_page(agent: &Agent, member: Option<MemberId>, page: EventPage) -> Result<MemberAnswer, Refusal> {
    let Some(member) = member else { return agent.history().read_page(page).await };
    // A host of an older version is never sent the request, and the error says that it is older.
    let question = rpc::member(MemberRequest::Events(Form, page));
    question.ask_member(&agent.context()?.node, member, PAGE_TIMEOUT, codes::NODE_UNREACHABLE).await
}
