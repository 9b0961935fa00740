//! The files that make this node a cluster member: its private key, its certificate, the cluster's founding record and
//! the CA keys.
//!
//! All are small files in the data directory, written durably. The node key is generated once and never leaves the
//! node. CA keys are stored only on VM hosts, which issue certificates; never on a witness or in the consensus log.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use landfall_proto::authority::Authority;
use landfall_proto::certificate::NodeKey;
use landfall_proto::id::{Fqdn, MemberId, NodeName};
use landfall_proto::message::control::CaKey;
use landfall_proto::message::join::Welcome;
use landfall_proto::model::{CaLine, Found, MemberList};
use landfall_proto::seam::Random;
use landfall_proto::{Class, Refusal, codec};
use landfall_store::files::{Files, SECRET};
use landfall_store::kv::Kv;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use crate::codes;
use crate::node::files::storage::Storage;

/// The node's private key, PKCS #8.
const KEY_FILE: &str = "node.key";
/// The file that stores the encoded `Enrolment`.
const ENROLMENT_FILE: &str = "enrolment";
/// The file that caches the most recently applied member list.
const MEMBERS_FILE: &str = "members";
/// The CA's private key, PKCS #8. Exists only on nodes that issue certificates.
const CA_KEY_FILE: &str = "ca.key";

/// The private key of the next CA, during a rotation.
const NEXT_CA_KEY_FILE: &str = "ca.next.key";

/// The files to archive when a node leaves, in order. Moving the first one ends the membership.
const MEMBERSHIP_FILES: [&str; 7] =
    [ENROLMENT_FILE, MEMBERS_FILE, CA_KEY_FILE, NEXT_CA_KEY_FILE, KEY_FILE, STORE_FOLDER, SENDERS_FOLDER];

/// The subdirectory of the data directory that contains the consensus store.
pub const STORE_FOLDER: &str = "store";

/// The subdirectory of the data directory that contains the replication senders' state.
pub const SENDERS_FOLDER: &str = crate::node::files::work_dir::SENDERS_DIR;

/// The persistent record of this node's membership in a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrolment {
    /// The node's name. Detects a configuration file that points to another node's data directory.
    pub node: NodeName,
    /// The domain name in the node's certificate.
    pub fqdn: Fqdn,
    /// The node's member id.
    pub member: MemberId,
    /// The node's certificate, DER-encoded.
    pub certificate: Vec<u8>,
    /// The cluster's founding record, written by `cluster init`.
    pub found: Found,
    /// The member list at join time, used until the node has saved a newer list.
    pub members: MemberList,
    /// The cluster's succession of CAs, as last known to this node.
    pub line: CaLine,
}

/// Reads and writes a node's keys, enrolment and cached member list.
#[derive(Clone)]
pub struct IdentityFiles {
    files: Arc<dyn Files>,
    rotation_lock: Arc<Mutex<()>>,
}

impl IdentityFiles {
    /// Creates a handle to the identity stored in `files`.
    pub fn new(files: Arc<dyn Files>) -> Self {
        Self { files, rotation_lock: Arc::default() }
    }

    /// Returns the lock that is held while this node creates a new CA.
    pub fn rotation_lock(&self) -> &Mutex<()> {
        &self.rotation_lock
    }

    /// Loads this node's private key, or generates and saves a key on first use.
    pub fn load_or_create_key(&self, random: &dyn Random) -> Result<NodeKey, Refusal> {
        if let Some(bytes) = self.read(KEY_FILE)? {
            return NodeKey::from_pkcs8(&bytes).map_err(|error| corrupt_file_error(KEY_FILE, &error));
        }
        let key = NodeKey::generate(random)?;
        self.write(KEY_FILE, key.pkcs8())?;
        Ok(key)
    }

