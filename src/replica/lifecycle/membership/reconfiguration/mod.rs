//! Decides which change of the cluster's members the leader proposes next, and whether a requested
//! change is safe.
//!
//! | file | what it does |
//! |---|---|
//! | `view` | holds the inputs: the Raft configuration, each member's progress, and its state in gossip |
//! | `policy` | chooses the next automatic change, such as adding a learner or replacing a dead voter |
//! | `admission` | accepts or rejects a change, whether the policy or an operator has asked for it |
//! | `rejection` | names the reasons for a rejection, and converts them into errors and events |
//! | `expected_servers` | keeps unknown servers out of a cluster that has access control |
//! | `standby` | finds the non-voters that the leader's settings name as seeds, which stay members while they are dead |

pub(in crate::replica) mod admission;
pub(super) mod expected_servers;
pub(super) mod policy;
pub(in crate::replica) mod rejection;
pub(super) mod standby;
pub(super) mod view;
