//! Records in the data directory how a server has ended, so that its next start continues from there.

use std::io;

use super::files::{Durable, Files};
use super::layout::{self, Home};
use super::stage::{Successor, guard};
use super::switch::{move_to_quarantine, remove_surplus, unused_quarantine};
use crate::prng::Prng;
use crate::replica::action::{AfterRemoval, Ending};
use crate::storage::Identity;
use crate::types::NodeId;

/// Records the ending of the server `node`, which writes no more. Returns the quarantine with its data, if it
/// gets one.
///
/// # Errors
/// When the directory cannot be written. The next start continues, or the server meets its ending again.
pub fn end(
    files: &mut impl Files,
    home: Home,
    node: NodeId,
    ending: &Ending,
    segment_bytes: u64,
) -> io::Result<Option<String>> {
    match ending.clone() {
        Ending::Removed(after) => {
            match after {
                AfterRemoval::Stop => {}
                AfterRemoval::StayOut => files.set(layout::EXPELLED)?,
                AfterRemoval::Fail | AfterRemoval::Rejoin(_) => remove_surplus(files, home)?,
            }
            let quarantine = unused_quarantine(files, node)?;
            return move_to_quarantine(files, home, quarantine).map(Some);
        }
        Ending::Superseded(text) => supersede(files, home, text)?,
        Ending::Founded(founded) => {
            // A member that starts etcd again must not have entered a cluster.
            guard(files, home)?;
            files.replace(&home.path(layout::FOUNDED), founded.encode())?;
        }
        Ending::Blank(cluster) => {
            // Quarantines and gossip rely on a node id never changing its cluster.
            let identity = Identity { node: NodeId(Prng::new(node.0).next_u64().max(1)), cluster };
            Successor::blank(identity)
                .stage(files, home, segment_bytes)
                .map_err(io::Error::other)?;
        }
    }
    Ok(None)
}

/// Refuses later starts with this text, or with none if the disk is full.
pub(super) fn supersede(files: &mut impl Files, home: Home, text: String) -> io::Result<()> {
    let path = home.path(layout::SUPERSEDED);
    files.replace(&path, text).or_else(|_| files.set(&path))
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
