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
//!
//! A *forced recovery* makes a new cluster from a single member, and *fences* the other members:
//! they must not start again. An etcd is *frozen* once `mokv migrate freeze` has stopped its
//! writes. To *quarantine* files is to move them into a subfolder. A *healing* server has
//! quarantined its data, and copies it again. *Staged* files are those of a new member that are not
//! in place yet. A *seed* is a configured address at which a server looks for its cluster.

use std::fmt;
use std::net::SocketAddr;

use super::address::PeerSettings;
use super::directory::files::EtcdFiles;
use super::directory::layout::{self, MemberDir};
use super::directory::state::{DataDirScan, DirState, StagingProgress};
use super::error::StartError;
use crate::replica::config::{InitialState, MemberSettings};
use crate::replica::config::{RejoinPlan, RestoreRecord};
use crate::replica::lifecycle::membership::join::join_filter::is_local;
use crate::replica::lifecycle::membership::recovery::RecoveryOrder;
use crate::replica::wait_reason::ClusterWaitReason;
use crate::types::{ClusterMember, NodeId, ServerDescription};

/// The inputs of a start, apart from the data directory: the settings, and the reason why this
/// process restarts its replica, if it does.
#[derive(Clone, Debug)]
pub struct StartOptions {
    /// The operator's settings.
    pub settings: MemberSettings,
    /// The path of the data directory, for messages.
    pub data_dir: String,
    /// The addresses and listeners for peers.
    pub peers: PeerSettings,
    /// This server's own socket address, by which it recognizes itself among its resolved seeds.
    pub addr: SocketAddr,
    /// This server has seeds other than itself, or is configured to expect other initial members.
    /// After a restore, it must then agree on the new cluster with those servers instead of
    /// creating it alone.
    pub has_others: bool,
    /// The configured seeds, without this server's own address.
    pub seeds: Vec<String>,
    /// Set if this process restarts its replica because it found corrupt data while running. Holds
    /// the description of the corruption. The start then asks to copy the data again from the
    /// cluster, or fails.
    pub corruption: Option<String>,
    /// Set if this process restarts its replica because the leader removed it after
    /// `dead-server-timeout-ms`. The new replica then rejoins the same cluster under a new id.
    pub rejoin: Option<RejoinPlan>,
    /// Set if this process restarts its replica because the operator has confirmed `mokv recover`.
    /// The start then forces a new single-member cluster from this member's data.
    pub recovery: Option<RecoveryOrder>,
    /// The size of a segment of the log.
    pub segment_bytes: u64,
}

impl StartOptions {
    /// Returns the folder in which a new or newly restored member keeps its files.
    #[must_use]
    pub fn preferred_member_dir(&self) -> MemberDir {
        if self.settings.has_data_in_member { MemberDir::EtcdSubdir } else { MemberDir::DataDir }
    }

    /// Returns this server's member record for a Raft configuration, with `peer_addr` as its peer
    /// address.
    pub(super) fn to_member(&self, peer_addr: &str) -> ClusterMember {
        let MemberSettings { node_name: name, advertise_rpc_addr: rpc_addr, .. } =
            self.settings.clone();
        ClusterMember { name, peer_addr: peer_addr.to_owned(), rpc_addr }
    }

    /// Returns the description of this server for state requests and responses.
    pub(super) fn describe(&self, id: NodeId, peer_addr: &str) -> ServerDescription {
        ServerDescription {
            cluster_name: self.settings.cluster_name.clone(),
            ..ServerDescription::new(id, self.to_member(peer_addr))
        }
    }

    /// Returns the record of the restore in `dir`, if the server should first listen for other
    /// servers with the same backup before it creates a cluster alone.
    ///
    /// That is the case if the backup names no members, `force-new-cluster` is off, and other
    /// machines can dial this server. They may have it as their seed even though it has none.
    pub(super) fn restore_without_peers<'a>(
        &self,
        dir: &'a DataDirScan,
    ) -> Option<&'a RestoreRecord> {
        let is_lone = dir.state == DirState::Restored { listed: 0, cluster_choice: None };
        let may_have_peers =
            is_lone && !self.settings.force_new_cluster && !is_local(&self.peers.addr);
        if may_have_peers { dir.restored.iter().flatten().next() } else { None }
    }

    /// Returns whether a server that was restored from a backup creates its cluster alone, without
    /// agreeing on it with other servers. `listed` is the number of voters that the backup's etcd
    /// database names, or 0 if it names none.
    pub(super) fn bootstraps_alone(&self, listed: usize) -> bool {
        listed <= 1 && !self.has_others
    }
}

