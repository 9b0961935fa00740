//! Shows both hops of the VMs that have a third site, in `status`, `site status` and `vm show`.

use landfall_api::client::route;
use landfall_api::shapes::site::SiteStatus;
use landfall_api::shapes::third_site::{ReplicaSiteStatus, VmHops};
use landfall_api::shapes::vm::{VmSelector, VmStatus};
use landfall_proto::display::format_duration;
use landfall_proto::id::Fqdn;
use serde::Serialize;

use crate::codes;
use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::summary::vm_names;
use crate::table::{Facts, ToText};

/// Returns the hops of all VMs that have a third site. An error leaves them out, so that the rest is shown.
pub(super) async fn fetch(session: &Session<'_>) -> Vec<VmHops> {
    session.fetch("/v1/site/hops").await.unwrap_or_default()
}

/// Adds the rows for `vms`. Those with the same verdicts share their rows, which show the one whose points are oldest.
pub(crate) fn with_hops(mut facts: Facts, vms: &[VmHops]) -> Facts {
    let is_alike = |a: &VmHops, b: &VmHops| {
        let key = |vm: &VmHops| (vm.near.verdict, vm.far.verdict, vm.forwarding_error.is_some());
        key(a) == key(b) && a.near.site == b.near.site && a.summary == b.summary && a.advice == b.advice
    };
    let mut rest: Vec<&VmHops> = vms.iter().collect();
    while let Some(first) = rest.first().copied() {
        let group: Vec<&VmHops> = rest.extract_if(.., |vm| is_alike(first, vm)).collect();
        let oldest = |replica: fn(&VmHops) -> &ReplicaSiteStatus| {
            let replica = group.iter().map(|vm| replica(vm)).max_by_key(|replica| replica.age_seconds);
            replica.map(|replica| format!("{} {}", replica.site, replica.sentence))
        };
        let lag =
            group.iter().filter_map(|vm| vm.lag_seconds).max().map(|lag| format!(", lag {}", format_duration(lag)));
        let names = vm_names(group.iter().map(|vm| &vm.name)).unwrap_or_default();
        facts = facts
            .fact("third site", format!("{}{} ({names})", first.summary, lag.unwrap_or_default()))
            .each("forward error", &first.forwarding_error)
            .each("replica site", oldest(|vm| &vm.near))
            .each("replica site", oldest(|vm| &vm.far))
            .fact("fail over", &first.advice);
    }
    facts
}

/// The output of `site status` at a site with hops.
#[derive(Serialize)]
struct SiteWithHops {
    #[serde(flatten)]
    site: SiteStatus,
    hops: Vec<VmHops>,
}

impl ToText for SiteWithHops {
    fn text(&self, style: &Style) -> String {
        format!("{}\n{}", with_hops(Facts::default(), &self.hops).text(style), self.site.text(style))
    }
}

/// Implements `site status`.
pub(super) async fn print_site_status(session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let hops = fetch(session).await;
    if hops.is_empty() {
        return session.fetch_and_print::<SiteStatus>("/v1/site").await;
    }
    let site = session.fetch("/v1/site").await?;
    session.print_value(&SiteWithHops { site, hops })
}

/// Prints the hops of `vm` below the text of `vm show`, with the problems that its health does not list.
pub(super) async fn print_for_vm(vm: &VmSelector, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let mut all = if session.prints_tables() { fetch(session).await } else { Vec::new() };
    // Only the agent knows which VM `SITE/NAME` is.
    let id = match vm.to_string().contains('/') {
        true => Some(session.fetch::<VmStatus>(&route(&["vms", &vm.to_string()])).await?.uuid),
        false => vm.resolve(all.iter().map(|hops| (hops.uuid, hops.name.as_str()))).ok(),
    };
    all.retain(|hops| Some(hops.uuid) == id);
    if all.is_empty() {
        return Ok(());
    }
    let problems = all.iter().flat_map(|hops| &hops.problems);
    let problems = problems.filter(|problem| problem.code != codes::CLAIMED_ELSEWHERE);
    let facts = problems.fold(with_hops(Facts::default(), &all), |facts, problem| {
        facts.fact("reason", &problem.message).fact("remedy", &problem.remedy)
    });
    let console = session.console();
    Ok(console.write_data(format!("\n{}", facts.text(&console.style)).as_bytes())?)
}

/// Returns the warning for unpairing `cap`, if it is one of the three sites of a VM.
pub(super) async fn unpairing_warning(cap: &Fqdn, session: &Session<'_>) -> Option<String> {
    let all = if session.prints_tables() { fetch(session).await } else { Vec::new() };
    let affected = all.iter().filter(|vm| [&vm.home, &vm.near.site, &vm.far.site].contains(&cap));
    let names = vm_names(affected.map(|vm| &vm.name))?;
    Some(format!(
        "{cap} is one of the three sites of {names}. Without the pairing, its hop stops, and a split brain with it can \
         no longer be detected."
    ))
}
