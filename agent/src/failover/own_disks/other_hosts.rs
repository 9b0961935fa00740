//! Asks the site's other hosts whether their VMs use an image file that is about to be overwritten, for example as a
//! backing file. Volumes are handled by `volumes`, which makes every host block their use.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use landfall_proto::id::{MemberId, NodeName, VmId};
use landfall_proto::message::site::{MemberAnswer, MemberRequest, SharedFile};
use landfall_proto::model::{Action, Consent, Member};
use landfall_proto::{Class, Refusal};
use landfall_replica::evidence::{FileUse, USE_UNKNOWN, User, Uses};
use landfall_replica::image::file_system::hung_mounts::hung_paths;
use landfall_replica::image::file_system::may_be_shared;
use landfall_replica::image::indirect::stored_in;
use landfall_replica::image::links;
use landfall_store::State;
use landfall_vm::service::Image;

use crate::codes;
use crate::failover::context::file_uses_by_others;
use crate::failover::own_disks::OwnImages;
use crate::node::network::targets::control_target;
use crate::node::workers::blocking::blocking;
use crate::node::{members::member_view, network::rpc};

/// How long a host may take to read the definitions of its VMs.
const QUERY_TIMEOUT: Duration = Duration::from_secs(6);

/// How the site's other hosts use a set of image files.
#[derive(Default)]
pub(super) struct RemoteUses {
    /// The reported uses, with each file identified by its path on this host.
    pub(super) uses: Vec<FileUse>,
    /// A host whose uses are unknown, a file that it may have access to, and the host's own reason if it gave one.
    unknown: Option<(NodeName, PathBuf, Option<String>)>,
}

impl RemoteUses {
    /// Counts this `host`'s use of `images` as unknown if its `uses` include an image whose backing files are unknown.
    pub(super) fn note_unreadable(&mut self, state: &State, host: &NodeName, uses: &Uses, images: &[Image]) {
        let reason = uses.as_ref().ok().and_then(|uses| describe_unreadable(state, uses));
        if let Some((reason, image)) = reason.zip(images.first()) {
            self.unknown = Some((host.clone(), stored_in(&image.path).to_owned(), Some(reason)));
        }
    }

    /// Fails if it is unknown whether a host uses the images of `vm`, unless an operator has allowed overwriting them.
    pub(super) fn ensure_all_known(&self, state: &State, vm: VmId) -> Result<(), Refusal> {
        let needs_consent = !state.vm(vm).has_consent(Consent::Overwrite);
        let Some((host, path, reason)) = self.unknown.as_ref().filter(|_| needs_consent) else { return Ok(()) };
        let (problem, fix) = match reason {
            Some(reason) => (format!("reports that {reason}"), "repair that storage on"),
            None => ("is unreachable".to_owned(), "start"),
        };
        let message = format!(
            "{host} {problem}, so Landfall cannot check whether its VMs use the image {}, which would be \
             overwritten",
            path.display()
        );
        Err(Refusal::new(Class::Refused, codes::CONSENT_NEEDED, message).remedy(format!(
            "{fix} {host}; or, if you are sure that none of its VMs uses the image, run {}",
            state.vm(vm).advise_here(Action::Allow).overwrite()
        )))
    }
}

/// Describes an unreadable image among `uses`, whose backing file may be any image that a failback overwrites.
fn describe_unreadable(state: &State, uses: &[FileUse]) -> Option<String> {
    uses.iter().filter(|file_use| file_use.is_unreadable).find_map(|file_use| {
        let User::Vm(id, name) = &file_use.by else { return None };
        // The old copy of another failed-over VM dates from when these images were in use, so it is not based on them.
        let is_old_copy = state.vm(*id).is_leaving_or_branched() || state.vms.inbound.contains(id);
        (!is_old_copy).then(|| unreadable_reason(&file_use.path, name))
    })
}

fn unreadable_reason(path: &Path, vm_name: &str) -> String {
    format!("it cannot read {}, which the VM {vm_name} uses", stored_in(path).display())
}

/// Identifies `path` across hosts. Returns `None` if it is among the `hung` paths or is not a regular file. Performs
/// blocking I/O.
fn identify_file(path: &Path, hung: &BTreeSet<&Path>) -> Option<SharedFile> {
    if hung.contains(path) {
        return None;
    }
    let path = stored_in(path).canonicalize().ok()?;
    let file = path.metadata().ok().filter(|file| file.is_file())?;
    Some(SharedFile {
        inode: file.ino(),
        name: path.file_name()?.to_string_lossy().into_owned(),
        modified: (file.mtime(), file.mtime_nsec()),
    })
}

