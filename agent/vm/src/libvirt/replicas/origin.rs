//! Records the definition that a domain was derived from, so that this host's adaptations are not replicated onward.
//!
//! Each VM's file holds the original definition and a baseline: libvirt's XML of the newly defined domain. Any later
//! difference from the baseline is a change by the user.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_replica::image::durable::{self, fault};
use serde::{Deserialize, Serialize};

use super::definition::merge::merge;
use super::definition::remove_landfall_elements;
use super::definition::tree::Element;
use super::hook::write_private;
use super::machine_disk::Machine;
use super::uefi_variables;

#[derive(Serialize, Deserialize)]
struct Record {
    original: String,
    /// The baseline XML from libvirt. `None` until the domain is defined.
    print: Option<String>,
    /// The fallback XML without the resources that this host lacked, if the defined domain still refers to them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    adapted: Option<String>,
}

/// The path of one VM's origin record. Its methods perform blocking I/O.
#[derive(Clone, Debug)]
pub(in crate::libvirt) struct Origin(PathBuf);

impl Origin {
    /// Returns the handle for `vm` in the service's replica directory.
    pub(in crate::libvirt) fn new(replicas: &Path, vm: VmId) -> Self {
        Self(replicas.join("origins").join(format!("{vm}.json")))
    }

    /// Saves the original definition of a domain that is about to be defined. `adapted` is the fallback XML for a
    /// start, without the resources that this host currently lacks.
    pub(super) fn save_original(&self, original: String, adapted: Option<String>) -> Result<(), Refusal> {
        self.write(&Record { original, print: None, adapted })
    }

    /// Saves libvirt's XML of the new domain as the baseline, unless there already is one.
    pub(super) fn save_baseline(&self, baseline: String) -> Result<(), Refusal> {
        match self.read()? {
            Some(record @ Record { print: None, .. }) => self.write(&Record { print: Some(baseline), ..record }),
            _ => Ok(()),
        }
    }

    /// Returns the fallback XML, if any, merged with the user's changes in the `current` definition.
    pub(super) fn adapted_xml(&self, current: &str) -> Result<Option<String>, Refusal> {
        let Some(Record { print: Some(baseline), adapted: Some(adapted), .. }) = self.read()? else { return Ok(None) };
        Ok(Some(
            merge(&Element::domain(&baseline)?, &Element::domain(current)?, &Element::domain(&adapted)?).to_string(),
        ))
    }

    pub(super) fn remove(&self) -> Result<(), Refusal> {
        durable::remove(&self.0)
    }

    /// Replaces the adapted XML in `machine` with the original definition plus the user's changes, and converts the
    /// UEFI variables to that definition's format.
    pub(in crate::libvirt) fn restore_original(&self, machine: &mut Machine) -> Result<(), Refusal> {
        let parse_stripped = |xml: &str| {
            let mut domain = Element::domain(xml)?;
            remove_landfall_elements(&mut domain);
            Ok::<_, Refusal>(domain)
        };
        let current = parse_stripped(&machine.xml)?;
        let Some(Record { original, print: baseline, .. }) = self.read()? else {
            // Even without a record, version 0.1.0 or the VM's previous host may have adapted the domain.
            let mut files = current.all("devices/disk/source").into_iter().filter_map(|source| source.get("file"));
            machine.is_original = !files.any(is_failover_image);
            machine.xml = current.to_string();
            return Ok(());
        };
        let baseline = parse_stripped(baseline.as_deref().unwrap_or(&machine.xml))?;
        let definition = merge(&baseline, &current, &parse_stripped(&original)?);
        uefi_variables::convert_for_definition(machine, &current, &definition)?;
        (machine.xml, machine.is_original) = (definition.to_string(), true);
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
        write_private(&self.0, &text)
    }
}

/// Returns true if `file` is an image of a failover, which has the path `run-ID/images/FILE`.
pub(in crate::libvirt) fn is_failover_image(file: &str) -> bool {
    let mut folders = file.rsplit('/').skip(1);
    folders.next() == Some("images") && folders.next().is_some_and(|run| run.starts_with("run-"))
}
