//! Carries the calls that are not in the history: those of sessions, and scripted ones.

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

/// The limit for a scripted call to end, in µs.
const CALL_US: u64 = 30_000_000;
/// The interval between two checks for that, in µs.
const LOOK_US: u64 = 2_000;

/// One client. It reports violations to the world.
pub(crate) trait Session: Debug {
    /// Takes a step. Returns the time until the next one, in µs.
    fn act(&mut self, world: &mut World) -> u64;

    /// Handles an event of one of its calls.
    fn receive(&mut self, request: RequestId, reply: Reply, world: &mut World);

    /// Fails if the cluster still owes it a response.
    fn is_served(&self, world: &World) -> Result<(), Violation>;
}

/// The part of a run, as sessions see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// They take random steps.
    Active,
    /// They wait for their events and locks, and begin nothing new. All clients read fast.
    Settling,
    /// They cancel their calls.
    Closed,
}

/// All sessions of a run.
#[derive(Debug)]
pub(crate) struct Sessions {
    pub(crate) all: Vec<Box<dyn Session>>,
    pub(crate) phase: Phase,
    pub(crate) keyring: Keyring,
    /// The session of each open call.
    pub(crate) owners: BTreeMap<RequestId, usize>,
    /// The machine of each open `Lock` and `Campaign`.
    pub(crate) candidates: BTreeMap<RequestId, usize>,
    /// The replies to the calls of scenarios and of the liveness phase.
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
    /// Draws the credential of a call. Once the faults are over, no call may be refused.
    pub(crate) fn caller(&mut self) -> Caller {
        match self.sessions.phase {
            Phase::Active => self.sessions.keyring.draw(&mut self.prng),
            Phase::Settling | Phase::Closed => Caller::ROOT,
        }
    }

    /// Opens a call of a session on any machine. Returns both.
    pub(crate) fn open_for(&mut self, session: usize, request: Request) -> (usize, RequestId) {
        let caller = self.caller();
        self.open_as(session, caller, request)
    }

    /// Does the same with a given credential.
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

    /// Opens a scripted call, whose replies are kept.
    pub(crate) fn open(&mut self, host: usize, rpc: Rpc) -> RequestId {
        let call = self.connect(host, rpc);
        self.sessions.scripted.insert(call, Vec::new());
        call
    }

    /// Returns whether a scripted call has ended.
    pub(crate) fn has_ended(&self, call: RequestId) -> bool {
        matches!(self.sessions.scripted[&call].last(), Some(Reply::End(_)))
    }

    /// Runs until a scripted call ends. Returns its first message, or its error.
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

    /// Opens and finishes a scripted call.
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

    /// Passes a reply to its session or script, if it has one.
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
