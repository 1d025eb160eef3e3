//! A simulated client with one lease at a time. It renews the lease, attaches keys to it, takes a lock with it, and revokes or abandons it. Each call goes to a random member.
//!
//! All lease holders compete for one lock, with `Lock` or `Campaign`. The winner's key must be the oldest in the lock's queue at the revision of its response, so no two clients hold the lock at one revision.
//!
//! Many lock calls are cancelled: while they join the queue, while they wait, or as the lock is released. A retry uses the same lease, and may overtake the cancellation.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::clock::shortest_us;
use crate::model::Model;
use crate::plan::Fault;
use crate::rpc::Reply;
use crate::server::Input;
use crate::values::{decode, lock_key};
use crate::violation::{Property, Violation};
use crate::workload::RequestId;
use crate::world::{Phase, Session, World};
use mokv::prng::Prng;
use mokv::proto::etcdserverpb::{self as pb, ResponseHeader};
use mokv::proto::v3electionpb::{CampaignRequest, CampaignResponse};
use mokv::proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use mokv::service::{Error, Method, Request};
use mokv::store::StoreError;

/// The longest pause between two steps, in µs.
const PAUSE_US: u64 = 1_000_000;
/// The name of the lock.
const LOCK: &str = "m";
/// The most open lock calls of one session: a cancelled call, and its retry.
const MAX_CANDIDATES: usize = 2;
const LOCKING: [Method; 2] = [Method::Lock, Method::Campaign];

#[derive(Debug)]
pub(super) struct Holder {
    number: usize,
    prng: Prng,
    lease: Option<i64>,
    calls: BTreeMap<RequestId, Pending>,
    /// The renewals that were sent on the keep-alive stream and have no response yet, oldest first.
    renewals: VecDeque<Sent>,
    /// The delay until the session's next step, if that step must retry a cancelled lock call.
    retry_us: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
struct Pending {
    host: usize,
    method: Method,
    sent: Sent,
}

/// The session's lease and the state of the model when a request was sent. The response is checked against them.
#[derive(Clone, Copy, Debug)]
struct Sent {
    lease: i64,
    at_us: u64,
    revision: i64,
    was_alive: bool,
}

impl Session for Holder {
    fn act(&mut self, world: &mut World) -> u64 {
        let retries = self.retry_us.take().is_some();
        match (world.sessions.phase, self.lease) {
            (Phase::Active, Some(lease)) if retries => self.lock(lease, world),
            (Phase::Active, Some(lease)) => self.use_lease(lease, world),
            (Phase::Active, None) if self.find(&[Method::LeaseGrant]).is_none() => {
                let ttl = 1 + self.prng.below(4) as i64;
                self.open(Request::LeaseGrant(pb::LeaseGrantRequest { ttl, id: 0 }), world);
            }
            // A session that still waits for the lock keeps its lease alive. It must get the lock because the leases ahead of it expire, not fail because its own does.
            (Phase::Settling, Some(_)) if self.find(&LOCKING).is_some() => self.renew(world),
            (Phase::Closed, _) => self.cancel(&[Method::LeaseKeepAlive], world),
            _ => {}
        }

        self.retry_us.unwrap_or_else(|| self.prng.below(PAUSE_US))
    }

    fn receive(&mut self, request: RequestId, reply: Reply, world: &mut World) {
        let Pending { method, sent, .. } = self.calls[&request];
        let checked = match reply {
            Reply::Message(message) => self.check(method, sent, &message, world),
            Reply::End(result) => {
                self.calls.remove(&request);
                world.sessions.candidates.remove(&request);
                self.renewals.retain(|_| method != Method::LeaseKeepAlive);
                match result {
                    Err(Error::Store(StoreError::LeaseNotFound)) => self.learns(sent, false, world),
                    Err(Error::SessionExpired) => lost_key(sent, world.watch.model()),
                    _ => Ok(()),
                }
            }
        };

        if let Err(detail) = checked {
            let property =
                if LOCKING.contains(&method) { Property::Locks } else { Property::Leases };
            world.report(property, format!("{method:?}: {detail}"));
        }
    }

