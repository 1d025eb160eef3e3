//! The client workload: simulated clients send requests to random members, and record the responses
//! in the history for the linearizability checker.
//!
//! ```text
//!   idle ── picks a request and a member ──> waiting ── response or timeout ──> idle
//! ```
//!
//! Each client has at most one open request. After a request with an unknown outcome, the client
//! continues as a new process of the history, as in Jepsen, because a write may still take effect
//! at any time. Every value is written only once. Requests come in bursts around faults, many of
//! them to the affected machine. The number of requests per run is limited, because the checker
//! could not handle more, and they are spread over the duration of the run.

use std::collections::BTreeMap;

use super::history::{
    CallResult, ClientCall, ClientHistory, OperationId, WorkloadKey, WorkloadValue,
};
use super::plan::{RequestKind, RunPlan};
use mokv::prng::Prng;

/// The shortest and the longest timeout of a client, in µs. Some timeouts are shorter than those of
/// the servers.
const TIMEOUT_RANGE_US: (u64, u64) = (500_000, 8_000_000);
/// The longest pause between two requests of a client in a burst, in µs.
const BUSY_PAUSE_US: u64 = 20_000;
/// The longest pause between two requests of a client outside a burst, in µs.
const IDLE_PAUSE_US: u64 = 20_000_000;
/// The longest burst, in µs.
const BURST_US: u64 = 1_500_000;
/// Requests are spread evenly over the run, but the clients may get this many requests ahead of
/// that schedule.
const BURST_BUDGET: u64 = 60;
/// The number of requests during a procedure of the operator, and the time over which they are
/// spread, in µs.
const RESUMED_REQUESTS: usize = 200;
const RESUMED_US: u64 = 20_000_000;

/// All clients of a run.
#[derive(Debug)]
pub(super) struct ClientWorkload {
    prng: Prng,
    history: ClientHistory,
    /// The history from before the operator's first procedure, once a procedure has begun. Only
    /// this history can be checked, because later ones span several clusters.
    first_history: Option<ClientHistory>,
    clients: Vec<WorkloadClient>,
    kinds: Vec<RequestKind>,
    keys: u16,
    value_bytes: usize,
    max_requests: usize,
    /// The start of the run, and the period in which requests are sent, in µs.
    start_us: u64,
    duration_us: u64,
    next_value: u64,
    next_request: u64,
    /// The next unused process number of the history.
    next_process: u32,
    burst_until_us: u64,
    /// The machine that half of the requests go to.
    focus: Option<usize>,
    /// The requests that have no response yet.
    open: BTreeMap<SimRequestId, OpenOperation>,
}

#[derive(Debug)]
struct WorkloadClient {
    /// The client's current process number in the history.
    process: u32,
    /// The request whose response the client is waiting for.
    waits_for: Option<SimRequestId>,
    /// The number of steps scheduled so far. Only the latest one is executed, so scheduling a step
    /// cancels the previous one.
    step_count: u32,
    /// The time at which the client got its last response.
    idle_since_us: u64,
}

#[derive(Clone, Copy, Debug)]
struct OpenOperation {
    client: usize,
    operation: OperationId,
}

/// Identifies a client request within a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SimRequestId(pub(super) u64);

/// A scheduled step of a client: it either sends its next request, or times out.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClientStep {
    pub(super) client: usize,
    step_number: u32,
}

/// A request that a client has begun, and that the world must deliver to machine `host`.
#[derive(Debug)]
pub(super) struct OutgoingRequest {
    pub(super) request: SimRequestId,
    pub(super) call: ClientCall,
    pub(super) value_bytes: usize,
    pub(super) host: usize,
}

impl ClientWorkload {
    pub(super) fn new(plan: &RunPlan, now_us: u64) -> ClientWorkload {
        let client =
            |process| WorkloadClient { process, waits_for: None, step_count: 0, idle_since_us: 0 };
        ClientWorkload {
            prng: Prng::new(plan.seed ^ 0x776f_726b),
            history: ClientHistory::new(),
            first_history: None,
            clients: (0..plan.clients as u32).map(client).collect(),
            kinds: plan.requests.iter().copied().collect(),
            keys: plan.keys,
            value_bytes: plan.value_bytes,
            max_requests: plan.max_requests,
            start_us: now_us,
            duration_us: plan.duration_ms * 1_000,
            next_value: 0,
            next_request: 0,
            next_process: plan.clients as u32,
            burst_until_us: 0,
            focus: None,
            open: BTreeMap::new(),
        }
    }

    /// Returns the history of all clients up to the operator's first procedure.
    pub(super) fn history(&self) -> &ClientHistory {
        self.first_history.as_ref().unwrap_or(&self.history)
    }

