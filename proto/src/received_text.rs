//! Cleans the text that another host sends for display, before it can reach a terminal, a log or a hook's environment.
//!
//! Every such field of a message is decoded with [`clean`]. Fields that programs interpret, such as paths and VM
//! definitions, must stay exact, and are validated where they are used.

use serde::{Deserialize, Deserializer};

use crate::planted::{self, Bug};

/// The maximum length of one text in bytes. Far above any ordinary message, and far below the 128 KiB that Linux
/// allows for an environment variable.
const TEXT_MAX: usize = 4096;

/// Marks the end of a text that was cut.
const ELLIPSIS: &str = "...";

/// A value that contains text for display.
pub(crate) trait Text {
    /// Removes control characters, and cuts the text to [`TEXT_MAX`] bytes. Line breaks and tabs become spaces.
    /// Cleaning twice changes nothing, so a value can be stored and passed on.
    fn cleaned(self) -> Self;
}

impl Text for String {
    fn cleaned(mut self) -> Self {
        if self.contains(char::is_control) {
            self = self.replace(['\n', '\t'], " ").replace(char::is_control, "");
        }
        if self.len() > TEXT_MAX {
            self.truncate(self.floor_char_boundary(TEXT_MAX - ELLIPSIS.len()));
            self.push_str(ELLIPSIS);
        }
        self
    }
}

impl<T: Text> Text for Option<T> {
    fn cleaned(self) -> Self {
        self.map(T::cleaned)
    }
}

impl<T: Text> Text for Vec<T> {
    fn cleaned(self) -> Self {
        self.into_iter().map(T::cleaned).collect()
    }
}

impl Text for (String, String) {
    fn cleaned(self) -> Self {
        (self.0.cleaned(), self.1.cleaned())
    }
}

impl Text for (crate::id::VmId, String) {
    fn cleaned(self) -> Self {
        (self.0, self.1.cleaned())
    }
}

impl Text for (crate::id::UnixMillis, String) {
    fn cleaned(self) -> Self {
        (self.0, self.1.cleaned())
    }
}

/// Deserializes a field, and cleans it if it comes in the binary format that hosts exchange. JSON comes from this host.
pub(crate) fn clean<'de, D: Deserializer<'de>, T: Deserialize<'de> + Text>(deserializer: D) -> Result<T, D::Error> {
    let is_trusted = deserializer.is_human_readable() || planted::is(Bug::TextNotCleaned);
    T::deserialize(deserializer).map(|value| if is_trusted { value } else { value.cleaned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cleaning_text_limits_its_length_and_is_idempotent() {
        for length in TEXT_MAX - 8..TEXT_MAX + 2 {
            let once = format!("\u{1b}{}€€", "x".repeat(length)).cleaned();
            assert!(once.len() <= TEXT_MAX && once.starts_with('x'), "{length}");
            assert_eq!(once.clone().cleaned(), once);
        }
    }
}
