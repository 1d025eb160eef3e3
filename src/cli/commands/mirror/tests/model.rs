//! Models the source and the target of a mirror as two in-memory stores, behind a network that
//! delays calls and loses responses.

use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_lite::future::yield_now;
use futures_util::{StreamExt, stream};
use mokv::prng::Prng;
use mokv_client::etcdserverpb::request_op::Request;
use mokv_client::etcdserverpb::response_op::Response;
use mokv_client::etcdserverpb::{ResponseHeader, ResponseOp, TxnResponse};
use mokv_client::{Compare, Error, KeyValue, RangeRequest, TxnRequest};

use super::super::environment::{
    MirrorEnvironment, MirrorError, MirrorStream, SourceListing, SourceUpdate,
};
use super::super::ledger::MirroredChange;

/// The time to live of every lease.
pub(super) const TTL_MS: u64 = 3_000;
const PAGE_KEYS: usize = 40;

pub(super) struct World {
    pub(super) now_ms: u64,
    pub(super) prng: Prng,
    pub(super) source: Source,
    pub(super) target: Target,
}

#[derive(Default)]
pub(super) struct Source {
    pub(super) revision: u64,
    pub(super) compacted: u64,
    /// The last put of each key that exists, with its revision.
    pub(super) keys: BTreeMap<Bytes, (u64, MirroredChange)>,
    pub(super) leases: BTreeSet<i64>,
    pub(super) down_until_ms: u64,
    /// True if history requests fail, as they do on an old etcd for a user who may read only a
    /// prefix.
    pub(super) has_no_history: bool,
    log: Vec<(u64, MirroredChange)>,
}

#[derive(Default)]
pub(super) struct Target {
    pub(super) keys: BTreeMap<Bytes, KeyValue>,
    /// The times at which the leases expire.
    pub(super) leases: BTreeMap<i64, u64>,
    pub(super) down_until_ms: u64,
    pub(super) max_writes: usize,
    /// The keys that other clients have put or deleted in the target, each with the source's
    /// revision at that time.
    pub(super) foreign_writes: BTreeMap<Bytes, u64>,
    /// The number of keys that were deleted because their lease expired.
    pub(super) expired_keys: usize,
    revision: i64,
}

impl Source {
    /// Makes changes at one revision.
    pub(super) fn write(&mut self, changes: Vec<MirroredChange>) {
        self.revision += 1;
        for change in changes {
            let old = self.keys.remove(&change.key);
            if change.value.is_some() {
                self.keys.insert(change.key.clone(), (self.revision, change.clone()));
            } else if old.is_none() {
                continue;
            }
            self.log.push((self.revision, change));
        }
    }

    fn check_has(&self, revision: u64) -> Result<(), MirrorError> {
        if revision < self.compacted { Err(MirrorError::NeedsRelist) } else { Ok(()) }
    }
}

impl Target {
    pub(super) fn put(&mut self, key: Bytes, value: Bytes, lease: i64) {
        self.revision += 1;
        let pair =
            KeyValue { key, value, lease, mod_revision: self.revision, ..KeyValue::default() };
        self.keys.insert(pair.key.clone(), pair);
    }

    pub(super) fn expire(&mut self, now_ms: u64) {
        self.leases.retain(|_, end_ms| *end_ms > now_ms);
        let has_ended = |pair: &KeyValue| pair.lease != 0 && !self.leases.contains_key(&pair.lease);
        self.expired_keys += self.keys.extract_if(.., |_, pair| has_ended(pair)).count();
    }

    /// Evaluates the compares of a transaction, and collects the writes that it would make.
    fn evaluate(&self, request: TxnRequest, writes: &mut Vec<MirroredChange>) -> TxnResponse {
        let holds = |compare: &Compare| {
            let revision = self.keys.get(&compare.key).map_or(0, KeyValue::revision);
            *compare == Compare::revision(&compare.key).equals(revision)
        };
        let succeeded = request.compare.iter().all(holds);

        let mut responses = Vec::new();
        for operation in if succeeded { request.success } else { request.failure } {
            match operation.request.unwrap() {
                Request::RequestPut(it) => writes.push(MirroredChange {
                    key: it.key,
                    value: Some(it.value),
                    lease: it.lease,
                }),
                Request::RequestDeleteRange(it) => {
                    writes.push(MirroredChange { key: it.key, value: None, lease: 0 })
                }
                Request::RequestTxn(inner) => {
                    let response = Some(Response::ResponseTxn(self.evaluate(inner, writes)));
                    responses.push(ResponseOp { response });
                }
                other => unreachable!("a mirror's transactions only put and delete: {other:?}"),
            }
        }
        TxnResponse { header: None, succeeded, responses }
    }

    fn txn(&mut self, request: TxnRequest) -> Result<TxnResponse, Error> {
        let mut writes = Vec::new();
        let response = self.evaluate(request, &mut writes);
        if writes.len() > self.max_writes {
            let message = "a:1: etcdserver: too many operations in txn request".to_owned();
            return Err(Error::Invalid { message });
        }
        if writes.iter().any(|it| it.lease != 0 && !self.leases.contains_key(&it.lease)) {
            return Err(Error::NotFound);
        }

        self.revision += 1;
        for MirroredChange { key, value, lease } in writes {
            assert!(
                !self.foreign_writes.contains_key(&key),
                "the mirror has changed {key:?} of another client"
            );
            self.keys.remove(&key);
            if let Some(value) = value {
                let mod_revision = self.revision;
                self.keys.insert(
                    key.clone(),
                    KeyValue { key, value, lease, mod_revision, ..KeyValue::default() },
                );
            }
        }
        let header = Some(ResponseHeader { revision: self.revision, ..ResponseHeader::default() });
        Ok(TxnResponse { header, ..response })
    }
}

