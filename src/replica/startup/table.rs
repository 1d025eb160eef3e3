//! Chooses the next step of a start from the state of the directory and the operator's settings.
//!
//! | state | the next start |
//! |---|---|
//! | interrupted | finishes what a crash has cut short, and continues |
//! | two members, in `DATA_DIR` and in `DATA_DIR/member/mokv` | is refused until one set of files is moved away |
//! | restored by etcdutl; used by etcd, frozen | sets any data of mökv aside, imports, and continues as restored |
//! | used by etcd | joins the other members if they have migrated and have a leader, and is otherwise refused |
//! | removed by `etcdctl member remove`; superseded by a forced cluster | is refused, and keeps the data |
//! | restored | founds a cluster with a majority of its members, or joins theirs |
//! | healing | goes on rebuilding from its peers, and refuses a force |
//! | member | recovers its log. It treats data without a readable identity as damaged |
//! | former member | joins as a new member, and founds no cluster |
//! | empty | joins the cluster of its seeds, or founds one |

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

/// The settings that a start depends on.
#[derive(Clone, Debug)]
pub struct Intent {
    /// The operator's settings.
    pub settings: MemberSettings,
    /// The path of the data directory, for messages.
    pub data_dir: String,
    /// Its settings for peers.
    pub peers: PeerSettings,
    /// The address at which it may find itself among its seeds.
    pub addr: SocketAddr,
    /// It has seeds other than itself, or expects other servers.
    pub has_others: bool,
    /// Its seeds other than itself.
    pub seeds: Vec<String>,
    /// The damage that it has found while it ran.
    pub damage: Option<String>,
    /// It has just been removed for its silence.
    pub rejoin: Option<Rejoin>,
    /// `mokv recover` has just stopped it for this order.
    pub recovery: Option<RecoveryOrder>,
    /// The size of a segment of the log.
    pub segment_bytes: u64,
}

impl Intent {
    /// Returns the home of a new or newly restored member.
    #[must_use]
    pub fn home(&self) -> Home {
        if self.settings.has_data_in_member { Home::Member } else { Home::Top }
    }

    /// Returns the entry of this server in a configuration, with this address for peers.
    pub(super) fn server(&self, peer_addr: &str) -> Member {
        let MemberSettings { node_name: name, advertise_rpc_addr: rpc_addr, .. } =
            self.settings.clone();
        Member { name, peer_addr: peer_addr.to_owned(), rpc_addr }
    }

    /// Describes this server for others.
    pub(super) fn describe(&self, id: NodeId, peer_addr: &str) -> ServerInfo {
        ServerInfo {
            cluster_name: self.settings.cluster_name.clone(),
            ..ServerInfo::new(id, self.server(peer_addr))
        }
    }

    /// Returns the copy in a directory if it would begin alone, although it may be the seed of other copies.
    pub(super) fn lone_copy<'a>(&self, dir: &'a Directory) -> Option<&'a Restored> {
        let is_lone = dir.state == DirState::Restored { listed: 0, founded: None };
        let may_have_peers =
            is_lone && !self.settings.force_new_cluster && !is_local(&self.peers.addr);
        if may_have_peers { dir.restored.iter().flatten().next() } else { None }
    }

    /// Returns whether a copy that was restored for so many members needs no ballot.
    pub(super) fn founds_alone(&self, listed: usize) -> bool {
        listed <= 1 && !self.has_others
    }
}

/// One step of a start. All but the last two are followed by another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Move the remaining files of a home into this quarantine.
    FinishQuarantine(Home, String),
    /// Delete the unfinished files of the next server.
    DropStaged(Home),
    /// Replace the files of this home by those of the next server.
    Switch(Home),
    /// Stage what `etcdutl` has restored, or a frozen etcd has left.
    Import,
    /// Ask whether the other members have moved from etcd, and join them. Otherwise this refusal follows.
    AskForSeat(Refusal),
    /// Give a directory of release 0.3.0 the marks of this one. Only `legacy` chooses this step.
    Convert(Conversion),
    /// Ask whether the cluster has a leader. If not, stage the data as that of a new one.
    Force,
    /// Stage a restored copy as a member of the cluster that it has founded or found.
    Adopt,
    /// Recover the data, or heal if it is damaged, and run.
    Open,
    /// End the process, and change nothing.
    Refuse(Refusal),
}

/// The change of a [`Step::Convert`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conversion {
    /// Record that the restore of `etcdutl` beside the data was ignored.
    IgnoreRestore,
    /// Stage the backup with which a force has begun.
    FinishForce,
}

/// Returns the next step. The first rule that matches wins.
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
        // The other founders rely on this server's id.
        DirState::Restored { founded: Some(_), .. } => Step::Adopt,
        DirState::Restored { listed, .. } if intent.founds_alone(*listed) => Step::Adopt,
        // A forced copy takes part in the ballots too, or other copies would found a second cluster.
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

/// Returns whether the etcd of this directory may have other members, which have migrated without it.
fn may_have_seat(dir: &Directory, etcd: EtcdFiles, intent: &Intent) -> bool {
    // The database of an emptied member may list no members, and the flags of a first member list none.
    let may_be_emptied =
        !dir.has_data && (intent.has_others || !etcd.has_keys() && !is_local(&intent.peers.addr));
    dir.etcd_member.as_ref().is_some_and(|member| !member.others.is_empty() || may_be_emptied)
}

impl Step {
    /// Returns whether the step only finishes earlier work, and reads no stored address.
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
    /// Returns the reason why a server in this directory founds no empty cluster, whatever its settings allow.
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

    /// Says what a server does after [`Step::Open`], for an operator.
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

/// Says what a start does, for an operator.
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
