//! Carries the calls that are not in the linearizability history: those of the stateful client sessions, and scripted calls of scenarios and liveness checks.

use std::collections::BTreeMap;
use std::fmt::Debug;

use bytes::Bytes;

use super::{Event, World};
use crate::keyring::Keyring;
use crate::rpc::{Caller, Reply, Rpc};
use crate::server::Input;
use crate::violation::{Property, Violation};
use crate::workload::RequestId;
use mokv::service::{Error, Request};

/// The time within which a scripted call must end, in µs.
const CALL_US: u64 = 30_000_000;
/// The interval at which the simulator checks whether a scripted call has ended, in µs.
const LOOK_US: u64 = 2_000;

/// A simulated client with state, such as a watcher. It checks its own responses, and reports violations to the world.
pub(crate) trait Session: Debug {
    /// Takes a random step. Returns the time until the session's next step, in µs.
    fn act(&mut self, world: &mut World) -> u64;

    /// Handles a response message or the end of one of the session's calls.
    fn receive(&mut self, request: RequestId, reply: Reply, world: &mut World);

    /// Returns a violation if the session still waits for a response that the cluster should have sent.
    fn is_served(&self, world: &World) -> Result<(), Violation>;
}

/// The phase of a run, which determines what the sessions do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Sessions take random steps.
    Active,
    /// Sessions wait for their outstanding events and locks, and begin nothing new. All clients read fast.
    Settling,
    /// Sessions cancel their remaining calls.
    Closed,
}

/// All sessions of a run.
#[derive(Debug)]
pub(crate) struct Sessions {
    pub(crate) all: Vec<Box<dyn Session>>,
    pub(crate) phase: Phase,
    pub(crate) keyring: Keyring,
    /// The number of the session that owns each open call.
    pub(crate) owners: BTreeMap<RequestId, usize>,
    /// The machine that serves each open `Lock` or `Campaign` call.
    pub(crate) candidates: BTreeMap<RequestId, usize>,
    /// The events received so far on each scripted call of a scenario or a liveness check.
    pub(crate) scripted: BTreeMap<RequestId, Vec<Reply>>,
}

impl Sessions {
    pub(super) fn new(all: Vec<Box<dyn Session>>, users: usize) -> Sessions {
        Sessions {
            all,
            phase: Phase::Active,
            keyring: Keyring::new(users),
            owners: BTreeMap::new(),
            candidates: BTreeMap::new(),
            scripted: BTreeMap::new(),
        }
    }
}

impl World {
    /// Draws the credential of a call. After the fault phase it is always root's, because no call may be rejected then.
    pub(crate) fn caller(&mut self) -> Caller {
        match self.sessions.phase {
            Phase::Active => self.sessions.keyring.draw(&mut self.prng),
            Phase::Settling | Phase::Closed => Caller::ROOT,
        }
    }

    /// Opens a call of a session on a random machine, with a random credential. Returns the machine and the call.
    pub(crate) fn open_for(&mut self, session: usize, request: Request) -> (usize, RequestId) {
        let caller = self.caller();
        self.open_as(session, caller, request)
    }

    /// Opens a call of a session on a random machine, with the credential `caller`. Returns the machine and the call.
    pub(crate) fn open_as(
        &mut self,
        session: usize,
        caller: Caller,
        request: Request,
    ) -> (usize, RequestId) {
        let host = self.prng.below(self.hosts.len() as u64) as usize;
        let rpc = Rpc::new(session as u8, request).by(caller);
        let rpc = if self.sessions.phase == Phase::Active { rpc.vary(&mut self.prng) } else { rpc };
        let call = self.connect(host, rpc);
        self.sessions.owners.insert(call, session);
        (host, call)
    }

    /// Cancels a call after a delay.
    pub(crate) fn cancel_in(&mut self, after_us: u64, host: usize, call: RequestId) {
        let input = Input::Continue(call, None);
        self.plan_event(after_us, Event::Arrive { host, life: None, input });
    }

    /// Opens a scripted call. Its responses are collected in `Sessions::scripted`.
    pub(crate) fn open(&mut self, host: usize, rpc: Rpc) -> RequestId {
        let call = self.connect(host, rpc);
        self.sessions.scripted.insert(call, Vec::new());
        call
    }

    /// Returns whether a scripted call has ended.
    pub(crate) fn has_ended(&self, call: RequestId) -> bool {
        matches!(self.sessions.scripted[&call].last(), Some(Reply::End(_)))
    }

    /// Runs the simulation until a scripted call ends. Returns its first message or its error, or a violation if it does not end in time.
    pub(crate) fn finish(&mut self, call: RequestId) -> Result<Result<Bytes, Error>, Violation> {
        for _ in 0..CALL_US * self.plan.speeds.patience() / LOOK_US {
            match &self.sessions.scripted[&call][..] {
                [.., Reply::End(Err(error))] => return Ok(Err(error.clone())),
                [Reply::Message(message), .., Reply::End(Ok(()))] => {
                    return Ok(Ok(message.clone()));
                }
                _ => self.run_for(LOOK_US)?,
            }
        }
        Err(Violation {
            property: Property::Calls,
            detail: format!("call {} gets no response", call.0),
        })
    }

    /// Opens a scripted call as root, and runs the simulation until it ends.
    pub(crate) fn call(
        &mut self,
        host: usize,
        request: Request,
    ) -> Result<Result<Bytes, Error>, Violation> {
        let call = self.open(host, Rpc::new(0, request));
        self.finish(call)
    }

    pub(super) fn session_acts(&mut self, number: usize) {
        let after_us = self.with_session(number, |session, world| session.act(world));
        self.plan_event(after_us, Event::Session(number));
    }

    /// Passes an event of a call to the session that owns the call, or stores it if the call is scripted.
    pub(super) fn replied(&mut self, request: RequestId, reply: Reply) {
        let owner = match &reply {
            Reply::Message(message) => {
                self.trace.note_bytes(message);
                self.sessions.owners.get(&request).copied()
            }
            Reply::End(_) => self.sessions.owners.remove(&request),
        };
        if let Some(number) = owner {
            self.with_session(number, |session, world| session.receive(request, reply, world));
        } else if let Some(replies) = self.sessions.scripted.get_mut(&request) {
            replies.push(reply);
        }
    }

    fn connect(&mut self, host: usize, rpc: Rpc) -> RequestId {
        let request = self.workload.request();
        self.hosts[host].asked.insert(request);
        self.tell(host, Input::Open(request, Box::new(rpc)));
        request
    }

    fn with_session<T>(
        &mut self,
        number: usize,
        step: impl FnOnce(&mut dyn Session, &mut World) -> T,
    ) -> T {
        let mut all = std::mem::take(&mut self.sessions.all);
        let result = step(&mut *all[number], self);
        self.sessions.all = all;
        result
    }
}