    /// Loads the enrolment, if any. Fails if the enrolment belongs to another node.
    pub fn enrolment(&self, node: &NodeName) -> Result<Option<Enrolment>, Refusal> {
        let content = self.read(ENROLMENT_FILE)?;
        let Some(bytes) = content else { return Ok(None) };
        let enrolment: Enrolment = codec::decode(&bytes).map_err(|error| corrupt_file_error(ENROLMENT_FILE, &error))?;
        if enrolment.node != *node {
            let message = format!("the data directory belongs to host '{}', not to '{node}'", enrolment.node);
            return Err(Refusal::new(Class::Refused, codes::FOREIGN_DATA_FOLDER, message)
                .field("data_dir")
                .remedy("give each host its own data_dir, or change `node` back to its old name"));
        }
        Ok(Some(enrolment))
    }

    /// Saves an enrolment and the given CA keys.
    ///
    /// The keys are written first in case of a crash: a node enrolled without its keys could not issue certificates,
    /// whereas keys without an enrolment are ignored.
    pub fn save_enrolment(&self, enrolment: &Enrolment, ca_keys: &[CaKey]) -> Result<(), Refusal> {
        self.save_ca_keys(ca_keys)?;
        let bytes = codec::encode(enrolment).map_err(|error| corrupt_file_error(ENROLMENT_FILE, &error))?;
        self.write(ENROLMENT_FILE, &bytes)
    }

    /// Stores the keys of the valid CAs, oldest first. An empty list changes nothing.
    pub fn save_ca_keys(&self, ca_keys: &[CaKey]) -> Result<(), Refusal> {
        [CA_KEY_FILE, NEXT_CA_KEY_FILE].into_iter().zip(ca_keys).try_for_each(|(name, key)| self.write(name, &key.0))
    }

    /// Stores the key of the next CA.
    pub fn save_next_ca_key(&self, key: &CaKey) -> Result<(), Refusal> {
        self.write(NEXT_CA_KEY_FILE, &key.0)
    }

    /// Replaces the CA key with the stored next key, if that key matches the certificate `current_ca` (DER).
    ///
    /// Call this before saving another next key, which could otherwise overwrite the current CA's key.
    pub fn promote_next_ca_key(&self, current_ca: &[u8]) -> Result<(), Refusal> {
        let Some(key) = self.read(NEXT_CA_KEY_FILE)?.filter(|key| Authority::from_parts(key, current_ca).is_ok())
        else {
            return Ok(());
        };
        self.write(CA_KEY_FILE, &key)?;
        self.files.remove(NEXT_CA_KEY_FILE).map(drop).map_err(|error| file_access_error(NEXT_CA_KEY_FILE, &error))
    }

    /// Returns the signing authority for the CA certificate `ca` (DER), if this node has its private key.
    pub fn authority(&self, ca: &[u8]) -> Result<Option<Authority>, Refusal> {
        for name in [CA_KEY_FILE, NEXT_CA_KEY_FILE] {
            let Some(key) = self.read(name)? else { continue };
            NodeKey::from_pkcs8(&key).map_err(|error| corrupt_file_error(name, &error))?;
            if let Ok(authority) = Authority::from_parts(&key, ca) {
                return Ok(Some(authority));
            }
        }
        Ok(None)
    }

    /// Returns the private keys that this node has for the trusted CAs in `cas`, oldest first.
    pub fn ca_keys(&self, cas: &CaLine) -> Result<Vec<CaKey>, Refusal> {
        let authorities = cas.trusted().into_iter().map(|ca| self.authority(&ca)).collect::<Result<Vec<_>, _>>()?;
        Ok(authorities.into_iter().flatten().map(|authority| CaKey(authority.pkcs8().to_vec())).collect())
    }

    /// Loads the cached member list, which a restarted node uses until it has replayed the consensus log.
    pub fn members(&self) -> Result<Option<MemberList>, Refusal> {
        let content = self.read(MEMBERS_FILE)?;
        content.map(|bytes| codec::decode(&bytes).map_err(|error| corrupt_file_error(MEMBERS_FILE, &error))).transpose()
    }

