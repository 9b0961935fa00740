//! Error messages of libvirt and QEMU that Landfall recognizes. They are only hints, as they may be translated.

/// A recognized kind of error message.
#[derive(Clone, Copy, Debug)]
pub(in crate::libvirt) enum Phrase {
    NoConnection,
    ConnectionLost,
    NotAuthenticated,
    PermissionDenied,
    NotExecutable,
    UnknownMachineType,
    JobHalfBegun,
    GuestCommandDisabled,
    OutOfMemory,
    ChainTooLong,
    NoDriver,
}

impl Phrase {
    /// Returns the lowercase substrings that identify this error.
    fn patterns(self) -> &'static [&'static str] {
        match self {
            Self::NoConnection => &["failed to connect to the hypervisor"],
            Self::ConnectionLost => &["error: disconnected from", "error: reconnected to", "error: failed to connect"],
            Self::NotAuthenticated => &["authentication", "polkit"],
            Self::PermissionDenied => &["permission denied"],
            // The exit code is the same in every locale.
            Self::NotExecutable => &["permission denied", " 126:", " 126 "],
            Self::UnknownMachineType => &["does not support machine type"],
            Self::JobHalfBegun => &["backup job data missing"],
            Self::GuestCommandDisabled => &["has been disabled"],
            Self::OutOfMemory => &["cannot allocate memory"],
            Self::ChainTooLong => &["nesting too deep"],
            // The message names the unsupported API function, which is not translated.
            Self::NoDriver => &["virconnect"],
        }
    }

    pub(in crate::libvirt) fn is_in(self, message: &str) -> bool {
        let message = message.to_lowercase();
        self.patterns().iter().any(|pattern| message.contains(pattern))
    }
}
