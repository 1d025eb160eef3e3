//! Chooses the next step of a start from the state of the directory and the operator's settings.

use std::fmt;
use std::net::SocketAddr;

use super::address::PeerSettings;
use super::files::EtcdFiles;
use super::layout::{self, Home};
use super::refusal::Refusal;
use super::state::{DirState, Staged};
use crate::replica::membership::newcomer::is_local;
use crate::types::Member;

/// The settings that a start depends on.
#[derive(Clone, Debug)]
pub struct Intent {
    /// The path of the data directory, for messages.
    pub dir: String,
    /// The home of a new or newly restored member.
    pub home: Home,
    /// The name of this server.
    pub name: String,
    /// Its address for clients.
    pub rpc_addr: String,
    /// Its settings for peers.
    pub peers: PeerSettings,
    /// The address at which it may find itself among its seeds.
    pub addr: SocketAddr,
    /// It has seeds other than itself, or expects other servers.
    pub has_others: bool,
    /// `force-new-cluster` is set.
    pub is_forced: bool,
    /// At a new address, it asks only its seeds.
    pub confirms_moves: bool,
    /// The time for which it asks to heal; 0: it does not.
    pub heal_timeout_ms: u64,
    /// The damage that it has found while it ran.
    pub damage: Option<String>,
    /// The size of a segment of the log.
    pub segment_bytes: u64,
}

impl Intent {
    /// Returns the entry of this server in a configuration, with this address for peers.
    pub(super) fn server(&self, peer_addr: &str) -> Member {
        let (name, rpc_addr) = (self.name.clone(), self.rpc_addr.clone());
        Member { name, peer_addr: peer_addr.to_owned(), rpc_addr }
    }

    /// Returns whether a copy that was restored for so many members needs no ballot.
    pub(super) fn founds_alone(&self, listed: usize) -> bool {
        listed <= 1 && !self.has_others
    }
}

/// One step of a start. All but the last two are followed by another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Move the remaining files of a home into this archive.
    FinishArchive(Home, String),
    /// Delete the unfinished files of the next server.
    DropStaged(Home),
    /// Replace the files of this home by those of the next server.
    Switch(Home),
    /// Stage what `etcdutl` has restored, or a frozen etcd has left.
    Import,
    /// Ask whether the other members have moved from etcd, and join them. Otherwise this refusal follows.
    AskForSeat(Refusal),
    /// Record that release 0.3.0 has ignored that restore.
    IgnoreRestore,
    /// Stage the backup with which release 0.3.0 has begun to force a cluster.
    FinishForce,
    /// Ask whether the cluster has a leader. If not, stage the data as that of a new one.
    Force,
    /// Stage a restored copy as a member of the cluster that it has founded or found.
    Adopt,
    /// Recover the data, or heal if it is damaged, and run.
    Open,
    /// End the process, and change nothing.
    Refuse(Refusal),
}

