//! Prepares a stopped member to join the cluster that has replaced its own: `mokv recover --rejoin`.
//!
//! Its files are quarantined only once a member of that cluster answers and has a leader. Without one, they may be the
//! last copy of the data, or a vote that the old cluster needs.

use std::io;

use bytes::Bytes;

use super::files::{Durable, Files, Folder};
use super::layout::{self, Home};
use super::refusal::Refusal;
use super::state::{DirState, Directory};
use super::switch::{finish_quarantine, move_to_quarantine, remove_surplus, unused_quarantine};
use crate::storage::{Identity, remains};
use crate::types::{ClusterId, Member, NodeId, ServerInfo, StateReply, StateRequest};

/// A stopped member with data.
#[derive(Debug)]
pub struct FormerMember {
    home: Home,
    node: NodeId,
    cluster: ClusterId,
    /// `host:port` of the other members in its log.
    pub peers: Vec<String>,
}

impl FormerMember {
    /// Reads a locked directory. Returns `None` if an earlier run has begun to quarantine its files.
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

    /// Returns the push-pull for its peers and seeds. It names no cluster, so that no empty server waits for the old one.
    #[must_use]
    pub fn request(&self) -> Bytes {
        StateRequest::from(ServerInfo::new(self.node, Member::default())).into_bytes()
    }

    /// Returns the sender of a reply, if its cluster has replaced this member's and has a leader.
    #[must_use]
    pub fn successor_in(&self, reply: &[u8]) -> Option<ServerInfo> {
        let server = StateReply::from_bytes(reply)?.from;
        let state = server.as_member()?;
        (state.has_leader && state.replaces.contains(&self.cluster)).then_some(server)
    }

    /// Moves the files into a quarantine, and returns its path. The next server of this directory founds no cluster.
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

    /// Takes the last steps, also those of an interrupted run. The fence goes only after the old files.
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
