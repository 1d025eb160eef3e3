//! Manages access control, in mökv and in etcd: `mokv user`, `mokv role` and `mokv auth`.
//!
//! ```text
//!   verbs        etcdctl's commands, which make one change each
//!   apply        `auth apply`: logs in, reads the cluster, and executes a plan
//!   plan         the changes from the cluster's users and roles to those of a file
//!   policy       reads that file
//!   place        names the line of a mistake in it
//!   change       one change and its calls
//!   permission   ranges of keys, and the access to them
//! ```

mod apply;
mod change;
mod permission;
mod place;
mod plan;
mod policy;
mod verbs;

#[cfg(feature = "fuzz")]
pub use policy::check;
pub(crate) use verbs::{AuthCommand, RoleCommand, UserCommand, auth, role, user};