impl OwnImages {
    /// Asks the other hosts which of their VMs use the `images` of `vm`. Skips hosts that are too old to answer.
    pub(super) async fn remote_uses(&self, vm: VmId, images: Vec<Image>) -> Result<RemoteUses, Refusal> {
        let node = &self.node;
        let state = node.state();
        let hosts: Vec<&Member> =
            state.cluster.members.values().filter(|member| !member.witness && member.id != node.me).collect();
        let mut remote = RemoteUses::default();
        if hosts.is_empty() || !node.vms.defines_vms().await? {
            return Ok(remote);
        }
        let (paths, files, shared) = blocking(move || {
            // The caller reports an image that cannot be read.
            let images = links::with_data_files(&images).unwrap_or(images);
            let hung = hung_paths(images.iter().map(|image| image.path.as_path()));
            let (paths, files): (Vec<PathBuf>, Vec<SharedFile>) = images
                .iter()
                .filter_map(|image| Some((stored_in(&image.path).to_owned(), identify_file(&image.path, &hung)?)))
                .unzip();
            let shared = paths.iter().find(|path| may_be_shared(path)).cloned();
            Ok((paths, files, shared))
        })
        .await?;
        let live = member_view::liveness(node);
        let question = rpc::member(MemberRequest::ImageUsers(vm, files));
        let ask = async |host: MemberId| {
            let target = control_target(&state, host).filter(|_| live.get(&host) == Some(&true) && !paths.is_empty());
            let Some(target) = target else { return Err(None) };
            match question.ask(&node.calls, &target, QUERY_TIMEOUT).await {
                Ok(Ok(MemberAnswer::ImageUsers(users))) => Ok(users),
                Ok(Err(why)) if why.code == USE_UNKNOWN => Err(Some(why.message)),
                _ => Err(None),
            }
        };
        let answers = join_all(hosts.iter().map(|host| ask(host.id)).collect::<Vec<_>>()).await;
        for (host, users) in hosts.into_iter().zip(answers) {
            if let Err(reason) = &users {
                remote.unknown = shared.clone().map(|path| (host.node.clone(), path, reason.clone()));
            }
            for (path, user) in paths.iter().zip(users.unwrap_or_default()) {
                remote.uses.extend(
                    user.map(|(id, name)| {
                        FileUse::named(path.clone(), &User::Vm(id, format!("{name} on {}", host.node)))
                    }),
                );
            }
        }
        Ok(remote)
    }

    /// Handles another host's request by returning, for each of `files`, a local VM other than `vm` that uses it.
    pub(crate) async fn image_users(&self, vm: VmId, files: Vec<SharedFile>) -> Result<MemberAnswer, Refusal> {
        let uses = file_uses_by_others(&self.node, vm).await?;
        let unreadable = describe_unreadable(&self.node.state(), &uses);
        let users = blocking(move || find_users(vm, &files, &uses)).await?;
        match unreadable.filter(|_| users.iter().all(Option::is_none)) {
            Some(reason) => Err(Refusal::new(Class::Failed, USE_UNKNOWN, reason)),
            None => Ok(MemberAnswer::ImageUsers(users)),
        }
    }
}

/// Returns, for each of `files`, the ID and name of a VM other than `vm` that uses it. Fails if such a VM uses a
/// file that cannot be inspected and may be one of `files`. Performs blocking I/O.
fn find_users(vm: VmId, files: &[SharedFile], uses: &[FileUse]) -> Result<Vec<Option<(VmId, String)>>, Refusal> {
    let hung = hung_paths(uses.iter().map(|file_use| file_use.path.as_path()));
    let other_vms = || {
        uses.iter().filter_map(move |file_use| match &file_use.by {
            // An outdated definition of the VM itself is never started again.
            User::Vm(id, name) | User::SetAside(id, name) if *id != vm => Some((file_use.path.as_path(), *id, name)),
            _ => None,
        })
    };
    let used: Vec<(SharedFile, (VmId, String))> =
        other_vms().filter_map(|(path, id, name)| Some((identify_file(path, &hung)?, (id, name.clone())))).collect();
    let user = |file: &SharedFile| used.iter().find(|(used, _)| used.matches(file)).map(|(_, user)| user.clone());
    let users: Vec<Option<(VmId, String)>> = files.iter().map(user).collect();
    // Only a file of the same name counts, so that one VM on failed storage does not block all others.
    let may_be_requested = |path: &Path| {
        let file = stored_in(path);
        file.file_name().is_some_and(|name| files.iter().any(|requested| name.to_string_lossy() == requested.name))
            && (hung.contains(path) || file.try_exists().is_err())
    };
    match other_vms().find(|(path, ..)| may_be_requested(path)) {
        // An error would hide the known users, whose images must stay even with an operator's consent.
        Some((path, _, name)) if users.iter().all(Option::is_none) => {
            Err(Refusal::new(Class::Failed, USE_UNKNOWN, unreadable_reason(path, name)))
        }
        _ => Ok(users),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn shared_image_check_fails_if_another_vm_uses_an_inaccessible_file_of_the_same_name() {
        let folder = tempfile::tempdir().unwrap();
        let [image, mount] = ["base.raw", "mount"].map(|name| folder.path().join(name));
        fs::write(&image, "data").unwrap();
        // Like a stale NFS mount, a symbolic link to itself fails every access with an error other than "not found".
        std::os::unix::fs::symlink(&mount, &mount).unwrap();
        let [vm, other] = [1_u128, 2].map(|number| VmId(uuid::Uuid::from_u128(number)));
        let files = [identify_file(&image, &BTreeSet::new()).unwrap()];
        let answer = |id: VmId, path: PathBuf| {
            find_users(vm, &files, &[FileUse::named(path, &User::Vm(id, "clone".to_owned()))])
        };

        assert_eq!(answer(other, image).unwrap(), vec![Some((other, "clone".to_owned()))]);
        assert_eq!(answer(other, folder.path().join("missing/base.raw")).unwrap(), vec![None]);
        assert_eq!(answer(other, mount.join("unrelated.raw")).unwrap(), vec![None]);
        assert_eq!(answer(vm, mount.join("base.raw")).unwrap(), vec![None]);
        assert!(answer(other, mount.join("base.raw")).is_err(), "the file may be the shared image");
    }
}
