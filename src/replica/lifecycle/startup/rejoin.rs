//! Prepares a stopped member to join the cluster that has replaced its own:
//! `mokv recover --rejoin`.
//!
//! A forced recovery on another member has created that cluster. To join it, this member
//! *quarantines* its files: it moves them into a subfolder, and starts empty. It does so only once
//! a member of the new cluster responds and has a leader. Otherwise the files may be the last copy
//! of the data, or hold a vote that the old cluster needs.

use std::io;

use bytes::Bytes;

use super::directory::files::{DataDirFiles, DurableFileOps, FolderDisk};
use super::directory::layout::{self, MemberDir};
use super::directory::state::{DataDirScan, DirState};
use super::directory::switch::{
    finish_quarantine, move_to_quarantine, remove_excess_files, unused_quarantine,
};
use super::error::StartError;
use crate::storage::{ServerIdentity, read_metadata};
use crate::types::{
    ClusterId, ClusterMember, DiscoveryReply, DiscoveryRequest, NodeId, ServerDescription,
};

/// A stopped member with data, which is to join the cluster that has replaced its own.
#[derive(Debug)]
pub struct RejoiningMember {
    member_dir: MemberDir,
    node: NodeId,
    cluster: ClusterId,
    /// The peer addresses (`host:port`) of the other members in this member's Raft configuration.
    pub peers: Vec<String>,
}

impl RejoiningMember {
    /// Reads the member from a data directory that the caller has locked. Returns `None` if an
    /// earlier run of the command has already begun to quarantine its files.
    ///
    /// # Errors
    /// When the directory has no member, or cannot be read.
    pub fn read(files: &impl DataDirFiles) -> Result<Option<RejoiningMember>, StartError> {
        let dir = DataDirScan::read(files, MemberDir::DataDir)?;
        match (&dir.state, dir.identity) {
            (
                DirState::Fenced(_) | DirState::Member(_) | DirState::Healing,
                Some(ServerIdentity { node, cluster: Some(cluster) }),
            ) => {
                let member_dir = dir.member_dir;
                let found = read_metadata(&FolderDisk(files, member_dir.relative_path()))
                    .map_err(|error| StartError::from_recovery_error(&error, member_dir))?;
                let others = found.configuration.members.into_iter().filter(|(id, _)| *id != node);
                let peers = others.map(|(_, member)| member.peer_addr).collect();
                Ok(Some(RejoiningMember { member_dir, node, cluster, peers }))
            }
            (DirState::InterruptedQuarantine(..) | DirState::FormerMember, _) => Ok(None),
            (DirState::Fenced(_), _) if !dir.has_data => Ok(None),
            _ => Err(StartError::failed(format!(
                "this is not the directory of a former member; its state is: {dir}. Give the member's --config-file \
                 or --data-dir"
            ))),
        }
    }

    /// Returns the state request to send to the member's peers and seeds. It names no cluster, so
    /// that an empty server that receives it does not wait for the old cluster.
    #[must_use]
    pub fn request(&self) -> Bytes {
        DiscoveryRequest::from(ServerDescription::new(self.node, ClusterMember::default()))
            .into_bytes()
    }

    /// Returns the sender of `reply`, if its cluster has replaced this member's cluster and has a
    /// leader.
    #[must_use]
    pub fn successor_in(&self, reply: &[u8]) -> Option<ServerDescription> {
        let server = DiscoveryReply::from_bytes(reply)?.from;
        let state = server.as_member()?;
        (state.has_leader && state.replaces.contains(&self.cluster)).then_some(server)
    }

    /// Moves the member's files into a quarantine directory, and returns its path. The next server
    /// in this data directory can only join a cluster, not bootstrap one.
    ///
    /// # Errors
    /// When the directory cannot be written. The command can be repeated.
    pub fn move_to_quarantine(self, files: &mut impl DataDirFiles) -> io::Result<String> {
        remove_excess_files(files, self.member_dir)?;
        let quarantine = unused_quarantine(files, self.node)?;
        let path = move_to_quarantine(files, self.member_dir, quarantine)?;
        RejoiningMember::finish(files)?;
        Ok(path)
    }

    /// Completes an interrupted move of the member's files, if there is one, and then removes the
    /// marker file that keeps the member from starting. In that order, a crash cannot leave the old
    /// member able to start.
    ///
    /// # Errors
    /// As for [`move_to_quarantine`](RejoiningMember::move_to_quarantine).
    pub fn finish(files: &mut impl DataDirFiles) -> io::Result<()> {
        let dir = DataDirScan::read(files, MemberDir::DataDir)?;
        if let DirState::InterruptedQuarantine(member_dir, path) = &dir.state {
            finish_quarantine(files, *member_dir, path)?;
        }
        files.remove_if_exists(&dir.member_dir.path(layout::FENCED))
    }
}
