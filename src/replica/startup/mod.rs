//! Takes a server from any state of its data directory to a running replica, or fails with an error that names the remedy.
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
//! Each step is crash-safe: a crash after any [`FileOp`] leaves a state that the next start recognizes and continues from. All file access goes through [`Files`], so the simulator runs this code too.
//!
//! | file | what it does |
//! |---|---|
//! | `layout.rs`, `state.rs` | name the files, and read the state of a directory |
//! | `legacy.rs` | handles what release 0.3.0 has left, before the general rules apply |
//! | `marks.rs` | updates the marker files before the replica runs |
//! | `foreign.rs` | detects the data of other programs |
//! | `settings.rs` | derives the start options and the configuration of the replica |
//! | `table.rs`, `refusal.rs` | choose the next step, or the error |
//! | `address.rs`, `standing.rs`, `decision.rs` | choose the advertised address, check whether the directory may be a copy, and combine both with the step |
//! | `sequence.rs`, `launch.rs` | execute the steps, and define their results |
//! | `restore.rs`, `force.rs`, `stage.rs`, `rebuilt.rs`, `switch.rs` | write the files of a new member, and move them into place |
//! | `salvaged.rs` | rebuilds a store from the intact parts of corrupt files |
//! | `force_check.rs`, `healing.rs`, `listening.rs` | consult other servers before a forced recovery, before corrupt data is quarantined, and before a restored server bootstraps alone |
//! | `ending.rs`, `rejoin.rs` | record why a replica has stopped, and let a fenced member join the cluster that replaced its own |

mod address;
mod decision;
mod ending;
mod files;
mod force;
mod force_check;
mod foreign;
mod healing;
mod imported;
mod launch;
mod layout;
mod legacy;
mod listening;
mod marks;
mod rebuilt;
mod refusal;
mod rejoin;
mod restore;
mod salvaged;
mod sequence;
mod settings;
mod stage;
mod standing;
mod state;
mod switch;
mod table;

pub use super::action::{AfterRemoval, Ending, Founded};
pub use super::config::{HistoryPolicy, InitialState, MemberSettings};
pub use super::config::{Rejoin, Restored};
pub use address::{Advertised, Listing, Lookup, PeerSettings};
pub use decision::{Decision, import_bytes, next};
pub use ending::{end, enforce_quota, resume};
pub use files::{Backup, BoxedError, EtcdFiles, EtcdMember, FileOp, Files, Folder, Parts};
pub use foreign::Foreign;
pub use launch::{Launch, Note};
pub use layout::{DATABASE, GUARD, GUARD_TEXT, Home, OUTDATED_DATABASE, is_own};
pub use rebuilt::{RebuildError, Rebuilt};
pub use refusal::{Refusal, Remedy};
pub use rejoin::FormerMember;
pub use restore::restore;
pub use salvaged::Salvaged;
pub use sequence::Startup;
pub use settings::EffectiveSettings;
pub use stage::{guard, snapshot_bytes};
pub use state::{Directory, awaited_quarantines, find_home, quarantined};
pub use table::{Intent, Step};
