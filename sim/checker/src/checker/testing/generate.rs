//! Generates histories that are linearizable by construction: each operation is applied to a real map at one instant between its invocation and its completion.

use std::collections::BTreeMap;

use crate::history::{Call, History, Key, OperationId, Return, Value};
use mokv::prng::Prng;
use mokv::types::Revision;

/// The parameters of a generated history.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shape {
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
pub(super) fn valid(shape: Shape, prng: &mut Prng) -> History {
    let idle = || Client::Idle;
    let mut world = World {
        shape,
        now_us: 0,
        map: BTreeMap::new(),
        log: Vec::new(),
        history: History::new(),
        clients: (0..shape.clients).map(|_| idle()).collect(),
        lost: Vec::new(),
    };
    while world.history.operations.len() < shape.operations {
        world.step(prng);
    }
    // Leave some operations in flight at the end, which makes them indeterminate too.
    for client in 0..shape.clients {
        if prng.below(4) > 0 {
            world.finish(client, prng);
        }
    }
    world.history
}

struct World {
    shape: Shape,
    now_us: u64,
    map: BTreeMap<Key, (Value, Revision)>,
    /// All writes, in order.
    log: Vec<(Key, Option<Value>)>,
    history: History,
    clients: Vec<Client>,
    /// Indeterminate writes that have not taken effect yet, but still may.
    lost: Vec<Call>,
}

/// The state of a client's operation.
enum Client {
    Idle,
    Called(OperationId),
    Done(OperationId, Return),
}

impl World {
    /// Advances the time by 0 to 2 µs. Then either advances one client's operation, or applies or drops one indeterminate write.
    fn step(&mut self, prng: &mut Prng) {
        self.now_us += prng.below(3);
        if !self.lost.is_empty() && prng.below(12) == 0 {
            let call = self.lost.swap_remove(prng.below(self.lost.len() as u64) as usize);
            if prng.below(3) > 0 {
                self.apply(call, prng);
            }
            return;
        }
        let client = prng.below(u64::from(self.shape.clients)) as u32;
        self.advance(client, prng);
    }

    fn finish(&mut self, client: u32, prng: &mut Prng) {
        while !matches!(self.clients[client as usize], Client::Idle) {
            self.now_us += prng.below(3);
            self.advance(client, prng);
        }
    }

    fn advance(&mut self, client: u32, prng: &mut Prng) {
        let state = std::mem::replace(&mut self.clients[client as usize], Client::Idle);
        self.clients[client as usize] = match state {
            Client::Idle => {
                // A client's next invocation must be strictly later than its last completion, or the two operations would count as concurrent.
                self.now_us += 1;
                let call = self.random_call(prng);
                Client::Called(self.history.begin(client, call, self.now_us))
            }
            Client::Called(id) => Client::Done(id, self.take_effect(id, prng)),
            Client::Done(id, answer) => {
                let unanswered = answer == Return::Unknown && prng.below(2) == 0;
                if !unanswered {
                    self.history.finish(id, answer, self.now_us);
                }
                Client::Idle
            }
        };
    }

    fn random_call(&self, prng: &mut Prng) -> Call {
        let is_hot = prng.below(100) < self.shape.hot_percent;
        let key = Key(if is_hot { 0 } else { prng.below(self.shape.keys) as u16 });
        let value = Value(self.history.operations.len() as u64 + 1);
        match prng.below(20) {
            0..8 => Call::Set { key, value },
            8..11 => Call::Delete { key },
            11..13 => Call::List,
            13..15 if self.shape.with_stale_reads => Call::StaleGet { key },
            13..20 => Call::Get { key },
            _ => unreachable!("drawn below 20"),
        }
    }

    fn take_effect(&mut self, id: OperationId, prng: &mut Prng) -> Return {
        let call = self.history.operations[id.0].call;
        if prng.below(100) < 3 {
            return Return::NotDone;
        }
        if call.is_write() && prng.below(100) < self.shape.unknown_percent {
            self.lost.push(call);
            return Return::Unknown;
        }
        self.apply(call, prng)
    }

    fn apply(&mut self, call: Call, prng: &mut Prng) -> Return {
        match call {
            Call::Set { key, value } => {
                let revision = self.commit(key, Some(value));
                self.map.insert(key, (value, revision));
                Return::Written(revision)
            }
            Call::Delete { key } => {
                if self.map.remove(&key).is_none() {
                    return Return::Read(None);
                }
                Return::Written(self.commit(key, None))
            }
            Call::Get { key } => Return::Read(self.map.get(&key).copied()),
            Call::StaleGet { key } => {
                let moment = prng.below(self.log.len() as u64 + 1) as usize;
                let past = self.log[..moment].iter().zip(2..);
                let last = past.filter(|((written, _), _)| *written == key).last();
                Return::Read(
                    last.and_then(|((_, value), at)| value.map(|value| (value, Revision(at)))),
                )
            }
            Call::List => Return::Listed(self.map.clone()),
            Call::Txn | Call::Range => unreachable!("the invariants check these"),
        }
    }

    fn commit(&mut self, key: Key, value: Option<Value>) -> Revision {
        self.log.push((key, value));
        Revision(self.log.len() as u64 + 1)
    }
}
