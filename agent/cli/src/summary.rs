//! The short summary that a command prints on a terminal after a change: what happened, and what to do next.

use std::fmt::Display;

use landfall_api::shapes::vm::VmSelector;
use landfall_proto::id::VmId;

use crate::style::Style;
use crate::table::printable;
use crate::vm_names::is_plain_word;

/// A list of sentences, each with an optional label.
#[derive(Debug)]
pub(super) struct Summary(Vec<(&'static str, String)>);

impl Summary {
    /// Creates a summary whose first sentence says what happened.
    pub(super) fn new(sentence: impl Display) -> Self {
        Self(Vec::new()).and([sentence])
    }

    /// Adds plain sentences.
    #[must_use]
    pub(super) fn and(self, sentences: impl IntoIterator<Item = impl Display>) -> Self {
        self.each("", sentences)
    }

    /// Adds what to do next.
    #[must_use]
    pub(super) fn next(self, advice: impl Display) -> Self {
        self.each("Next: ", [advice])
    }

    /// Adds sentences, each prefixed with a label such as "Warning: ".
    #[must_use]
    pub(super) fn each(mut self, label: &'static str, sentences: impl IntoIterator<Item = impl Display>) -> Self {
        self.0.extend(sentences.into_iter().map(|sentence| (label, sentence.to_string())));
        self
    }

    /// Renders the summary as newline-terminated lines.
    pub(super) fn text(&self, style: &Style) -> String {
        self.0.iter().map(|(label, sentence)| style.paragraph(label, &printable(sentence))).collect()
    }
}

/// Returns the VM argument for a suggested command: the user's own text, or the UUID if that text needs quoting.
pub(super) fn vm_argument(selector: &VmSelector, uuid: VmId) -> String {
    let selector = selector.to_string();
    if is_plain_word(&selector) { selector } else { uuid.to_string() }
}

/// Formats a count with its noun: 1 host, 2 hosts.
pub(super) fn pluralize(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// The maximum number of VMs listed by name in one sentence.
const NAMES_SHOWN_MAX: usize = 8;

/// Joins VM names for use in a sentence, abbreviating long lists. Returns `None` if there are no VMs.
pub(super) fn vm_names<'a>(vms: impl IntoIterator<Item = &'a String>) -> Option<String> {
    let mut vms = vms.into_iter();
    let names: Vec<String> = vms.by_ref().take(NAMES_SHOWN_MAX).map(|name| printable(name)).collect();
    match vms.count() {
        _ if names.is_empty() => None,
        0 => Some(names.join(", ")),
        more => Some(format!("{} and {more} more", names.join(", "))),
    }
}