/// Returns the next step. The first rule that matches wins.
#[must_use]
pub fn next(state: &DirState, intent: &Intent) -> Step {
    if let Some((home, archive)) = state.unfinished.clone() {
        return Step::FinishArchive(home, archive);
    }
    match state.staged {
        Staged::Unfinished(home) => return Step::DropStaged(home),
        Staged::Complete(home) => return Step::Switch(home),
        Staged::Nothing => {}
    }
    let new_etcd = state.etcd.filter(|_| !state.is_imported);
    let forces = intent.is_forced && !state.is_forced;
    // The database of an emptied member may list no members, and the flags of a first member list none.
    let may_be_emptied = |etcd: EtcdFiles| {
        !state.has_data && (intent.has_others || !etcd.has_keys() && !is_local(&intent.peers.addr))
    };
    let refusal = match (new_etcd, &state.superseded, &state.restored) {
        _ if state.has_rival => Refusal::two_members(&intent.dir),
        _ if state.is_misplaced => Refusal::misplaced(&intent.dir),
        (Some(etcd), ..) if etcd.is_restored => match (state.is_upgraded, etcd.is_newer) {
            _ if !state.has_data || state.home == Home::Member => return Step::Import,
            (true, is_newer) if is_newer || !etcd.may_be_ignored => return Step::Import,
            (false, false) => return Step::IgnoreRestore,
            // A copy may have changed the times, or a downgrade may have ignored the restore.
            _ => Refusal::ambiguous_restore(&intent.dir),
        },
        (Some(etcd), ..) => match &state.etcd_member {
            Some(member) if member.is_frozen => return Step::Import,
            Some(member) if !member.others.is_empty() || may_be_emptied(etcd) => {
                return Step::AskForSeat(Refusal::used_by_etcd(&intent.dir));
            }
            _ if state.has_data => Refusal::used_by_both(&intent.dir, state.home),
            _ => Refusal::used_by_etcd(&intent.dir),
        },
        _ if state.is_expelled => Refusal::expelled(&intent.dir),
        (_, Some(text), _) => Refusal::superseded(text),
        _ if state.has_forced_backup => return Step::FinishForce,
        (.., Some(Err(cause))) => {
            let mark = format!("{}/{}", intent.dir, state.home.path(layout::RESTORED));
            Refusal::damaged_restore(&mark, cause)
        }
        // The other founders rely on this server's id.
        (.., Some(Ok(_))) if state.founded.is_some() => return Step::Adopt,
        (.., Some(Ok(copy))) if intent.founds_alone(copy.listed) => return Step::Adopt,
        // A forced copy takes part in the ballots too, or other copies would found a second cluster.
        (.., Some(Ok(_))) => return Step::Open,
        _ if forces && !state.awaited.is_empty() => {
            Refusal::still_healing(&intent.dir, &state.awaited)
        }
        _ if forces && state.has_data => return Step::Force,
        _ => return Step::Open,
    };
    Step::Refuse(refusal)
}

impl Step {
    /// Returns whether the step only finishes earlier work, and reads no stored address.
    #[must_use]
    pub fn is_preliminary(&self) -> bool {
        use Step::{Adopt, DropStaged, FinishArchive, IgnoreRestore, Switch};
        matches!(self, FinishArchive(..) | DropStaged(_) | Switch(_) | IgnoreRestore | Adopt)
    }
}

impl DirState {
    /// Says what a server does after [`Step::Open`], for an operator.
    #[must_use]
    pub fn outlook(&self, intent: &Intent) -> &'static str {
        match self.identity.and_then(|identity| identity.cluster) {
            _ if self.restored.is_some() && intent.is_forced && !self.is_forced => {
                "founds a cluster with the servers that answer, or joins theirs"
            }
            _ if self.frozen_copy().is_some() => {
                "founds a cluster with a majority of frozen members, or joins theirs"
            }
            _ if self.restored.is_some() => {
                "founds a cluster with a majority of the servers, or joins theirs"
            }
            _ if !self.awaited.is_empty() => {
                "copies the data from the others, and then deletes the archive"
            }
            Some(_) if intent.is_forced => {
                "runs as that member; force-new-cluster is spent, and is ignored until the file `forced` is deleted"
            }
            Some(_) => "runs as that member",
            None if self.is_former_member => {
                "joins the cluster of its seeds as a new member, and founds none"
            }
            None => "joins the cluster of its seeds, or founds one if its settings allow that",
        }
    }
}

/// Says what a start does, for an operator.
impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Step::FinishArchive(..) => "finishes setting its files aside",
            Step::DropStaged(_) => "deletes the files of an unfinished restore or force",
            Step::Switch(_) | Step::FinishForce => "finishes replacing its data",
            Step::Import => "takes the restored data over, and sets any other data aside",
            Step::AskForSeat(_) => "is refused, unless the other members have moved and serve",
            Step::IgnoreRestore => "keeps its data and ignores the older restore, as 0.3.0 does",
            Step::Force => "forces a new cluster of this data, unless another member has a leader",
            Step::Adopt => "makes the restored data that of its new cluster",
            Step::Open => "runs",
            Step::Refuse(refusal) => return write!(f, "is refused: {}", refusal.cause),
        })
    }
}
