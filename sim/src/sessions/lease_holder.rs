//! A simulated client with one lease at a time. It renews the lease, attaches keys to it, takes a
//! lock with it, and revokes or abandons it. Each call goes to a random member.
//!
//! All lease holders compete for one lock, with `Lock` or `Campaign`. The winner's key must be the
//! oldest in the lock's queue at the revision of its response, so no two clients hold the lock at
//! one revision.
//!
//! Many lock calls are cancelled: while they join the queue, while they wait, or as the lock is
//! released. A retry uses the same lease, and may overtake the cancellation.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::clock::min_sim_duration_us;
use crate::model::StoreModel;
use crate::plan::FaultKind;
use crate::rpc::CallEvent;
use crate::server::ProcessInput;
use crate::values::{decode, lock_key};
use crate::violation::{CheckedProperty, PropertyViolation};
use crate::workload::SimRequestId;
use crate::world::{ClientSession, SessionPhase, SimWorld};
use mokv::prng::Prng;
use mokv::proto::etcdserverpb::{self as pb, ResponseHeader};
use mokv::proto::v3electionpb::{CampaignRequest, CampaignResponse};
use mokv::proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use mokv::service::{Error, Method, Request};
use mokv::store::StoreError;

/// The longest pause between two steps, in µs.
const MAX_PAUSE_US: u64 = 1_000_000;
/// The name of the lock.
const LOCK_NAME: &str = "m";
/// The most open lock calls of one session: a cancelled call, and its retry.
const MAX_LOCK_CALLS: usize = 2;
const LOCK_METHODS: [Method; 2] = [Method::Lock, Method::Campaign];

#[derive(Debug)]
pub(super) struct LeaseHolderSession {
    number: usize,
    prng: Prng,
    lease: Option<i64>,
    calls: BTreeMap<SimRequestId, HolderCall>,
    /// The renewals that were sent on the keep-alive stream and have no response yet, oldest first.
    renewals: VecDeque<SendTimeState>,
    /// The delay until the session's next step, if that step must retry a cancelled lock call.
    retry_us: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
struct HolderCall {
    host: usize,
    method: Method,
    sent: SendTimeState,
}

/// The session's lease and the state of the model when a request was sent. The response is checked
/// against them.
#[derive(Clone, Copy, Debug)]
struct SendTimeState {
    lease: i64,
    at_us: u64,
    revision: i64,
    was_alive: bool,
}

impl ClientSession for LeaseHolderSession {
    fn act(&mut self, world: &mut SimWorld) -> u64 {
        let retries = self.retry_us.take().is_some();
        match (world.sessions.phase, self.lease) {
            (SessionPhase::Active, Some(lease)) if retries => self.lock(lease, world),
            (SessionPhase::Active, Some(lease)) => self.use_lease(lease, world),
            (SessionPhase::Active, None) if self.find_call(&[Method::LeaseGrant]).is_none() => {
                let ttl = 1 + self.prng.below(4) as i64;
                self.open(Request::LeaseGrant(pb::LeaseGrantRequest { ttl, id: 0 }), world);
            }
            // A session that still waits for the lock keeps its lease alive. It must get the lock
            // because the leases ahead of it expire, not fail because its own does.
            (SessionPhase::Settling, Some(_)) if self.find_call(&LOCK_METHODS).is_some() => {
                self.renew(world)
            }
            (SessionPhase::Closed, _) => self.cancel(&[Method::LeaseKeepAlive], world),
            _ => {}
        }

        self.retry_us.unwrap_or_else(|| self.prng.below(MAX_PAUSE_US))
    }

    fn receive(&mut self, request: SimRequestId, reply: CallEvent, world: &mut SimWorld) {
        let HolderCall { method, sent, .. } = self.calls[&request];
        let checked = match reply {
            CallEvent::Message(message) => self.check(method, sent, &message, world),
            CallEvent::End(result) => {
                self.calls.remove(&request);
                world.sessions.lock_calls.remove(&request);
                self.renewals.retain(|_| method != Method::LeaseKeepAlive);
                match result {
                    Err(Error::Store(StoreError::LeaseNotFound)) => {
                        self.check_lease_exists(sent, false, world)
                    }
                    Err(Error::SessionExpired) => check_key_deleted(sent, world.invariants.model()),
                    _ => Ok(()),
                }
            }
        };

        if let Err(detail) = checked {
            let property = if LOCK_METHODS.contains(&method) {
                CheckedProperty::Locks
            } else {
                CheckedProperty::Leases
            };
            world.report(property, format!("{method:?}: {detail}"));
        }
    }

