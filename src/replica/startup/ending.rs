//! Records in the data directory how a server has ended, so that its next start continues from there.

use std::io;

use super::files::{Durable, Files};
use super::layout::{self, Founded, Home};
use super::switch::{free_archive, set_aside};
use crate::replica::action::Ending;
use crate::types::NodeId;

/// Records the ending of the server `node`, which writes no more. Returns the archive with its data, if it
/// gets one.
///
/// # Errors
/// When the directory cannot be written. The next start continues, or the server meets its ending again.
pub fn end(
    files: &mut impl Files,
    home: Home,
    node: NodeId,
    ending: &Ending,
) -> io::Result<Option<String>> {
    match ending.clone() {
        Ending::Removed { is_final } => {
            if is_final {
                files.set(layout::EXPELLED)?;
            }
            let archive = free_archive(files, node)?;
            return set_aside(files, home, archive).map(Some);
        }
        Ending::Superseded(text) => files.replace(&home.path(layout::SUPERSEDED), text)?,
        Ending::Founded { cluster, first, seed } => {
            let founded = Founded { cluster, first: first.map(|it| *it), seed };
            files.replace(&home.path(layout::FOUNDED), founded.encode())?;
        }
        Ending::Blank => {
            let archive = free_archive(files, node)?;
            let path = set_aside(files, home, archive)?;
            files.clear(&path)?;
        }
    }
    Ok(None)
}

/// Lets a superseded member start again. Returns false if the home has none.
///
/// # Errors
/// When the directory cannot be written.
pub fn resume(files: &mut impl Files, home: Home) -> io::Result<bool> {
    let path = home.path(layout::SUPERSEDED);
    let was_superseded = files.has(&path)?;
    files.clear(&path)?;
    Ok(was_superseded)
}

/// Records that the store has been within its quota.
///
/// # Errors
/// When the directory cannot be written.
pub fn enforce_quota(files: &mut impl Files, home: Home) -> io::Result<()> {
    files.set(&home.path(layout::QUOTA_ENFORCED))
}
