//! Carries the requests of the workload's clients to server processes, and the responses back.

use super::{SimWorld, WorldEvent};
use crate::history::{CallResult, ClientCall, OperationId, WorkloadKey};
use crate::invariants::CoveragePoint;
use crate::plan::FaultKind;
use crate::requests::RequestGenerator;
use crate::rpc::{CallEvent, SimCall};
use crate::server::ProcessInput;
use crate::workload::{ClientStep, OutgoingRequest, SimRequestId};
use mokv::service::{Error, Request};

/// The number of different client IP addresses. Clients with the same address share their budgets
/// in a server.
const CLIENT_ADDRESS_COUNT: u64 = 3;
/// The limit for the extra gets that are sent together with a client's get, on the same connection.
const MAX_EXTRA_GETS: u64 = 8;
/// The most requests of other clients that are sent together with a write, on the same connection.
const MAX_EXTRA_WRITES: u64 = 8;

/// Selects how a client sends its call.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CallVariation {
    /// The call has the default options, and is sent alone.
    Plain,
    /// The call gets a random credential, read speed and deadline, and may be sent together with
    /// more calls on the same connection.
    Random,
}

impl SimWorld {
    /// Begins a burst of requests, many of them to machine `focus`.
    pub(crate) fn burst(&mut self, focus: usize) {
        for (at_us, step) in self.workload.burst(focus, self.now_us) {
            self.queue.push(at_us, WorldEvent::Client(step));
        }
    }

    /// Sends `call` from an idle client to a machine, and returns its operation in the history.
    pub(crate) fn invoke(&mut self, client: usize, call: ClientCall, host: usize) -> OperationId {
        let sent = self.workload.send(client, call, host, self.now_us);
        let operation = self.workload.operation(sent.request).expect("it was just sent");
        self.send_request(sent, CallVariation::Plain);
        operation
    }

    pub(super) fn on_client_step(&mut self, step: ClientStep) {
        let hosts = self.hosts.len();
        let Some((at_us, next, sent)) = self.workload.act(step, hosts, self.now_us) else { return };
        self.queue.push(at_us, WorldEvent::Client(next));
        if let Some(sent) = sent {
            self.send_request(sent, CallVariation::Random);
        }
    }

    pub(super) fn on_response(&mut self, request: SimRequestId, response: CallResult) {
        self.trace.hash_number(request.0);
        // A session's call gets this event only if its server was down, died or rejected the call.
        // For the session, that ends the call with an unknown outcome.
        self.on_call_event(request, CallEvent::End(Err(Error::OutcomeUnknown)));
        if let Some(client) = self.workload.on_response(request, response, self.now_us) {
            // A client's next call must begin strictly after this response, or the two would
            // overlap in the history.
            let (at_us, step) = self.workload.schedule_step(client, self.now_us + 1);
            self.queue.push(at_us, WorldEvent::Client(step));
        }
    }

    /// Sends a request to its machine.
    fn send_request(&mut self, sent: OutgoingRequest, variation: CallVariation) {
        let is_randomized = variation == CallVariation::Random;
        let OutgoingRequest { request, call, value_bytes, host } = sent;
        self.counters.requests += 1;
        let message = self.request_generator(request.0, value_bytes).request(call);
        if matches!(message, Request::ExtendedTxn(_))
            && self.plan.has(FaultKind::Upgrade)
            && self.invariants.model().allows_extensions
        {
            self.invariants.counts.add(CoveragePoint::ExtensionAfterUpgrade);
        }

        let rpc = SimCall {
            history_call: Some(call),
            ..SimCall::new((request.0 % CLIENT_ADDRESS_COUNT) as u8, message)
        };
        let mut rpc = if is_randomized {
            rpc.with_credential(self.draw_credential()).randomize(&mut self.prng)
        } else {
            rpc
        };
        rpc.connection = Some(self.prng.next_u64());

        let is_get = matches!(call, ClientCall::Get { .. } | ClientCall::StaleGet { .. });
        let count = if is_randomized && is_get {
            self.prng.below(2) * self.prng.below(MAX_EXTRA_GETS)
        } else {
            0
        };
        let mut calls: Vec<_> = (0..count).map(|_| self.concurrent_get(&rpc)).collect();
        if is_randomized
            && matches!(call, ClientCall::Set { .. } | ClientCall::Delete { .. } | ClientCall::Txn)
        {
            let count = self.prng.below(2) * self.prng.below(MAX_EXTRA_WRITES + 1);
            calls.extend((0..count).map_while(|_| self.concurrent_write(&sent, &rpc)));
        }
        calls.push((request, rpc));

        let after_us = self.network.delay_us();
        for (request, rpc) in calls {
            let input = ProcessInput::Open(request, Box::new(rpc));
            self.hosts[host].open_requests.insert(request);
            self.schedule(after_us, WorldEvent::Arrive { host, process_id: None, input });
        }
    }

