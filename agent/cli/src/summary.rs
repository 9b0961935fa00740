//! What a command that changes something says on a terminal: what happened, and what comes next.

use std::fmt::Display;

use landfall_api::shapes::vm::VmSelector;
use landfall_proto::id::VmId;

use crate::style::Style;
use crate::table::printable;
use crate::vm_names::is_plain_word;

/// A few sentences, each with its label.
#[derive(Debug)]
pub(super) struct Summary(Vec<(&'static str, String)>);

impl Summary {
    /// Begins with what happened.
    pub(super) fn of(sentence: impl Display) -> Self {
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

    /// Adds sentences behind a label such as "Warning: ".
    #[must_use]
    pub(super) fn each(mut self, label: &'static str, sentences: impl IntoIterator<Item = impl Display>) -> Self {
        self.0.extend(sentences.into_iter().map(|sentence| (label, sentence.to_string())));
        self
    }

    /// The text, in whole lines.
    pub(super) fn text(&self, style: &Style) -> String {
        self.0.iter().map(|(label, sentence)| style.paragraph(label, &printable(sentence))).collect()
    }
}

/// The VM in a suggested command: as it was typed if a shell takes that as one plain word, else its UUID.
pub(super) fn vm_argument(typed: &VmSelector, uuid: VmId) -> String {
    let typed = typed.to_string();
    if is_plain_word(&typed) { typed } else { uuid.to_string() }
}

/// `count` with its noun: 1 host, 2 hosts.
pub(super) fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// The most VMs that a sentence names.
const NAMED_MAX: usize = 8;

/// The names of VMs for a sentence; `None` if there are none.
pub(super) fn vm_names<'a>(vms: impl IntoIterator<Item = &'a String>) -> Option<String> {
    let mut vms = vms.into_iter();
    let names: Vec<String> = vms.by_ref().take(NAMED_MAX).map(|name| printable(name)).collect();
    match vms.count() {
        _ if names.is_empty() => None,
        0 => Some(names.join(", ")),
        more => Some(format!("{} and {more} more", names.join(", "))),
    }
}
