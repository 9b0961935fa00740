//! What makes this node a member: its key, its certificate, what the cluster was founded with, and the CA's key.
//!
//! All of it lives in small files of the data folder, each written durably. The key is made once and never leaves the
//! node; the CA's key is on the data nodes that may issue, never on a witness and never in the log.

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
use crate::node::storage::Storage;

/// The node's private key, PKCS #8.
const KEY_FILE: &str = "node.key";
/// What it was enrolled with.
const ENROLMENT_FILE: &str = "enrolment";
/// The members as last applied.
const MEMBERS_FILE: &str = "members";
/// The CA's private key, PKCS #8, if this node may issue.
const CA_KEY_FILE: &str = "ca.key";

/// The private key of the next CA, during a rotation.
const NEXT_CA_KEY_FILE: &str = "ca.next.key";

/// A member's files, in the order in which they are set aside. Without the first, the node is no member.
const MEMBERSHIP: [&str; 7] =
    [ENROLMENT_FILE, MEMBERS_FILE, CA_KEY_FILE, NEXT_CA_KEY_FILE, KEY_FILE, STORE_FOLDER, SENDERS_FOLDER];

/// The folder of the consensus store in the data folder.
pub const STORE_FOLDER: &str = "store";

/// The folder of what senders keep, in the data folder.
pub const SENDERS_FOLDER: &str = crate::node::work_dir::SENDERS;

/// A node that belongs to a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrolment {
    /// Its name, so that a data folder is not used by another node's file.
    pub node: NodeName,
    /// Its name in its certificate.
    pub fqdn: Fqdn,
    /// Its id.
    pub member: MemberId,
    /// Its certificate, DER.
    pub certificate: Vec<u8>,
    /// What `cluster init` recorded.
    pub found: Found,
    /// The members when it joined, which it asks first.
    pub members: MemberList,
    /// The cluster's CAs as this node last knew them.
    pub line: CaLine,
}

/// The files of a node's identity.
#[derive(Clone)]
pub struct IdentityFiles {
    files: Arc<dyn Files>,
    rotating: Arc<Mutex<()>>,
}

impl IdentityFiles {
    /// The identity kept in `files`.
    pub fn new(files: Arc<dyn Files>) -> Self {
        Self { files, rotating: Arc::default() }
    }

    /// Held while this node makes a new CA.
    pub fn rotating(&self) -> &Mutex<()> {
        &self.rotating
    }

    /// This node's key, made at the first call.
    pub fn key(&self, random: &dyn Random) -> Result<NodeKey, Refusal> {
        if let Some(bytes) = self.read(KEY_FILE)? {
            return NodeKey::from_pkcs8(&bytes).map_err(|error| unreadable(KEY_FILE, &error));
        }
        let key = NodeKey::generate(random)?;
        self.write(KEY_FILE, key.pkcs8())?;
        Ok(key)
    }

    /// The enrolment, if there is one; refused if it belongs to another node.
    pub fn enrolment(&self, node: &NodeName) -> Result<Option<Enrolment>, Refusal> {
        let read = self.read(ENROLMENT_FILE)?;
        let Some(bytes) = read else { return Ok(None) };
        let enrolment: Enrolment = codec::decode(&bytes).map_err(|error| unreadable(ENROLMENT_FILE, &error))?;
        if enrolment.node != *node {
            let message = format!("the data directory belongs to host '{}', not to '{node}'", enrolment.node);
            return Err(Refusal::new(Class::Refused, codes::FOREIGN_DATA_FOLDER, message)
                .field("data_dir")
                .remedy("give each host its own data_dir, or change `node` back to its old name"));
        }
        Ok(Some(enrolment))
    }

    /// Stores an enrolment, with the keys of the valid CAs if this node may issue. Keys are written first: an enrolment
    /// without them could never issue, while a key without an enrolment is ignored.
    pub fn enrol(&self, enrolment: &Enrolment, ca_keys: &[CaKey]) -> Result<(), Refusal> {
        self.take_keys(ca_keys)?;
        let bytes = codec::encode(enrolment).map_err(|error| unreadable(ENROLMENT_FILE, &error))?;
        self.write(ENROLMENT_FILE, &bytes)
    }

    /// Stores the keys of the valid CAs, oldest first. An empty list changes nothing.
    pub fn take_keys(&self, ca_keys: &[CaKey]) -> Result<(), Refusal> {
        [CA_KEY_FILE, NEXT_CA_KEY_FILE].into_iter().zip(ca_keys).try_for_each(|(name, key)| self.write(name, &key.0))
    }

