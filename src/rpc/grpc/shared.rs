//! The state that the connections of an executor share, and the admission of a new one.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use super::observe::Observer;
use crate::rpc::credentials::Credentials;
use crate::runtime::wait::Signal;
use crate::service::{Budget, Limits, Permit};

pub(super) struct Shared<B> {
    pub(super) backend: Rc<B>,
    pub(super) observer: Rc<dyn Observer>,
    /// `None` for plaintext.
    pub(super) credentials: Option<Arc<Credentials>>,
    pub(super) limits: Limits,
    /// See [`Limits::request_bytes`].
    pub(super) request_bytes: Budget,
    /// See [`Limits::buffer_bytes`].
    pub(super) buffer_bytes: Budget,
    pub(super) connections: Budget,
    /// Cancelled when the server starts to drain.
    pub(super) drain: CancellationToken,
    /// All open connections, by their number.
    pub(super) slots: RefCell<BTreeMap<u64, Rc<Slot>>>,
    /// Raised whenever a connection has ended.
    pub(super) connection_ended: Signal,
}

/// The slot of an open connection.
pub(super) struct Slot {
    /// The address of the client's accounts.
    pub(super) client: IpAddr,
    pub(super) usage: Cell<Usage>,
    /// `None` once the connection is evicted.
    permit: RefCell<Option<Permit>>,
    /// Wakes the connection.
    pub(super) task: RefCell<Option<Waker>>,
}

/// The use of a connection. Connections are evicted in ascending order of this value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Usage {
    /// The handshakes of TLS and HTTP/2 are finished.
    pub(super) is_established: bool,
    /// A call is open.
    pub(super) is_busy: bool,
    /// The time when a call last ended, or when the connection was accepted.
    pub(super) last: Instant,
}

impl<B> Shared<B> {
    /// Returns the slot for a new connection of `client`, or `None` if none can be freed.
    pub(super) fn slot(&self, client: IpAddr) -> Option<Rc<Slot>> {
        let now = Instant::now();
        if self.connections.used() >= self.limits.max_connections {
            let largest = self.connections.largest_holder(client);
            let slots = self.slots.borrow();
            // Unfinished handshakes first, then the connections of the client with the most. That
            // client itself has to close its own.
            let closes_own = largest == client && self.connections.held_by(client) > 0;
            let order = |slot: &&Rc<Slot>| {
                let usage = slot.usage.get();
                (slot.client != largest && (usage.is_established || closes_own), usage)
            };
            let next = slots.values().filter(|slot| !slot.is_evicted()).min_by_key(order)?;
            let (is_others, Usage { is_busy, last, .. }) = order(&next);
            let min_idle = Duration::from_millis(self.limits.min_idle_ms);
            let is_idle = !is_busy && now.saturating_duration_since(last) >= min_idle;
            if !is_idle && (is_others || next.client == client) {
                return None;
            }
            next.permit.take();
            next.task.take().inspect(Waker::wake_by_ref);
        }
        let mut permit = self.connections.permit(client);
        permit.charge(1);
        Some(Rc::new(Slot {
            client,
            usage: Cell::new(Usage { is_established: false, is_busy: false, last: now }),
            permit: RefCell::new(Some(permit)),
            task: RefCell::new(None),
        }))
    }
}

impl Slot {
    /// Returns true if the connection must end, because another one needs its slot.
    pub(super) fn is_evicted(&self) -> bool {
        self.permit.borrow().is_none()
    }
}