    /// Saves the member list for the next start.
    pub fn save_members(&self, members: &MemberList) -> Result<(), Refusal> {
        let bytes = codec::encode(members).map_err(|error| corrupt_file_error(MEMBERS_FILE, &error))?;
        self.write(MEMBERS_FILE, &bytes)
    }

    /// Moves all membership files in `folder` to the directory `archive`. A node that rejoins generates a new key.
    pub fn archive_membership(storage: &dyn Storage, folder: &Path, archive: &str) -> Result<PathBuf, Refusal> {
        storage.set_aside(folder, &MEMBERSHIP_FILES, archive)
    }

    /// Archives the files that an interrupted `cluster leave` left in `folder`. A node without an enrolment is not a
    /// member, whatever other files it has.
    pub fn archive_leftovers(storage: &dyn Storage, folder: &Path, archive: &str) -> Result<(), Refusal> {
        storage.set_aside(folder, &[MEMBERS_FILE, STORE_FOLDER, SENDERS_FOLDER], archive).map(drop)
    }

    fn read(&self, name: &str) -> Result<Option<Vec<u8>>, Refusal> {
        self.files.read(name).map_err(|error| file_access_error(name, &error))
    }

    fn write(&self, name: &str, bytes: &[u8]) -> Result<(), Refusal> {
        self.files.write(name, bytes, SECRET).map_err(|error| {
            Refusal::new(Class::Failed, codes::DATA_FOLDER, format!("{name} could not be written: {error}"))
                .field("data_dir")
                .remedy("free up disk space on the file system of data_dir, or repair the file system, then try again")
        })
    }
}

impl Enrolment {
    /// Builds the enrolment from the [`Welcome`] that answered a join request.
    pub fn from_welcome(node: NodeName, fqdn: Fqdn, welcome: Welcome) -> Self {
        let Welcome { member, certificate, found, members, line, ca_keys: _ } = welcome;
        Self { node, fqdn, member, certificate, found, members, line }
    }
}

/// Returns instructions for resetting and rejoining `node`.
fn rejoin_remedy(node: &str) -> String {
    format!(
        "run `landfall cluster reset` to set this host's state aside, and start the agent; then run `landfall token \
         create --replaces {node}` on another host (--witness for a witness) and `landfall cluster join TOKEN` here; \
         if the others have no majority without this host, run `landfall cluster recover` there first; if the site had \
         no other host, run `landfall cluster init` and `landfall storage import` instead"
    )
}

/// Appends the rejoin instructions, as a fallback, to the remedy of an error from the store of `node`.
pub fn with_rejoin_remedy(refusal: Refusal, node: &NodeName) -> Refusal {
    let remedy = refusal.remedy.clone().unwrap_or_default();
    refusal.remedy(format!("{remedy}; otherwise {}", rejoin_remedy(node.as_str())))
}

/// Returns the error for a consensus log that `node` cannot read at startup.
pub fn log_unreadable_error(node: &NodeName, error: &dyn std::fmt::Display) -> Refusal {
    let remedy = format!(
        "check `dmesg` for disk errors, and that Landfall was not downgraded; if the state is damaged, {}",
        rejoin_remedy(node.as_str())
    );
    Refusal::new(Class::Failed, codes::CONSENSUS, error.to_string()).field("data_dir").remedy(remedy)
}

/// Returns the error for a member whose consensus store is missing. Starting anyway is unsafe: the node has forgotten
/// its votes and its log, and a founding node would create a second cluster.
pub fn store_missing_error(folder: &Path, enrolment: &Enrolment) -> Refusal {
    let Enrolment { node, found, .. } = enrolment;
    let message = format!("{node} is a member of {}, but its database {} is missing", found.cluster, folder.display());
    let refusal = Refusal::new(Class::Failed, codes::STORE_MISSING, message).field("data_dir");
    with_rejoin_remedy(refusal.remedy("mount the file system that holds the database"), node)
}

