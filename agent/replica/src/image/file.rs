//! The location and format of a disk image.

use std::path::PathBuf;

use landfall_proto::id::DiskTarget;
use serde::{Deserialize, Serialize};

/// The image file of one disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Image {
    /// The disk's name in the VM, such as `vda`.
    pub target: DiskTarget,
    /// The absolute path of the image.
    pub path: PathBuf,
    /// The image format.
    pub format: ImageFormat,
    /// The size that the guest sees, in bytes.
    pub bytes: u64,
}

/// The file format of a disk image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum ImageFormat {
    /// The disk's bytes, without any metadata.
    Raw,
    /// QEMU's copy-on-write format, version 2 or 3.
    Qcow2,
    /// VMware's format, as a single file.
    Vmdk,
    /// Hyper-V's format.
    Vhdx,
    /// VHD, the format of Virtual PC and older Hyper-V versions.
    Vpc,
    /// VirtualBox's format.
    Vdi,
    /// QEMU's legacy QED format.
    Qed,
}

impl ImageFormat {
    /// Returns true for formats that must be read through `qemu-nbd`. A failover gives the VM a qcow2 image instead.
    pub const fn is_foreign(self) -> bool {
        !matches!(self, Self::Raw | Self::Qcow2)
    }

    /// Returns the format's name, as used by `vm.toml` and `qemu-img`.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Raw => "raw",
            Self::Qcow2 => "qcow2",
            Self::Vmdk => "vmdk",
            Self::Vhdx => "vhdx",
            Self::Vpc => "vpc",
            Self::Vdi => "vdi",
            Self::Qed => "qed",
        }
    }

    /// Parses a format name, ignoring case.
    pub fn of_word(word: &str) -> Option<Self> {
        let word = if word.eq_ignore_ascii_case("vhd") { "vpc" } else { word };
        let all = [Self::Raw, Self::Qcow2, Self::Vmdk, Self::Vhdx, Self::Vpc, Self::Vdi, Self::Qed];
        all.into_iter().find(|format| format.word().eq_ignore_ascii_case(word))
    }
}
