//! Connects `mokv recover` with the server of a data directory.
//!
//! ```text
//!   command                          server
//!   creates recover.sock   <── connects ──  looks for it twice a second
//!                          <── the plan, or an objection
//!   the order ──>                    drains, and starts again in its process
//!                          <── connects ──
//!   asks for the outcome ──>         only now acts on the order
//!                          <── the outcome
//! ```
//!
//! The restart may wait for DNS or a disk, and the command gives up after some time. An order that outlived its command
//! would force a cluster at a moment that nobody has chosen, so it acts only if the command still waits.
//!
//! The command's authority is its access to the data directory. No port offers a recovery: a member that has restarted
//! without a leader does not know its users, and any client of a cut-off member could stop the living majority.
//!
//! The command owns the socket, so a data directory has none at other times. Many programs that copy directories fail
//! at a socket.

mod command;
mod protocol;
mod rejoin;
mod responder;

pub use crate::replica::{RecoveryOrder, RecoveryPlan};
pub use command::Session;
pub use protocol::Outcome;
pub use rejoin::{Rejoined, rejoin};
pub use responder::Reread;
pub(super) use responder::{awaited_order, respond};