    /// Draws the time of a client's next step, which replaces the step that was scheduled before.
    pub(super) fn schedule_step(&mut self, client: usize, now_us: u64) -> (u64, ClientStep) {
        let pause_us = if now_us < self.burst_until_us { BUSY_PAUSE_US } else { IDLE_PAUSE_US };
        let at_us = now_us + self.prng.below(pause_us);
        (at_us, self.next_step(client))
    }

    /// Begins a burst: all idle clients send requests soon, and from now on half of all requests go
    /// to `focus`.
    pub(super) fn burst(&mut self, focus: usize, now_us: u64) -> Vec<(u64, ClientStep)> {
        self.burst_until_us = now_us + self.prng.below(BURST_US);
        self.focus = Some(focus);
        let idle = (0..self.clients.len()).filter(|index| self.clients[*index].waits_for.is_none());
        let idle: Vec<usize> = idle.collect();
        idle.into_iter().map(|client| self.schedule_step(client, now_us)).collect()
    }

    /// Executes a scheduled step of a client: it times out if it is waiting, and otherwise sends a
    /// request to one of `host_count` machines. Returns the time of its next step, that step, and
    /// the request if there is one. Returns `None` if the step was replaced.
    pub(super) fn act(
        &mut self,
        step: ClientStep,
        host_count: usize,
        now_us: u64,
    ) -> Option<(u64, ClientStep, Option<OutgoingRequest>)> {
        let client = step.client;
        if self.clients.get(client)?.step_count != step.step_number {
            return None;
        }

        if let Some(request) = self.clients[client].waits_for.take() {
            self.time_out(request, now_us);
            let (at_us, step) = self.schedule_step(client, now_us);
            return Some((at_us, step, None));
        }

        if self.history.operations.len() >= self.request_budget(now_us) {
            let at_us = now_us + self.prng.below(IDLE_PAUSE_US);
            return Some((at_us, self.next_step(client), None));
        }

        let call = self.draw_call();
        let random_host = self.prng.below(host_count as u64) as usize;
        let is_focused = self.prng.below(2) == 0;
        let host = self.focus.filter(|_| is_focused).unwrap_or(random_host);

        let sent = self.send(client, call, host, now_us);
        let (at_us, step) = self.schedule_timeout(client, now_us);
        Some((at_us, step, Some(sent)))
    }

    /// Lets another idle client send a request to the same member as `first`, at the same time.
    /// Most such requests are writes of the same kind. Returns the time of that client's next step,
    /// the step and the request, or `None` if no client is idle or no request is left.
    pub(super) fn concurrent_write(
        &mut self,
        first: &OutgoingRequest,
        now_us: u64,
    ) -> Option<(u64, ClientStep, OutgoingRequest)> {
        // A client's next call must begin strictly after its last response, or the two would
        // overlap in the history.
        let is_idle =
            |client: &WorkloadClient| client.waits_for.is_none() && client.idle_since_us < now_us;
        let client = self.clients.iter().position(is_idle)?;
        if self.history.operations.len() >= self.max_requests {
            return None;
        }

        let kind = match first.call {
            ClientCall::Set { .. } => RequestKind::Set,
            ClientCall::Delete { .. } => RequestKind::Delete,
            _ => RequestKind::Txn,
        };
        let call = if self.prng.below(4) == 0 { self.draw_call() } else { self.call_of(kind) };
        let sent = self.send(client, call, first.host, now_us);
        let (at_us, step) = self.schedule_timeout(client, now_us);
        Some((at_us, step, sent))
    }

    /// Begins `call` for an idle client, and records its invocation in the history.
    pub(super) fn send(
        &mut self,
        client: usize,
        call: ClientCall,
        host: usize,
        now_us: u64,
    ) -> OutgoingRequest {
        let request = self.new_request_id();
        let operation = self.history.invoke(self.clients[client].process, call, now_us);
        self.open.insert(request, OpenOperation { client, operation });
        self.clients[client].waits_for = Some(request);
        let value_bytes = 1 + self.prng.below(self.value_bytes as u64) as usize;
        OutgoingRequest { request, call, value_bytes, host }
    }

    /// Records the response to a request in the history, and returns its client. Returns `None` if
    /// no client waits for it, for example after a timeout.
    pub(super) fn on_response(
        &mut self,
        request: SimRequestId,
        response: CallResult,
        now_us: u64,
    ) -> Option<usize> {
        let OpenOperation { client, operation } = self.open.remove(&request)?;
        let is_unknown = response == CallResult::Unknown;
        self.history.complete(operation, response, now_us);
        self.clients[client].waits_for = None;
        self.clients[client].idle_since_us = now_us;
        if is_unknown {
            self.assign_new_process(client);
        }
        Some(client)
    }

