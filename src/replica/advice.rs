//! The troubleshooting advice that the log, `/readyz` and `mokv status` show. The texts name the
//! flags that the server was started with: mökv's own, or etcd's.
//!
//! The advice covers a server that has no cluster yet ([`ClusterWaitReason`]), and a member in a
//! special situation ([`AdviceNote`]). *Seeds* are the configured addresses through which a server
//! finds its cluster. To *bootstrap* is to create a new cluster. A new address is *unconfirmed*
//! while the server cannot tell whether it was moved, or runs on a copy of another member's data
//! directory.

use super::failure::SPENT_FORCE_REMEDY;
use super::wait_reason::ClusterWaitReason;

/// The flag names and instructions to insert into advice. They differ between `mokv serve` and
/// `mokv etcd`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlagNames {
    /// The flag that lists the seeds.
    pub seeds: &'static str,
    /// The flag that sets the number of initial members.
    pub initial_members: &'static str,
    /// The flag that sets the server's name.
    pub name: &'static str,
    /// The flag that sets the server's peer address.
    pub address: &'static str,
    /// The flag or variable that turns `confirm-joins` on.
    pub confirm_joins: &'static str,
    /// The steps to join a cluster.
    pub to_join: &'static str,
    /// The sentence fragment that tells the operator which flags create a new cluster.
    pub to_create: &'static str,
    /// The flags that turn TLS on.
    pub tls: &'static str,
    /// The flags that make the server require a certificate from its peers.
    pub peer_ca: &'static str,
    /// The step that makes peers with certificates reject plaintext connections.
    pub to_require_tls: &'static str,
}

impl Default for FlagNames {
    fn default() -> Self {
        FlagNames {
            seeds: "--start-join-addrs",
            initial_members: "--bootstrap-expect",
            name: "--node-name",
            address: "--bind-addr",
            confirm_joins: "--confirm-joins",
            to_join: "name a member with --start-join-addrs",
            to_create: "start one server with --bootstrap, or all with --bootstrap-expect",
            tls: "--tls-cert-file and --tls-allow-plaintext",
            peer_ca: "--tls-cert-file",
            to_require_tls: "remove --tls-allow-plaintext",
        }
    }
}

/// A special situation of one server, for which the operator gets specific advice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::VariantArray)]
pub enum AdviceNote {
    /// `force-new-cluster` is still set but is ignored, because it has already been applied or
    /// rejected.
    ForceAlreadyUsed,
    /// The server has a new, unconfirmed address, so its data directory may be a copy of a running
    /// member's.
    UnconfirmedAddress,
    /// The server started at another address than its log records, and another member has told it
    /// that it was removed from the cluster. The operator must add it as a new member, not force a
    /// new cluster.
    Removed,
    /// The server was restarted at a new address, and has not reached all members since. Its member
    /// list omits the client addresses of the unreached members: if it runs on a copied data
    /// directory, those would lead clients to the original cluster.
    IncompleteAddressList,
    /// The server advertises an address that its machine does not have, so its settings may predate
    /// a move.
    ForeignAddress,
    /// The server has `bootstrap` and no seeds, although its cluster has other members. After the
    /// loss of its disk, it would bootstrap an empty cluster.
    LeftoverBootstrap,
    /// The server has the setting `non-voter`, but keeps its vote because too few voters would
    /// remain.
    KeepsVote,
    /// The server does not have the setting `non-voter`, but the member list has it as a learner
    /// that needs an explicit promotion.
    AwaitsPromotion,
}

impl AdviceNote {
    /// Returns a text that describes the situation and its remedy.
    #[must_use]
    pub fn advice(self, FlagNames { seeds, address, .. }: &FlagNames) -> String {
        match self {
            AdviceNote::ForceAlreadyUsed => SPENT_FORCE_REMEDY.to_owned(),
            AdviceNote::UnconfirmedAddress => format!(
                "it has a new address, and contacts only its seeds until a member dials it; if it has moved, list \
                 all members with their present addresses as its seeds ({seeds}), or run `etcdctl member update` if \
                 the others have a majority"
            ),
            AdviceNote::Removed => String::from(
                "it has a new address, and its cluster has removed it; do not force a new cluster, but move its data \
                 directory away, and add it as a new member",
            ),
            AdviceNote::IncompleteAddressList => format!(
                "it has a new address, and has not reached all members since, so it lists some without an address. \
                 Start them with the new addresses as their seeds ({seeds}), or remove them"
            ),
            AdviceNote::ForeignAddress => format!(
                "it advertises an address that its machine does not have; if it has moved, give its new address \
                 ({address}). Then, or if it is behind NAT, list all members with their present addresses as its seeds \
                 ({seeds})"
            ),
            AdviceNote::KeepsVote => String::from(
                "non-voter is set, but it keeps its vote, because fewer than min-voters voters would remain; add \
                 voters, or lower min-voters on all members",
            ),
            AdviceNote::AwaitsPromotion => String::from(
                "non-voter is not set, but it gets no vote by itself, because it was added as a learner or a \
                 non-voter; run `etcdctl member promote`",
            ),
            AdviceNote::LeftoverBootstrap => format!(
                "bootstrap is still set without seeds, and the cluster has other members. If this server loses its disk \
                 while they are out of reach, it serves an empty cluster. List them in {seeds}"
            ),
        }
    }
}

