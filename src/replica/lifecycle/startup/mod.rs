//! Takes a server from any state of its data directory to a running replica, or fails with an error
//! that names the remedy.
//!
//! ```text
//!        +────────────────────────── execute <──────────────────────────+
//!        v                                                              |
//!   read the directory ──> next step ──> finish interrupted work, import, ask to join, force, adopt
//!                                  ├──> open ──> the replica runs ──> record why it stopped
//!                                  |      └── corruption ──> ask to heal ──> quarantine ──> the replica runs
//!                                  └──> error, with its remedy
//! ```
//!
//! Each step is crash-safe: a crash after any [`FileOp`] leaves a state that the next start
//! recognizes and continues from. All file access goes through [`DataDirFiles`], so the simulator
//! runs this code too.
//!
//! To *force* is to make a new cluster from one member; the members of the old cluster are then
//! *fenced*, and must not start. A restored server *adopts* the cluster that it has bootstrapped or
//! found. A server with corrupt data *heals*: it *quarantines* its files by moving them into a
//! subfolder, and copies the data from the other members. A *marker file* records one fact for
//! later starts.
//!
//! | file or folder | what it does |
//! |---|---|
//! | `directory/` | names the files of a data directory, reads its state, and replaces a member's files |
//! | `legacy.rs` | handles what release 0.3.0 has left, before the general rules apply |
//! | `markers.rs` | updates the marker files before the replica runs |
//! | `etcd_import.rs` | records which of etcd's files were imported |
//! | `settings.rs` | derives the start options and the configuration of the replica |
//! | `table.rs`, `error.rs` | choose the next step, or the error |
//! | `address.rs`, `copy_status.rs`, `decision.rs` | choose the advertised address, check whether the directory may be a copy, and combine both with the step |
//! | `sequence.rs`, `steps.rs`, `replica_start.rs` | order the steps, execute them, and define their results |
//! | `restore.rs`, `force.rs`, `stage.rs` | write the files of a restored or forced member into a staging folder |
//! | `rebuild.rs` | rebuilds the store of a stopped server from its snapshot and log |
//! | `salvage.rs` | rebuilds a store from the intact parts of corrupt files |
//! | `force_check.rs`, `healing.rs`, `restore_listener.rs` | consult other servers before a forced recovery, before corrupt data is quarantined, and before a restored server bootstraps alone |
//! | `shutdown.rs`, `rejoin.rs` | record why a replica has stopped, and let a fenced member join the cluster that replaced its own |

mod address;
mod copy_status;
mod decision;
mod directory;
mod error;
mod etcd_import;
mod force;
mod force_check;
mod healing;
mod legacy;
mod markers;
mod rebuild;
mod rejoin;
mod replica_start;
mod restore;
mod restore_listener;
mod salvage;
mod sequence;
mod settings;
mod shutdown;
mod stage;
mod steps;
mod table;

pub use crate::replica::action::{AfterRemoval, BootstrappedCluster, ShutdownReason};
pub use crate::replica::config::{HistoryPolicy, InitialState, MemberSettings};
pub use crate::replica::config::{RejoinPlan, RestoreRecord};
pub use address::{AdvertisedAddress, LocalIpLookup, PeerSettings, StoredMemberEntry};
pub use decision::{StartDecision, import_bytes, next_step};
pub use directory::files::{
    BoxedError, DataDirFiles, EtcdFiles, EtcdMember, FileOp, FolderDisk, RestoreInput,
    SnapshotPartStream,
};
pub use directory::foreign_data::ForeignData;
pub use directory::layout::{
    DATABASE, GUARD, GUARD_TEXT, MemberDir, OUTDATED_DATABASE, is_own_file,
};
pub use directory::state::{DataDirScan, awaited_quarantines, find_member_dir, quarantined};
pub use error::{StartError, StartRemedy};
pub use rebuild::{RebuildError, RebuiltStore};
pub use rejoin::RejoiningMember;
pub use replica_start::{ReplicaStart, StartEvent};
pub use restore::restore;
pub use salvage::SalvagedStore;
pub use sequence::StartSequence;
pub use settings::EffectiveSettings;
pub use shutdown::{enforce_quota, record_shutdown, resume};
pub use stage::{snapshot_bytes, write_etcd_guard};
pub use table::{StartOptions, StartStep};
