//! Records in the data directory why a replica has stopped, so that the next start continues from there.

use std::io;

use super::files::{Durable, Files};
use super::layout::{self, Home};
use super::stage::{Successor, guard};
use super::switch::{move_to_quarantine, remove_surplus, unused_quarantine};
use crate::prng::Prng;
use crate::replica::action::{AfterRemoval, Ending};
use crate::storage::Identity;
use crate::types::NodeId;

/// Updates the data directory after the server `node` has stopped writing to it. Returns the path of the quarantine directory, if its files were quarantined.
///
/// # Errors
/// When the directory cannot be written. The next start then finishes the change, or the server runs into the same shutdown reason again.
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
            // Write the guard file before recording the cluster. Once this member has entered the new cluster, etcd must not be able to start on the directory.
            guard(files, home)?;
            files.replace(&home.path(layout::FOUNDED), founded.encode())?;
        }
        Ending::Blank(cluster) => {
            // Draw a new node id, because quarantines and gossip assume that a node id never changes its cluster.
            let identity = Identity { node: NodeId(Prng::new(node.0).next_u64().max(1)), cluster };
            Successor::blank(identity)
                .stage(files, home, segment_bytes)
                .map_err(io::Error::other)?;
        }
    }
    Ok(None)
}

/// Writes the marker file that prevents a fenced member from starting. It contains `text` for the operator, or is empty if the disk is full.
pub(super) fn supersede(files: &mut impl Files, home: Home, text: String) -> io::Result<()> {
    let path = home.path(layout::SUPERSEDED);
    files.replace(&path, text).or_else(|_| files.set(&path))
}

/// Removes the fence, so that the member can start again. Returns false if it was not fenced.
///
/// # Errors
/// When the directory cannot be written.
pub fn resume(files: &mut impl Files, home: Home) -> io::Result<bool> {
    let path = home.path(layout::SUPERSEDED);
    let was_superseded = files.has(&path)?;
    files.clear(&path)?;
    Ok(was_superseded)
}

/// Records that the store has been within its quota, so that later starts enforce the quota whatever the size of the store.
///
/// # Errors
/// When the directory cannot be written.
pub fn enforce_quota(files: &mut impl Files, home: Home) -> io::Result<()> {
    files.set(&home.path(layout::QUOTA_ENFORCED))
}
