//! Takes the instant of a change set. The VM service is asked for the writes since the holder's newest point. If it
//! does not know them, a search finds them without holding the VM for long.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::{DiskTarget, Root, VmId};
use landfall_proto::message::control::Compared;
use landfall_proto::message::data::Tip;
use landfall_proto::model::DiskSpec;
use landfall_proto::{Class, Refusal};

use super::capture::{Base, SenderFolder, Subject, capture, lost_index};
use super::check::{Cursor, Slice};
use super::direct::{Offered, Pass};
use super::progress::Progress;
use super::session::{Session, Trouble};
use super::slices::{Origin, open_at};
use super::{Sender, SenderState};
use crate::node::blocking::blocking;
use crate::node::{Node, sightings};
use landfall_api::events::Happening;
use landfall_api::shapes::words::Activity;
use landfall_proto::Code;
use landfall_proto::planted::{self, Bug};
use landfall_replica::image::{Ranges, search};
use landfall_vm::instant::{Asked, Instant, Mark};
use landfall_vm::service::{FreezeMethod, Image, ImageFormat};
use landfall_vm::standstill::Standstill;

/// A disk that is read whole in less than a slice, on a worn hard disk: nothing is gained by reading it in several.
const SMALL_BYTES: u64 = 512 << 20;

/// How old an answer of the other hosts may be before disks are read. They are asked anew afterwards.
const RECENT: Duration = Duration::from_secs(2);

/// What is known of the changes that a capture is to find.
#[derive(Clone, Debug, Default)]
pub struct Written {
    /// The mark that was set before anything was read; without one, that of the newest point counts.
    pub since: Option<Mark>,
    /// The disks that were read directly after that mark.
    pub direct: Offered,
    /// What else may differ from the index, by disk.
    pub beside: Vec<(DiskTarget, Vec<Range<u64>>)>,
    /// What this cycle reads to check the tracking.
    pub check: Option<Slice>,
    /// Whether a disk that is reported as unchanged keeps its root without being opened.
    pub skips_unchanged: bool,
}

impl Written {
    /// What is to be read of `disk`, if the VM service reports that `changed` was written since the mark.
    pub(super) fn of(&self, disk: &DiskSpec, changed: Vec<Range<u64>>) -> Vec<Range<u64>> {
        let mut ranges = Ranges::new(disk.bytes);
        let beside = self.beside.iter().filter(|(target, _)| *target == disk.target);
        let beside = beside.flat_map(|(_, ranges)| ranges.iter().cloned());
        changed.into_iter().chain(beside).chain(self.checked(&disk.target)).for_each(|range| ranges.push(range));
        ranges.finish()
    }

    /// The bytes of `disk` that this cycle checks.
    pub(super) fn checked(&self, disk: &DiskTarget) -> Option<Range<u64>> {
        let slice = self.check.as_ref().filter(|slice| slice.disk == *disk && !slice.range.is_empty());
        slice.map(|slice| slice.range.clone())
    }
}

/// What of `ranges` is not in `others`; both are in order and do not overlap.
pub(super) fn without(ranges: &[Range<u64>], others: &[Range<u64>]) -> Vec<Range<u64>> {
    let (mut left, mut others) = (Vec::new(), others.iter().peekable());
    for range in ranges {
        let mut start = range.start;
        while let Some(other) = others.peek().filter(|other| other.start < range.end) {
            if start < other.start {
                left.push(start..other.start);
            }
            start = start.max(other.end);
            if other.end > range.end {
                break;
            }
            others.next();
        }
        if start < range.end {
            left.push(start..range.end);
        }
    }
    left
}

fn mark_of(tip: Option<Tip>) -> Option<Mark> {
    tip.map(|tip| Mark(tip.root))
}

/// Has the VM service of `node` set a mark before `disks` of `vm` are read; does nothing if images are read.
/// The mark of `newest`, the holder's point, stays.
pub(super) async fn set_mark(
    node: &Node,
    vm: VmId,
    disks: &[DiskSpec],
    newest: Option<Tip>,
) -> Result<Written, Refusal> {
    if !node.vms.abilities().await?.reads_by_instants {
        return Ok(Written::default());
    }
    let (standstill, instant) = Standstill::slice(node.vms.service()?, vm).await?;
    let direct = Offered::at(&instant, |target| disks.iter().any(|disk| disk.target == *target));
    Ok(Written { since: Some(end_marked(node, standstill, newest).await?), direct, ..Written::default() })
}

