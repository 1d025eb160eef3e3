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
use crate::rpc::stream::Stream;
use crate::runtime::wait::Signal;
use crate::service::{Access, Budget, Limits, Permit};
use crate::types::NameHash;

/// The largest head of a request.
pub(crate) const MAX_HEAD_BYTES: u32 = 16 << 10;
/// The time limit for a client's HTTP/2 preface, or its first HTTP/1 head.
pub(crate) const HANDSHAKE_TIMEOUT_MS: u64 = 10_000;

/// The settings that decide who may use the port.
#[derive(Default)]
pub struct Security {
    /// `None` for plaintext.
    pub credentials: Option<Arc<Credentials>>,
    /// The names by which a browser may reach the server in plaintext. `*` allows all.
    pub hosts: Vec<String>,
    /// Serves the files of the console wherever the gateway is offered.
    pub has_console: bool,
}

/// The protocols of one listener. Every listener serves the health pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Offer {
    /// The use of TLS.
    pub scheme: Scheme,
    /// Serves gRPC.
    pub grpc: bool,
    /// Serves the JSON gateway.
    pub gateway: bool,
    /// Serves `/metrics`.
    pub metrics: bool,
}

/// The use of [`Security::credentials`] on one listener. Without them, all are plaintext.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    /// Clients must use TLS.
    Tls,
    /// Clients must not use TLS.
    Plaintext,
    /// Clients may use TLS.
    Either,
}

impl Default for Offer {
    fn default() -> Offer {
        Offer { scheme: Scheme::Tls, grpc: true, gateway: true, metrics: false }
    }
}

pub(crate) struct Shared<B> {
    pub(crate) backend: Rc<B>,
    pub(crate) observer: Rc<dyn Observer>,
    pub(crate) security: Security,
    pub(crate) limits: Limits,
    /// See [`Limits::request_bytes`].
    pub(crate) request_bytes: Budget,
    /// See [`Limits::buffer_bytes`].
    pub(crate) buffer_bytes: Budget,
    pub(crate) connections: Budget,
    /// Cancelled when the server starts to drain.
    pub(crate) drain: CancellationToken,
    /// All open connections, by their number.
    pub(crate) slots: RefCell<BTreeMap<u64, Rc<Slot>>>,
    /// Raised whenever a connection has ended.
    pub(crate) connection_ended: Signal,
}

/// The slot of an open connection.
pub(crate) struct Slot {
    /// The address of the client's accounts.
    pub(crate) client: IpAddr,
    /// The protocols of the connection's listener.
    pub(crate) offer: Offer,
    /// Without the exchanges.
    pub(crate) usage: Cell<Usage>,
    /// The number of requests that the gateway answers, each in a task of its own.
    exchanges: Cell<usize>,
    last_exchange: Cell<Instant>,
    exchange_ended: Signal,
    /// Cancelled when the connection has ended.
    pub(crate) closed: CancellationToken,
    /// `None` once the connection is evicted.
    permit: RefCell<Option<Permit>>,
    /// Wakes the connection.
    pub(crate) task: RefCell<Option<Waker>>,
}

/// The use of a connection. Connections are evicted in ascending order of this value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Usage {
    /// The handshakes of TLS and HTTP/2 are finished.
    pub(crate) is_established: bool,
    /// A call is open.
    pub(crate) is_busy: bool,
    /// The time when a call last ended, or when the connection was accepted.
    pub(crate) last: Instant,
}

impl Security {
    /// Returns the rights of a client whose TLS handshake is finished.
    pub(crate) fn access(&self, stream: &Stream) -> Access {
        let is_admin = self.credentials.as_ref().is_none_or(|it| it.is_admin(stream));
        if is_admin { Access::Admin } else { Access::Client }
    }

    /// Returns the user that the certificate of such a client names.
    pub(crate) fn user(&self, stream: &Stream) -> Option<NameHash> {
        Some(NameHash::of(&self.credentials.as_ref()?.user_name(stream)?))
    }
}

impl<B> Shared<B> {
    /// Returns the slot for a new connection of `client`, or `None` if none can be freed.
    pub(crate) fn slot(&self, client: IpAddr, offer: Offer) -> Option<Rc<Slot>> {
        let now = Instant::now();
        if self.connections.used() >= self.limits.max_connections {
            let largest = self.connections.largest_holder(client);
            let slots = self.slots.borrow();
            // Unfinished handshakes first, then the connections of the client with the most. That
            // client itself has to close its own.
            let closes_own = largest == client && self.connections.held_by(client) > 0;
            let order = |slot: &&Rc<Slot>| {
                let usage = slot.usage();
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
            next.wake();
        }
        let mut permit = self.connections.permit(client);
        permit.charge(1);
        Some(Rc::new(Slot {
            client,
            offer,
            usage: Cell::new(Usage { is_established: false, is_busy: false, last: now }),
            exchanges: Cell::new(0),
            last_exchange: Cell::new(now),
            exchange_ended: Signal::default(),
            closed: CancellationToken::new(),
            permit: RefCell::new(Some(permit)),
            task: RefCell::new(None),
        }))
    }
}

impl Slot {
    /// Returns the use of the connection by gRPC and the gateway.
    pub(crate) fn usage(&self) -> Usage {
        let mut usage = self.usage.get();
        usage.is_busy |= self.exchanges.get() > 0;
        usage.last = usage.last.max(self.last_exchange.get());
        usage
    }

    pub(crate) fn wake(&self) {
        self.task.borrow().iter().for_each(Waker::wake_by_ref);
    }

    pub(crate) fn begin_exchange(&self) {
        self.exchanges.update(|open| open + 1);
    }

    pub(crate) fn end_exchange(&self) {
        self.exchanges.update(|open| open - 1);
        self.last_exchange.set(Instant::now());
        self.exchange_ended.raise();
    }

    /// Ends the exchanges of a connection that has ended, and waits for their tasks.
    pub(crate) async fn close(&self) {
        self.closed.cancel();
        while self.exchanges.get() > 0 {
            self.exchange_ended.wait().await;
        }
    }

    /// Returns true if the connection must end, because another one needs its slot.
    pub(crate) fn is_evicted(&self) -> bool {
        self.permit.borrow().is_none()
    }
}