    /// Stores the key of the next CA.
    pub fn retain_next(&self, key: &CaKey) -> Result<(), Refusal> {
        self.write(NEXT_CA_KEY_FILE, &key.0)
    }

    /// If the stored next key belongs to the CA `present` (DER), makes it the CA's key and drops the old one. Only then
    /// may another next key be stored.
    pub fn promote_next(&self, present: &[u8]) -> Result<(), Refusal> {
        let Some(key) = self.read(NEXT_CA_KEY_FILE)?.filter(|key| Authority::from_parts(key, present).is_ok()) else {
            return Ok(());
        };
        self.write(CA_KEY_FILE, &key)?;
        self.files.remove(NEXT_CA_KEY_FILE).map(drop).map_err(|error| out_of_reach(NEXT_CA_KEY_FILE, &error))
    }

    /// The CA with the certificate `ca`, DER, if this node has its key.
    pub fn authority(&self, ca: &[u8]) -> Result<Option<Authority>, Refusal> {
        for name in [CA_KEY_FILE, NEXT_CA_KEY_FILE] {
            let Some(key) = self.read(name)? else { continue };
            NodeKey::from_pkcs8(&key).map_err(|error| unreadable(name, &error))?;
            if let Ok(authority) = Authority::from_parts(&key, ca) {
                return Ok(Some(authority));
            }
        }
        Ok(None)
    }

    /// The keys of the CAs of `line` that count, oldest first, as far as this node has them.
    pub fn keys(&self, line: &CaLine) -> Result<Vec<CaKey>, Refusal> {
        let authorities = line.trusted().into_iter().map(|ca| self.authority(&ca)).collect::<Result<Vec<_>, _>>()?;
        Ok(authorities.into_iter().flatten().map(|authority| CaKey(authority.pkcs8().to_vec())).collect())
    }

    /// The members as last applied. A restarted node asks them until the log gives the list again.
    pub fn members(&self) -> Result<Option<MemberList>, Refusal> {
        let read = self.read(MEMBERS_FILE)?;
        read.map(|bytes| codec::decode(&bytes).map_err(|error| unreadable(MEMBERS_FILE, &error))).transpose()
    }

    /// Stores the members as they are now.
    pub fn remember(&self, members: &MemberList) -> Result<(), Refusal> {
        let bytes = codec::encode(members).map_err(|error| unreadable(MEMBERS_FILE, &error))?;
        self.write(MEMBERS_FILE, &bytes)
    }

    /// Sets everything aside that the node of `folder` has as a member. A node that joins again makes a new key.
    pub fn set_aside(storage: &dyn Storage, folder: &Path, aside: &str) -> Result<PathBuf, Refusal> {
        storage.set_aside(folder, &MEMBERSHIP, aside)
    }

    /// Sets aside what an interrupted departure left in `folder`. A node without an enrolment is no member, whatever
    /// other files it has.
    pub fn clear(storage: &dyn Storage, folder: &Path, aside: &str) -> Result<(), Refusal> {
        storage.set_aside(folder, &[MEMBERS_FILE, STORE_FOLDER, SENDERS_FOLDER], aside).map(drop)
    }

