//! Records in the data directory why a replica has stopped, so that the next start continues from
//! there.
//!
//! A removed server *quarantines* its files: it moves them into a subfolder. A member whose cluster
//! was replaced by a forced recovery is *fenced*: a marker file keeps it from starting. A restored
//! server records the cluster that it has chosen, and a member that never received data starts over
//! under a new id.

use std::io;

use super::directory::files::{DataDirFiles, DurableFileOps};
use super::directory::layout::{self, MemberDir};
use super::directory::switch::{move_to_quarantine, remove_excess_files, unused_quarantine};
use super::stage::{StagedMember, write_etcd_guard};
use crate::prng::Prng;
use crate::replica::action::{AfterRemoval, ShutdownReason};
use crate::storage::ServerIdentity;
use crate::types::NodeId;

/// Updates the data directory after the server `node` has stopped writing to it. Returns the path
/// of the quarantine directory, if its files were quarantined.
///
/// # Errors
/// When the directory cannot be written. The next start then finishes the change, or the server
/// runs into the same shutdown reason again.
pub fn record_shutdown(
    files: &mut impl DataDirFiles,
    member_dir: MemberDir,
    node: NodeId,
    reason: &ShutdownReason,
    segment_bytes: u64,
) -> io::Result<Option<String>> {
    match reason.clone() {
        ShutdownReason::Removed(after) => {
            match after {
                AfterRemoval::Stop => {}
                AfterRemoval::StayOut => files.create_marker(layout::REMOVED_BY_API)?,
                AfterRemoval::Fail | AfterRemoval::Rejoin(_) => {
                    remove_excess_files(files, member_dir)?
                }
            }
            let quarantine = unused_quarantine(files, node)?;
            return move_to_quarantine(files, member_dir, quarantine).map(Some);
        }
        ShutdownReason::Fenced(text) => mark_fenced(files, member_dir, text)?,
        ShutdownReason::Bootstrapped(cluster_choice) => {
            // Write the file that keeps etcd from starting on this directory before recording the
            // cluster. Once this member has entered the new cluster, etcd must not run here again.
            write_etcd_guard(files, member_dir)?;
            files.replace_atomically(
                &member_dir.path(layout::CHOSEN_CLUSTER),
                cluster_choice.encode(),
            )?;
        }
        ShutdownReason::RestartEmpty(cluster) => {
            // This server never received data from its cluster, and now gives that cluster up. Give
            // it a new node id, because gossip and the folders of set-aside files assume that a
            // node id belongs to only one cluster.
            let identity =
                ServerIdentity { node: NodeId(Prng::new(node.0).next_u64().max(1)), cluster };
            StagedMember::blank(identity)
                .stage(files, member_dir, segment_bytes)
                .map_err(io::Error::other)?;
        }
    }
    Ok(None)
}

/// Writes the marker file that prevents a fenced member from starting. It contains `text` for the
/// operator, or is empty if the disk is full.
pub(super) fn mark_fenced(
    files: &mut impl DataDirFiles,
    member_dir: MemberDir,
    text: String,
) -> io::Result<()> {
    let path = member_dir.path(layout::FENCED);
    files.replace_atomically(&path, text).or_else(|_| files.create_marker(&path))
}

/// Removes the marker file that keeps a member of a replaced cluster from starting. Returns false
/// if there was none.
///
/// # Errors
/// When the directory cannot be written.
pub fn resume(files: &mut impl DataDirFiles, member_dir: MemberDir) -> io::Result<bool> {
    let path = member_dir.path(layout::FENCED);
    let was_fenced = files.exists(&path)?;
    files.remove_if_exists(&path)?;
    Ok(was_fenced)
}

/// Records that `quota-bytes` is now enforced, so that later starts keep enforcing it even if the
/// store is above it. A store that already exceeds a newly set quota is exempt until it has been
/// within that quota once.
///
/// # Errors
/// When the directory cannot be written.
pub fn enforce_quota(files: &mut impl DataDirFiles, member_dir: MemberDir) -> io::Result<()> {
    files.create_marker(&member_dir.path(layout::QUOTA_ENFORCED))
}
