//! What a domain was derived from, so that the VM's definition travels on and not this host's adaptation of it.
//!
//! The record has the definition, and libvirt's print of the domain when it was new. Later differences from that print
//! are the owner's changes.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_replica::image::durable::{self, fault, folder_of};
use serde::{Deserialize, Serialize};

use super::definition::merge::merge;
use super::definition::remove_ours;
use super::definition::tree::Element;
use super::hook::{create_folder, write};
use super::machine_disk::Machine;

#[derive(Serialize, Deserialize)]
struct Record {
    original: String,
    /// `None` until the domain is defined.
    print: Option<String>,
    /// The domain without what this host lacked at the failover, if it is defined with all that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    adapted: Option<String>,
}

/// The record of one VM. Every call blocks.
#[derive(Clone, Debug)]
pub(in crate::libvirt) struct Origin(PathBuf);

impl Origin {
    /// That of `vm` in the service's folder of replicas.
    pub(in crate::libvirt) fn of(replicas: &Path, vm: VmId) -> Self {
        Self(replicas.join("origins").join(format!("{vm}.json")))
    }

    /// Records the definition of a domain that is about to be defined.
    pub(super) fn begin(&self, original: String, adapted: Option<String>) -> Result<(), Refusal> {
        self.write(&Record { original, print: None, adapted })
    }

    /// Records libvirt's print of it, unless there is one.
    pub(super) fn complete(&self, print: String) -> Result<(), Refusal> {
        match self.read()? {
            Some(record @ Record { print: None, .. }) => self.write(&Record { print: Some(print), ..record }),
            _ => Ok(()),
        }
    }

    /// The adapted domain, with the owner's changes that its definition has `now`.
    pub(super) fn adapted(&self, now: &str) -> Result<Option<String>, Refusal> {
        let Some(Record { print: Some(print), adapted: Some(adapted), .. }) = self.read()? else { return Ok(None) };
        Ok(Some(merge(&Element::domain(&print)?, &Element::domain(now)?, &Element::domain(&adapted)?).to_string()))
    }

    pub(super) fn remove(&self) -> Result<(), Refusal> {
        durable::remove(&self.0)
    }

    /// Replaces the description of the domain in `machine` by the VM's definition.
    pub(in crate::libvirt) fn restore(&self, machine: &mut Machine) -> Result<(), Refusal> {
        let plain = |xml: &str| {
            let mut domain = Element::domain(xml)?;
            remove_ours(&mut domain);
            Ok::<_, Refusal>(domain)
        };
        let now = plain(&machine.xml)?;
        let Some(Record { original, print, .. }) = self.read()? else {
            // Version 0.1.0 has derived it, or another node from which it has migrated.
            let mut files = now.all("devices/disk/source").into_iter().filter_map(|source| source.get("file"));
            machine.is_original = !files.any(is_of_a_failover);
            machine.xml = now.to_string();
            return Ok(());
        };
        let print = plain(print.as_deref().unwrap_or(&machine.xml))?;
        (machine.xml, machine.is_original) = (merge(&print, &now, &plain(&original)?).to_string(), true);
        Ok(())
    }

    fn read(&self) -> Result<Option<Record>, Refusal> {
        let failed = |error| fault("read", &self.0, &error);
        match fs::read(&self.0) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            bytes => serde_json::from_slice(&bytes.map_err(failed)?).map_err(|error| failed(error.into())),
        }
    }

    fn write(&self, record: &Record) -> Result<(), Refusal> {
        let text = serde_json::to_string(record).map_err(|error| fault("write", &self.0, &error.into()))?;
        create_folder(folder_of(&self.0))?;
        // It has the passwords of displays.
        write(&self.0, &text, 0o600)
    }
}

/// Whether a disk's file is `run-ID/images/FILE`.
pub(in crate::libvirt) fn is_of_a_failover(file: &str) -> bool {
    let mut folders = file.rsplit('/').skip(1);
    folders.next() == Some("images") && folders.next().is_some_and(|run| run.starts_with("run-"))
}
