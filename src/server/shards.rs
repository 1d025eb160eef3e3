//! Runs the executors other than the service's. Each one serves connections and has a [`Shard`] of
//! the store, so that reads use all cores.

use std::cell::RefCell;
use std::rc::Rc;

use super::driver::free;
use super::mesh::{Mesh, Message};
use crate::rpc::client::{Backend, Router};
use crate::service::{
    CallId, Input, Limits, Output, SERVICE_EXECUTOR, Shard, ShardRead, point_key,
};
use crate::store::{PREFETCH_KEYS, Table, Version};

/// Connects one executor's shard and connections to the other executors.
pub(super) struct ShardDriver {
    mesh: Rc<Mesh>,
    shard: RefCell<Shard>,
    router: Router,
    limits: Limits,
}

impl ShardDriver {
    pub(super) fn new(mesh: &Rc<Mesh>, limits: Limits, hash_seed: u64) -> Rc<ShardDriver> {
        Rc::new(ShardDriver {
            mesh: Rc::clone(mesh),
            shard: RefCell::new(Shard { keys: Table::new(hash_seed), has_caught_up: false }),
            router: Router::new(mesh.local),
            limits,
        })
    }

    /// Handles messages from another executor.
    pub(super) fn receive(&self, messages: Vec<Message>) {
        let mut messages = messages.into_iter();
        while messages.len() > 0 {
            let next = messages.as_slice().iter().take(PREFETCH_KEYS);
            self.shard.borrow().keys.prefetch(next.filter_map(|message| match message {
                Message::Read(read) => point_key(&read.request),
                _ => None,
            }));
            messages.by_ref().take(PREFETCH_KEYS).for_each(|message| self.handle(message));
        }
    }

    fn handle(&self, message: Message) {
        match message {
            Message::Changes(changes) => {
                let keys = &mut self.shard.borrow_mut().keys;
                let mut changes = changes.into_iter();
                while changes.len() > 0 {
                    keys.prefetch(changes.as_slice().iter().map(Version::key));
                    changes.by_ref().take(PREFETCH_KEYS).for_each(|change| keys.copy(change));
                }
            }
            Message::Clear => free(self.shard.borrow_mut().keys.clear()),
            Message::CaughtUp(has_caught_up) => {
                self.shard.borrow_mut().has_caught_up = has_caught_up
            }
            Message::Read(read) => {
                let Some(result) = self.shard.borrow().answer(&read, &self.limits) else {
                    return self.mesh.send(SERVICE_EXECUTOR, Message::Read(read));
                };
                let output = Output::End(result.map(Some));
                self.pass(read.id.executor.into(), Message::Output(read.id, output));
            }
            Message::Output(call, output) => self.deliver(call, output),
            Message::Input(..) => unreachable!("inputs go to the service's executor"),
        }
    }

    fn pass(&self, to: usize, message: Message) {
        if to == self.mesh.local { self.handle(message) } else { self.mesh.send(to, message) }
    }
}

impl Backend for ShardDriver {
    fn send(&self, call: CallId, input: Input) {
        let executors = self.mesh.executors();
        match input {
            Input::Open(head, request)
                if self.shard.borrow().has_caught_up
                    && let Some(owner) = Shard::serving(&head, &request, false, executors) =>
            {
                self.pass(
                    owner,
                    Message::Read(ShardRead { id: call, head, request, header: None }),
                );
            }
            input => self.mesh.send(SERVICE_EXECUTOR, Message::Input(call, input)),
        }
    }

    fn router(&self) -> &Router {
        &self.router
    }
}