const LISTENING: &str =
    "this server listens for a cluster that lists its address, before it creates one";

impl ClusterWaitReason {
    /// Returns a text that describes why the server waits, and the remedy.
    #[must_use]
    pub fn advice(&self, flags: &FlagNames) -> String {
        let FlagNames { seeds, confirm_joins, to_join, to_create, .. } = flags;
        match self {
            ClusterWaitReason::SeveralClusters => format!(
                "the servers in {seeds} belong to more than one cluster; name only members of one"
            ),
            ClusterWaitReason::ContactedByUnknownCluster => format!(
                "members of a cluster contact this server, but none of {seeds} belongs to it. If it is this \
                 server's cluster, add those members, also if they are non-voters. Otherwise one address now \
                 belongs to another server: correct it, here or on those members, or stop them"
            ),
            ClusterWaitReason::Unlisted(other) => format!(
                "the cluster of {other:?} has no member at this server's address. To join it, run `etcdctl member add`, \
                 after `member remove` for a member of this name. Otherwise remove that server from {seeds}"
            ),
            ClusterWaitReason::OtherClusterName(other) => format!(
                "{other:?} has another cluster-name; correct that setting, or remove that server from {seeds}"
            ),
            ClusterWaitReason::Listening => LISTENING.to_owned(),
            ClusterWaitReason::ListedByCluster(other) => format!(
                "the cluster of {other:?} has listed this server, so it creates no other. It joins once that cluster has \
                 a leader and lists it; if it was removed, {to_join}. To create a new cluster here, stop all old members, \
                 and restart this server"
            ),
            ClusterWaitReason::SeedOfCluster(other) => format!(
                "the cluster of {other:?} has this address as a seed, so this server creates no other. To join it, \
                 {to_join}. To create a separate cluster, restart this server with {confirm_joins}"
            ),
            ClusterWaitReason::FormerMember
            | ClusterWaitReason::BesideEtcd(_)
            | ClusterWaitReason::BesideGoProgram(_)
            | ClusterWaitReason::StartedToJoin => self.data_dir_advice(flags),
            ClusterWaitReason::NonVoter => format!(
                "a non-voter creates no cluster; start the voters, and {to_join}. Restore a backup on a voter, or \
                 start the restored non-voter with --force-new-cluster"
            ),
            ClusterWaitReason::NoBootstrap => {
                format!("{to_join}; or make a new cluster: {to_create}")
            }
            ClusterWaitReason::Leaderless(_)
            | ClusterWaitReason::ClusterFull(_)
            | ClusterWaitReason::Unadmitted(_)
            | ClusterWaitReason::DataUnreachable
            | ClusterWaitReason::Unexpected(_) => self.admission_advice(flags),
            ClusterWaitReason::TooFew { .. }
            | ClusterWaitReason::SilentSeeds
            | ClusterWaitReason::AbsentSeeds(_)
            | ClusterWaitReason::OtherBootstrapper(_)
            | ClusterWaitReason::DuplicateName(_)
            | ClusterWaitReason::AbsentInitialMembers(_)
            | ClusterWaitReason::BesideRestored(_)
            | ClusterWaitReason::OtherBackup(_)
            | ClusterWaitReason::OtherList(_)
            | ClusterWaitReason::RestoredAgain(_)
            | ClusterWaitReason::BallotPending
            | ClusterWaitReason::RestoredMinority { .. }
            | ClusterWaitReason::FrozenMinority { .. } => self.bootstrap_advice(flags),
        }
    }

    /// Returns the advice for a server whose data directory forbids bootstrapping an empty cluster.
    fn data_dir_advice(&self, FlagNames { to_join, to_create, .. }: &FlagNames) -> String {
        match self {
            ClusterWaitReason::FormerMember => format!(
                "the data directory has belonged to a cluster, so this server creates no other. To join again, \
                 {to_join}. To start afresh, give it an empty --data-dir"
            ),
            ClusterWaitReason::BesideEtcd(finding) => format!(
                "{finding}, so this server creates no empty cluster. To keep those keys, run it as their owner, with \
                 that directory as --data-dir, or dataSubdirectory=data in the chart (docs/bitnami.md). To start \
                 afresh, rename that directory, and restart"
            ),
            ClusterWaitReason::BesideGoProgram(finding) => format!(
                "{finding}, so this server creates no empty cluster. To keep those keys, copy them to a cluster with \
                 another --data-dir (docs/go-program.md). To start afresh, move that directory away, and restart"
            ),
            ClusterWaitReason::StartedToJoin => format!(
                "an earlier start told this server to join a cluster, so it creates no other. If it does not get in, \
                 check that it reaches the members' peer ports, and {to_join}. To make a new cluster instead, {to_create}"
            ),
            _ => unreachable!("{self:?} does not concern the data directory"),
        }
    }