    fn check_served(&self, _: &SimWorld) -> Result<(), PropertyViolation> {
        let (property, detail) = match (self.find_call(&LOCK_METHODS), self.renewals.front()) {
            (Some((_, call)), _) => {
                (CheckedProperty::Locks, format!("call {} never gets the lock", call.0))
            }
            (_, Some(sent)) => {
                (CheckedProperty::Leases, format!("a renewal gets no response: {sent:?}"))
            }
            (None, None) => return Ok(()),
        };
        Err(PropertyViolation { property, detail })
    }
}

impl LeaseHolderSession {
    pub(super) fn new(number: usize, prng: Prng) -> LeaseHolderSession {
        let (calls, renewals) = Default::default();
        LeaseHolderSession { number, prng, lease: None, calls, renewals, retry_us: None }
    }

    fn use_lease(&mut self, lease: i64, world: &mut SimWorld) {
        let request = match self.prng.below(36) {
            0 => {
                self.lease = None;
                return;
            }
            1 => return self.cancel(&[Method::LeaseKeepAlive], world),
            2 => return self.cancel(&LOCK_METHODS, world),
            3 => Request::LeaseRevoke(pb::LeaseRevokeRequest { id: lease }),
            4 => Request::LeaseLeases(pb::LeaseLeasesRequest {}),
            5..8 => Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id: lease, keys: true }),
            8..13 => {
                let key = world.request_generator(self.prng.next_u64(), 0).key();
                Request::Put(pb::PutRequest { key, lease, ..pb::PutRequest::default() })
            }
            13..17 => {
                for (call, host) in world.sessions.lock_calls.clone() {
                    if self.prng.below(2) == 0 {
                        world.cancel_in(self.draw_race_delay_us(world), host, call);
                    }
                }
                Request::Unlock(UnlockRequest { key: lock_key(LOCK_NAME.as_bytes(), lease) })
            }
            17..24 if self.find_call(&LOCK_METHODS).is_none() => return self.lock(lease, world),
            _ => return self.renew(world),
        };
        self.open(request, world);
    }

    /// Requests the lock. In half of the cases it schedules a cancellation of the call, and
    /// sometimes a retry.
    fn lock(&mut self, lease: i64, world: &mut SimWorld) {
        if self.calls.values().filter(|pending| LOCK_METHODS.contains(&pending.method)).count()
            >= MAX_LOCK_CALLS
        {
            return;
        }

        let name = Bytes::from(LOCK_NAME);
        let value = self.prng.below(2).to_string().into();
        let request = match self.prng.below(5) {
            0..3 => Request::Lock(LockRequest { name, lease }),
            _ => Request::Campaign(CampaignRequest { name, lease, value }),
        };

        let (host, call) = self.open(request, world);
        world.sessions.lock_calls.insert(call, host);
        if self.prng.below(2) == 0 {
            world.cancel_in(self.draw_race_delay_us(world), host, call);
            self.retry_us = (self.prng.below(2) == 0).then(|| self.draw_race_delay_us(world));
        }
    }

    /// Draws a delay of up to a few commit latencies, in µs, so that the delayed action races with
    /// a request in flight.
    fn draw_race_delay_us(&mut self, world: &SimWorld) -> u64 {
        let max_us = 8 * world.plan.latency_us.1 + 10_000;
        let magnitude = self.prng.below(4);
        self.prng.below(max_us >> magnitude)
    }

    fn renew(&mut self, world: &mut SimWorld) {
        let request = |id| Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id });
        let (host, call) = self
            .find_call(&[Method::LeaseKeepAlive])
            .unwrap_or_else(|| self.open(request(0), world));
        let sent = self.current_state(world);
        self.renewals.push_back(sent);
        world.send_input(host, ProcessInput::Continue(call, Some(Box::new(request(sent.lease)))));
    }

    fn open(&mut self, request: Request, world: &mut SimWorld) -> (usize, SimRequestId) {
        let method = request.method();
        let (host, call) = world.open_for(self.number, request);
        self.calls.insert(call, HolderCall { host, method, sent: self.current_state(world) });
        (host, call)
    }

    fn cancel(&self, methods: &[Method], world: &mut SimWorld) {
        if let Some((host, call)) = self.find_call(methods) {
            world.send_input(host, ProcessInput::Continue(call, None));
        }
    }

    /// Returns the machine and the id of an open call with one of these methods.
    fn find_call(&self, methods: &[Method]) -> Option<(usize, SimRequestId)> {
        let call_entry = self.calls.iter().find(|(_, pending)| methods.contains(&pending.method));
        call_entry.map(|(call, pending)| (pending.host, *call))
    }

    fn current_state(&self, world: &SimWorld) -> SendTimeState {
        let lease = self.lease.unwrap_or(0);
        let model = world.invariants.model();
        SendTimeState {
            lease,
            at_us: world.now_us,
            revision: model.revision(),
            was_alive: model.leases.contains_key(&lease),
        }
    }

    fn check(
        &mut self,
        method: Method,
        sent: SendTimeState,
        message: &Bytes,
        world: &mut SimWorld,
    ) -> Result<(), String> {
        match method {
            Method::LeaseGrant => {
                let pb::LeaseGrantResponse { id, ttl, .. } = decode(message)?;
                self.lease = Some(id);
                record_renewal(SendTimeState { lease: id, ..sent }, ttl, world);
                Ok(())
            }
            Method::LeaseKeepAlive => {
                let pb::LeaseKeepAliveResponse { id, ttl, .. } = decode(message)?;
                let sent = self.renewals.pop_front().filter(|sent| sent.lease == id);
                let sent = sent.ok_or_else(|| format!("no renewal of lease {id:x} is next"))?;
                if ttl > 0 {
                    record_renewal(sent, ttl, world);
                }
                self.check_lease_exists(sent, ttl > 0, world)
            }
            Method::LeaseTimeToLive => {
                let pb::LeaseTimeToLiveResponse { header, id, ttl, granted_ttl, keys } =
                    decode(message)?;
                let expected =
                    world.invariants.model().leased_keys(id, header.unwrap_or_default().revision);
                if keys != expected || ttl > granted_ttl {
                    return Err(format!(
                        "{ttl} of {granted_ttl} s are left, with keys {keys:?} for {expected:?}"
                    ));
                }
                self.check_lease_exists(sent, ttl >= 0, world)
            }
            Method::LeaseLeases => {
                let pb::LeaseLeasesResponse { leases, .. } = decode(message)?;
                self.check_lease_exists(
                    sent,
                    leases.iter().any(|lease| lease.id == sent.lease),
                    world,
                )
            }
            Method::LeaseRevoke => self.check_lease_exists(sent, false, world),
            Method::Put => self.check_lease_exists(sent, true, world),
            Method::Lock => decode(message).and_then(|LockResponse { header, key }| {
                check_lock_grant(&key, header, sent, world)
            }),
            Method::Campaign => {
                let CampaignResponse { header, leader } = decode(message)?;
                check_lock_grant(&leader.unwrap_or_default().key, header, sent, world)
            }
            _ => Ok(()),
        }
    }

    /// Checks a response that reports whether a lease exists. A lease must not be found if it had
    /// ended before the request, nor be missing while the model still has it.
    fn check_lease_exists(
        &mut self,
        sent: SendTimeState,
        exists: bool,
        world: &SimWorld,
    ) -> Result<(), String> {
        let lease = sent.lease;
        self.lease.take_if(|own| *own == lease && !exists);
        match exists {
            true if !sent.was_alive => Err(format!("lease {lease:x} is found after its end")),
            false if world.invariants.model().leases.contains_key(&lease) => {
                Err(format!("lease {lease:x} is lost"))
            }
            _ => Ok(()),
        }
    }
}

