//! The table of outgoing links, one per peer. A link is a TCP connection that carries Raft messages
//! to that peer, and is redialed when it breaks.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::BytesMut;

use super::hello::ConnectionPurpose;
use super::link::PeerLink;
use super::local::{LocalNode, spawn_later};
use crate::runtime::TaskHandle;
use crate::types::{Entry, NodeId};

/// The outgoing links of one purpose. A server has one table for its normal links, and one for the
/// additional links that carry urgent messages.
pub(super) struct PeerLinkTable {
    local: Rc<LocalNode>,
    purpose: ConnectionPurpose,
    table: RefCell<BTreeMap<NodeId, RunningLink>>,
    /// Set at shutdown. After that, no new link is created.
    closed: Cell<bool>,
}

struct RunningLink {
    link: Rc<PeerLink>,
    task: TaskHandle<()>,
}

impl PeerLinkTable {
    pub(super) fn new(local: Rc<LocalNode>, purpose: ConnectionPurpose) -> Rc<PeerLinkTable> {
        Rc::new(PeerLinkTable {
            local,
            purpose,
            table: RefCell::default(),
            closed: Cell::new(false),
        })
    }

    /// Creates a link to `peer`, or changes the address of the existing one.
    pub(super) fn set(&self, peer: NodeId, target: String) {
        assert!(peer != self.local.node, "a node has no link to itself");
        if self.closed.get() {
            return;
        }
        if let Some(running) = self.table.borrow().get(&peer) {
            running.link.retarget(Some(target));
            return;
        }
        let link = PeerLink::new(Rc::clone(&self.local), self.purpose, peer, target);
        let task = {
            let link = Rc::clone(&link);
            spawn_later(async move { link.run().await })
        };
        self.table.borrow_mut().insert(peer, RunningLink { link, task });
    }

    /// Opens a connection to `peer` at the address that `others` has for it, unless this table
    /// already has one. It is used to add the extra connection for urgent messages when the main
    /// one has a backlog.
    pub(super) fn copy_from(&self, peer: NodeId, others: &PeerLinkTable) {
        if !self.table.borrow().contains_key(&peer)
            && let Some(target) =
                others.table.borrow().get(&peer).and_then(|running| running.link.target())
        {
            self.set(peer, target);
        }
    }

    /// Returns whether the link to `peer` has recently carried so many bytes that a new message may
    /// be delayed.
    pub(super) fn is_busy(&self, peer: NodeId) -> bool {
        self.table.borrow().get(&peer).is_some_and(|running| running.link.is_busy())
    }

    /// Removes the link to `peer`, if there is one. Its queued messages are still sent.
    pub(super) fn remove(&self, peer: NodeId) {
        if let Some(running) = self.table.borrow_mut().remove(&peer) {
            running.link.retarget(None);
            running.task.detach();
        }
    }

    /// Queues the message that `write` appends for `peer`. Returns false if it was dropped.
    pub(super) fn send<'a>(
        &self,
        peer: NodeId,
        write: impl FnOnce(&mut BytesMut) -> &'a [Entry],
    ) -> bool {
        self.table.borrow().get(&peer).is_some_and(|running| running.link.send(write))
    }

    /// Dials `peer` at once if its link is down.
    pub(super) fn reconnect_now(&self, peer: NodeId) {
        if let Some(running) = self.table.borrow().get(&peer) {
            running.link.reconnect_now();
        }
    }

    /// Makes every link that is down dial immediately.
    pub(super) fn reconnect_all_now(&self) {
        for running in self.table.borrow().values() {
            running.link.reconnect_now();
        }
    }

    /// Ends all links. Returns when each has sent its queued messages or timed out.
    pub(super) async fn close(&self) {
        self.closed.set(true);
        let table = self.table.take();
        for running in table.values() {
            running.link.retarget(None);
        }
        for running in table.into_values() {
            running.task.await;
        }
    }
}