    fn is_served(&self, _: &World) -> Result<(), Violation> {
        let (property, detail) = match (self.find(&LOCKING), self.renewals.front()) {
            (Some((_, call)), _) => {
                (Property::Locks, format!("call {} never gets the lock", call.0))
            }
            (_, Some(sent)) => (Property::Leases, format!("a renewal gets no response: {sent:?}")),
            (None, None) => return Ok(()),
        };
        Err(Violation { property, detail })
    }
}

impl Holder {
    pub(super) fn new(number: usize, prng: Prng) -> Holder {
        let (calls, renewals) = Default::default();
        Holder { number, prng, lease: None, calls, renewals, retry_us: None }
    }

    fn use_lease(&mut self, lease: i64, world: &mut World) {
        let request = match self.prng.below(36) {
            0 => {
                self.lease = None;
                return;
            }
            1 => return self.cancel(&[Method::LeaseKeepAlive], world),
            2 => return self.cancel(&LOCKING, world),
            3 => Request::LeaseRevoke(pb::LeaseRevokeRequest { id: lease }),
            4 => Request::LeaseLeases(pb::LeaseLeasesRequest {}),
            5..8 => Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id: lease, keys: true }),
            8..13 => {
                let key = world.requests(self.prng.next_u64(), 0).key();
                Request::Put(pb::PutRequest { key, lease, ..pb::PutRequest::default() })
            }
            13..17 => {
                for (call, host) in world.sessions.candidates.clone() {
                    if self.prng.below(2) == 0 {
                        world.cancel_in(self.race_us(world), host, call);
                    }
                }
                Request::Unlock(UnlockRequest { key: lock_key(LOCK.as_bytes(), lease) })
            }
            17..24 if self.find(&LOCKING).is_none() => return self.lock(lease, world),
            _ => return self.renew(world),
        };
        self.open(request, world);
    }

    /// Requests the lock. In half of the cases it schedules a cancellation of the call, and sometimes a retry.
    fn lock(&mut self, lease: i64, world: &mut World) {
        if self.calls.values().filter(|it| LOCKING.contains(&it.method)).count() >= MAX_CANDIDATES {
            return;
        }

        let name = Bytes::from(LOCK);
        let value = self.prng.below(2).to_string().into();
        let request = match self.prng.below(5) {
            0..3 => Request::Lock(LockRequest { name, lease }),
            _ => Request::Campaign(CampaignRequest { name, lease, value }),
        };

        let (host, call) = self.open(request, world);
        world.sessions.candidates.insert(call, host);
        if self.prng.below(2) == 0 {
            world.cancel_in(self.race_us(world), host, call);
            self.retry_us = (self.prng.below(2) == 0).then(|| self.race_us(world));
        }
    }

    /// Draws a delay of up to a few commit latencies, in µs, so that the delayed action races with a request in flight.
    fn race_us(&mut self, world: &World) -> u64 {
        let most_us = 8 * world.plan.latency_us.1 + 10_000;
        let magnitude = self.prng.below(4);
        self.prng.below(most_us >> magnitude)
    }

    fn renew(&mut self, world: &mut World) {
        let request = |id| Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id });
        let (host, call) =
            self.find(&[Method::LeaseKeepAlive]).unwrap_or_else(|| self.open(request(0), world));
        let sent = self.sent(world);
        self.renewals.push_back(sent);
        world.tell(host, Input::Continue(call, Some(Box::new(request(sent.lease)))));
    }

    fn open(&mut self, request: Request, world: &mut World) -> (usize, RequestId) {
        let method = request.method();
        let (host, call) = world.open_for(self.number, request);
        self.calls.insert(call, Pending { host, method, sent: self.sent(world) });
        (host, call)
    }

    fn cancel(&self, methods: &[Method], world: &mut World) {
        if let Some((host, call)) = self.find(methods) {
            world.tell(host, Input::Continue(call, None));
        }
    }

    /// Returns the machine and the id of an open call with one of these methods.
    fn find(&self, methods: &[Method]) -> Option<(usize, RequestId)> {
        let found = self.calls.iter().find(|(_, pending)| methods.contains(&pending.method));
        found.map(|(call, pending)| (pending.host, *call))
    }

    fn sent(&self, world: &World) -> Sent {
        let lease = self.lease.unwrap_or(0);
        let model = world.watch.model();
        Sent {
            lease,
            at_us: world.now_us,
            revision: model.revision(),
            was_alive: model.leases.contains_key(&lease),
        }
    }

    fn check(
        &mut self,
        method: Method,
        sent: Sent,
        message: &Bytes,
        world: &mut World,
    ) -> Result<(), String> {
        match method {
            Method::LeaseGrant => {
                let pb::LeaseGrantResponse { id, ttl, .. } = decode(message)?;
                self.lease = Some(id);
                promise(Sent { lease: id, ..sent }, ttl, world);
                Ok(())
            }
            Method::LeaseKeepAlive => {
                let pb::LeaseKeepAliveResponse { id, ttl, .. } = decode(message)?;
                let sent = self.renewals.pop_front().filter(|sent| sent.lease == id);
                let sent = sent.ok_or_else(|| format!("no renewal of lease {id:x} is next"))?;
                if ttl > 0 {
                    promise(sent, ttl, world);
                }
                self.learns(sent, ttl > 0, world)
            }
            Method::LeaseTimeToLive => {
                let pb::LeaseTimeToLiveResponse { header, id, ttl, granted_ttl, keys } =
                    decode(message)?;
                let expected =
                    world.watch.model().leased_keys(id, header.unwrap_or_default().revision);
                if keys != expected || ttl > granted_ttl {
                    return Err(format!(
                        "{ttl} of {granted_ttl} s are left, with keys {keys:?} for {expected:?}"
                    ));
                }
                self.learns(sent, ttl >= 0, world)
            }
            Method::LeaseLeases => {
                let pb::LeaseLeasesResponse { leases, .. } = decode(message)?;
                self.learns(sent, leases.iter().any(|it| it.id == sent.lease), world)
            }
            Method::LeaseRevoke => self.learns(sent, false, world),
            Method::Put => self.learns(sent, true, world),
            Method::Lock => decode(message)
                .and_then(|LockResponse { header, key }| holds(&key, header, sent, world)),
            Method::Campaign => {
                let CampaignResponse { header, leader } = decode(message)?;
                holds(&leader.unwrap_or_default().key, header, sent, world)
            }
            _ => Ok(()),
        }
    }

    /// Checks a response that reports whether a lease exists. A lease must not be found if it had ended before the request, nor be missing while the model still has it.
    fn learns(&mut self, sent: Sent, exists: bool, world: &World) -> Result<(), String> {
        let lease = sent.lease;
        self.lease.take_if(|own| *own == lease && !exists);
        match exists {
            true if !sent.was_alive => Err(format!("lease {lease:x} is found after its end")),
            false if world.watch.model().leases.contains_key(&lease) => {
                Err(format!("lease {lease:x} is lost"))
            }
            _ => Ok(()),
        }
    }
}