#[derive(Clone)]
pub(super) struct Model(pub(super) Rc<RefCell<World>>);

fn unavailable() -> Error {
    Error::Unavailable { message: String::new(), is_tls_failure: false }
}

impl Model {
    async fn delay(&self) {
        let ms = self.0.borrow_mut().prng.below(40);
        self.sleep(Duration::from_millis(ms)).await;
    }

    async fn reach_source(&self) -> Result<(), MirrorError> {
        self.delay().await;
        let world = self.0.borrow();
        if world.now_ms < world.source.down_until_ms {
            Err(MirrorError::Source(unavailable()))
        } else {
            Ok(())
        }
    }

    fn source(&self) -> RefMut<'_, Source> {
        RefMut::map(self.0.borrow_mut(), |world| &mut world.source)
    }

    /// Runs a call on the target, with a delay before the request arrives and another before the
    /// response does.
    async fn call<T>(
        &self,
        call: impl FnOnce(&mut World) -> Result<T, Error>,
    ) -> Result<T, MirrorError> {
        self.delay().await;
        let is_down = self.now_ms() < self.0.borrow().target.down_until_ms;
        let answer = if is_down { Err(unavailable()) } else { call(&mut self.0.borrow_mut()) };
        self.delay().await;
        answer.map_err(MirrorError::Target)
    }

    /// Returns the updates after `revision`, and up to `last`.
    fn feed(&self, revision: u64, last: u64) -> MirrorStream<SourceUpdate> {
        let updates =
            stream::unfold((self.clone(), revision), move |(model, mut seen)| async move {
                if seen >= last {
                    return None;
                }
                let update = model.reach_source().await.and_then(|()| {
                    let source = model.source();
                    source.check_has(seen)?;
                    let revisions = seen + 1..=source.revision.min(last).min(seen + 30);
                    seen = *revisions.end();
                    let changes = source
                        .log
                        .iter()
                        .filter(|(at, _)| revisions.contains(at))
                        .cloned()
                        .collect();
                    Ok(SourceUpdate { changes, revision: seen })
                });
                Some((update, (model, seen)))
            });
        updates.boxed_local()
    }
}

impl MirrorEnvironment for Model {
    async fn list_source(&self, _: u64, _: Vec<Bytes>) -> Result<SourceListing, MirrorError> {
        self.reach_source().await?;
        let revision = self.source().revision;
        let puts = Vec::from_iter(self.source().keys.values().map(|(_, put)| put.clone()));
        let keys = puts.len() as u64;

        let pages = stream::unfold((self.clone(), puts), move |(model, mut puts)| async move {
            let count = puts.len().min(PAGE_KEYS);
            let read = model.reach_source().await.and_then(|()| model.source().check_has(revision));
            let page = read.map(|()| puts.drain(..count).collect());
            (count > 0).then_some((page, (model, puts)))
        });
        Ok(SourceListing { revision, key_count: keys, pages: pages.boxed_local() })
    }

    async fn history(&self, revision: u64) -> Result<MirrorStream<SourceUpdate>, MirrorError> {
        self.reach_source().await?;
        let source = self.source();
        if source.has_no_history {
            Err(MirrorError::NoHistory)
        } else {
            Ok(self.feed(revision, source.revision))
        }
    }

    async fn watch(&self, revision: u64) -> Result<MirrorStream<SourceUpdate>, MirrorError> {
        self.reach_source().await.map(|()| self.feed(revision, u64::MAX))
    }

    async fn source_ttl(&self, id: i64) -> Result<Option<Duration>, MirrorError> {
        self.reach_source().await?;
        Ok(self.source().leases.contains(&id).then_some(Duration::from_millis(TTL_MS)))
    }

    fn list_target(&self) -> MirrorStream<Vec<KeyValue>> {
        stream::iter([Ok(self.0.borrow().target.keys.values().cloned().collect())]).boxed_local()
    }

    async fn get(&self, request: RangeRequest) -> Result<Option<KeyValue>, MirrorError> {
        let value =
            |pair: &KeyValue| if request.keys_only { Bytes::new() } else { pair.value.clone() };
        let read = |pair: &KeyValue| KeyValue { value: value(pair), ..pair.clone() };
        self.call(|world| Ok(world.target.keys.get(&request.key).map(read))).await
    }

    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, MirrorError> {
        let unknown = Error::OutcomeUnknown { message: String::new() };
        self.call(|world| match world.prng.below(40) {
            0 => Err(unknown),
            1 | 2 => world.target.txn(request).and(Err(unknown)),
            _ => world.target.txn(request),
        })
        .await
    }

    async fn grant(&self, id: i64, ttl: Duration) -> Result<Duration, MirrorError> {
        self.call(|world| {
            world.target.leases.insert(id, world.now_ms + ttl.as_millis() as u64);
            Ok(ttl)
        })
        .await
    }

    async fn renew(&self, id: i64) -> Result<Option<Duration>, MirrorError> {
        self.call(|world| {
            let Some(end_ms) = world.target.leases.get_mut(&id) else { return Ok(None) };
            *end_ms = world.now_ms + TTL_MS;
            Ok(Some(Duration::from_millis(TTL_MS)))
        })
        .await
    }

    fn now_ms(&self) -> u64 {
        self.0.borrow().now_ms
    }

    async fn sleep(&self, time: Duration) {
        let end_ms = self.now_ms() + time.as_millis() as u64;
        while self.now_ms() <= end_ms {
            yield_now().await;
        }
    }

    fn note(&self, _: &str) {}

    fn warn(&self, _: &str) {}
}
