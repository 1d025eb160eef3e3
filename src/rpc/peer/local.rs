//! The state that all parts of the transport between servers share.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::events::PeerEvents;
use super::resolver::PeerResolver;
use super::seal::PacketReplayGuard;
use crate::rpc::tls::TlsContext;
use crate::runtime::{self, TaskHandle, TaskPriority};
use crate::types::{ClusterId, NodeId};

/// This server's identity and the settings that all its peer connections share.
pub(super) struct LocalNode {
    pub(super) node: NodeId,
    /// The random seed for the jitter of reconnects.
    pub(super) seed: u64,
    /// `None` until this server has joined or bootstrapped a cluster.
    pub(super) cluster: Cell<Option<ClusterId>>,
    pub(super) tls: Option<Arc<TlsContext>>,
    /// True if one of this server's listeners accepts plaintext. It may then also send plaintext.
    pub(super) allows_plaintext: bool,
    pub(super) resolver: PeerResolver,
    pub(super) replay_guard: PacketReplayGuard,
    /// The timeout of a handshake, and the idle timeout of a connection.
    pub(super) timeout: Cell<Duration>,
    pub(super) events: Rc<dyn PeerEvents>,
}

/// Spawns a task that starts only after the caller has returned. A task that started immediately
/// could invoke a callback of the server while the server is still inside a call to the transport.
pub(super) fn spawn_later(task: impl Future<Output = ()> + 'static) -> TaskHandle<()> {
    runtime::spawn_with_priority(TaskPriority::Consensus, task)
}
