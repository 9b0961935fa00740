//! What follows from the limits of a storage location: whether it takes replicas, what `doctor` says, and which
//! settings are refused.

use landfall_api::shapes::doctor::{Level, Problem};
use landfall_proto::id::{NodeName, StorageName};
use landfall_proto::{Class, Refusal};
use landfall_replica::image::file_system::probe::MissingFeatures;
use serde::{Deserialize, Serialize};

use crate::codes;

/// The number of checks without a sign of another host after which a location no longer counts as shared.
const QUIET_CHECKS: u32 = 6;

/// The limits of one storage location, as its host has probed them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StorageLimits {
    /// The features that the file system lacks.
    pub missing: MissingFeatures,
    /// Another host that uses the same directory.
    pub shared_with: Option<String>,
    /// The location's directory, for messages.
    pub path: String,
}

/// Tells a host that shares a directory from one that used it earlier: only the former keeps writing its name there.
#[derive(Clone, Debug, Default)]
pub struct OtherWriter {
    name: String,
    sightings: u32,
    quiet_checks: u32,
}

impl OtherWriter {
    /// Records that a check found the name of the `other` host, or none. Returns the host that shares the directory.
    pub fn observe(&mut self, other: Option<String>) -> Option<String> {
        match other {
            Some(name) => *self = Self { name, sightings: self.sightings.saturating_add(1), quiet_checks: 0 },
            None if self.quiet_checks < QUIET_CHECKS => self.quiet_checks += 1,
            None => *self = Self::default(),
        }
        (self.sightings > 1).then(|| self.name.clone())
    }
}

impl StorageLimits {
    /// Returns true if the location is as good as a local file system.
    pub fn is_empty(&self) -> bool {
        self.missing == MissingFeatures::default() && self.shared_with.is_none()
    }

    /// Fails if the location must not get a new replica or copy.
    pub fn check_usable(&self) -> Result<(), Refusal> {
        let path = &self.path;
        let (code, message, remedy) = if let Some(other) = &self.shared_with {
            let remedy = "give each host its own directory, also on a NAS. On one of them, run `systemctl stop landfall \
                 landfall-vms`, change `path` in the [[storage]] section, and move there only the directories of the VMs whose \
                 REPLICA is that host in `landfall vm list`. Then run `systemctl start landfall`";
            (
                codes::STORAGE_SHARED,
                format!("{path} is also used by {other}, and two hosts cannot share a directory"),
                remedy,
            )
        } else if self.missing.locks {
            let remedy = "enable locking on the NFS server, or mount the share with `nolock`; then run `systemctl restart landfall`";
            (codes::STORAGE_UNSUITABLE, format!("the file system of {path} has no file locks"), remedy)
        } else if self.missing.modes {
            let remedy = "use a local file system or NFS; then run `systemctl restart landfall`";
            (codes::STORAGE_UNSUITABLE, format!("the file system of {path} refuses changes of permissions"), remedy)
        } else {
            return Ok(());
        };
        Err(Refusal::new(Class::Refused, code, message).field("storage").remedy(remedy))
    }

    /// Fails if the location `storage` of `host` cannot have a rewind journal.
    pub fn check_rewind(&self, host: &NodeName, storage: &StorageName) -> Result<(), Refusal> {
        if !self.missing.hard_links {
            return Ok(());
        }
        let message = format!("rewind needs hard links, which storage '{storage}' on {host} ({}) lacks", self.path);
        Err(Refusal::new(Class::Refused, codes::STORAGE_UNSUITABLE, message).field("rewind").remedy(
            "keep the replicas on a local file system or NFS, or do without rewind: `landfall settings set rewind=off`",
        ))
    }

    /// Returns the findings about the location `storage` of `host`. Those of level [`Level::Ok`] are only advice.
    /// `needs_rewind` says whether it has replicas that should have a rewind journal.
    pub fn findings(&self, host: &NodeName, storage: &StorageName, needs_rewind: bool) -> Vec<Problem> {
        let (path, missing) = (&self.path, self.missing);
        let finding = |level, code: &str, message: String, remedy: String| {
            Problem::new(level, code, format!("{host}:{storage}"), message, remedy)
        };
        if let Err(why) = self.check_usable() {
            let message = format!("the storage location gets no new replicas or copies: {}", why.message);
            return vec![finding(Level::Critical, &why.code, message, why.remedy.unwrap_or_default())];
        }
        let mut findings = Vec::new();
        if let Some(why) = self.check_rewind(host, storage).err().filter(|_| needs_rewind) {
            findings.push(finding(Level::Warning, &why.code, why.message, why.remedy.unwrap_or_default()));
        }
        if missing.root_access {
            let message = format!(
                "the server of {path} maps root to another user (root squash). Replication works, but either QEMU \
                 cannot open the replicas, or every local user can"
            );
            let remedy = "export the share with `no_root_squash`, then run `systemctl restart landfall`";
            findings.push(finding(Level::Warning, codes::STORAGE_SQUASHED, message, remedy.to_owned()));
        }
        let consequences = [
            (missing.hard_links && !needs_rewind, "hard links, so rewind is unavailable"),
            (
                missing.symbolic_links,
                "symbolic links, so a failover's images cannot become a branch while a VM uses them",
            ),
            (missing.sparse_files, "sparse files, so each replica takes the full size of its disks"),
            (
                missing.hole_detection && !missing.sparse_files,
                "hole detection, so verifying or copying a replica also reads its empty space",
            ),
            (
                missing.hole_punching && !missing.sparse_files,
                "hole punching, so space that a guest trims stays allocated",
            ),
        ];
        let lacks: Vec<&str> = consequences.iter().filter(|(applies, _)| *applies).map(|(_, text)| *text).collect();
        if !lacks.is_empty() {
            let message = format!("on {host}, the file system of {path} lacks {}", lacks.join("; and "));
            let remedy = "no action is needed; local file systems and NFS 4.2 have none of these limits";
            findings.push(finding(Level::Ok, codes::STORAGE_LIMITED, message, remedy.to_owned()));
        }
        findings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(missing: MissingFeatures, needs_rewind: bool) -> Vec<(Level, String)> {
        let limits = StorageLimits { missing, path: "/nas".to_owned(), ..StorageLimits::default() };
        let findings = limits.findings(&"r1".parse().unwrap(), &"default".parse().unwrap(), needs_rewind);
        assert!(findings.iter().all(|finding| finding.message.contains("/nas") && !finding.remedy.is_empty()));
        findings.into_iter().map(|finding| (finding.level, finding.code)).collect()
    }

    #[test]
    fn missing_feature_is_a_problem_only_if_something_cannot_work() {
        let local = MissingFeatures::default();
        assert_eq!(findings(local, true), []);
        let nfs3 = MissingFeatures { hole_detection: true, hole_punching: true, ..local };
        assert_eq!(findings(nfs3, true), [(Level::Ok, "storage_limited".into())]);
        let no_links = MissingFeatures { hard_links: true, ..local };
        assert_eq!(findings(no_links, false), [(Level::Ok, "storage_limited".into())]);
        assert_eq!(findings(no_links, true), [(Level::Warning, "storage_unsuitable".into())]);
        assert_eq!(
            findings(MissingFeatures { locks: true, ..nfs3 }, false),
            [(Level::Critical, "storage_unsuitable".into())]
        );
        assert_eq!(
            findings(MissingFeatures { root_access: true, ..local }, false),
            [(Level::Warning, "storage_squashed".into())]
        );
    }
}
