//! Reserves and opens images for writing, including volumes on shared storage.
//!
//! Other hosts may have access to a volume, and no file lock tells them that it is being written. Each of them
//! therefore first sets a *bar*, which blocks its VMs from starting with the volume. An *indirect* disk, such as a
//! network volume or an encrypted disk, is accessed through the VM service.

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::model::{DiskSpec, FailoverId, LaunchImage, Member, SiteChange};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_replica::evidence::Uses;
use landfall_replica::folder::old_images::{refuse_unfit, with_neighbours};
use landfall_replica::image::indirect::is_indirect;
use landfall_replica::image::unchanged::Volumes;
use landfall_replica::image::{Export, Image, ImageFormat, links};
use landfall_store::State;
use landfall_store::state::VolumeBar;
use landfall_vm::service::Terms;
use landfall_vm::site::{Opening, Reservation};
use tokio::time::timeout;

use super::disk_plan::Objections;
use crate::codes;
use crate::failover::context::file_uses_by_others;
use crate::failover::own_disks::OwnImages;
use crate::latest::Latest;
use crate::node::workers::blocking::blocking;

/// Timeout for the other hosts to confirm that they have blocked a volume.
const BAR_DEADLINE: Duration = Duration::from_secs(30);

/// Returns the `images` that are stored on volumes, which other hosts may have access to.
async fn filter_volumes(mut images: Vec<Image>) -> Result<Vec<Image>, Refusal> {
    blocking(move || {
        images.retain(|image| links::is_on_volume(&image.path));
        Ok(images)
    })
    .await
}

/// Returns true if a failback can still complete the images that `vm` left behind in the failover `left_by`.
pub(in crate::failover) fn can_still_fail_back(state: &State, vm: VmId, left_by: FailoverId) -> bool {
    let is_same_failover = state.vm(vm).left_by() == Some(left_by);
    let may_return = state.vm(vm).replica().is_some() || state.vm(vm).awaits_unreplicated();
    let vm = state.vm(vm);
    let is_arriving =
        vm.failover().is_some() && state.runs.run_of(vm.id).is_some_and(|(run, _)| run.goal.has_two_halves());
    may_return && is_same_failover && (vm.failover().is_none() || is_arriving)
}

/// Returns the bar (start block) on the volumes of `vm`, as long as a failback or restore may still write them.
pub(in crate::failover) fn active_volume_bar(state: &State, vm: VmId) -> Option<&VolumeBar> {
    state
        .vm(vm)
        .volume_bar()
        .filter(|bar| can_still_fail_back(state, vm, bar.left_by) || state.vm(vm).is_being_restored())
}

fn not_writable_error(image: &Image, class: Class, why: String) -> Refusal {
    Refusal::new(class, codes::VOLUME_NOT_WRITABLE, why).field(image.target.as_str())
}

fn quoted_path(image: &Image) -> String {
    quoted(&image.path.to_string_lossy())
}

impl OwnImages {
    /// Returns the `images` that other hosts must block. Empty if the VM service does not manage VM definitions,
    /// because such a service only blocks images that it writes itself.
    pub(super) async fn shared_images(&self, images: &[Image]) -> Result<Vec<Image>, Refusal> {
        if self.node.vms.defines_vms().await? { filter_volumes(images.to_vec()).await } else { Ok(Vec::new()) }
    }

