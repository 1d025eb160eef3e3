//! The life cycle of a member, from an empty data directory to its removal from the cluster.
//!
//! ```text
//!   startup                              membership
//!   (no replica exists yet)              (a part of the running replica)
//!
//!   read the data directory       +──> searching ──> learner <──> voter
//!   restore, import, force, heal ─+                     |           |
//!   open the log and the store    +─────────────────────+───────────+
//!            ^                                                |
//!            +──────── record the outcome <──── stopped, removed or fenced
//! ```
//!
//! [`startup`] takes a data directory in any state to the initial state of a replica, or fails with
//! an error that names the remedy. All work that replaces a member's files happens there: a
//! restore, an import from etcd, a *forced recovery*, which makes a new cluster from a single
//! member, and *healing*, which sets corrupt data aside and copies it again from the other members.
//!
//! `membership` runs inside the replica. A server without a cluster joins or bootstraps one
//! (`membership/join/`). The leader adds, promotes and removes members
//! (`membership/reconfiguration/`). The remaining files handle such things as requests to leave,
//! etcd's member API, and *fencing*, which stops the members of a cluster that a forced recovery
//! has replaced.
//!
//! A running server never replaces its own files. When it must rebuild its data or change its
//! cluster, its replica stops, the reason is recorded in the data directory, and `startup` runs
//! again in the same process. A crash at any point therefore takes the same path as an ordinary
//! restart.
//!
//! docs/reference/life-cycle.md describes the states for operators.

pub(super) mod membership;
pub mod startup;
