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
    /// The server has no join addresses configured, but the named member has contacted it as a
    /// member of an existing cluster, so it creates no new one. Start that cluster's other members
    /// to rejoin it, or stop them all and restart this server to create a new cluster.
    ListedByCluster(String),
    /// The server has no join addresses configured, but the named member of an existing cluster has
    /// this server among its own. Give the server a join address to enter that cluster, or set
    /// `confirm-joins` to create a separate one.
    SeedOfCluster(String),
    /// The named server, which this one is configured to join through, has another `cluster-name`.
    /// Correct that setting, or remove that server from the join addresses.
    OtherClusterName(String),
    /// The server has entered the named member's cluster, which has no leader. Start the other
    /// members, or force a recovery.
    Leaderless(String),
    /// The server has entered the named member's cluster, which has the maximum number of members.
    /// Remove one.
    ClusterFull(String),
    /// The server has chosen the named member's cluster and stored its id, but no leader has
    /// admitted it yet. The leader's diagnostic log has the reason.
    Unadmitted(String),
    /// The server's cluster has access control on, so its leader admits only servers that it
    /// expects, and this address is not among them. Add it with `mokv member add`.
    Unexpected(String),
    /// The server has entered a cluster, but no seed that has the cluster's data responds. Start
    /// the members, or restore a backup.
    DataUnreachable,
    /// The server is a non-voter, and none of its seeds has a cluster. Start the voters.
    NonVoter,
    /// The data directory has belonged to a cluster, so it must not bootstrap another. Start a
    /// member that is among the seeds, or empty the directory.
    FormerMember,
    /// The data directory contains a subdirectory with etcd's data, which the text describes, so
    /// the server creates no empty cluster. Use that subdirectory as the data directory to keep the
    /// keys, or rename it to start empty.
    BesideEtcd(String),
    /// The data directory has the files of the Go program (`docs/go-program.md`), as the text
    /// describes. Move them away.
    BesideGoProgram(String),
    /// An earlier start was told to join an existing cluster, but the current flags name no
    /// cluster. A deployment tool may have dropped them, so the server creates no new cluster. Pass
    /// those flags again, or state explicitly that the cluster is new.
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
    /// This server and the named server were both restored from a backup, but with different lists
    /// of members for the new cluster. Restore and start both with the same list.
    OtherList(String),
    /// This server was restored from a backup, but the named server runs in a cluster that an
    /// earlier restore of the same backup created, with this server's name as a member. To replace
    /// that cluster, restore or empty its members too. To join it, empty this server's data
    /// directory.
    RestoredAgain(String),
    /// This server was restored from a backup, and fewer than a majority of the new cluster's
    /// members are present. Start the others, with an empty data directory or with the same backup.
    RestoredMinority {
        /// The number of members that respond, including this server.
        found: usize,
        /// The number of members that make a majority.
        needed: usize,
    },
    /// This server is migrating from etcd, and too few members have the same data from
    /// `mokv migrate freeze`. Start the others. If too few etcd members were frozen with the same
    /// data, start etcd and run that command again.
    FrozenMinority {
        /// The number of members that respond with the same data, including this server.
        found: usize,
        /// The number of members with the same etcd data that must be present to create the
        /// cluster.
        needed: usize,
    },
    /// Enough servers respond, but no Paxos ballot on the new cluster has succeeded yet. Wait, or
    /// look for a hung disk.
    BallotPending,
}
