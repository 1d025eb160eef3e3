//! Chooses the next step of a start from the state of the directory and the operator's settings.
//!
//! | state | the next start |
//! |---|---|
//! | interrupted | finishes the change that a crash has interrupted, and continues |
//! | two members, in `DATA_DIR` and in `DATA_DIR/member/mokv` | fails until one set of files is moved away |
//! | restored by etcdutl; used by etcd, frozen | quarantines any data of mökv, imports etcd's data, and continues as restored |
//! | used by etcd | joins the other members if they have migrated and have a leader, and otherwise fails |
//! | removed by `etcdctl member remove`; fenced by a forced recovery | fails, and keeps the data |
//! | restored | bootstraps a cluster with a majority of its members, or joins theirs |
//! | healing | continues to copy the data from its peers, and rejects `force-new-cluster` |
//! | member | recovers its log. Data without a readable identity is treated as corrupt |
//! | former member | joins as a new member, and never bootstraps a cluster |
//! | empty | joins the cluster of its seeds, or bootstraps one |

use std::fmt;
use std::net::SocketAddr;

use super::address::PeerSettings;
use super::files::EtcdFiles;
use super::layout::{self, Home};
use super::refusal::Refusal;
use super::state::{DirState, Directory, Staged};
use crate::replica::config::{InitialState, MemberSettings};
use crate::replica::config::{Rejoin, Restored};
use crate::replica::membership::newcomer::is_local;
use crate::replica::membership::recovery::RecoveryOrder;
use crate::replica::waiting::Waiting;
use crate::types::{Member, NodeId, ServerInfo};

/// The inputs of a start, apart from the data directory: the settings, and the reason why this process restarts its replica, if it does.
#[derive(Clone, Debug)]
pub struct Intent {
    /// The operator's settings.
    pub settings: MemberSettings,
    /// The path of the data directory, for messages.
    pub data_dir: String,
    /// The addresses and listeners for peers.
    pub peers: PeerSettings,
    /// This server's own socket address, by which it recognizes itself among its resolved seeds.
    pub addr: SocketAddr,
    /// This server has seeds other than itself, or is configured to expect other initial members.
    pub has_others: bool,
    /// The configured seeds, without this server's own address.
    pub seeds: Vec<String>,
    /// The corruption that the previous replica of this process found while it was running.
    pub damage: Option<String>,
    /// Set if the dead-member timeout has just removed the previous replica of this process, so that this one rejoins.
    pub rejoin: Option<Rejoin>,
    /// Set if `mokv recover` has just stopped the previous replica, so that this start forces a new cluster.
    pub recovery: Option<RecoveryOrder>,
    /// The size of a segment of the log.
    pub segment_bytes: u64,
}

impl Intent {
    /// Returns the folder in which a new or newly restored member keeps its files.
    #[must_use]
    pub fn home(&self) -> Home {
        if self.settings.has_data_in_member { Home::Member } else { Home::Top }
    }

    /// Returns this server's member record for a Raft configuration, with `peer_addr` as its peer address.
    pub(super) fn server(&self, peer_addr: &str) -> Member {
        let MemberSettings { node_name: name, advertise_rpc_addr: rpc_addr, .. } =
            self.settings.clone();
        Member { name, peer_addr: peer_addr.to_owned(), rpc_addr }
    }

    /// Returns the description of this server for state requests and responses.
    pub(super) fn describe(&self, id: NodeId, peer_addr: &str) -> ServerInfo {
        ServerInfo {
            cluster_name: self.settings.cluster_name.clone(),
            ..ServerInfo::new(id, self.server(peer_addr))
        }
    }

    /// Returns the restored data in `dir`, if the server should listen for peers before it bootstraps alone. That is the case if the restore lists no members, but other restored servers could have this server as their seed.
    pub(super) fn lone_copy<'a>(&self, dir: &'a Directory) -> Option<&'a Restored> {
        let is_lone = dir.state == DirState::Restored { listed: 0, founded: None };
        let may_have_peers =
            is_lone && !self.settings.force_new_cluster && !is_local(&self.peers.addr);
        if may_have_peers { dir.restored.iter().flatten().next() } else { None }
    }

    /// Returns whether a server that was restored for `listed` members bootstraps alone, without a Paxos round.
    pub(super) fn founds_alone(&self, listed: usize) -> bool {
        listed <= 1 && !self.has_others
    }
}

