//! Prepares a stopped member to join the cluster that has replaced its own: `mokv recover --rejoin`.
//!
//! The member's files are quarantined only once a member of that cluster responds and has a leader. Otherwise they may be the last copy of the data, or hold a vote that the old cluster needs.

use std::io;

use bytes::Bytes;

use super::files::{Durable, Files, Folder};
use super::layout::{self, Home};
use super::refusal::Refusal;
use super::state::{DirState, Directory};
use super::switch::{finish_quarantine, move_to_quarantine, remove_surplus, unused_quarantine};
use crate::storage::{Identity, remains};
use crate::types::{ClusterId, Member, NodeId, ServerInfo, StateReply, StateRequest};

/// A stopped member with data, which is to join the cluster that has replaced its own.
#[derive(Debug)]
pub struct FormerMember {
    home: Home,
    node: NodeId,
    cluster: ClusterId,
    /// The peer addresses (`host:port`) of the other members in this member's Raft configuration.
    pub peers: Vec<String>,
}

impl FormerMember {
    /// Reads the member from a data directory that the caller has locked. Returns `None` if an earlier run of the command has already begun to quarantine its files.
    ///
    /// # Errors
    /// When the directory has no member, or cannot be read.
    pub fn read(files: &impl Files) -> Result<Option<FormerMember>, Refusal> {
        let dir = Directory::read(files, Home::Top)?;
        match (&dir.state, dir.identity) {
            (
                DirState::Superseded(_) | DirState::Member(_) | DirState::Healing,
                Some(Identity { node, cluster: Some(cluster) }),
            ) => {
                let home = dir.home;
                let found = remains(&Folder(files, home.dir()))
                    .map_err(|error| Refusal::unrecovered(&error, home))?;
                let others = found.configuration.members.into_iter().filter(|(id, _)| *id != node);
                let peers = others.map(|(_, member)| member.peer_addr).collect();
                Ok(Some(FormerMember { home, node, cluster, peers }))
            }
            (DirState::InterruptedQuarantine(..) | DirState::FormerMember, _) => Ok(None),
            (DirState::Superseded(_), _) if !dir.has_data => Ok(None),
            _ => Err(Refusal::failed(format!(
                "this is not the directory of a former member; its state is: {dir}. Give the member's --config-file \
                 or --data-dir"
            ))),
        }
    }

    /// Returns the state request to send to the member's peers and seeds. It names no cluster, so that an empty server that receives it does not wait for the old cluster.
    #[must_use]
    pub fn request(&self) -> Bytes {
        StateRequest::from(ServerInfo::new(self.node, Member::default())).into_bytes()
    }

    /// Returns the sender of `reply`, if its cluster has replaced this member's cluster and has a leader.
    #[must_use]
    pub fn successor_in(&self, reply: &[u8]) -> Option<ServerInfo> {
        let server = StateReply::from_bytes(reply)?.from;
        let state = server.as_member()?;
        (state.has_leader && state.replaces.contains(&self.cluster)).then_some(server)
    }

    /// Moves the member's files into a quarantine directory, and returns its path. The next server in this data directory can only join a cluster, not bootstrap one.
    ///
    /// # Errors
    /// When the directory cannot be written. The command can be repeated.
    pub fn move_to_quarantine(self, files: &mut impl Files) -> io::Result<String> {
        remove_surplus(files, self.home)?;
        let quarantine = unused_quarantine(files, self.node)?;
        let path = move_to_quarantine(files, self.home, quarantine)?;
        FormerMember::finish(files)?;
        Ok(path)
    }

    /// Completes an interrupted quarantine, if there is one, and then removes the fence. In that order, a crash cannot leave the old member able to start.
    ///
    /// # Errors
    /// As for [`move_to_quarantine`](FormerMember::move_to_quarantine).
    pub fn finish(files: &mut impl Files) -> io::Result<()> {
        let dir = Directory::read(files, Home::Top)?;
        if let DirState::InterruptedQuarantine(home, path) = &dir.state {
            finish_quarantine(files, *home, path)?;
        }
        files.clear(&dir.home.path(layout::SUPERSEDED))
    }
}