/// One step of a start. `Open` and `Fail` end the start; after any other step, the directory is
/// read again to choose the next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartStep {
    /// Move the remaining files of a member directory into the quarantine directory at this path.
    FinishQuarantine(MemberDir, String),
    /// Delete the incomplete staged files.
    DropStaged(MemberDir),
    /// Replace the files in this member directory with the staged files.
    Switch(MemberDir),
    /// Stage the data that `etcdutl` has restored, or that a frozen etcd has left.
    Import,
    /// Ask whether the other members have migrated from etcd, and join them if so. Otherwise fail
    /// with this error.
    AskToJoinMigrated(StartError),
    /// Bring a directory that release 0.3.0 has left up to date. Only `legacy.rs` chooses this
    /// step.
    Convert(LegacyConversion),
    /// Check that the old cluster no longer works, and then stage this member's data as a new
    /// cluster.
    Force,
    /// Turn the restored server into a member of the cluster that it has bootstrapped or found.
    Adopt,
    /// Recover the data, or heal if it is corrupt, and run the replica.
    Open,
    /// Refuse to start, and end the process with this error. The member's data is left unchanged.
    Fail(StartError),
}

/// What a [`StartStep::Convert`] does to a directory of release 0.3.0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LegacyConversion {
    /// Record that the snapshot that `etcdutl` restored into this directory must not be imported,
    /// because the member's own data is newer.
    IgnoreRestore,
    /// Finish a forced recovery that mökv 0.3.0 began, by creating the new cluster from the backup
    /// file that it left behind.
    FinishForce,
}

/// Returns the next step of a start. The first rule that matches wins.
pub(super) fn next_step(dir: &DataDirScan, options: &StartOptions) -> StartStep {
    let path = &options.data_dir;
    let forces = options.settings.force_new_cluster && !dir.is_force_spent;
    if let StagingProgress::Unfinished(member_dir) = dir.staged
        && !matches!(dir.state, DirState::InterruptedQuarantine(..))
    {
        return StartStep::DropStaged(member_dir);
    }

    match &dir.state {
        DirState::InterruptedQuarantine(member_dir, quarantine) => {
            StartStep::FinishQuarantine(*member_dir, quarantine.clone())
        }
        DirState::InterruptedSwitch(member_dir) => StartStep::Switch(*member_dir),
        DirState::TwoMembers => StartStep::Fail(StartError::two_members(path)),
        _ if dir.is_misplaced => StartStep::Fail(StartError::misplaced(path)),

        DirState::RestoredByEtcdutl | DirState::FrozenEtcd => StartStep::Import,
        DirState::UsedByEtcd(etcd) if may_have_migrated_peers(dir, *etcd, options) => {
            StartStep::AskToJoinMigrated(StartError::used_by_etcd(path))
        }
        DirState::UsedByEtcd(_) if dir.has_data => {
            StartStep::Fail(StartError::used_by_both(path, dir.member_dir))
        }
        DirState::UsedByEtcd(_) => StartStep::Fail(StartError::used_by_etcd(path)),

        DirState::Removed => StartStep::Fail(StartError::removed_by_api(path)),
        DirState::Fenced(text) => StartStep::Fail(StartError::fenced(text)),

        DirState::CorruptRestore(cause) => {
            let mark = format!("{path}/{}", dir.member_dir.path(layout::RESTORED));
            StartStep::Fail(StartError::corrupt_restore(&mark, cause))
        }
        // This restored server has already agreed on a cluster with the other initial members,
        // which rely on its node id. So it enters that cluster, even if its settings have changed
        // since.
        DirState::Restored { cluster_choice: Some(_), .. } => StartStep::Adopt,
        DirState::Restored { listed, .. } if options.bootstraps_alone(*listed) => StartStep::Adopt,
        // This restored server must agree on the new cluster with the other servers, which the
        // replica does by Paxos. That holds even with `force-new-cluster`: if this server created a
        // cluster alone, the other restored servers would create a second one.
        DirState::Restored { .. } => StartStep::Open,

        DirState::Member(_) if options.recovery.is_some() => StartStep::Force,
        DirState::Healing if forces => {
            StartStep::Fail(StartError::still_healing(path, &dir.awaited_quarantines))
        }
        _ if forces && dir.has_data => StartStep::Force,
        DirState::Healing
        | DirState::Member(_)
        | DirState::Unidentified
        | DirState::FormerMember
        | DirState::Searching
        | DirState::Empty => StartStep::Open,
    }
}

