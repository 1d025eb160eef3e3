//! Drives a worker: passes inputs to its [`WorkerShard`], and executes the shard's actions.
//!
//! A worker is any executor (single-threaded event loop) but the first, which runs the replica. It
//! serves client connections, and owns one shard: a part of the keys. The mesh carries the messages
//! between executors.

use std::cell::RefCell;
use std::rc::Rc;

use super::garbage::free_garbage;
use super::mesh::{ExecutorMesh, MeshChannels};
use crate::rpc::client_port::{OutputRouter, ServiceBackend};
use crate::service::{CallId, CallInput, ClientLimits, ExecutorMessage, ShardAction, WorkerShard};

/// Does the I/O for one shard, the part of the keys that a worker thread holds. It passes the shard
/// the requests of that thread's client connections and the messages from other threads, and
/// delivers the shard's output.
pub(super) struct ShardDriver {
    mesh: Rc<ExecutorMesh>,
    shard: RefCell<WorkerShard>,
    router: OutputRouter,
}

impl ShardDriver {
    pub(super) fn new(
        mesh: &Rc<ExecutorMesh>,
        limits: ClientLimits,
        hash_seed: u64,
    ) -> Rc<ShardDriver> {
        let shard = WorkerShard::new(mesh.local, mesh.layout(), limits, hash_seed);
        Rc::new(ShardDriver {
            mesh: Rc::clone(mesh),
            shard: shard.into(),
            router: OutputRouter::new(mesh.local),
        })
    }

    /// Starts the tasks that pass messages from the other executors (event-loop threads) to this
    /// thread's shard of the keys, and send the shard's messages to them.
    pub(super) fn connect(self: &Rc<Self>, channels: MeshChannels) {
        let receiver = Rc::clone(self);
        let sender = Rc::clone(self);
        let receive = move |messages: Vec<ExecutorMessage>| {
            for message in messages {
                receiver.step(|shard| shard.receive(message));
            }
        };
        self.mesh.connect(channels, receive, move || sender.step(WorkerShard::flush));
    }

    /// Calls `input` on this thread's shard of the keys, and then executes what the shard has
    /// queued: responses to clients, messages to other threads, and the freeing of discarded data.
    pub(super) fn step(&self, input: impl FnOnce(&mut WorkerShard)) {
        input(&mut self.shard.borrow_mut());
        let next = || self.shard.borrow_mut().poll();
        while let Some(action) = next() {
            match action {
                ShardAction::Output(call, output) => self.deliver(call, output),
                ShardAction::Send(to, message) => self.mesh.send(to, message),
                ShardAction::Free(garbage) => free_garbage(*garbage),
            }
        }
    }
}

impl ServiceBackend for ShardDriver {
    fn send(&self, call: CallId, input: CallInput) {
        self.step(|shard| shard.input(call, input));
        self.mesh.has_messages.raise();
    }

    fn router(&self) -> &OutputRouter {
        &self.router
    }
}
