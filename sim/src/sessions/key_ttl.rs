//! A simulated client that keeps changing counters and keys with a TTL, and uses their leases
//! through etcd's API. It attaches, renews and revokes those leases, and compacts their history.
//!
//! The invariant checker compares the results of its marked transactions, and the leases of each
//! member, with the model. The session itself checks rejections and `LeaseTtls`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::invariants::CoveragePoint;
use crate::model::StoreModel;
use crate::requests::{session_request, txn_of};
use crate::rpc::CallEvent;
use crate::server::ProcessInput;
use crate::values::decode;
use crate::violation::{CheckedProperty, PropertyViolation};
use crate::workload::SimRequestId;
use crate::world::{ClientSession, SessionPhase, SimWorld};
use mokv::prng::Prng;
use mokv::proto::etcdserverpb::request_op::Request as Operation;
use mokv::proto::etcdserverpb::{self as pb, PutRequest, TxnRequest};
use mokv::proto::mokv::v1::{LeaseTtl, LeaseTtlsRequest, LeaseTtlsResponse, RenewRequest};
use mokv::service::{Error, Request};
use mokv::store::{StoreError, has_extensions};
use mokv::types::{Lease, LeaseKind, Revision};

/// The longest pause between two steps, in µs.
const MAX_PAUSE_US: u64 = 200_000;
/// The most calls that are open at once.
const MAX_CALLS: usize = 4;

#[derive(Debug)]
pub(super) struct KeyTtlSession {
    number: usize,
    prng: Prng,
    calls: BTreeMap<SimRequestId, KeyTtlCall>,
    /// The leases that existed at the last lookup. The next one includes them, although many have
    /// ended by then.
    looked_up: Vec<i64>,
    /// The ids that the session has requested for its own leases. Lookups omit them, because such
    /// an id can belong to two leases in a row.
    granted: BTreeSet<i64>,
}

/// An open call, with what is needed to check its response.
#[derive(Debug)]
enum KeyTtlCall {
    /// A transaction with extensions, and whether the store's format had them when it was sent.
    Extended { was_allowed: bool },
    /// An invalid transaction, and the error that it must get.
    Invalid(StoreError),
    /// A lookup, with each id and its lease when the request was sent.
    Lookup(Vec<(i64, Option<Lease>)>),
    /// A keep-alive stream to this machine, which the session cancels after one renewal.
    KeepAlive(usize),
    /// A call that matters only through its effect on the store.
    Unchecked,
}

impl ClientSession for KeyTtlSession {
    fn act(&mut self, world: &mut SimWorld) -> u64 {
        if world.sessions.phase == SessionPhase::Active && self.calls.len() < MAX_CALLS {
            self.send_request(world);
        }
        self.prng.below(MAX_PAUSE_US)
    }

    fn receive(&mut self, call: SimRequestId, reply: CallEvent, world: &mut SimWorld) {
        let checked = match (reply, &self.calls[&call]) {
            (CallEvent::Message(message), KeyTtlCall::Lookup(asked)) => {
                world.invariants.counts.add(CoveragePoint::LeaseLookup);
                check_lookup(asked, &message, world.invariants.model())
            }
            (CallEvent::Message(_), KeyTtlCall::KeepAlive(host)) => {
                world.invariants.counts.add(CoveragePoint::KeptAliveKeyLease);
                return world.send_input(*host, ProcessInput::Continue(call, None));
            }
            (CallEvent::Message(_), _) => return,
            (CallEvent::End(result), open) => {
                let checked = check_end(open, &result, world);
                self.calls.remove(&call);
                checked
            }
        };
        if let Err(detail) = checked {
            world.report(CheckedProperty::Responses, format!("call {}: {detail}", call.0));
        }
    }

    fn check_served(&self, _: &SimWorld) -> Result<(), PropertyViolation> {
        let Some((id, call)) = self.calls.first_key_value() else { return Ok(()) };
        let detail = format!("call {} gets no response: {call:?}", id.0);
        Err(PropertyViolation { property: CheckedProperty::Calls, detail })
    }
}

