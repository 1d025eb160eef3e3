//! Defines the reasons why a server has no cluster yet. `advice.rs` has the texts that the operator
//! sees.
//!
//! *Seeds* are the configured addresses through which a server finds its cluster. To *bootstrap* is
//! to create a new cluster; the servers that do so together are its *initial members*, and agree on
//! it through Paxos. A server has *entered* a cluster once it has stored the cluster's id, which
//! comes before a leader admits it. "The named" server is the one whose name the variant holds.

/// The reason why a server has no cluster yet, or has not received its cluster's data. Each
/// variant's doc also states the remedy.
#[derive(Clone, Debug, PartialEq, Eq, strum::EnumIter)]
pub enum ClusterWaitReason {
    /// The seeds belong to several clusters. List only members of one.
    SeveralClusters,
    /// The server is contacted by a cluster to which none of its seeds belongs. Correct the
    /// addresses, or stop that cluster.
    ContactedByUnknownCluster,
    /// The cluster of the named seed does not expect this server. Add the server to that cluster,
    /// or remove that seed.
    Unlisted(String),
    /// The server has no seeds. Before it bootstraps, it waits to see whether a cluster that lists
    /// its address contacts it. No action is needed.
    Listening,
    /// The server has no seeds, and the named member's cluster has listed it as a member. Start the
    /// other members, or stop them all and restart this server.
    ListedByCluster(String),
    /// The server has no seeds, but is itself a seed of the named member. Give it a seed to join,
    /// or set `confirm-joins` to create a separate cluster.
    SeedOfCluster(String),
    /// The named seed has another `cluster-name`. Correct that setting, or the seeds.
    OtherClusterName(String),
    /// The server has entered the named member's cluster, which has no leader. Start the other
    /// members, or force a recovery.
    Leaderless(String),
    /// The server has entered the named member's cluster, which has the maximum number of members.
    /// Remove one.
    ClusterFull(String),
    /// The server has entered the named member's cluster, but no leader has contacted it. The
    /// leader's log has the reason.
    Unadmitted(String),
    /// The server has entered a cluster with access control, whose leader expects no server at this
    /// address. Add the address as a member.
    Unexpected(String),
    /// The server has entered a cluster, but no seed that has the cluster's data responds. Start
    /// the members, or restore a backup.
    DataUnreachable,
    /// The server is a non-voter, and none of its seeds has a cluster. Start the voters.
    NonVoter,
    /// The data directory has belonged to a cluster, so it must not bootstrap another. Start a
    /// member that is among the seeds, or empty the directory.
    FormerMember,
    /// The data directory contains an etcd data directory, as the text describes. Use the inner
    /// directory, or rename it.
    BesideEtcd(String),
    /// The data directory has the files of the Go program (`docs/go-program.md`), as the text
    /// describes. Move them away.
    BesideGoProgram(String),
    /// An earlier start was configured to join a cluster, but the current flags no longer are. Pass
    /// those flags again, or state that the cluster is new.
    StartedToJoin,
    /// The settings do not allow the server to bootstrap a cluster. Start a member that is among
    /// the seeds, or change the settings.
    NoBootstrap,
    /// Too few initial members respond. Start the others, with data directories that have not
    /// belonged to a cluster.
    TooFew {
        /// The number of initial members that respond, including this server.
        found: usize,
        /// The number of initial members that bootstrapping needs.
        needed: usize,
    },
    /// A seed does not resolve, does not respond, or must not bootstrap a cluster. Start it, or
    /// remove it from the seeds.
    SilentSeeds,
    /// The server has `bootstrap` set, but these seeds do not respond, and may have the data. Start
    /// them, or remove them from the seeds.
    AbsentSeeds(Vec<String>),
    /// Both this server and the named seed have `bootstrap` set, and the seed takes precedence. See
    /// the status of that server.
    OtherBootstrapper(String),
    /// Several initial members have this name. Give each a unique name.
    DuplicateName(String),
    /// The named servers may already have bootstrapped a cluster with this one. Start them, or
    /// empty the data directories of all initial members.
    AbsentInitialMembers(Vec<String>),
    /// This server is empty, and the named server has restored a backup. See the status of that
    /// server.
    BesideRestored(String),
    /// This server and the named server have restored different backups. Restore the same one on
    /// both, or stop one server.
    OtherBackup(String),
    /// This server and the named server were restored with different member lists. Give both the
    /// same list.
    OtherList(String),
    /// This server is restored, but the named server's cluster comes from an earlier restore of the
    /// same backup, which included this server's name. Restore or empty that cluster's members too,
    /// or empty this server's directory.
    RestoredAgain(String),
    /// This server is restored, and lacks a majority. Start the other members, empty or with the
    /// same backup.
    RestoredMinority {
        /// The number of members that respond, including this server.
        found: usize,
        /// The number of members that make a majority.
        needed: usize,
    },
    /// This server has the data of an etcd that was frozen for a migration, and too few members
    /// have the same data. Start the others, or freeze etcd again.
    FrozenMinority {
        /// The number of members that respond with the same data, including this server.
        found: usize,
        /// The number of members that the migration needs.
        needed: usize,
    },
    /// Enough servers respond, but no Paxos ballot on the new cluster has succeeded yet. Wait, or
    /// look for a hung disk.
    BallotPending,
}
