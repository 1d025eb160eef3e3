//! Decides whether an export may replace a file.

use std::fs::File;
use std::path::Path;

use super::format::Pairs;
use crate::backup::Label;
use crate::cli::packing;

/// The most lasting kind of key in an export.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Contents {
    Nothing,
    /// Programs take their locks again at once, so an emptied cluster soon has such keys.
    LeasedKeys,
    LastingKeys,
}

/// Returns the reason to keep the file `old`, which the export in `new` is about to replace.
pub(super) fn reason_to_keep(old: &Path, new: &Path) -> Option<String> {
    if is_backup(old) {
        return Some("it is a backup, and not an export".to_owned());
    }
    if let Some(reason) = packing::reason_to_keep(old) {
        return Some(reason);
    }

    let contents = contents_of(new);
    let which = if contents == Contents::Nothing { "" } else { " without a lease" };
    (contents < contents_of(old))
        .then(|| format!("the new export has no keys{which}; check the prefix and the cluster"))
}

pub(super) fn is_backup(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| Label::read(file).is_ok())
}

/// Reads a file up to its first key without a lease. One that cannot be read, or has a mistake, may have such keys.
fn contents_of(path: &Path) -> Contents {
    let Ok(file) = File::open(path) else { return Contents::LastingKeys };
    let mut contents = Contents::Nothing;
    for entry in Pairs::new(file) {
        if !entry.is_ok_and(|entry| entry.expiry.is_some()) {
            return Contents::LastingKeys;
        }
        contents = Contents::LeasedKeys;
    }
    contents
}
