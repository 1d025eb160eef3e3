//! Decides whether an export may replace a file.

use std::fs::File;
use std::path::Path;

use super::format::Pairs;
use crate::backup::Label;

/// Returns the reason to keep the file `old`, which the export in `new` is about to replace.
pub(super) fn reason_to_keep(old: &Path, new: &Path) -> Option<String> {
    if File::open(old).is_ok_and(|file| Label::read(file).is_ok()) {
        return Some("it is a backup, and not an export".to_owned());
    }

    // A file that cannot be read, or has a mistake in its first line, may have keys too.
    let is_empty = |path: &Path| path.metadata().is_ok_and(|file| file.len() == 0);
    let has_keys = || File::open(old).map_or(true, |file| Pairs::new(file).next().is_some());
    (is_empty(new) && !is_empty(old) && has_keys())
        .then(|| "the new export has no keys; check the prefix and the cluster".to_owned())
}