/// One step of a start. `Open` and `Refuse` end the start; after any other step, the directory is read again to choose the next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Move the remaining files of a member directory into the quarantine directory at this path.
    FinishQuarantine(Home, String),
    /// Delete the incomplete staged files.
    DropStaged(Home),
    /// Replace the files in this member directory with the staged files.
    Switch(Home),
    /// Stage the data that `etcdutl` has restored, or that a frozen etcd has left.
    Import,
    /// Ask whether the other members have migrated from etcd, and join them if so. Otherwise fail with this error.
    AskForSeat(Refusal),
    /// Bring a directory that release 0.3.0 has left up to date. Only `legacy.rs` chooses this step.
    Convert(Conversion),
    /// Check that the old cluster no longer works, and then stage this member's data as a new cluster.
    Force,
    /// Turn the restored server into a member of the cluster that it has bootstrapped or found.
    Adopt,
    /// Recover the data, or heal if it is corrupt, and run the replica.
    Open,
    /// End the process with this error, and change nothing.
    Refuse(Refusal),
}

/// What a [`Step::Convert`] does to a directory of release 0.3.0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conversion {
    /// Record that the restore by `etcdutl` is ignored, because the member's data is newer.
    IgnoreRestore,
    /// Finish an interrupted forced recovery by staging its backup file.
    FinishForce,
}

/// Returns the next step of a start. The first rule that matches wins.
pub(super) fn next(dir: &Directory, intent: &Intent) -> Step {
    let path = &intent.data_dir;
    let forces = intent.settings.force_new_cluster && !dir.is_forced;
    if let Staged::Unfinished(home) = dir.staged
        && !matches!(dir.state, DirState::InterruptedQuarantine(..))
    {
        return Step::DropStaged(home);
    }

    match &dir.state {
        DirState::InterruptedQuarantine(home, quarantine) => {
            Step::FinishQuarantine(*home, quarantine.clone())
        }
        DirState::InterruptedSwitch(home) => Step::Switch(*home),
        DirState::TwoMembers => Step::Refuse(Refusal::two_members(path)),
        _ if dir.is_misplaced => Step::Refuse(Refusal::misplaced(path)),

        DirState::RestoredByEtcdutl | DirState::FrozenEtcd => Step::Import,
        DirState::UsedByEtcd(etcd) if may_have_seat(dir, *etcd, intent) => {
            Step::AskForSeat(Refusal::used_by_etcd(path))
        }
        DirState::UsedByEtcd(_) if dir.has_data => {
            Step::Refuse(Refusal::used_by_both(path, dir.home))
        }
        DirState::UsedByEtcd(_) => Step::Refuse(Refusal::used_by_etcd(path)),

        DirState::Removed => Step::Refuse(Refusal::expelled(path)),
        DirState::Superseded(text) => Step::Refuse(Refusal::superseded(text)),

        DirState::DamagedRestore(cause) => {
            let mark = format!("{path}/{}", dir.home.path(layout::RESTORED));
            Step::Refuse(Refusal::damaged_restore(&mark, cause))
        }
        // The cluster is already chosen, and the other initial members rely on this server's id. So enter it, whatever the settings say now.
        DirState::Restored { founded: Some(_), .. } => Step::Adopt,
        DirState::Restored { listed, .. } if intent.founds_alone(*listed) => Step::Adopt,
        // Run the bootstrap Paxos even with `force-new-cluster`. Otherwise the other restored servers would bootstrap a second cluster.
        DirState::Restored { .. } => Step::Open,

        DirState::Member(_) if intent.recovery.is_some() => Step::Force,
        DirState::Healing if forces => Step::Refuse(Refusal::still_healing(path, &dir.awaited)),
        _ if forces && dir.has_data => Step::Force,
        DirState::Healing
        | DirState::Member(_)
        | DirState::Unidentified
        | DirState::FormerMember
        | DirState::Searching
        | DirState::Empty => Step::Open,
    }
}

