//! Carries the requests of the workload's clients to server processes, and the responses back.

use super::{Event, World};
use crate::history::{Call, Key, OperationId, Return};
use crate::requests::Requests;
use crate::rpc::{Reply, Rpc};
use crate::server::Input;
use crate::workload::{RequestId, Sent, Step};
use mokv::service::{Error, Request};

/// The number of different client IP addresses. Clients with the same address share their budgets in a server.
const ADDRESSES: u64 = 3;
/// The limit for the extra gets that are sent together with a client's get, on the same connection.
const BURST_GETS: u64 = 8;
/// The most requests of other clients that are sent together with a write, on the same connection.
const BURST_WRITES: u64 = 8;

impl World {
    /// Begins a burst of requests, many of them to machine `focus`.
    pub(crate) fn burst(&mut self, focus: usize) {
        for (at_us, step) in self.workload.burst(focus, self.now_us) {
            self.queue.push(at_us, Event::Client(step));
        }
    }

    /// Sends `call` from an idle client to a machine, and returns its operation in the history.
    pub(crate) fn ask(&mut self, client: usize, call: Call, host: usize) -> OperationId {
        let sent = self.workload.send(client, call, host, self.now_us);
        let operation = self.workload.operation(sent.request).expect("it was just sent");
        self.post(sent, false);
        operation
    }

    pub(super) fn client(&mut self, step: Step) {
        let hosts = self.hosts.len();
        let Some((at_us, next, sent)) = self.workload.act(step, hosts, self.now_us) else { return };
        self.queue.push(at_us, Event::Client(next));
        if let Some(sent) = sent {
            self.post(sent, true);
        }
    }

    pub(super) fn answered(&mut self, request: RequestId, answer: Return) {
        self.trace.note(request.0);
        // A session's call gets this event only if its server was down, died or rejected the call. For the session, that ends the call with an unknown outcome.
        self.replied(request, Reply::End(Err(Error::OutcomeUnknown)));
        if let Some(client) = self.workload.answered(request, answer, self.now_us) {
            // A client's next call must begin strictly after this response, or the two would overlap in the history.
            let (at_us, step) = self.workload.plan(client, self.now_us + 1);
            self.queue.push(at_us, Event::Client(step));
        }
    }

    /// Sends a request to its machine. If `varies` is true, the call gets a random credential, read speed and deadline, and may be sent together with more calls on the same connection.
    fn post(&mut self, sent: Sent, varies: bool) {
        let Sent { request, call, value_bytes, host } = sent;
        self.tally.requests += 1;
        let message = self.requests(request.0, value_bytes).request(call);
        let rpc = Rpc { recorded: Some(call), ..Rpc::new((request.0 % ADDRESSES) as u8, message) };
        let mut rpc = if varies { rpc.by(self.caller()).vary(&mut self.prng) } else { rpc };
        rpc.connection = Some(self.prng.next_u64());

        let is_get = matches!(call, Call::Get { .. } | Call::StaleGet { .. });
        let count =
            if varies && is_get { self.prng.below(2) * self.prng.below(BURST_GETS) } else { 0 };
        let mut calls: Vec<_> = (0..count).map(|_| self.get_beside(&rpc)).collect();
        if varies && matches!(call, Call::Set { .. } | Call::Delete { .. } | Call::Txn) {
            let count = self.prng.below(2) * self.prng.below(BURST_WRITES + 1);
            calls.extend((0..count).map_while(|_| self.write_beside(&sent, &rpc)));
        }
        calls.push((request, rpc));

        let after_us = self.network.delay_us();
        for (request, rpc) in calls {
            let input = Input::Open(request, Box::new(rpc));
            self.hosts[host].asked.insert(request);
            self.plan_event(after_us, Event::Arrive { host, life: None, input });
        }
    }

    /// Draws another get on the same connection as `get`, so that workers see batches of gets. Its response is compared with the model, but is not in the history. Some of these gets have the other consistency level.
    fn get_beside(&mut self, get: &Rpc) -> (RequestId, Rpc) {
        let id = self.workload.request();
        let is_stale =
            matches!(get.recorded, Some(Call::StaleGet { .. })) != (self.prng.below(8) == 0);
        let call = if is_stale { Call::StaleGet { key: Key(0) } } else { Call::Range };

        let request = self.requests(id.0, 0).get(is_stale);
        (id, self.call_beside(get, request, call))
    }

    /// Draws a call of another client on the same connection as `write`, so that workers see groups of writes.
    fn write_beside(&mut self, first: &Sent, write: &Rpc) -> Option<(RequestId, Rpc)> {
        let (at_us, step, sent) = self.workload.write_beside(first, self.now_us)?;
        self.queue.push(at_us, Event::Client(step));
        self.tally.requests += 1;

        let request = self.requests(sent.request.0, sent.value_bytes).request(sent.call);
        Some((sent.request, self.call_beside(write, request, sent.call)))
    }

    /// Returns a call on the connection of `other`. It mostly has the same credential and deadline, and sometimes other ones.
    fn call_beside(&mut self, other: &Rpc, request: Request, call: Call) -> Rpc {
        let rpc = Rpc { request, recorded: Some(call), ..other.clone() };
        match self.prng.below(8) {
            0 => rpc.by(self.caller()),
            1 => rpc.vary(&mut self.prng),
            _ => rpc,
        }
    }

    pub(crate) fn requests(&self, number: u64, value_bytes: usize) -> Requests {
        Requests::new(self.plan.seed, number, self.watch.model(), value_bytes)
    }

    /// Drops an input for a machine whose server is not running. If the input opens a call, the client is notified that the call was not executed.
    pub(super) fn refuse(&mut self, host: usize, input: Input) {
        let Input::Open(request, _) = input else { return };
        self.hosts[host].asked.remove(&request);
        let after_us = self.network.delay_us();
        self.plan_event(after_us, Event::Answer { request, answer: Return::NotDone });
    }

    /// Fails the open requests of a process that ended. Their outcomes are unknown.
    pub(super) fn fail_requests_of(&mut self, host: usize) {
        for request in std::mem::take(&mut self.hosts[host].asked) {
            let after_us = self.network.delay_us();
            self.plan_event(after_us, Event::Answer { request, answer: Return::Unknown });
        }
    }
}