    /// Returns the advice for a server that has discovered a cluster and waits to be admitted.
    fn admission_advice(&self, flags: &FlagNames) -> String {
        let seeds = flags.seeds;
        match self {
            ClusterWaitReason::Leaderless(other) => format!(
                "the cluster of {other:?} has no leader that could admit this server; start its other members. If most \
                 of them are lost, run `mokv recover` on the survivor, or restart it with --force-new-cluster (docs/lost-majority.md)"
            ),
            ClusterWaitReason::ClusterFull(other) => format!(
                "the cluster of {other:?} is at its limit of members; remove one with `mokv remove`"
            ),
            ClusterWaitReason::Unadmitted(other) => format!(
                "the leader of {other:?} has yet to admit this server; if this lasts, the leader's log has the reason"
            ),
            ClusterWaitReason::DataUnreachable => format!(
                "this server has found a cluster, but none of {seeds} answers with its data now; start those servers. \
                 If all data is lost, restore a backup"
            ),
            ClusterWaitReason::Unexpected(addr) => format!(
                "the cluster has access control, and its leader expects no server at this address. To admit this \
                 server, run `mokv member add {addr}` against the cluster, with the role root"
            ),
            _ => unreachable!("{self:?} is no reason of a server that has found a cluster"),
        }
    }

    /// Returns the advice for a server that waits to bootstrap a cluster.
    fn bootstrap_advice(
        &self,
        FlagNames { seeds, initial_members, name, .. }: &FlagNames,
    ) -> String {
        match self {
            ClusterWaitReason::TooFew { found, needed } => format!(
                "{initial_members} needs {needed} servers, and {found} have met; start the others, and check {seeds}. A \
                 server that has left a cluster does not count"
            ),
            ClusterWaitReason::SilentSeeds => format!(
                "each of {seeds} must resolve and answer, and none may have left a cluster; start the missing \
                 servers with this release, or remove them from that list"
            ),
            ClusterWaitReason::AbsentSeeds(silent) if silent.is_empty() => {
                format!("this server looks up {seeds}, before it creates a cluster")
            }
            ClusterWaitReason::AbsentSeeds(silent) => format!(
                "no answer from {}; a silent seed may have the data, so this server creates no cluster yet. Start \
                 those servers, or remove them from {seeds}",
                silent.join(", ")
            ),
            ClusterWaitReason::OtherBootstrapper(other) => format!(
                "{other:?} has bootstrap too, and creates the cluster; if this lasts, see the status of that server, or \
                 remove bootstrap from this one"
            ),
            ClusterWaitReason::DuplicateName(twin) => format!("several servers are named {twin:?}; give each its own {name}"),
            ClusterWaitReason::AbsentInitialMembers(names) => format!(
                "a cluster may have been founded with {names:?}; start them, or if they are lost, begin again with a \
                 new --data-dir on all servers"
            ),
            ClusterWaitReason::BesideRestored(other) => format!(
                "{other:?} has restored a backup, so this server creates no empty cluster; see the status of that \
                 server. If the restore was given up, stop that server and give this one an empty --data-dir"
            ),
            ClusterWaitReason::OtherBackup(other) => {
                format!("{other:?} has the data of another backup; restore the same one on all, or stop that server")
            }
            ClusterWaitReason::OtherList(other) => format!(
                "{other:?} was restored for other members; restore and start all with the same list of \
                 members, or stop that server"
            ),
            ClusterWaitReason::RestoredAgain(other) => format!(
                "{other:?} is in the cluster of an earlier restore of this backup. To replace that cluster, stop its \
                 members, and restore or empty them; to join it, give this server an empty --data-dir"
            ),
            ClusterWaitReason::RestoredMinority { found, needed } => format!(
                "the restored data takes no write while it is waiting for a majority: {needed} members, of which \
                 {found} have met. Start the others, with the same backup or an empty --data-dir, list them in {seeds}, and stop \
                 the members of the old cluster. An empty server that is set only to join counts once all its seeds \
                 answer. With access control, an empty server must be in the list of members. To begin with fewer, \
                 start this server with --force-new-cluster"
            ),
            ClusterWaitReason::FrozenMinority { found, needed } => format!(
                "the move from etcd needs {needed} members that were frozen with the same data, and {found} have \
                 met; start mokv on the others. If too few were, start etcd on all, and run `mokv migrate freeze` again"
            ),
            ClusterWaitReason::BallotPending => {
                "enough servers have met, but have not agreed yet; if this lasts, check their disks and links".to_owned()
            }
            _ => unreachable!("{self:?} is no reason of a founder"),
        }
    }
}
