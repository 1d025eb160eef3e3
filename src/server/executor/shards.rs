//! The driver of a worker, which is any executor but the first. A worker serves client connections, and owns one [`Shard`] of the keys.

use std::cell::RefCell;
use std::rc::Rc;

use super::garbage::free;
use super::mesh::{Channels, Mesh};
use crate::rpc::client::{Backend, Router};
use crate::service::{CallId, Input, Limits, Message, Shard, ShardAction};

/// Connects one executor's shard and connections to the other executors.
pub(super) struct ShardDriver {
    mesh: Rc<Mesh>,
    shard: RefCell<Shard>,
    router: Router,
}

impl ShardDriver {
    pub(super) fn new(mesh: &Rc<Mesh>, limits: Limits, hash_seed: u64) -> Rc<ShardDriver> {
        let shard = Shard::new(mesh.local, mesh.layout(), limits, hash_seed);
        Rc::new(ShardDriver {
            mesh: Rc::clone(mesh),
            shard: shard.into(),
            router: Router::new(mesh.local),
        })
    }

    /// Starts the exchange of messages with the other executors.
    pub(super) fn connect(self: &Rc<Self>, channels: Channels) {
        let receiver = Rc::clone(self);
        let sender = Rc::clone(self);
        let receive = move |messages: Vec<Message>| {
            for message in messages {
                receiver.step(|shard| shard.receive(message));
            }
        };
        self.mesh.connect(channels, receive, move || sender.step(Shard::flush));
    }

    /// Passes an input to the shard, and executes its actions.
    pub(super) fn step(&self, input: impl FnOnce(&mut Shard)) {
        input(&mut self.shard.borrow_mut());
        let next = || self.shard.borrow_mut().poll();
        while let Some(action) = next() {
            match action {
                ShardAction::Output(call, output) => self.deliver(call, output),
                ShardAction::Send(to, message) => self.mesh.send(to, message),
                ShardAction::Free(garbage) => free(*garbage),
            }
        }
    }
}

impl Backend for ShardDriver {
    fn send(&self, call: CallId, input: Input) {
        self.step(|shard| shard.input(call, input));
        self.mesh.has_messages.raise();
    }

    fn router(&self) -> &Router {
        &self.router
    }
}
