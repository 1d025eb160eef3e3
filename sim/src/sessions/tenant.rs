//! A simulated tenant that keeps its key prefix close to its quota, and that also keeps changing
//! the quotas.
//!
//! The quotas also cover the keys that transactions write (`t`), whose results are compared with
//! the model. The plain puts of the linearizability history (`k`) must succeed, so their quotas are
//! too large to be reached.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::model::charge;
use crate::rpc::{CallEvent, SimCredential};
use crate::violation::{CheckedProperty, PropertyViolation};
use crate::workload::SimRequestId;
use crate::world::{ClientSession, SessionPhase, SimWorld};
use mokv::prng::Prng;
use mokv::proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use mokv::proto::mokv::v1::{DeleteQuotaRequest, SetQuotaRequest};
use mokv::service::{Error, Request};

/// The prefixes that get quotas, each with the most keys that fit into its quota.
const PREFIXES: [(&str, u64); 6] =
    [("q", 8), ("q1", 3), ("t", 16), ("t1", 3), ("k", AMPLE), ("k1", AMPLE)];
const AMPLE: u64 = 1 << 30;
/// The number of the tenant's keys: `q0`, `q1` and so on.
const KEY_COUNT: u64 = 12;
/// The longest pause between two steps, in µs.
const MAX_PAUSE_US: u64 = 300_000;
/// The most calls that are open at once. They go to random members, and race for the same free
/// space in a quota.
const MAX_CALLS: usize = 4;

#[derive(Debug)]
pub(super) struct TenantSession {
    number: usize,
    prng: Prng,
    put_count: u64,
    /// The open calls. Each put has its value, which is unique and identifies it in the model.
    calls: BTreeMap<SimRequestId, Option<Bytes>>,
}

impl ClientSession for TenantSession {
    fn act(&mut self, world: &mut SimWorld) -> u64 {
        for _ in 0..=self.prng.below(MAX_CALLS as u64) {
            if world.sessions.phase == SessionPhase::Active && self.calls.len() < MAX_CALLS {
                let request = self.draw(world.plan.value_bytes as u64);
                let value =
                    if let Request::Put(put) = &request { Some(put.value.clone()) } else { None };
                let caller = if self.prng.below(8) == 0 {
                    world.draw_credential()
                } else {
                    SimCredential::ROOT
                };
                self.calls.insert(world.open_as(self.number, caller, request).1, value);
            }
        }
        self.prng.below(MAX_PAUSE_US)
    }

    fn receive(&mut self, call: SimRequestId, reply: CallEvent, world: &mut SimWorld) {
        let CallEvent::End(result) = reply else { return };
        let Some(value) = self.calls.remove(&call).flatten() else { return };
        let detail = match (result, world.invariants.model().quotas.rejected.contains(&value)) {
            (Ok(()), true) => "is accepted, and passes a quota",
            (Err(Error::PrefixQuotaExceeded(_)), false) => "is refused, and would have fitted",
            _ => return,
        };
        world.report(CheckedProperty::Quotas, format!("the put of call {} {detail}", call.0));
    }

    fn check_served(&self, _: &SimWorld) -> Result<(), PropertyViolation> {
        let Some(call) = self.calls.keys().next() else { return Ok(()) };
        Err(PropertyViolation {
            property: CheckedProperty::Calls,
            detail: format!("call {} gets no response", call.0),
        })
    }
}

impl TenantSession {
    pub(super) fn new(number: usize, prng: Prng) -> TenantSession {
        TenantSession { number, prng, put_count: 0, calls: BTreeMap::new() }
    }

    fn draw(&mut self, value_bytes: u64) -> Request {
        let (prefix, keys) = PREFIXES[self.prng.below(PREFIXES.len() as u64) as usize];
        let key = format!("q{}", self.prng.below(KEY_COUNT)).into();
        match self.prng.below(16) {
            0 => Request::DeleteQuota(DeleteQuotaRequest { prefix: prefix.into() }),
            1..5 => {
                let max_bytes = keys * (charge(b"", b"") + value_bytes);
                let quota_bytes =
                    if keys == AMPLE { max_bytes } else { 1 + self.prng.below(max_bytes) };
                Request::SetQuota(SetQuotaRequest { prefix: prefix.into(), quota_bytes })
            }
            5..8 => Request::DeleteRange(DeleteRangeRequest { key, ..Default::default() }),
            _ => {
                self.put_count += 1;
                let width = self.prng.below(1 + value_bytes.min(4_000)) as usize;
                let value = format!("tenant {:width$}", self.put_count).into();
                Request::Put(PutRequest { key, value, ..Default::default() })
            }
        }
    }
}
