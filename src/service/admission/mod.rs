//! Limits what clients may use, and shares memory and CPU time fairly among them.
//!
//! | module | purpose |
//! |---|---|
//! | `budget` | shares one limited resource, such as memory, among clients |
//! | `limits` | defines all limits |
//! | `renewals` | delays lease renewals briefly, so that they share a commit |
//! | `run_queue` | lets the clients take turns for CPU time |
//! | `writes` | queues writes until the replica has capacity |

pub(super) mod budget;
pub(super) mod limits;
pub(super) mod renewals;
pub(super) mod run_queue;
pub(super) mod writes;