pub(super) async fn end_marked(node: &Node, standstill: Standstill, newest: Option<Tip>) -> Result<Mark, Refusal> {
    let mut number = Root([0; 32]);
    node.outside.random.fill(&mut number.0);
    standstill.end_as(Mark(number), mark_of(newest)).await?;
    Ok(Mark(number))
}

/// Refuses disks that are read as off while another host runs their VM. That host answered at most `age` ago.
pub(super) async fn refuse_torn(node: &Node, vm: VmId, method: FreezeMethod, age: Duration) -> Result<(), Refusal> {
    if method != FreezeMethod::Off || !node.vms.defines_vms().await? || planted::is(Bug::OffReadWhileItRuns) {
        return Ok(());
    }
    // It is busy only until the other host has become its sender.
    let busy = |why: Refusal| Refusal { code: Code::VmBusy.word().into(), ..why };
    sightings::refuse_running_elsewhere(node, vm, age).await.map_err(busy)
}

impl Sender {
    /// Takes an instant, and spools what differs there from `base`.
    pub(super) async fn take_instant(
        &self,
        line: &mut SenderState,
        (base, mut written): (Base, Written),
        session: &Session,
    ) -> Result<(), Trouble> {
        let there = session.newest.map_or(0, |tip| tip.sequence);
        let sequence = line.record.last().max(there).saturating_add(1);
        let disks = &self.primary.vm.disks;
        let application = self.wants_application(line).await;
        written.skips_unchanged = !application && self.may_skip_unchanged(line.tracked.take(), &base).await?;
        let asked = |written: &Written| {
            let mut asked = Asked::since(written.since.or(mark_of(base.tip())));
            (asked.application, asked.skips_unchanged) = (application, written.skips_unchanged);
            asked
        };
        let hold = line.patience.hold(disks);
        let mut begun = self.begin(asked(&written), hold, written.since.is_some()).await?;
        self.record_lost_tracking(&begun.1, written.since.is_some());
        let doubt = self.doubt(line, &begun.1, &base, &written).await?;
        if let Base::Point(newest, roots) = &base {
            if disks.iter().any(|disk| self.must_be_searched(&begun.1, disk)) {
                written = self.search(begun, *newest, roots).await?;
                begun = self.begin(asked(&written), hold, written.since.is_some()).await?;
            } else if !written.skips_unchanged {
                written.check = self.slice_to_check(&begun.1).await?;
            }
        }
        if let Err(lost) = written.direct.refuse_lost(&begun.1) {
            drop(begun.0.end().await);
            return Err(lost.into());
        }
        let checked = written.check.as_ref().map(|slice| slice.then.clone());
        if application {
            self.record_application(line, &begun.1);
        }
        let unknown = begun.1.views.iter().filter(|view| !view.is_tracked()).map(|view| view.target.clone());
        self.sender_folder.note_unknown(unknown.collect(), begun.1.frozen.run, written.since.is_some());
        let is_tracked = begun.1.views.iter().any(|view| view.is_tracked());
        let announcement = self.announcement(&mut line.announcement, &begun.1);
        let subject = Subject { primary: &self.primary, announcement, base, sequence, record: &line.record, written };
        let (clock, began) = (&self.node.outside.clock, self.node.outside.clock.now());
        let captured = capture(&self.node, &self.sender_folder, subject, begun).await;
        let captured = captured.map_err(|why| line.patience.explain(why, hold, clock.now().since(began)))?;
        if let Some(cursor) = checked {
            let folder = self.sender_folder.folder.clone();
            blocking(move || cursor.save(&folder)).await?;
        }
        captured.missed.iter().for_each(|(disk, bytes)| self.record_missed(disk, *bytes));
        self.figures.send_modify(|figures| {
            figures.freeze = Some(match captured.method {
                FreezeMethod::Cloned if is_tracked => "tracked".to_owned(),
                FreezeMethod::Cloned => "cloned".to_owned(),
                FreezeMethod::Stopped => "stopped".to_owned(),
                FreezeMethod::Off => "off".to_owned(),
            });
            figures.frozen_micros = captured.stood_still_micros;
            figures.reading.0.disks = captured.readings;
            if captured.method != FreezeMethod::Off {
                figures.reading.0.frozen_micros += captured.stood_still_micros;
            }
        });
        line.record.scans = captured.scans;
        line.tracked = is_tracked.then_some(captured.change_set.tip.root);
        line.flight = Some(captured.change_set);
        match doubt {
            Some(doubt) => self.refuse_older_disks(line, doubt).await,
            None => Ok(()),
        }
    }

