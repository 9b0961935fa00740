//! Where a disk's image lies and how it holds the disk.

use std::path::PathBuf;

use landfall_proto::id::DiskTarget;
use serde::{Deserialize, Serialize};

/// One disk's file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Image {
    /// The disk.
    pub target: DiskTarget,
    /// The file, absolute.
    pub path: PathBuf,
    /// Its format.
    pub format: ImageFormat,
    /// The size that the guest sees, in bytes.
    pub bytes: u64,
}

/// How an image's file holds the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum ImageFormat {
    /// Byte for byte.
    Raw,
    /// QEMU's copy-on-write format, version 2 or 3.
    Qcow2,
    /// VMware's, in one file.
    Vmdk,
    /// Hyper-V's.
    Vhdx,
    /// VHD, of Virtual PC and older Hyper-V.
    Vpc,
    /// VirtualBox's.
    Vdi,
    /// An earlier one of QEMU's.
    Qed,
}

impl ImageFormat {
    /// Whether it is read through `qemu-nbd`. A failover gives the VM a qcow2 image in its place.
    pub const fn is_foreign(self) -> bool {
        !matches!(self, Self::Raw | Self::Qcow2)
    }

    /// Its name, as `vm.toml` and qemu-img have it.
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

    /// The format of that name.
    pub fn of_word(word: &str) -> Option<Self> {
        let word = if word.eq_ignore_ascii_case("vhd") { "vpc" } else { word };
        let all = [Self::Raw, Self::Qcow2, Self::Vmdk, Self::Vhdx, Self::Vpc, Self::Vdi, Self::Qed];
        all.into_iter().find(|format| format.word().eq_ignore_ascii_case(word))
    }
}
