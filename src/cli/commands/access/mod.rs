//! Manages access control, in mökv and in etcd: `mokv user`, `mokv role` and `mokv auth`.
//!
//! ```text
//!   verbs        etcdctl's commands, which make one change each
//!   apply        `auth apply`: logs in, reads the cluster, and executes a plan
//!   plan         computes the changes that make the cluster match a policy file
//!   policy       parses the policy file
//!   yaml_path    finds the line of an error in the policy file
//!   change       one change, and the calls that make it
//!   permission   ranges of keys, and the access to them
//! ```

mod apply;
mod change;
mod permission;
mod plan;
mod policy;
mod verbs;
mod yaml_path;

#[cfg(feature = "fuzz")]
pub use policy::check;
pub(crate) use verbs::{AuthCommand, RoleCommand, UserCommand, auth, role, user};