/// Records an acknowledged grant or renewal. The invariant checker then requires the lease to live for its TTL from the time of the request.
fn promise(sent: Sent, ttl_s: i64, world: &mut World) {
    world.tally.renewals += 1;
    let ttl_us = shortest_us(ttl_s.cast_unsigned() * 1_000, world.plan.has(Fault::Drift));
    world.watch.promises(sent.lease, sent.at_us + ttl_us);
}

/// Checks a response that grants the lock: the key must belong to the caller's lease, and be the oldest in the queue at the response's revision.
fn holds(
    key: &Bytes,
    header: Option<ResponseHeader>,
    sent: Sent,
    world: &mut World,
) -> Result<(), String> {
    world.tally.locks += 1;
    let at = header.unwrap_or_default().revision;
    let queue = world.watch.model().within(LOCK.as_bytes(), format!("{LOCK}0").as_bytes(), at);
    let first = queue.iter().min_by_key(|it| it.create_revision).map(|it| &it.key);

    if first == Some(key) && *key == lock_key(LOCK.as_bytes(), sent.lease) && at >= sent.revision {
        return Ok(());
    }
    Err(format!("{key:?} gets the lock at revision {at}, where {first:?} holds it"))
}

/// Checks a "session expired" error of a lock call: the caller's key in the lock's queue must have been deleted during the call.
fn lost_key(sent: Sent, model: &Model) -> Result<(), String> {
    let key = lock_key(LOCK.as_bytes(), sent.lease);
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
