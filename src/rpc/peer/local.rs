//! The state that all parts of the transport share.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::events::PeerEvents;
use super::names::Names;
use super::seal::Timestamps;
use crate::rpc::tls::Tls;
use crate::runtime::{self, Priority, Task};
use crate::types::{ClusterId, NodeId};

/// This server, as its peers see it.
pub(super) struct LocalNode {
    pub(super) node: NodeId,
    pub(super) seed: u64,
    /// `None` until this server has joined or bootstrapped a cluster.
    pub(super) cluster: Cell<Option<ClusterId>>,
    pub(super) tls: Option<Arc<Tls>>,
    /// A listener accepts plaintext, so this server may also send it.
    pub(super) allows_plaintext: bool,
    pub(super) names: Names,
    pub(super) timestamps: Timestamps,
    /// The limit for a handshake, and for the silence on a connection.
    pub(super) timeout: Cell<Duration>,
    pub(super) events: Rc<dyn PeerEvents>,
}

/// Spawns a task that starts after the caller has returned. A task that starts at once could call
/// back into the caller of the transport.
pub(super) fn spawn_later(task: impl Future<Output = ()> + 'static) -> Task<()> {
    runtime::spawn_at(Priority::Consensus, task)
}
