//! Avoids parsing an unchanged `vm.toml` again. Every scan reads the file of every VM, and parsing is the costly part.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::vm_file::{Parsed, VmFile};

/// The last text parsed in each directory, with its result.
///
/// The whole text is compared, because a file's size and modification time can stay the same across an edit.
#[derive(Default)]
pub(super) struct ParseCache(Mutex<BTreeMap<PathBuf, (String, Parsed)>>);

impl ParseCache {
    /// Parses `text` as the `vm.toml` in `folder`.
    pub(super) fn parse(&self, folder: &Path, text: &str) -> Parsed {
        if let Some((_, parsed)) = self.0.lock().get(folder).filter(|(cached, _)| cached == text) {
            return parsed.clone();
        }
        let parsed = VmFile::parse_all(folder, text);
        self.0.lock().insert(folder.to_owned(), (text.to_owned(), parsed.clone()));
        parsed
    }

    /// Forgets the directories for which `exists` returns false.
    pub(super) fn retain(&self, exists: impl Fn(&Path) -> bool) {
        self.0.lock().retain(|folder, _| exists(folder));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_vm_config_is_parsed_again_when_its_text_or_directory_changes() {
        let cache = ParseCache::default();
        let text = |name| format!("name = \"{name}\"\n[[disk]]\ntarget = \"vda\"\npath = \"disk.raw\"\n");
        for (folder, name) in [("/vms/a", "one"), ("/vms/a", "one"), ("/vms/a", "two"), ("/vms/b", "two")] {
            let folder = Path::new(folder);
            assert_eq!(cache.parse(folder, &text(name)), VmFile::parse_all(folder, &text(name)));
        }
        cache.retain(|folder| folder.ends_with("b"));
        assert_eq!(Vec::from_iter(cache.0.lock().keys()), [Path::new("/vms/b")]);
    }
}