impl KeyTtlSession {
    pub(super) fn new(number: usize, prng: Prng) -> KeyTtlSession {
        let (calls, looked_up, granted) = Default::default();
        KeyTtlSession { number, prng, calls, looked_up, granted }
    }

    fn send_request(&mut self, world: &mut SimWorld) {
        let mut generator = world.request_generator(self.prng.next_u64(), world.plan.value_bytes);
        let model = world.invariants.model();
        let revision = model.revision();
        let key = generator.extension_key();

        let request = match (self.prng.below(40), self.draw_key_lease(model)) {
            (0..4, Some((lease, own_key))) => {
                let key = if self.prng.below(3) == 0 { key } else { own_key };
                Request::Put(attach(key, lease))
            }
            (4, Some((lease, own_key))) if key != own_key => {
                return self.send_txn(shorten_and_share(lease, own_key, key), world);
            }
            (5, Some((lease, _))) => Request::LeaseRevoke(pb::LeaseRevokeRequest { id: lease.id }),
            (6, Some((lease, _))) => return self.keep_alive(lease, world),
            (7, _) => return self.look_up(world),
            (8, _) => {
                let revision = revision - self.prng.below(8).cast_signed();
                Request::Compact(pb::CompactionRequest { revision, physical: false })
            }
            (9..11, _) => {
                // Takes an id that the store would otherwise soon choose for a key lease.
                let soon = Revision(revision.cast_unsigned() + 1 + self.prng.below(3));
                let id = Lease::first_id_at(soon);
                self.granted.insert(id);
                Request::LeaseGrant(pb::LeaseGrantRequest { ttl: Lease::MIN_TTL_S, id })
            }
            (11, _) => {
                let (txn, error) = generator.invalid_txn();
                return self.open(Request::ExtendedTxn(txn), KeyTtlCall::Invalid(error), world);
            }
            (12..16, _) => {
                Request::DeleteRange(pb::DeleteRangeRequest { key, ..Default::default() })
            }
            (16..20, _) if let Some(key) = self.draw_key_of_shared_lease(model) => {
                // The caller may have permission for this key, but not for the others.
                Request::ExtendedTxn(txn_of([Operation::RequestRenew(RenewRequest { key })]))
            }
            _ => return self.send_txn(generator.extended_txn(), world),
        };
        self.open(request, KeyTtlCall::Unchecked, world);
    }

    /// Draws a key lease, with the key that it was created for. Half of the time it draws only
    /// among the orphaned ones. It omits the leases of receipts, which belong to another session.
    fn draw_key_lease(&mut self, model: &StoreModel) -> Option<(Lease, Bytes)> {
        let wants_orphan = self.prng.below(2) == 0;
        let candidates = Vec::from_iter(model.key_leases().filter(|(lease, key)| {
            key.starts_with(b"t") && !(wants_orphan && lease.kind == LeaseKind::Key)
        }));
        let position = self.prng.below(candidates.len().max(1) as u64) as usize;
        let (lease, key) = *candidates.get(position)?;
        Some((lease, key.clone()))
    }

    /// Draws a key of transactions whose lease also has other keys.
    fn draw_key_of_shared_lease(&mut self, model: &StoreModel) -> Option<Bytes> {
        let keys = model.keys_in_range(b"t", b"u", model.revision());
        let is_shared = |id| id != 0 && keys.iter().filter(|kv| kv.lease == id).count() > 1;
        let candidates = Vec::from_iter(keys.iter().filter(|kv| is_shared(kv.lease)));
        let position = self.prng.below(candidates.len().max(1) as u64) as usize;
        Some(candidates.get(position)?.key.clone())
    }

    /// Sends a transaction. Some have no marker, because a caller needs permission to read that,
    /// and would rarely have it without the permission to read the other keys.
    fn send_txn(&mut self, txn: TxnRequest, world: &mut SimWorld) {
        let call = if has_extensions(&txn) {
            KeyTtlCall::Extended { was_allowed: world.invariants.model().allows_extensions }
        } else {
            KeyTtlCall::Unchecked
        };
        let request = match self.prng.below(4) {
            0 => Request::ExtendedTxn(txn),
            _ => session_request(txn, self.prng.next_u64()),
        };
        self.open(request, call, world);
    }

