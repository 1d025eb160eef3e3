//! Carries the calls that are not in the linearizability history: those of the stateful client
//! sessions, and scripted calls of scenarios and liveness checks.

use std::collections::BTreeMap;
use std::fmt::Debug;

use bytes::Bytes;

use super::{SimWorld, WorldEvent};
use crate::keyring::ClientKeyring;
use crate::rpc::{CallEvent, SimCall, SimCredential};
use crate::server::ProcessInput;
use crate::violation::{CheckedProperty, PropertyViolation};
use crate::workload::SimRequestId;
use mokv::service::{Error, Request};

/// The time within which a scripted call must end, in µs.
const CALL_TIMEOUT_US: u64 = 30_000_000;
/// The interval at which the simulator checks whether a scripted call has ended, in µs.
const POLL_US: u64 = 2_000;

/// A simulated client with state, such as a watcher. It checks its own responses, and reports
/// violations to the world.
pub(crate) trait ClientSession: Debug {
    /// Takes a random step. Returns the time until the session's next step, in µs.
    fn act(&mut self, world: &mut SimWorld) -> u64;

    /// Handles a response message or the end of one of the session's calls.
    fn receive(&mut self, request: SimRequestId, reply: CallEvent, world: &mut SimWorld);

    /// Returns a violation if the session still waits for a response that the cluster should have
    /// sent.
    fn check_served(&self, world: &SimWorld) -> Result<(), PropertyViolation>;
}

/// The phase of a run, which determines what the sessions do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SessionPhase {
    /// Sessions take random steps.
    Active,
    /// Sessions wait for their outstanding events and locks, and begin nothing new. All clients
    /// read fast.
    Settling,
    /// Sessions cancel their remaining calls.
    Closed,
}

/// All sessions of a run.
#[derive(Debug)]
pub(crate) struct SessionSet {
    pub(crate) all: Vec<Box<dyn ClientSession>>,
    pub(crate) phase: SessionPhase,
    pub(crate) keyring: ClientKeyring,
    /// The number of the session that owns each open call.
    pub(crate) owners: BTreeMap<SimRequestId, usize>,
    /// The machine that serves each open `Lock` or `Campaign` call.
    pub(crate) lock_calls: BTreeMap<SimRequestId, usize>,
    /// The events received so far on each scripted call of a scenario or a liveness check.
    pub(crate) scripted: BTreeMap<SimRequestId, Vec<CallEvent>>,
}

impl SessionSet {
    pub(super) fn new(all: Vec<Box<dyn ClientSession>>, users: usize) -> SessionSet {
        SessionSet {
            all,
            phase: SessionPhase::Active,
            keyring: ClientKeyring::new(users),
            owners: BTreeMap::new(),
            lock_calls: BTreeMap::new(),
            scripted: BTreeMap::new(),
        }
    }
}

impl SimWorld {
    /// Draws the credential of a call. After the fault phase it is always root's, because no call
    /// may be rejected then.
    pub(crate) fn draw_credential(&mut self) -> SimCredential {
        match self.sessions.phase {
            SessionPhase::Active => self.sessions.keyring.draw(&mut self.prng),
            SessionPhase::Settling | SessionPhase::Closed => SimCredential::ROOT,
        }
    }

    /// Opens a call of a session on a random machine, with a random credential. Returns the machine
    /// and the call.
    pub(crate) fn open_for(&mut self, session: usize, request: Request) -> (usize, SimRequestId) {
        let caller = self.draw_credential();
        self.open_as(session, caller, request)
    }

    /// Opens a call of a session on a random machine, with the credential `caller`. Returns the
    /// machine and the call.
    pub(crate) fn open_as(
        &mut self,
        session: usize,
        caller: SimCredential,
        request: Request,
    ) -> (usize, SimRequestId) {
        let host = self.prng.below(self.hosts.len() as u64) as usize;
        let rpc = SimCall::new(session as u8, request).with_credential(caller);
        let rpc = if self.sessions.phase == SessionPhase::Active {
            rpc.randomize(&mut self.prng)
        } else {
            rpc
        };
        let call = self.connect(host, rpc);
        self.sessions.owners.insert(call, session);
        (host, call)
    }

    /// Cancels a call after a delay.
    pub(crate) fn cancel_in(&mut self, after_us: u64, host: usize, call: SimRequestId) {
        let input = ProcessInput::Continue(call, None);
        self.schedule(after_us, WorldEvent::Arrive { host, process_id: None, input });
    }

    /// Opens a scripted call. Its responses are collected in `SessionSet::scripted`.
    pub(crate) fn open(&mut self, host: usize, rpc: SimCall) -> SimRequestId {
        let call = self.connect(host, rpc);
        self.sessions.scripted.insert(call, Vec::new());
        call
    }

    /// Returns whether a scripted call has ended.
    pub(crate) fn has_ended(&self, call: SimRequestId) -> bool {
        matches!(self.sessions.scripted[&call].last(), Some(CallEvent::End(_)))
    }

    /// Runs the simulation until a scripted call ends. Returns its first message or its error, or a
    /// violation if it does not end in time.
    pub(crate) fn wait_for_call(
        &mut self,
        call: SimRequestId,
    ) -> Result<Result<Bytes, Error>, PropertyViolation> {
        for _ in 0..CALL_TIMEOUT_US * self.plan.speeds.timeout_factor() / POLL_US {
            match &self.sessions.scripted[&call][..] {
                [.., CallEvent::End(Err(error))] => return Ok(Err(error.clone())),
                [CallEvent::Message(message), .., CallEvent::End(Ok(()))] => {
                    return Ok(Ok(message.clone()));
                }
                _ => self.run_for(POLL_US)?,
            }
        }
        Err(PropertyViolation {
            property: CheckedProperty::Calls,
            detail: format!("call {} gets no response", call.0),
        })
    }

    /// Opens a scripted call as root, and runs the simulation until it ends.
    pub(crate) fn call(
        &mut self,
        host: usize,
        request: Request,
    ) -> Result<Result<Bytes, Error>, PropertyViolation> {
        let call = self.open(host, SimCall::new(0, request));
        self.wait_for_call(call)
    }

    pub(super) fn on_session_step(&mut self, number: usize) {
        let after_us = self.with_session(number, |session, world| session.act(world));
        self.schedule(after_us, WorldEvent::Session(number));
    }

    /// Passes an event of a call to the session that owns the call, or stores it if the call is
    /// scripted.
    pub(super) fn on_call_event(&mut self, request: SimRequestId, reply: CallEvent) {
        let owner = match &reply {
            CallEvent::Message(message) => {
                self.trace.hash_bytes(message);
                self.sessions.owners.get(&request).copied()
            }
            CallEvent::End(_) => self.sessions.owners.remove(&request),
        };
        if let Some(number) = owner {
            self.with_session(number, |session, world| session.receive(request, reply, world));
        } else if let Some(replies) = self.sessions.scripted.get_mut(&request) {
            replies.push(reply);
        }
    }

    fn connect(&mut self, host: usize, rpc: SimCall) -> SimRequestId {
        let request = self.workload.new_request_id();
        self.hosts[host].open_requests.insert(request);
        self.send_input(host, ProcessInput::Open(request, Box::new(rpc)));
        request
    }

    fn with_session<T>(
        &mut self,
        number: usize,
        step: impl FnOnce(&mut dyn ClientSession, &mut SimWorld) -> T,
    ) -> T {
        let mut all = std::mem::take(&mut self.sessions.all);
        let result = step(&mut *all[number], self);
        self.sessions.all = all;
        result
    }
}
