//! Names the reasons why a server has no cluster yet. `advice.rs` has their texts.

/// The reason why a server has no cluster, or none of its data. Each variant states its remedy.
#[derive(Clone, Debug, PartialEq, Eq, strum::EnumIter)]
pub enum Waiting {
    /// Its seeds belong to several clusters. Name only members of one.
    SeveralClusters,
    /// A cluster contacts it that none of its seeds belongs to. Correct the addresses, or stop that cluster.
    Uninvited,
    /// The cluster of the seed with this name does not expect it. Add it there, or remove that seed.
    Unlisted(String),
    /// It has no seeds, and listens for a cluster that lists it. Wait.
    Listening,
    /// It has no seeds, and the member with this name has listed it. Start the others, or stop all and restart it.
    Awaited(String),
    /// It has no seeds, and is a seed of the member with this name. Give it a seed, or set `confirm-joins`.
    AskedFor(String),
    /// The seed with this name has another `cluster-name`. Correct that, or the seeds.
    OtherName(String),
    /// It has entered the cluster of the member with this name, which has no leader. Start the others, or force one.
    Leaderless(String),
    /// It has entered the cluster of the member with this name, which has the most members. Remove one.
    ClusterFull(String),
    /// It has entered the cluster of the member with this name, and no leader has contacted it. See the leader's log.
    Unadmitted(String),
    /// It has entered a cluster with access control, whose leader expects no server at this address. Add it there.
    Unexpected(String),
    /// It has entered a cluster, and no seed answers with its data. Start the members, or restore a backup.
    DataAway,
    /// It is a non-voter, and none of its seeds has a cluster. Start the voters.
    NonVoter,
    /// Its data directory has belonged to a cluster. Start a member that is its seed, or empty the directory.
    FormerMember,
    /// Its data directory contains that of an etcd, as this text says. Use the inner directory, or rename it.
    BesideEtcd(String),
    /// Its data directory has the files of the Go program, as this text says. Move them away.
    BesideGoProgram(String),
    /// It was started to join a cluster, and its flags have lost that since. Give them again, or state that it is new.
    ToldToJoin,
    /// Its settings let it found no cluster. Start a member that is its seed, or change the settings.
    NoBootstrap,
    /// Too few founders answer it. Start the others, with directories that have not belonged to a cluster.
    TooFew {
        /// The founders that answer, including this server.
        found: usize,
        /// The least number of founders.
        needed: usize,
    },
    /// A seed does not resolve, does not answer, or may not found a cluster. Start it, or remove it from the seeds.
    SilentSeeds,
    /// It has `bootstrap`, and these seeds do not answer. Start them, or remove them from the seeds.
    AbsentSeeds(Vec<String>),
    /// It has `bootstrap`, and so has the seed with this name, which goes first. See the reason of that server.
    OtherFounder(String),
    /// Several founders have this name. Give each its own.
    Namesakes(String),
    /// The servers with these names may have founded a cluster with it. Start them, or empty the directories of
    /// all founders.
    AbsentFounders(Vec<String>),
    /// It is empty, and the server with this name is restored. See the reason of that server.
    BesideRestored(String),
    /// It is restored, and the server with this name has another backup. Restore the same one on both, or stop one.
    OtherBackup(String),
    /// It is restored, and the server with this name was restored for other members. Give both the same list.
    OtherList(String),
    /// It is restored, and the cluster of the server with this name has begun with the same backup and with this
    /// server's name. Restore or empty its members too, or empty this server's directory.
    RestoredAgain(String),
    /// It is restored, and lacks a majority. Start the other members, empty or with the same backup.
    RestoredMinority {
        /// The members that answer, including this server.
        found: usize,
        /// The least number of members.
        needed: usize,
    },
    /// It has the data of a frozen etcd, and too few members have the same. Start the others, or freeze etcd again.
    FrozenMinority {
        /// The members that answer with that data, including this server.
        found: usize,
        /// The least number of members.
        needed: usize,
    },
    /// Enough servers answer, and no ballot has succeeded yet. Wait, or look for a disk that hangs.
    Ballot,
}