    /// Returns the response to an operation, if its outcome is known.
    pub(super) fn response_of(&self, operation: OperationId) -> Option<&CallResult> {
        self.history.operations[operation.0].completion().map(|(_, response)| response)
    }

    /// Returns the operation of an open request.
    pub(super) fn operation(&self, request: SimRequestId) -> Option<OperationId> {
        self.open.get(&request).map(|open| open.operation)
    }

    /// Stops all clients, and records their open requests with an unknown outcome.
    pub(super) fn stop(&mut self, now_us: u64) {
        self.max_requests = 0;
        for client in 0..self.clients.len() {
            if let Some(request) = self.clients[client].waits_for.take() {
                self.time_out(request, now_us);
            }
            self.clients[client].step_count += 1;
        }
    }

    /// Lets the first `clients` clients send requests again, and records these in a new history.
    pub(super) fn resume(&mut self, clients: usize, now_us: u64) {
        self.stop(now_us);
        self.first_history
            .get_or_insert(std::mem::replace(&mut self.history, ClientHistory::new()));
        self.clients.truncate(clients);
        self.start_us = now_us;
        self.duration_us = RESUMED_US;
        self.max_requests = RESUMED_REQUESTS;
    }

    /// Adds a client that takes no random steps. It sends only the requests that are passed to
    /// [`send`](ClientWorkload::send).
    pub(super) fn add_client(&mut self) -> usize {
        self.clients.push(WorkloadClient {
            process: self.next_process,
            waits_for: None,
            step_count: 0,
            idle_since_us: 0,
        });
        self.next_process += 1;
        self.clients.len() - 1
    }

    /// Returns whether a client still waits for the response to an operation.
    pub(super) fn is_open(&self, operation: OperationId) -> bool {
        self.open.values().any(|open| open.operation == operation)
    }

    /// Sets the largest size of a value.
    #[cfg(test)]
    pub(super) fn set_value_bytes(&mut self, value_bytes: usize) {
        self.value_bytes = value_bytes;
    }

    /// Returns an unused request id.
    pub(super) fn new_request_id(&mut self) -> SimRequestId {
        self.next_request += 1;
        SimRequestId(self.next_request)
    }

    /// Returns a value that has not been written before.
    pub(super) fn new_value(&mut self) -> WorkloadValue {
        self.next_value += 1;
        WorkloadValue(self.next_value)
    }

    /// Returns the number of requests that may have been sent by now.
    fn request_budget(&self, now_us: u64) -> usize {
        let elapsed_us = (now_us - self.start_us).min(self.duration_us);
        let due = self.max_requests as u64 * elapsed_us / self.duration_us.max(1);
        self.max_requests.min((BURST_BUDGET + due) as usize)
    }

    fn next_step(&mut self, client: usize) -> ClientStep {
        self.clients[client].step_count += 1;
        ClientStep { client, step_number: self.clients[client].step_count }
    }

    /// Draws the timeout of a client's open request, as its next step.
    fn schedule_timeout(&mut self, client: usize, now_us: u64) -> (u64, ClientStep) {
        let (min_us, max_us) = TIMEOUT_RANGE_US;
        (now_us + min_us + self.prng.below(max_us - min_us), self.next_step(client))
    }

    fn time_out(&mut self, request: SimRequestId, now_us: u64) {
        if let Some(OpenOperation { client, operation }) = self.open.remove(&request) {
            self.history.complete(operation, CallResult::Unknown, now_us);
            self.assign_new_process(client);
        }
    }

    fn assign_new_process(&mut self, client: usize) {
        self.clients[client].process = self.next_process;
        self.next_process += 1;
    }

    fn draw_call(&mut self) -> ClientCall {
        let kind = self.kinds[self.prng.below(self.kinds.len() as u64) as usize];
        self.call_of(kind)
    }

    fn call_of(&mut self, kind: RequestKind) -> ClientCall {
        // More than half of all requests use the first key, so that they conflict often.
        let key = self.prng.below(2) * self.prng.below(u64::from(self.keys));
        let key = WorkloadKey(key as u16);
        match kind {
            RequestKind::Set => ClientCall::Set { key, value: self.new_value() },
            RequestKind::Delete => ClientCall::Delete { key },
            RequestKind::Get => ClientCall::Get { key },
            RequestKind::List => ClientCall::List,
            RequestKind::StaleGet => ClientCall::StaleGet { key },
            RequestKind::Txn => ClientCall::Txn,
            RequestKind::Range => ClientCall::Range,
        }
    }
}
