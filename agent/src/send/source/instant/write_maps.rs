//! Replaces a volume's lost dirty bitmap with what the write maps of the site's hosts have recorded.

use std::ops::Range;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_proto::endpoint::Target;
use landfall_proto::id::DiskTarget;
use landfall_proto::level::Form;
use landfall_proto::message::index::{IndexAnswer, IndexRequest};
use landfall_proto::message::write_map::{ComparisonProgress, MapAnswer, MapPosition, MapRequest, RANGES_MAX, Volume};
use landfall_proto::{Class, Code, Refusal, feature};
use landfall_vm::instant::{Instant, MapSpan};

use super::changes::SMALL_DISK_BYTES;
use crate::decide::send::write_maps::{Chain, Doubt, Listing, chain};
use crate::node::network::{rpc, targets::control_target};
use crate::send::source::SourceReader;
use crate::send::source::index_fetch::REQUEST_TIMEOUT;

/// How long a resync is put off for a host that does not answer, or has not saved its map yet.
const PATIENCE: Duration = Duration::from_secs(30);
/// The view stays open while the ranges are fetched, so a segment with more answers than this is not used.
const ANSWERS_MAX: usize = 64;

/// Why the maps cannot be used.
struct Unusable {
    why: String,
    may_pass: bool,
}

impl Unusable {
    fn lasting(why: &str) -> Self {
        Self { why: why.to_owned(), may_pass: false }
    }
}

impl From<Refusal> for Unusable {
    fn from(refusal: Refusal) -> Self {
        let may_pass = refusal.class == Class::Unreachable || Code::of(&refusal) == Some(Code::VmBusy);
        Self { why: refusal.message, may_pass }
    }
}

/// Another host, or `None` for this one.
type Host = Option<Target>;

impl SourceReader {
    /// Fills in [`landfall_vm::instant::View::recorded`] where the maps allow it. Fails if they may allow it soon.
    pub(super) async fn consult_write_maps(&mut self, instant: &mut Instant) -> Result<(), Refusal> {
        let is_sent = |span: &MapSpan| self.primary.vm.disks.iter().any(|disk| disk.target == span.volume.target);
        let is_wanted = |span: &MapSpan| is_sent(span) && span.volume.bytes > SMALL_DISK_BYTES;
        let (mut comparison, mut failures) = (self.sender_folder.comparison(), Vec::new());
        for view in &mut instant.views {
            let Some(span) = view.write_map.take().filter(is_wanted) else { continue };
            match self.follow_maps(&span, &mut comparison).await {
                Ok(ranges) => view.recorded = Some(ranges),
                Err(unusable) => failures.push((span.volume.target, unusable)),
            }
        }
        let now = self.node.outside.clock.now();
        if let Some((disk, unusable)) = failures.iter().find(|(_, unusable)| unusable.may_pass)
            && now.since(*self.awaits_maps_since.get_or_insert(now)) < PATIENCE
        {
            let message = format!("the write map of disk {disk} cannot be read yet: {}", unusable.why);
            return Err(
                Refusal::new(Class::Failed, Code::VmBusy.word(), message).remedy("Landfall retries automatically")
            );
        }
        self.awaits_maps_since = None;
        self.unusable_maps = failures.into_iter().map(|(disk, unusable)| (disk, unusable.why)).collect();
        if instant.views.iter().any(|view| view.recorded.is_some()) {
            // What was compared before the VM stopped says nothing about the time in which it was off.
            self.compared = None;
        }
        self.sender_folder.save_comparison(comparison).await
    }