/// Returns whether the etcd member in this directory may have peers that have migrated to mökv
/// without it.
fn may_have_migrated_peers(dir: &DataDirScan, etcd: EtcdFiles, options: &StartOptions) -> bool {
    // The server may have peers even if etcd's database lists no other member, because emptying the
    // directory loses that list. So also ask if the settings name other servers. A cluster's first
    // member has no such settings, so ask as well if its database has no keys and other machines
    // can dial it.
    let may_be_emptied =
        !dir.has_data && (options.has_others || !etcd.has_keys() && !is_local(&options.peers.addr));
    dir.etcd_member.as_ref().is_some_and(|member| !member.others.is_empty() || may_be_emptied)
}

impl StartStep {
    /// Returns whether this step only tidies the data directory or finishes earlier work, so that
    /// another step follows. Such a step does not read the server's stored peer address, so the
    /// address to advertise may still change.
    #[must_use]
    pub fn is_preliminary(&self) -> bool {
        use StartStep::{Adopt, Convert, DropStaged, FinishQuarantine, Switch};
        matches!(
            self,
            FinishQuarantine(..)
                | DropStaged(_)
                | Switch(_)
                | Convert(LegacyConversion::IgnoreRestore)
                | Adopt
        )
    }
}

impl DataDirScan {
    /// Returns why a server in this directory must not bootstrap an empty cluster, even if its
    /// settings allow that. The directory has held a member, was told to join an existing cluster,
    /// or has another program's data. Clients would take an empty cluster for the one with their
    /// keys.
    pub(super) fn bootstrap_ban(&self, options: &StartOptions) -> Option<ClusterWaitReason> {
        let has_cluster = self.identity.is_some_and(|identity| identity.cluster.is_some());
        let has_lost_flags = options.settings.initial_state == Some(InitialState::Omitted);
        if self.is_former_member && !has_cluster {
            Some(ClusterWaitReason::FormerMember)
        } else if self.joining.is_some() && has_lost_flags && !has_cluster {
            Some(ClusterWaitReason::StartedToJoin)
        } else {
            self.foreign.map(|data| data.bootstrap_ban(&options.data_dir))
        }
    }

    /// Describes, for an operator, what the server will do after [`StartStep::Open`].
    #[must_use]
    pub fn describe_open_step(&self, options: &StartOptions) -> &'static str {
        match self.state {
            DirState::Restored { .. }
                if options.settings.force_new_cluster && !self.is_force_spent =>
            {
                "founds a cluster with the servers that answer, or joins theirs"
            }
            DirState::Restored { .. } if self.frozen_import().is_some() => {
                "founds a cluster with a majority of frozen members, or joins theirs"
            }
            DirState::Restored { .. } => {
                "founds a cluster with a majority of the servers, or joins theirs"
            }
            DirState::Healing => "copies the data from the others, and then deletes the archive",
            DirState::Member(_) if options.settings.force_new_cluster => {
                "runs as that member; force-new-cluster is spent, and is ignored until the file `forced` is deleted"
            }
            DirState::Member(_) => "runs as that member",
            _ => match self.bootstrap_ban(options) {
                Some(ClusterWaitReason::FormerMember) => {
                    "joins the cluster of its seeds as a new member, and founds none"
                }
                Some(ClusterWaitReason::StartedToJoin) => {
                    "joins the cluster that an earlier start was told to join, and founds none without --initial-cluster-state=new"
                }
                Some(_) => "joins the cluster of its seeds, and founds none",
                None if options.settings.bootstrap && !options.seeds.is_empty() => {
                    "waits for its seeds: it joins their cluster, or founds one once every seed has answered that it has none"
                }
                None => "joins the cluster of its seeds, or founds one if its settings allow that",
            },
        }
    }
}

/// Describes the step for an operator.
impl fmt::Display for StartStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            StartStep::FinishQuarantine(..) => "finishes setting its files aside",
            StartStep::DropStaged(_) => "deletes the files of an unfinished restore or force",
            StartStep::Switch(_) => "finishes replacing its data",
            StartStep::Import => "takes the restored data over, and sets any other data aside",
            StartStep::AskToJoinMigrated(_) => {
                "is refused, unless the other members have moved and serve"
            }
            StartStep::Convert(LegacyConversion::IgnoreRestore) => {
                "keeps its data and ignores the older restore, as 0.3.0 does"
            }
            StartStep::Convert(LegacyConversion::FinishForce) => {
                "finishes the interrupted force of release 0.3.0"
            }
            StartStep::Force => {
                "forces a new cluster of this data, unless another member has a leader"
            }
            StartStep::Adopt => "makes the restored data that of its new cluster",
            StartStep::Open => "runs",
            StartStep::Fail(error) => return write!(f, "is refused: {}", error.cause),
        })
    }
}