/// Records an acknowledged grant or renewal. The invariant checker then requires the lease to live
/// for its TTL from the time of the request.
fn record_renewal(sent: SendTimeState, ttl_s: i64, world: &mut SimWorld) {
    world.counters.renewals += 1;
    let ttl_us =
        min_sim_duration_us(ttl_s.cast_unsigned() * 1_000, world.plan.has(FaultKind::Drift));
    world.invariants.on_lease_acknowledged(sent.lease, sent.at_us + ttl_us);
}

/// Checks a response that grants the lock: the key must belong to the caller's lease, and be the
/// oldest in the queue at the response's revision.
fn check_lock_grant(
    key: &Bytes,
    header: Option<ResponseHeader>,
    sent: SendTimeState,
    world: &mut SimWorld,
) -> Result<(), String> {
    world.counters.locks += 1;
    let revision = header.unwrap_or_default().revision;
    let queue = world.invariants.model().keys_in_range(
        LOCK_NAME.as_bytes(),
        format!("{LOCK_NAME}0").as_bytes(),
        revision,
    );
    let first = queue
        .iter()
        .min_by_key(|candidate| candidate.create_revision)
        .map(|candidate| &candidate.key);

    if first == Some(key)
        && *key == lock_key(LOCK_NAME.as_bytes(), sent.lease)
        && revision >= sent.revision
    {
        return Ok(());
    }
    Err(format!("{key:?} gets the lock at revision {revision}, where {first:?} holds it"))
}

/// Checks a "session expired" error of a lock call: the caller's key in the lock's queue must have
/// been deleted during the call.
fn check_key_deleted(sent: SendTimeState, model: &StoreModel) -> Result<(), String> {
    let key = lock_key(LOCK_NAME.as_bytes(), sent.lease);
    let filters = vec![pb::watch_create_request::FilterType::Noput.into()];
    let deletes = pb::WatchCreateRequest {
        key,
        filters,
        start_revision: sent.revision + 1,
        ..Default::default()
    };
    match model.events(&deletes, model.revision()).is_empty() {
        true => Err(format!("the session of {:?} is reported as expired", deletes.key)),
        false => Ok(()),
    }
}