    /// Draws another get on the same connection as `get`, so that workers see batches of gets. Its
    /// response is compared with the model, but is not in the history. Some of these gets have the
    /// other consistency level.
    fn concurrent_get(&mut self, get: &SimCall) -> (SimRequestId, SimCall) {
        let id = self.workload.new_request_id();
        let is_stale = matches!(get.history_call, Some(ClientCall::StaleGet { .. }))
            != (self.prng.below(8) == 0);
        let call =
            if is_stale { ClientCall::StaleGet { key: WorkloadKey(0) } } else { ClientCall::Range };

        let request = self.request_generator(id.0, 0).get(is_stale);
        (id, self.call_on_same_connection(get, request, call))
    }

    /// Draws a call of another client on the same connection as `write`, so that workers see groups
    /// of writes.
    fn concurrent_write(
        &mut self,
        first: &OutgoingRequest,
        write: &SimCall,
    ) -> Option<(SimRequestId, SimCall)> {
        let (at_us, step, sent) = self.workload.concurrent_write(first, self.now_us)?;
        self.queue.push(at_us, WorldEvent::Client(step));
        self.counters.requests += 1;

        let request = self.request_generator(sent.request.0, sent.value_bytes).request(sent.call);
        Some((sent.request, self.call_on_same_connection(write, request, sent.call)))
    }

    /// Returns a call on the connection of `other`. It mostly has the same credential and deadline,
    /// and sometimes other ones.
    fn call_on_same_connection(
        &mut self,
        other: &SimCall,
        request: Request,
        call: ClientCall,
    ) -> SimCall {
        let rpc = SimCall { request, history_call: Some(call), ..other.clone() };
        match self.prng.below(8) {
            0 => rpc.with_credential(self.draw_credential()),
            1 => rpc.randomize(&mut self.prng),
            _ => rpc,
        }
    }

    pub(crate) fn request_generator(&self, number: u64, value_bytes: usize) -> RequestGenerator {
        let model = self.invariants.model();
        let generator = RequestGenerator::new(self.plan.seed, number, model, value_bytes);
        if self.plan.has_extensions() { generator.with_extensions(model) } else { generator }
    }

    /// Drops an input for a machine whose server is not running. If the input opens a call, the
    /// client is notified that the call was not executed.
    pub(super) fn reject_input(&mut self, host: usize, input: ProcessInput) {
        let ProcessInput::Open(request, _) = input else { return };
        self.hosts[host].open_requests.remove(&request);
        let after_us = self.network.delay_us();
        self.schedule(after_us, WorldEvent::Response { request, response: CallResult::NotDone });
    }

    /// Fails the open requests of a process that ended. Their outcomes are unknown.
    pub(super) fn fail_requests_of(&mut self, host: usize) {
        for request in std::mem::take(&mut self.hosts[host].open_requests) {
            let after_us = self.network.delay_us();
            self.schedule(
                after_us,
                WorldEvent::Response { request, response: CallResult::Unknown },
            );
        }
    }
}