    /// Returns the other hosts that run VMs.
    fn other_hosts<'a>(&self, state: &'a State) -> impl Iterator<Item = &'a Member> {
        let me = self.node.me;
        state.cluster.members.values().filter(move |member| !member.witness && member.id != me)
    }

    /// Returns an objection to each of `volumes` if another host is known to be down, and so cannot block them.
    pub(super) fn offline_host_objections(&self, volumes: Vec<Image>) -> Objections {
        let state = self.node.state();
        let view = self.node.view.latest();
        let is_offline = |member: &&Member| !view.get(&member.id).is_some_and(|seen| seen.live);
        let Some(Member { node, .. }) = self.other_hosts(&state).find(is_offline) else { return Objections::new() };
        let objection = |image: Image| {
            let why = format!(
                "{node} is unreachable and could start a VM from {} while the volume is being written (start \
                 {node}, or run `landfall node remove {node}`)",
                quoted_path(&image)
            );
            (image.target, Refusal::new(Class::Refused, codes::VOLUME_NOT_WRITABLE, why))
        };
        volumes.into_iter().map(objection).collect()
    }

    /// Asks the other hosts to block exactly these `volumes` of `vm`, without waiting for confirmation. `left_by`
    /// identifies the failover by which the VM left, or the restore or failback that writes the volumes.
    pub(in crate::failover) async fn commit_bar(
        &self,
        vm: VmId,
        left_by: FailoverId,
        volumes: &[Image],
    ) -> Result<(), Refusal> {
        let state = self.node.state();
        if !state.vm(vm).volume_bar().is_some() && (volumes.is_empty() || self.other_hosts(&state).next().is_none()) {
            return Ok(());
        }
        let to_launch_image = |image: &Image| LaunchImage {
            target: image.target.clone(),
            path: image.path.to_string_lossy().into_owned(),
            raw: true,
        };
        let images = volumes.to_vec();
        let volumes = blocking(move || links::with_data_files(&images)).await?;
        let change = SiteChange::Bar {
            host: self.node.me,
            vm,
            failover: left_by,
            volumes: volumes.iter().map(to_launch_image).collect(),
        };
        self.node.proposer.commit_change(change).await
    }

    /// Lifts the other hosts' block on the volumes of `vm`, if there is one.
    pub(super) async fn lift_bar(&self, vm: VmId) -> Result<(), Refusal> {
        let Some(left_by) = self.node.state().vm(vm).volume_bar().map(|bar| bar.left_by) else { return Ok(()) };
        self.commit_bar(vm, left_by, &[]).await
    }

    /// Asks the other hosts to block exactly these `volumes` of `vm`, and waits until all have confirmed.
    pub(super) async fn bar_on_other_hosts(
        &self,
        vm: VmId,
        left_by: FailoverId,
        volumes: &[Image],
    ) -> Result<(), Refusal> {
        self.commit_bar(vm, left_by, volumes).await?;
        let Some(first) = volumes.first() else { return Ok(()) };
        let answer = |state: &State, member: &Member| state.vm(vm).volume_bar()?.answers.get(&member.id).cloned();
        let all_answered = |state: &Arc<State>| self.other_hosts(state).all(|member| answer(state, member).is_some());
        let mut states = self.node.consensus.watch_state();
        _ = timeout(BAR_DEADLINE, async { states.wait_for(all_answered).await.is_ok() }).await;
        let state = self.node.state();
        for member in self.other_hosts(&state) {
            let (class, why) = match answer(&state, member) {
                Some(None) => continue,
                Some(Some(why)) => (why.class, why.message),
                None => (Class::Unreachable, "the host is unreachable".to_owned()),
            };
            let message = format!("{} cannot block its VMs from using this VM's volumes: {why}", member.node);
            return Err(not_writable_error(first, class, message));
        }
        Ok(())
    }

    /// Blocks local VMs from using volumes that another host is about to write, and commits the result.
    pub(in crate::failover) async fn bar_local_volumes(
        &self,
        vm: VmId,
        volumes: Vec<LaunchImage>,
    ) -> Result<(), Refusal> {
        let image = |volume: &LaunchImage| Image {
            target: volume.target.clone(),
            path: volume.path.clone().into(),
            format: ImageFormat::Raw,
            bytes: 0,
        };
        let mut terms = Terms::default();
        terms.for_other_node = true;
        let reservation = Reservation { images: volumes.iter().map(image).collect(), terms };
        let objection = self.node.vms.service()?.reserve_images(vm, &reservation).await.err();
        let change = SiteChange::Barred { host: self.node.me, vm, volumes, failure: objection };
        self.node.proposer.commit_change(change).await
    }

    /// Asks the VM service to export a network or encrypted disk of `vm`. With `terms`, the export is writable.
    pub(in crate::failover) async fn open_image(
        &self,
        vm: VmId,
        image: &Image,
        terms: Option<&Terms>,
    ) -> Result<Export, Refusal> {
        let mut opening = Opening::new(image.clone(), terms.and_then(|terms| terms.retired.clone()));
        opening.in_place = terms.is_some_and(|terms| terms.in_place);
        let view = self.node.vms.service()?.open_image(vm, &opening).await?;
        Ok(Export { socket: view.socket, name: view.export, changed: None })
    }

    /// Opens the network and encrypted disks among `images` for writing, and adds them to `volumes`.
    pub(super) async fn open_for_writing(
        &self,
        vm: VmId,
        images: &[Image],
        terms: &Terms,
        mut volumes: Volumes,
    ) -> Result<Volumes, Refusal> {
        for image in images.iter().filter(|image| is_indirect(&image.path)).cloned() {
            let opened = self.open_image(vm, &image, Some(terms)).await;
            let export = opened.map_err(|why| not_writable_error(&image, why.class, why.message))?;
            volumes = blocking(move || match volumes.serve(&image.path, export)? == image.bytes {
                true => Ok(volumes),
                false => {
                    Err(not_writable_error(&image, Class::Refused, format!("{} has been resized", quoted_path(&image))))
                }
            })
            .await?;
        }
        Ok(volumes)
    }

    /// Returns the current users of this host's files other than `vm`, including other hosts' users of `images`.
    pub(super) async fn search_uses(&self, vm: VmId, images: Vec<Image>) -> Uses {
        let (uses, remote) = tokio::join!(file_uses_by_others(&self.node, vm), self.remote_uses(vm, images.clone()));
        let uses = uses.and_then(|uses| Ok([uses, remote?.uses].concat()));
        blocking(move || with_neighbours(uses, &images)).await
    }

    /// Locks `vm`, blocks all VMs of the site from using the images on behalf of the operation `token`, and opens them.
    /// Fails if another VM uses an image. `retired` is the VM's archived definition, if it has no current one.
    /// `volumes` are the volumes still held from an earlier write.
    pub(in crate::failover::own_disks) async fn hold_images(
        &self,
        vm: VmId,
        token: FailoverId,
        images: Vec<Image>,
        retired: Option<String>,
        mut volumes: Volumes,
    ) -> Result<(Uses, Volumes), Refusal> {
        let mut reservation = Reservation { images, terms: Terms::default() };
        reservation.terms.in_place = true;
        reservation.terms.retired = retired;
        let Reservation { images, terms } = &reservation;
        self.local.lock(vm, true).await?;
        let uses = self.search_uses(vm, images.clone()).await;
        let held_images = images.clone();
        let (uses, volumes) = blocking(move || {
            let disks = held_images.iter().map(|image| DiskSpec { target: image.target.clone(), bytes: image.bytes });
            refuse_unfit(&held_images, &Vec::from_iter(disks), &uses, &mut volumes).map(|()| (uses, volumes))
        })
        .await?;

        self.node.vms.service()?.reserve_images(vm, &reservation).await?;
        self.bar_on_other_hosts(vm, token, &self.shared_images(images).await?).await?;
        Ok((uses, self.open_for_writing(vm, images, terms, volumes).await?))
    }

    /// Undoes [`Self::hold_images`], except that the VM stays locked.
    pub(in crate::failover::own_disks) async fn release_images(&self, vm: VmId) -> Result<(), Refusal> {
        let service = self.node.vms.service()?;
        service.close_images(vm).await?;
        self.lift_bar(vm).await?;
        service.reserve_images(vm, &Reservation { images: Vec::new(), terms: Terms::default() }).await
    }
}