    fn read(&self, name: &str) -> Result<Option<Vec<u8>>, Refusal> {
        self.files.read(name).map_err(|error| out_of_reach(name, &error))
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
    /// The enrolment that a [`Welcome`] makes.
    pub fn of(node: NodeName, fqdn: Fqdn, welcome: Welcome) -> Self {
        let Welcome { member, certificate, found, members, line, ca_keys: _ } = welcome;
        Self { node, fqdn, member, certificate, found, members, line }
    }
}

/// The remedy that ends the membership of `node`. It moves only two files, since VMs and replicas may lie beside them.
fn start_over(data_dir: &str, node: &str) -> String {
    let [aside, enrolment, key] = ["aside", ENROLMENT_FILE, KEY_FILE].map(|name| format!("{data_dir}/{name}"));
    format!(
        "run `mkdir -p {aside} && mv {enrolment} {key} {aside}` and start the agent; then run `landfall token create \
         --replaces {node}` on another host (--witness for a witness) and `landfall cluster join TOKEN` here; if the \
         others have no majority without this host, run `landfall cluster recover` there first; if the site had no \
         other host, create it again"
    )
}

/// `refusal` of the store in `folder`, with what to do if its own remedy does not help.
pub fn or_start_over(refusal: Refusal, folder: &Path, node: &NodeName) -> Refusal {
    let data_dir = folder.parent().unwrap_or(folder).to_string_lossy();
    let remedy = refusal.remedy.clone().unwrap_or_default();
    refusal.remedy(format!("{remedy}; otherwise {}", start_over(&data_dir, node.as_str())))
}

/// A member without its store: it has forgotten votes that it gave and all that it knew, and a founder would found a
/// second cluster.
pub fn store_missing(folder: &Path, enrolment: &Enrolment) -> Refusal {
    let Enrolment { node, found, .. } = enrolment;
    let message = format!("{node} is a member of {}, but its database {} is missing", found.cluster, folder.display());
    let refusal = Refusal::new(Class::Failed, codes::STORE_MISSING, message).field("data_dir");
    or_start_over(refusal.remedy("mount the file system that holds the database"), folder, node)
}

/// The system denies this agent access to a file.
fn out_of_reach(name: &str, error: &dyn std::fmt::Display) -> Refusal {
    Refusal::new(Class::Failed, codes::DATA_FOLDER, format!("cannot read {name} in the data directory: {error}"))
        .field("data_dir")
        .remedy("make the agent's user the owner of the files in data_dir (`chown`), or repair the file system")
}

/// A file has another content than what was written.
fn unreadable(name: &str, error: &dyn std::fmt::Display) -> Refusal {
    let remedy = match name {
        CA_KEY_FILE | NEXT_CA_KEY_FILE => {
            format!(
                "run `mv DATA_DIR/{name} DATA_DIR/{name}.damaged`; another host that can run VMs then sends the \
                 CA's key"
            )
        }
        _ => start_over("DATA_DIR", "HOST"),
    };
    Refusal::new(Class::Failed, codes::DATA_FOLDER, format!("{name} in the data directory is damaged: {error}"))
        .field("data_dir")
        .remedy(format!("nothing was changed; {remedy}"))
}

/// Whether a store has nothing of its cluster.
pub fn is_empty(kv: &dyn Kv) -> Result<bool, Refusal> {
    // Keys that begin with `!` are the store's own.
    let found = kv.scan(b"\"", b"\xff", 1);
    let found = found
        .map_err(|error| Refusal::new(Class::Failed, codes::STORE_DAMAGED, error.to_string()).field("data_dir"))?;
    Ok(found.is_empty())
}

/// A member whose store has nothing: a version without a journal has opened a damaged one as if it were new.
pub fn emptied(folder: &Path, enrolment: &Enrolment) -> Refusal {
    let Enrolment { node, found, .. } = enrolment;
    let message = format!("{node} is a member of {}, but its database {} is empty", found.cluster, folder.display());
    let refusal = Refusal::new(Class::Failed, codes::STORE_DAMAGED, message).field("data_dir");
    or_start_over(
        refusal.remedy("if the site has no other host, restore the whole data directory from a backup"),
        folder,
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
    fn the_keys_of_both_cas_are_kept_while_one_follows_the_other() {
        let identity_files = IdentityFiles::new(Arc::new(MemoryFiles::default()));
        let (first, next, third) = (ca(1), ca(2), ca(3));
        let has = |ca: &Authority| identity_files.authority(ca.certificate()).unwrap().is_some();
        identity_files.take_keys(&[key(&first)]).unwrap();
        identity_files.retain_next(&key(&next)).unwrap();
        identity_files.promote_next(first.certificate()).unwrap();
        assert!(has(&first) && has(&next), "both count");
        let random = SeededRandom::new(4);
        let step = first.warrant(&next, Position::default(), &random, &MachineClock).unwrap();
        let line = CaLine { after: vec![step], rotating: true, ..CaLine::of(first.certificate().to_vec()) };
        assert_eq!(identity_files.keys(&line).unwrap(), [key(&first), key(&next)]);
        // Retired; the next rotation begins before anything else was done here.
        identity_files.promote_next(next.certificate()).unwrap();
        identity_files.retain_next(&key(&third)).unwrap();
        assert!(!has(&first) && has(&next) && has(&third));
        identity_files.promote_next(next.certificate()).unwrap();
        assert!(has(&next) && has(&third), "it is not the present one yet");
    }
}
