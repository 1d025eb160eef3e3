//! A simulated tenant that keeps its key prefix close to its quota, and that also keeps changing the quotas.
//!
//! The quotas also cover the keys that transactions write (`t`), whose results are compared with the model. The plain puts of the linearizability history (`k`) must succeed, so their quotas are too large to be reached.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::model::charge;
use crate::rpc::{Caller, Reply};
use crate::violation::{Property, Violation};
use crate::workload::RequestId;
use crate::world::{Phase, Session, World};
use mokv::prng::Prng;
use mokv::proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use mokv::proto::mokv::v1::{DeleteQuotaRequest, SetQuotaRequest};
use mokv::service::{Error, Request};

/// The prefixes that get quotas, each with the most keys that fit into its quota.
const PREFIXES: [(&str, u64); 6] =
    [("q", 8), ("q1", 3), ("t", 16), ("t1", 3), ("k", AMPLE), ("k1", AMPLE)];
const AMPLE: u64 = 1 << 30;
/// The number of the tenant's keys: `q0`, `q1` and so on.
const KEYS: u64 = 12;
/// The longest pause between two steps, in µs.
const PAUSE_US: u64 = 300_000;
/// The most calls that are open at once. They go to random members, and race for the same free space in a quota.
const MAX_CALLS: usize = 4;

#[derive(Debug)]
pub(super) struct Tenant {
    number: usize,
    prng: Prng,
    puts: u64,
    /// The open calls. Each put has its value, which is unique and identifies it in the model.
    calls: BTreeMap<RequestId, Option<Bytes>>,
}

impl Session for Tenant {
    fn act(&mut self, world: &mut World) -> u64 {
        for _ in 0..=self.prng.below(MAX_CALLS as u64) {
            if world.sessions.phase == Phase::Active && self.calls.len() < MAX_CALLS {
                let request = self.draw(world.plan.value_bytes as u64);
                let value =
                    if let Request::Put(put) = &request { Some(put.value.clone()) } else { None };
                let caller = if self.prng.below(8) == 0 { world.caller() } else { Caller::ROOT };
                self.calls.insert(world.open_as(self.number, caller, request).1, value);
            }
        }
        self.prng.below(PAUSE_US)
    }

    fn receive(&mut self, call: RequestId, reply: Reply, world: &mut World) {
        let Reply::End(result) = reply else { return };
        let Some(value) = self.calls.remove(&call).flatten() else { return };
        let detail = match (result, world.watch.model().quotas.refused.contains(&value)) {
            (Ok(()), true) => "is accepted, and passes a quota",
            (Err(Error::PrefixQuotaExceeded(_)), false) => "is refused, and would have fitted",
            _ => return,
        };
        world.report(Property::Quotas, format!("the put of call {} {detail}", call.0));
    }

    fn is_served(&self, _: &World) -> Result<(), Violation> {
        let Some(call) = self.calls.keys().next() else { return Ok(()) };
        Err(Violation {
            property: Property::Calls,
            detail: format!("call {} gets no response", call.0),
        })
    }
}

impl Tenant {
    pub(super) fn new(number: usize, prng: Prng) -> Tenant {
        Tenant { number, prng, puts: 0, calls: BTreeMap::new() }
    }

    fn draw(&mut self, value_bytes: u64) -> Request {
        let (prefix, keys) = PREFIXES[self.prng.below(PREFIXES.len() as u64) as usize];
        let key = format!("q{}", self.prng.below(KEYS)).into();
        match self.prng.below(16) {
            0 => Request::DeleteQuota(DeleteQuotaRequest { prefix: prefix.into() }),
            1..5 => {
                let most = keys * (charge(b"", b"") + value_bytes);
                let quota_bytes = if keys == AMPLE { most } else { 1 + self.prng.below(most) };
                Request::SetQuota(SetQuotaRequest { prefix: prefix.into(), quota_bytes })
            }
            5..8 => Request::DeleteRange(DeleteRangeRequest { key, ..Default::default() }),
            _ => {
                self.puts += 1;
                let width = self.prng.below(1 + value_bytes.min(4_000)) as usize;
                let value = format!("tenant {:width$}", self.puts).into();
                Request::Put(PutRequest { key, value, ..Default::default() })
            }
        }
    }
}