/// Returns the error for a failure to read or remove an identity file.
fn file_access_error(name: &str, error: &dyn std::fmt::Display) -> Refusal {
    Refusal::new(Class::Failed, codes::DATA_FOLDER, format!("cannot read {name} in the data directory: {error}"))
        .field("data_dir")
        .remedy("make the agent's user the owner of the files in data_dir (`chown`), or repair the file system")
}

/// Returns the error for a corrupt identity file.
fn corrupt_file_error(name: &str, error: &dyn std::fmt::Display) -> Refusal {
    let remedy = match name {
        CA_KEY_FILE | NEXT_CA_KEY_FILE => {
            format!(
                "run `mv DATA_DIR/{name} DATA_DIR/{name}.damaged`; another host that can run VMs then sends the \
                 CA's key"
            )
        }
        _ => rejoin_remedy("HOST"),
    };
    Refusal::new(Class::Failed, codes::DATA_FOLDER, format!("{name} in the data directory is damaged: {error}"))
        .field("data_dir")
        .remedy(format!("nothing was changed; {remedy}"))
}

/// Returns true if the store contains no cluster data.
pub fn is_store_empty(kv: &dyn Kv) -> Result<bool, Refusal> {
    // Skip keys that start with `!`, which are the store's internal metadata.
    let first_pairs = kv.scan(b"\"", b"\xff", 1);
    let first_pairs = first_pairs.map_err(|error| {
        Refusal::new(Class::Failed, codes::STORE_DAMAGED, error.to_string())
            .field("data_dir")
            .remedy("check `dmesg` for errors of the disk that holds data_dir, then start the agent again")
    })?;
    Ok(first_pairs.is_empty())
}

/// Returns the error for a member whose store is empty. This happens after an older version without a journal has
/// opened a damaged store as if it were new.
pub fn store_empty_error(folder: &Path, enrolment: &Enrolment) -> Refusal {
    let Enrolment { node, found, .. } = enrolment;
    let message = format!("{node} is a member of {}, but its database {} is empty", found.cluster, folder.display());
    let refusal = Refusal::new(Class::Failed, codes::STORE_DAMAGED, message).field("data_dir");
    with_rejoin_remedy(
        refusal.remedy("if the site has no other host, restore the whole data directory from a backup"),
        node,
    )
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::Position;
    use landfall_proto::machine::{MachineClock, SeededRandom};
    use landfall_store::files::MemoryFiles;

    use super::*;

    fn ca(seed: u64) -> Authority {
        Authority::found(&"r-cap.contoso.com".parse().unwrap(), &SeededRandom::new(seed), &MachineClock).unwrap()
    }

    fn key(ca: &Authority) -> CaKey {
        CaKey(ca.pkcs8().to_vec())
    }

    #[test]
    fn both_ca_keys_are_kept_during_rotation() {
        let identity_files = IdentityFiles::new(Arc::new(MemoryFiles::default()));
        let (first, next, third) = (ca(1), ca(2), ca(3));
        let has = |ca: &Authority| identity_files.authority(ca.certificate()).unwrap().is_some();
        identity_files.save_ca_keys(&[key(&first)]).unwrap();
        identity_files.save_next_ca_key(&key(&next)).unwrap();
        identity_files.promote_next_ca_key(first.certificate()).unwrap();
        assert!(has(&first) && has(&next), "both count");
        let random = SeededRandom::new(4);
        let step = first.warrant(&next, Position::default(), &random, &MachineClock).unwrap();
        let line = CaLine { after: vec![step], rotating: true, ..CaLine::of(first.certificate().to_vec()) };
        assert_eq!(identity_files.ca_keys(&line).unwrap(), [key(&first), key(&next)]);
        // Retired; the next rotation begins before anything else was done here.
        identity_files.promote_next_ca_key(next.certificate()).unwrap();
        identity_files.save_next_ca_key(&key(&third)).unwrap();
        assert!(!has(&first) && has(&next) && has(&third));
        identity_files.promote_next_ca_key(next.certificate()).unwrap();
        assert!(has(&next) && has(&third), "it is not the present one yet");
    }
}