/// Returns whether the etcd member in this directory may have peers that have migrated to mökv without it.
fn may_have_seat(dir: &Directory, etcd: EtcdFiles, intent: &Intent) -> bool {
    // An empty peer list proves nothing if the member may have been emptied: its database may then list no members, and neither do the flags of a cluster's first member.
    let may_be_emptied =
        !dir.has_data && (intent.has_others || !etcd.has_keys() && !is_local(&intent.peers.addr));
    dir.etcd_member.as_ref().is_some_and(|member| !member.others.is_empty() || may_be_emptied)
}

impl Step {
    /// Returns whether the step only finishes earlier work. Such a step reads no stored address, so the address chosen with it is not final.
    #[must_use]
    pub fn is_preliminary(&self) -> bool {
        use Step::{Adopt, Convert, DropStaged, FinishQuarantine, Switch};
        matches!(
            self,
            FinishQuarantine(..)
                | DropStaged(_)
                | Switch(_)
                | Convert(Conversion::IgnoreRestore)
                | Adopt
        )
    }
}

impl Directory {
    /// Returns the reason why a server in this directory must not bootstrap an empty cluster, even if its settings allow that.
    pub(super) fn bootstrap_ban(&self, intent: &Intent) -> Option<Waiting> {
        let has_cluster = self.identity.is_some_and(|identity| identity.cluster.is_some());
        let has_lost_flags = intent.settings.initial_state == Some(InitialState::Omitted);
        if self.is_former_member && !has_cluster {
            Some(Waiting::FormerMember)
        } else if self.joining.is_some() && has_lost_flags && !has_cluster {
            Some(Waiting::ToldToJoin)
        } else {
            self.foreign.map(|data| data.bootstrap_ban(&intent.data_dir))
        }
    }

    /// Describes, for an operator, what the server will do after [`Step::Open`].
    #[must_use]
    pub fn outlook(&self, intent: &Intent) -> &'static str {
        match self.state {
            DirState::Restored { .. } if intent.settings.force_new_cluster && !self.is_forced => {
                "founds a cluster with the servers that answer, or joins theirs"
            }
            DirState::Restored { .. } if self.frozen_copy().is_some() => {
                "founds a cluster with a majority of frozen members, or joins theirs"
            }
            DirState::Restored { .. } => {
                "founds a cluster with a majority of the servers, or joins theirs"
            }
            DirState::Healing => "copies the data from the others, and then deletes the archive",
            DirState::Member(_) if intent.settings.force_new_cluster => {
                "runs as that member; force-new-cluster is spent, and is ignored until the file `forced` is deleted"
            }
            DirState::Member(_) => "runs as that member",
            _ => match self.bootstrap_ban(intent) {
                Some(Waiting::FormerMember) => {
                    "joins the cluster of its seeds as a new member, and founds none"
                }
                Some(Waiting::ToldToJoin) => {
                    "joins the cluster that an earlier start was told to join, and founds none without --initial-cluster-state=new"
                }
                Some(_) => "joins the cluster of its seeds, and founds none",
                None if intent.settings.bootstrap && !intent.seeds.is_empty() => {
                    "waits for its seeds: it joins their cluster, or founds one once every seed has answered that it has none"
                }
                None => "joins the cluster of its seeds, or founds one if its settings allow that",
            },
        }
    }
}

/// Describes the step for an operator.
impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Step::FinishQuarantine(..) => "finishes setting its files aside",
            Step::DropStaged(_) => "deletes the files of an unfinished restore or force",
            Step::Switch(_) => "finishes replacing its data",
            Step::Import => "takes the restored data over, and sets any other data aside",
            Step::AskForSeat(_) => "is refused, unless the other members have moved and serve",
            Step::Convert(Conversion::IgnoreRestore) => {
                "keeps its data and ignores the older restore, as 0.3.0 does"
            }
            Step::Convert(Conversion::FinishForce) => {
                "finishes the interrupted force of release 0.3.0"
            }
            Step::Force => "forces a new cluster of this data, unless another member has a leader",
            Step::Adopt => "makes the restored data that of its new cluster",
            Step::Open => "runs",
            Step::Refuse(refusal) => return write!(f, "is refused: {}", refusal.cause),
        })
    }
}
