//! Generates histories that are linearizable by construction: each operation is applied to a real
//! map at one instant between its invocation and its completion.

use std::collections::BTreeMap;

use crate::history::{
    CallResult, ClientCall, ClientHistory, OperationId, WorkloadKey, WorkloadValue,
};
use mokv::prng::Prng;
use mokv::types::Revision;

/// The parameters of a generated history.
#[derive(Clone, Copy, Debug)]
pub(super) struct HistoryShape {
    pub(super) clients: u32,
    pub(super) keys: u64,
    pub(super) operations: usize,
    /// The percentage of writes that are indeterminate because their response is lost.
    pub(super) unknown_percent: u64,
    /// The percentage of operations on key 0.
    pub(super) hot_percent: u64,
    pub(super) with_stale_reads: bool,
}

/// Generates a history.
pub(super) fn linearizable_history(shape: HistoryShape, prng: &mut Prng) -> ClientHistory {
    let idle = || ClientState::Idle;
    let mut generator = HistoryGenerator {
        shape,
        now_us: 0,
        map: BTreeMap::new(),
        log: Vec::new(),
        history: ClientHistory::new(),
        clients: (0..shape.clients).map(|_| idle()).collect(),
        indeterminate: Vec::new(),
    };
    while generator.history.operations.len() < shape.operations {
        generator.step(prng);
    }
    // Leave some operations in flight at the end, which makes them indeterminate too.
    for client in 0..shape.clients {
        if prng.below(4) > 0 {
            generator.finish(client, prng);
        }
    }
    generator.history
}

struct HistoryGenerator {
    shape: HistoryShape,
    now_us: u64,
    map: BTreeMap<WorkloadKey, (WorkloadValue, Revision)>,
    /// All writes, in order.
    log: Vec<(WorkloadKey, Option<WorkloadValue>)>,
    history: ClientHistory,
    clients: Vec<ClientState>,
    /// Indeterminate writes that have not taken effect yet, but still may.
    indeterminate: Vec<ClientCall>,
}

/// The state of a client's operation.
enum ClientState {
    Idle,
    Called(OperationId),
    Done(OperationId, CallResult),
}

impl HistoryGenerator {
    /// Advances the time by 0 to 2 µs. Then either advances one client's operation, or applies or
    /// drops one indeterminate write.
    fn step(&mut self, prng: &mut Prng) {
        self.now_us += prng.below(3);
        if !self.indeterminate.is_empty() && prng.below(12) == 0 {
            let call = self
                .indeterminate
                .swap_remove(prng.below(self.indeterminate.len() as u64) as usize);
            if prng.below(3) > 0 {
                self.apply(call, prng);
            }
            return;
        }
        let client = prng.below(u64::from(self.shape.clients)) as u32;
        self.advance(client, prng);
    }

    fn finish(&mut self, client: u32, prng: &mut Prng) {
        while !matches!(self.clients[client as usize], ClientState::Idle) {
            self.now_us += prng.below(3);
            self.advance(client, prng);
        }
    }

    fn advance(&mut self, client: u32, prng: &mut Prng) {
        let state = std::mem::replace(&mut self.clients[client as usize], ClientState::Idle);
        self.clients[client as usize] = match state {
            ClientState::Idle => {
                // A client's next invocation must be strictly later than its last completion, or
                // the two operations would count as concurrent.
                self.now_us += 1;
                let call = self.random_call(prng);
                ClientState::Called(self.history.invoke(client, call, self.now_us))
            }
            ClientState::Called(id) => ClientState::Done(id, self.take_effect(id, prng)),
            ClientState::Done(id, answer) => {
                let unanswered = answer == CallResult::Unknown && prng.below(2) == 0;
                if !unanswered {
                    self.history.complete(id, answer, self.now_us);
                }
                ClientState::Idle
            }
        };
    }

    fn random_call(&self, prng: &mut Prng) -> ClientCall {
        let is_hot = prng.below(100) < self.shape.hot_percent;
        let key = WorkloadKey(if is_hot { 0 } else { prng.below(self.shape.keys) as u16 });
        let value = WorkloadValue(self.history.operations.len() as u64 + 1);
        match prng.below(20) {
            0..8 => ClientCall::Set { key, value },
            8..11 => ClientCall::Delete { key },
            11..13 => ClientCall::List,
            13..15 if self.shape.with_stale_reads => ClientCall::StaleGet { key },
            13..20 => ClientCall::Get { key },
            _ => unreachable!("drawn below 20"),
        }
    }

    fn take_effect(&mut self, id: OperationId, prng: &mut Prng) -> CallResult {
        let call = self.history.operations[id.0].call;
        if prng.below(100) < 3 {
            return CallResult::NotDone;
        }
        if call.is_write() && prng.below(100) < self.shape.unknown_percent {
            self.indeterminate.push(call);
            return CallResult::Unknown;
        }
        self.apply(call, prng)
    }

    fn apply(&mut self, call: ClientCall, prng: &mut Prng) -> CallResult {
        match call {
            ClientCall::Set { key, value } => {
                let revision = self.commit(key, Some(value));
                self.map.insert(key, (value, revision));
                CallResult::Written(revision)
            }
            ClientCall::Delete { key } => {
                if self.map.remove(&key).is_none() {
                    return CallResult::Read(None);
                }
                CallResult::Written(self.commit(key, None))
            }
            ClientCall::Get { key } => CallResult::Read(self.map.get(&key).copied()),
            ClientCall::StaleGet { key } => {
                let visible_writes = prng.below(self.log.len() as u64 + 1) as usize;
                let past = self.log[..visible_writes].iter().zip(2..);
                let last = past.filter(|((written, _), _)| *written == key).last();
                CallResult::Read(
                    last.and_then(|((_, value), at)| value.map(|value| (value, Revision(at)))),
                )
            }
            ClientCall::List => CallResult::Listed(self.map.clone()),
            ClientCall::Txn | ClientCall::Range => unreachable!("the invariants check these"),
        }
    }

    fn commit(&mut self, key: WorkloadKey, value: Option<WorkloadValue>) -> Revision {
        self.log.push((key, value));
        Revision(self.log.len() as u64 + 1)
    }
}