    fn keep_alive(&mut self, lease: Lease, world: &mut SimWorld) {
        let request = |id| Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id });
        let (host, call) = world.open_for(self.number, request(0));
        self.calls.insert(call, KeyTtlCall::KeepAlive(host));
        world.send_input(host, ProcessInput::Continue(call, Some(Box::new(request(lease.id)))));
    }

    fn look_up(&mut self, world: &mut SimWorld) {
        let leases = &world.invariants.model().leases;
        let mut ids = std::mem::replace(&mut self.looked_up, leases.keys().copied().collect());
        ids.extend_from_slice(&self.looked_up);
        ids.retain(|id| !self.granted.contains(id));

        let asked = ids.iter().map(|id| (*id, leases.get(id).copied())).collect();
        self.open(Request::LeaseTtls(LeaseTtlsRequest { ids }), KeyTtlCall::Lookup(asked), world);
    }

    fn open(&mut self, request: Request, call: KeyTtlCall, world: &mut SimWorld) {
        self.calls.insert(world.open_for(self.number, request).1, call);
    }
}

fn attach(key: Bytes, lease: Lease) -> PutRequest {
    PutRequest { key, value: "0".into(), lease: lease.id, ..PutRequest::default() }
}

/// Returns a transaction that leaves a key lease one second, and gives it a second key before a
/// tick can start that time.
fn shorten_and_share(lease: Lease, own_key: Bytes, other_key: Bytes) -> TxnRequest {
    let ttl = Some(lease.ttl_s.cast_signed());
    let shorten = PutRequest { lease: 0, ttl, remaining_ttl: Some(1), ..attach(own_key, lease) };
    txn_of([shorten, attach(other_key, lease)].map(Operation::RequestPut))
}

/// Checks that a transaction is rejected if it is invalid, and that extensions work exactly from
/// the store format on that has them.
fn check_end(
    call: &KeyTtlCall,
    result: &Result<(), Error>,
    world: &mut SimWorld,
) -> Result<(), String> {
    let is_correct = match (call, result) {
        (_, Err(Error::Store(StoreError::Auth(_)))) => true,
        (KeyTtlCall::Invalid(expected), Err(Error::Store(error))) => {
            world.invariants.counts.add(CoveragePoint::InvalidExtension);
            error == expected
        }
        (KeyTtlCall::Invalid(_), Ok(())) => false,
        (KeyTtlCall::Extended { was_allowed }, Err(Error::UnfinishedUpgrade)) => {
            world.invariants.counts.add(CoveragePoint::ExtensionBeforeUpgrade);
            !was_allowed
        }
        (KeyTtlCall::Extended { .. }, Ok(())) => world.invariants.model().allows_extensions,
        _ => true,
    };
    is_correct.ok_or_else(|| format!("{call:?} ends with {result:?}"))
}

/// Checks the response to `LeaseTtls`. A lease keeps its TTL, and can only become ordinary or end.
/// So it must be described as it was at the request, or as it is now.
fn check_lookup(
    asked: &[(i64, Option<Lease>)],
    message: &Bytes,
    model: &StoreModel,
) -> Result<(), String> {
    let LeaseTtlsResponse { leases, .. } = decode(message)?;
    if leases.len() != asked.len() {
        return Err(format!("a lookup of {} leases returns {}", asked.len(), leases.len()));
    }

    for ((id, before), found) in asked.iter().zip(leases) {
        let now = model.leases.get(id);
        let is_correct = match before {
            _ if found == LeaseTtl::default() => now.is_none(),
            None => false,
            Some(before) => {
                let is_kind_possible = found.belongs_to_key == before.belongs_to_key()
                    || !found.belongs_to_key && now.is_none_or(|now| !now.belongs_to_key());
                is_kind_possible
                    && found.granted_ttl.cast_unsigned() == before.ttl_s
                    && found.remaining_ms <= before.ttl_s * 1_000
            }
        };
        if !is_correct {
            return Err(format!("lease {id:x} is {found:?}; it was {before:?}, and is {now:?}"));
        }
    }
    Ok(())
}
