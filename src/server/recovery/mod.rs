//! Connects the command `mokv recover`, which forces a new cluster after the loss of a majority,
//! with the running server of a data directory.
//!
//! ```text
//!   command                          server
//!   creates recover.sock   <── connects ──  checks for the socket twice per second
//!                          <── the plan, or the reason against a recovery
//!   orders the recovery ──>          drains, and restarts within its process
//!                          <── connects ──
//!   asks for the outcome ──>         only now executes the order
//!                          <── the outcome
//! ```
//!
//! The restart may wait for DNS or a disk, and the command gives up after some time. The restarted
//! server executes the order only if the command is still waiting. Otherwise it would force a new
//! cluster at a time that the operator has not chosen.
//!
//! The command is authorized by its access to the data directory. A recovery is not offered on any
//! port, for two reasons. A member that has restarted without a leader cannot authenticate users.
//! And any client of a partitioned member could force a new cluster there, which would fence the
//! healthy majority: its members would stop once they detect the new cluster.
//!
//! The command creates the socket, not the server, so the data directory has no socket at other
//! times. Many programs that copy directories fail on a socket.

mod command;
mod protocol;
mod rejoin;
mod responder;

pub use crate::replica::{RecoveryOrder, RecoveryPlan};
pub use command::RecoverySession;
pub use protocol::RecoveredCluster;
pub use rejoin::{RejoinOutcome, rejoin};
pub use responder::SettingsReader;
pub(super) use responder::{awaited_order, start_responder};
