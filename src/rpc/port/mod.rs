//! The parts of the client port that gRPC and the JSON gateway share.
//!
//! ```text
//!   shared       the budgets and the connection slots of an executor
//!   backend      the interface to the service
//!   observe      the interface to the metrics
//!   credential   the headers with a call's token
//!   timeout      the header with a call's deadline
//! ```

mod backend;
pub(super) mod credential;
mod observe;
mod shared;
mod timeout;

pub(super) use backend::Inbox;
pub use backend::{Backend, Router};
pub use observe::{CallEnd, Observer};
pub(super) use shared::{HANDSHAKE_TIMEOUT_MS, MAX_HEAD_BYTES, Shared, Slot, Usage};
pub use shared::{Offer, Scheme, Security};
pub(super) use timeout::parse_timeout;