    fn record_missed(&self, disk: &DiskTarget, bytes: u64) {
        let message = format!(
            "disk {disk} of {}: {bytes} bytes had changed that the VM service did not report; they are sent now. \
             `landfall vm resync {}` compares all disks immediately",
            self.primary.vm.name, self.primary.vm.id
        );
        self.node.events.record(Happening::warning("tracking_wrong", message).vm(self.primary.vm.id));
    }

    /// Whether this cycle needs nothing of a disk that was not written. The holder's point must be the one that this
    /// sender has `tracked` last: then the disks have the sizes of their indexes.
    async fn may_skip_unchanged(&self, tracked: Option<Root>, base: &Base) -> Result<bool, Refusal> {
        let is_own = matches!(base, Base::Point(newest, _) if Some(newest.root) == tracked);
        if !is_own || self.node.state().vm(self.primary.vm.id).is_locked() {
            return Ok(false);
        }
        let (folder, now) = (self.sender_folder.folder.clone(), self.node.outside.clock.wall());
        Ok(!blocking(move || Cursor::load(&folder, now)).await?.is_due(now))
    }

    /// Records why tracked disks are about to be read whole, if they are.
    fn record_lost_tracking(&self, instant: &Instant, just_marked: bool) {
        let was_tracked = |target: &DiskTarget| {
            let figures = self.figures.borrow();
            let before = figures.reading.0.disks.iter().find(|disk| disk.target == *target);
            let image = instant.frozen.images.iter().find(|image| image.target == *target);
            let is_usual = |image: &Image| image.format == ImageFormat::Qcow2 || image.bytes > SMALL_BYTES;
            before.map_or(image.is_some_and(is_usual), |disk| disk.tracked)
        };
        let unknown =
            instant.views.iter().filter(|view| !view.is_tracked() && !self.primary.excluded.contains(&view.target));
        let lost: Vec<&str> =
            unknown.filter(|view| was_tracked(&view.target)).map(|view| view.target.as_str()).collect();
        if !lost.is_empty() && !just_marked {
            let disks = lost.join(", ");
            let why = format!(
                "there was no record of the writes to {disks}, as after a crash of QEMU or of its host, or for a raw disk \
                 after a stop or a migration"
            );
            self.record_whole_reading("tracking_lost", why);
        }
    }

    fn record_whole_reading(&self, code: &str, message: String) {
        let whole = Compared { code: code.to_owned(), message, at: self.node.outside.clock.wall() };
        self.figures.send_modify(|figures| figures.reading.0.read_whole = Some(whole));
    }

    /// Takes an instant. If disks were already read for it, waits until other programs are done with the VM.
    async fn begin(&self, asked: Asked, hold: Duration, patient: bool) -> Result<(Standstill, Instant), Refusal> {
        let (service, vm) = (self.node.vms.service()?, &self.primary.vm);
        let begin = || Standstill::hold(service, vm.id, hold, asked);
        let begun = if patient { self.busy_wait().until_free(begin).await } else { begin().await }?;
        refuse_torn(&self.node, vm.id, begun.1.frozen.method, RECENT).await?;
        if begun.1.has_migrated && !planted::is(Bug::OffReadWhileItRuns) {
            sightings::refuse_migrated(&self.node, vm.id, RECENT).await?;
        }
        if begun.1.may_be_outdated {
            sightings::refuse_second_definition(&self.node, vm.id, RECENT).await?;
        }
        Ok(begun)
    }

    /// What this cycle reads for the weekly check. A failover never waits for that.
    async fn slice_to_check(&self, instant: &Instant) -> Result<Option<Slice>, Refusal> {
        let is_tracked =
            |disk: &&DiskSpec| instant.views.iter().any(|view| view.target == disk.target && view.is_tracked());
        let tracked: Vec<&DiskSpec> = self.primary.vm.disks.iter().filter(is_tracked).collect();
        if tracked.is_empty() || self.node.state().vm(self.primary.vm.id).is_locked() {
            return Ok(None);
        }
        let (folder, now) = (self.sender_folder.folder.clone(), self.node.outside.clock.wall());
        let cursor = blocking(move || Cursor::load(&folder, now)).await?;
        let slice = cursor.slice(&tracked, self.interval(), now);
        if slice.is_some() && !cursor.is_open() {
            let why = "once a week the disks are read, a slice in each cycle, to check that tracking misses no write";
            self.record_whole_reading("weekly_check", why.to_owned());
        }
        Ok(slice)
    }

