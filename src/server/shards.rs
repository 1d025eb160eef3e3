//! Runs the executors other than the service's. Each one serves connections and has a [`Shard`] of
//! the store, so that reads use all cores.

use std::cell::RefCell;
use std::rc::Rc;

use super::driver::free;
use super::mesh::{Mesh, Message};
use crate::rpc::grpc::{Backend, Router};
use crate::service::{CallId, Input, Limits, Output, SERVICE_EXECUTOR, Shard};
use crate::store::Table;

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

    /// Handles a message for this executor.
    pub(super) fn receive(&self, message: Message) {
        match message {
            Message::Changes(changes) => {
                let keys = &mut self.shard.borrow_mut().keys;
                changes.into_iter().for_each(|change| keys.copy(change));
            }
            Message::Clear => free(self.shard.borrow_mut().keys.clear()),
            Message::CaughtUp(has_caught_up) => {
                self.shard.borrow_mut().has_caught_up = has_caught_up
            }
            Message::Read(call, head, request) => {
                let Some(result) = self.shard.borrow().answer(&request, &self.limits) else {
                    return self.mesh.send(SERVICE_EXECUTOR, Message::Read(call, head, request));
                };
                let output = Output::End(result.map(Some));
                self.pass(call.executor.into(), Message::Output(call, output));
            }
            Message::Output(call, output) => self.deliver(call, output),
            Message::Input(..) => unreachable!("inputs go to the service's executor"),
        }
    }

    fn pass(&self, to: usize, message: Message) {
        if to == self.mesh.local { self.receive(message) } else { self.mesh.send(to, message) }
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
                self.pass(owner, Message::Read(call, head, request));
            }
            input => self.mesh.send(SERVICE_EXECUTOR, Message::Input(call, input)),
        }
    }

    fn router(&self) -> &Router {
        &self.router
    }
}
