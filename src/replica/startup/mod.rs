//! Takes a server from any state of its data directory to a running replica, or refuses.
//!
//! ```text
//!        +────────────────────────── execute <──────────────────────────+
//!        v                                                              |
//!   Directory::read ──> next(state, intent) ──> finish, import, ask for a seat, force, adopt
//!                                         ├──> open ──> Launch ──> the replica runs ──> Ending
//!                                         |      └── damage ──> ask to heal ──> quarantine ──> Launch
//!                                         └──> Refusal, with its remedy
//! ```
//!
//! Each step changes the directory so that a crash after any [`FileOp`] leaves a state of the same table.
//! The ops run through [`Files`], so the simulator runs this code too.
//!
//! | file | what it does |
//! |---|---|
//! | `layout`, `state` | name the files, and read their state |
//! | `legacy` | judges what release 0.3.0 has left, before the table |
//! | `marks` | updates the marks before the replica runs |
//! | `foreign` | recognizes the data of other programs |
//! | `settings` | derives the intent and the configuration of the replica |
//! | `table`, `refusal` | choose the next step |
//! | `address`, `standing`, `decision` | choose the advertised address, judge whether the directory may be a copy, and combine both with the step |
//! | `sequence`, `launch` | execute the steps, and define their results |
//! | `restore`, `force`, `stage`, `rebuilt`, `switch` | write the files of a new member, and put them in place |
//! | `salvaged` | rebuilds a store from the intact parts of damaged files |
//! | `force_check`, `healing`, `listening` | hear other servers before a force, before damaged data is quarantined, and before a copy begins alone |
//! | `ending`, `rejoin` | record how a replica has ended, and let a fenced member join its successor |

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