    /// Whether a normally tracked disk would have to be read whole at this instant.
    fn must_be_searched(&self, instant: &Instant, disk: &DiskSpec) -> bool {
        let view = instant.views.iter().find(|view| view.target == disk.target);
        view.is_some_and(|view| !view.is_tracked())
            && disk.bytes > SMALL_BYTES
            && !self.sender_folder.is_untracked(&disk.target, instant.frozen.run)
    }

    /// Compares the disks whose changes are unknown with their indexes. It reads directly or in slices, so that others
    /// can have the VM meanwhile. Slices have no pauses, because no point is made until it ends.
    async fn search(
        &self,
        (standstill, instant): (Standstill, Instant),
        newest: Tip,
        roots: &[(DiskTarget, Root)],
    ) -> Result<Written, Trouble> {
        tracing::info!(vm = %self.primary.vm.name, "the disks are read and compared with their indexes");
        self.activity(Activity::Comparing);
        let (mut written, mut to_read) = (Written::default(), Vec::new());
        for disk in &self.primary.vm.disks {
            let (instant, spec) = (instant.clone(), disk.clone());
            let changed = move || {
                super::slices::changed(&open_at(&instant.frozen.images, &instant.views, &spec)?, &instant.views, &spec)
            };
            match blocking(changed).await? {
                Some(reported) => written.beside.push((disk.target.clone(), reported)),
                None => to_read.push(disk),
            }
        }
        written.since = Some(end_marked(&self.node, standstill, Some(newest)).await?);
        let gone = || Refusal::new(Class::Failed, "vm_gone", "the VM service does not list the VM now");
        let report = self.node.vms.vm(self.primary.vm.id).ok_or_else(gone)?;
        let progress = Arc::new(Progress::of(self, to_read.iter().map(|disk| disk.bytes).sum()));
        written.direct = Offered::at(&instant, |target| to_read.iter().any(|disk| disk.target == *target));
        let pass = Pass::begin(self, &written.direct, true);
        for disk in to_read {
            let origin = Origin::of(&self.node, &report, disk, self.busy_wait()).await?;
            let origin = origin.at_full_speed().or_direct(&pass, disk);
            let root = roots.iter().find(|(target, _)| *target == disk.target).map(|(_, root)| *root);
            let root = root.ok_or_else(|| lost_index(&disk.target))?;
            let (sender_folder, spec, progress) = (self.sender_folder.clone(), disk.clone(), Arc::clone(&progress));
            let found = blocking(move || differences(&sender_folder, &spec, root, &origin, &progress));
            written.beside.push((disk.target.clone(), found.await?));
        }
        Ok(written)
    }
}

/// Where a disk differs from its index of `root`. Blocks for as long as reading it takes.
fn differences(
    sender_folder: &SenderFolder,
    disk: &DiskSpec,
    root: Root,
    origin: &Origin,
    progress: &Progress,
) -> Result<Vec<Range<u64>>, Refusal> {
    let _turn = sender_folder.enter();
    let index = sender_folder.indexes()?.find(&disk.target, &root)?.ok_or_else(|| lost_index(&disk.target))?;
    let content = origin.open()?;
    let found = search(&content, &index, &mut |bytes| progress.sent(bytes))?;
    content.close();
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_differs_without_having_been_reported_is_found_to_the_byte() {
        let ranges = |ends: Vec<(u64, u64)>| ends.into_iter().map(|(start, end)| start..end).collect::<Vec<_>>();
        for (found, known, left) in [
            (vec![(0, 10), (20, 30)], vec![], vec![(0, 10), (20, 30)]),
            (vec![(0, 10), (20, 30)], vec![(0, 100)], vec![]),
            (vec![(0, 10), (20, 30)], vec![(5, 25)], vec![(0, 5), (25, 30)]),
            (vec![(0, 10)], vec![(2, 3), (4, 6), (9, 12)], vec![(0, 2), (3, 4), (6, 9)]),
            (vec![(10, 20), (30, 40)], vec![(0, 5), (12, 13), (20, 30), (39, 40)], vec![(10, 12), (13, 20), (30, 39)]),
        ] {
            let shown = format!("{found:?} without {known:?}");
            assert_eq!(without(&ranges(found), &ranges(known)), ranges(left), "{shown}");
        }
    }
}