    /// Returns the ranges that were written during `span`, and notes in `comparison` whether the volume must be compared.
    async fn follow_maps(
        &self,
        span: &MapSpan,
        comparison: &mut ComparisonProgress,
    ) -> Result<Vec<Range<u64>>, Unusable> {
        let (state, disk) = (self.node.state(), &span.volume.target);
        let others = state.cluster.members.values().filter(|member| !member.witness && member.id != self.node.me);
        let others: Option<Vec<Host>> = others.map(|member| control_target(&state, member.id).map(Some)).collect();
        let hosts = [vec![None], others.ok_or(Unusable::lasting("a host has no address"))?].concat();
        if state.cluster.level.min(self.destination.level(&state)) < feature::WRITE_MAP || !self.destination.is_peer() {
            return Err(Unusable::lasting("a host of this site or of the replica site runs a version before 0.8.0"));
        }
        let listings = join_all(hosts.iter().map(|host| self.list_segments(host, &span.volume))).await;
        let Chain { links, has_gap } =
            chain(&listings, span.from.segment, span.to, span.is_off).map_err(|doubt| match doubt {
                Doubt::Unsettled => {
                    Unusable { why: "a host does not answer, or has not saved its map".to_owned(), may_pass: true }
                }
                Doubt::Broken(why) => Unusable::lasting(why),
            })?;
        let vm = state.vm(self.primary.vm.id);
        if has_gap && (vm.awaits_last_point() || vm.is_locked()) {
            return Err(Unusable::lasting(
                "the VM was off, and a failover or a restore needs a point that is confirmed",
            ));
        }
        if let Some(previous) = links.first().and_then(|(host, _)| hosts[*host].as_ref()) {
            self.take_over_comparison(previous, disk, comparison).await?;
        }
        let mut ranges = Vec::new();
        for (host, segment) in links {
            let since = if segment == span.from.segment { span.from } else { MapPosition { segment, sectors: 0 } };
            ranges.extend(self.fetch_written(&hosts[host], &span.volume, since).await?);
        }
        if has_gap {
            comparison.offsets.insert(disk.clone(), 0);
        }
        Ok(ranges)
    }

    /// Continues the comparison of `disk` where the host that set the mark has left it.
    async fn take_over_comparison(
        &self,
        previous: &Target,
        disk: &DiskTarget,
        comparison: &mut ComparisonProgress,
    ) -> Result<(), Unusable> {
        let IndexAnswer::Comparison(_, theirs) = self.ask_host(previous, IndexRequest::Comparison(Form)).await? else {
            return Err(Unusable::lasting("the answer does not match the request"));
        };
        comparison.offsets.remove(disk);
        comparison.offsets.extend(theirs.offsets.into_iter().filter(|(target, _)| target == disk));
        comparison.has_failed = theirs.has_failed;
        if theirs.has_failed {
            Err(Unusable::lasting("the previous host has found a write that it lacks"))
        } else {
            Ok(())
        }
    }

    async fn list_segments(&self, host: &Host, volume: &Volume) -> Option<Listing> {
        let asked_at = self.node.outside.clock.now();
        let MapAnswer::Segments(segments) = self.ask_map(host, volume, MapRequest::Segments).await.ok()? else {
            return None;
        };
        Some(Listing { asked_at, answered_at: self.node.outside.clock.now(), segments })
    }

    async fn fetch_written(
        &self,
        host: &Host,
        volume: &Volume,
        since: MapPosition,
    ) -> Result<Vec<Range<u64>>, Unusable> {
        let mut ranges = Vec::<Range<u64>>::new();
        for _ in 0..ANSWERS_MAX {
            let from = ranges.last().map_or(0, |last| last.end);
            let MapAnswer::Written(more) = self.ask_map(host, volume, MapRequest::Written { since, from }).await?
            else {
                break;
            };
            let is_last = more.len() < RANGES_MAX;
            ranges.extend(more);
            if is_last {
                return Ok(ranges);
            }
        }
        Err(Unusable::lasting("it has too many separate ranges"))
    }

    async fn ask_map(&self, host: &Host, volume: &Volume, request: MapRequest) -> Result<MapAnswer, Unusable> {
        let Some(other) = host else {
            return Ok(self.node.vms.service()?.write_map(self.primary.vm.id, volume, &request).await?);
        };
        match self.ask_host(other, IndexRequest::WriteMap(Form, volume.clone(), request)).await? {
            IndexAnswer::WriteMap(_, answer) => Ok(answer),
            _ => Err(Unusable::lasting("the answer does not match the request")),
        }
    }

    async fn ask_host(&self, host: &Target, request: IndexRequest) -> Result<IndexAnswer, Unusable> {
        let reply = rpc::index(self.primary.vm.id, request).ask(&self.node.calls, host, REQUEST_TIMEOUT).await;
        Ok(reply.map_err(|error| Unusable { why: error.to_string(), may_pass: true })??)
    }
}
