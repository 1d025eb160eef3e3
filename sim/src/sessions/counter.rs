//! A simulated client that adds 1, 2, 3 and so on to its own counter, each exactly once.
//!
//! An add that is repeated counts twice. So each add also puts a *receipt* with a TTL, and runs
//! only if that receipt is missing. The client repeats the transaction on random members until it
//! gets a response, and the counter must then be the sum of all its adds.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::invariants::CoveragePoint;
use crate::model::{StoreModel, number_of};
use crate::requests::{branch_of, session_request};
use crate::rpc::CallEvent;
use crate::values::decode;
use crate::violation::{CheckedProperty, PropertyViolation};
use crate::workload::SimRequestId;
use crate::world::{ClientSession, SessionPhase, SimWorld};
use mokv::prng::Prng;
use mokv::proto::etcdserverpb::compare::TargetUnion;
use mokv::proto::etcdserverpb::request_op::Request;
use mokv::proto::etcdserverpb::response_op::Response;
use mokv::proto::etcdserverpb::watch_create_request::FilterType;
use mokv::proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, TxnRequest, TxnResponse, WatchCreateRequest,
};
use mokv::proto::mokv::v1::AddRequest;

const COUNTER_KEY: &str = "sum";
/// The range of the receipts. Each is named after its amount, and has that as its value.
const RECEIPTS: (&str, &str) = ("receipt/", "receipt0");
const RECEIPT_TTL_S: i64 = 8;
/// The longest pause between two steps, in µs. Runs have few adds, because the model keeps all
/// receipts for ever.
const MAX_PAUSE_US: u64 = 2_000_000;

#[derive(Debug)]
pub(super) struct CounterSession {
    number: usize,
    prng: Prng,
    /// The amount of the first add that has not been acknowledged.
    amount: i64,
    call: Option<SimRequestId>,
}

impl ClientSession for CounterSession {
    fn act(&mut self, world: &mut SimWorld) -> u64 {
        if world.sessions.phase == SessionPhase::Active && self.call.is_none() {
            let request = session_request(self.add_once(), self.prng.next_u64());
            self.call = Some(world.open_for(self.number, request).1);
        }
        self.prng.below(MAX_PAUSE_US)
    }

    fn receive(&mut self, _: SimRequestId, reply: CallEvent, world: &mut SimWorld) {
        let CallEvent::Message(message) = reply else {
            self.call = None;
            return;
        };
        if let Err(detail) = self.check(&message, world) {
            world.report(CheckedProperty::Counters, detail);
        }
        self.amount += 1;
    }

    fn check_served(&self, _: &SimWorld) -> Result<(), PropertyViolation> {
        let Some(call) = self.call else { return Ok(()) };
        let detail = format!("the add of call {} gets no response", call.0);
        Err(PropertyViolation { property: CheckedProperty::Calls, detail })
    }
}

impl CounterSession {
    pub(super) fn new(number: usize, prng: Prng) -> CounterSession {
        CounterSession { number, prng, amount: 1, call: None }
    }

    /// Returns the transaction of the current add. If its receipt exists, it reads the counter.
    fn add_once(&self) -> TxnRequest {
        let receipt = PutRequest {
            key: format!("{}{}", RECEIPTS.0, self.amount).into(),
            value: self.amount.to_string().into(),
            ttl: Some(RECEIPT_TTL_S),
            ..PutRequest::default()
        };
        let is_missing = Compare {
            key: receipt.key.clone(),
            target_union: Some(TargetUnion::Version(0)),
            ..Compare::default()
        };

        let add = AddRequest { key: COUNTER_KEY.into(), amount: self.amount, ttl: None };
        let get = RangeRequest { key: COUNTER_KEY.into(), ..RangeRequest::default() };
        TxnRequest {
            compare: vec![is_missing],
            success: branch_of([Request::RequestAdd(add), Request::RequestPut(receipt)]),
            failure: branch_of([Request::RequestRange(get)]),
        }
    }

    /// Checks the counter in the response to the current add.
    fn check(&self, message: &Bytes, world: &mut SimWorld) -> Result<(), String> {
        let TxnResponse { header, succeeded, responses } = decode(message)?;
        let sum = match responses.first().and_then(|first| first.response.as_ref()) {
            Some(Response::ResponseAdd(add)) => Some(add.sum),
            Some(Response::ResponseRange(get)) => get.kvs.first().and_then(|kv| number_of(kv).ok()),
            _ => None,
        };
        if !succeeded {
            world.invariants.counts.add(CoveragePoint::RepeatedAdd);
        }

        let late = late_amounts(world.invariants.model(), header.unwrap_or_default().revision);
        let expected = (1..=self.amount).sum::<i64>() + late;
        if sum == Some(expected) {
            return Ok(());
        }
        Err(format!(
            "after the adds of 1 to {}, the counter is {sum:?}, not {expected}",
            self.amount
        ))
    }
}

/// Returns the sum of the attempts up to `revision` that counted again, because they were applied
/// after their receipt had expired. The invariant checker ensures that no receipt expires early.
fn late_amounts(model: &StoreModel, revision: i64) -> i64 {
    let puts = WatchCreateRequest {
        key: RECEIPTS.0.into(),
        range_end: RECEIPTS.1.into(),
        filters: vec![FilterType::Nodelete.into()],
        ..WatchCreateRequest::default()
    };
    let receipts = model.events(&puts, revision).into_iter().filter_map(|event| event.kv);

    let mut seen = BTreeSet::new();
    let repeated = receipts.filter(|kv| !seen.insert(kv.key.clone()));
    repeated.filter_map(|kv| number_of(&kv).ok()).sum()
}
