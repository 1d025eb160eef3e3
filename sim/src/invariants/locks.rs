//! No lock has a holder all of whose calls were withdrawn, and no withdrawal takes a granted lock.
//!
//! ```text
//!   open ──┬─ its client gets the grant ─────────────────────────────────────────> granted
//!          └─ it ends without ──> leaving ── its member has nothing left to log ──> withdrawn
//! ```
//!
//! A call whose process ends stays open or leaving for ever, so the lease decides. So does a call
//! from before the format with claims. The check uses the calls and the keys, but not the claims.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::seen::{Counts, Seen};
use crate::model::Model;
use crate::values::{decode, lock_key};
use crate::workload::RequestId;
use mokv::proto::mvccpb::KeyValue;
use mokv::proto::v3electionpb::CampaignRequest;
use mokv::proto::v3lockpb::LockRequest;
use mokv::service::Request;
use mokv::types::NodeId;

#[derive(Clone, Debug, Default)]
pub(super) struct Locks {
    /// The key of each call that is open or leaving.
    calls: BTreeMap<RequestId, Bytes>,
    /// The leaving calls of each running process.
    leaving: BTreeMap<NodeId, Vec<RequestId>>,
    /// The keys of all calls whose leases may exist, with the leases.
    keys: BTreeMap<Bytes, i64>,
    /// Keys and the revisions that created them, for which a client got the lock.
    granted: BTreeSet<(Bytes, i64)>,
    /// Those that a withdrawal deleted.
    deleted: BTreeSet<(Bytes, i64)>,
}

/// A response of `Lock` or `Campaign`, as far as they are equal.
#[derive(prost::Message)]
struct Grant {
    #[prost(message, tag = "1")]
    header: Option<mokv::proto::etcdserverpb::ResponseHeader>,
}

impl Locks {
    pub(super) fn opens(&mut self, id: RequestId, request: &Request) {
        if let Request::Lock(LockRequest { name, lease })
        | Request::Campaign(CampaignRequest { name, lease, .. }) = request
        {
            self.calls.insert(id, lock_key(name, *lease));
            self.keys.insert(lock_key(name, *lease), *lease);
        }
    }

    /// Checks a grant that a client gets.
    pub(super) fn grants(
        &mut self,
        id: RequestId,
        message: &Bytes,
        model: &Model,
    ) -> Result<(), String> {
        let key = self.calls.remove(&id).expect("the call is open");
        let at = decode::<Grant>(message)?.header.unwrap_or_default().revision;
        // The session checks that the key exists.
        let Some(version) = model.get(&key, at) else { return Ok(()) };
        self.granted.insert(life_of(version));
        self.is_kept(version)
    }

    /// Notes the end of a call on server `member`.
    pub(super) fn ends(&mut self, member: NodeId, id: RequestId) {
        if self.calls.contains_key(&id) {
            self.leaving.entry(member).or_default().push(id);
        }
    }

    pub(super) fn restarts(&mut self, member: NodeId) {
        self.leaving.remove(&member);
    }

    /// Notes that server `member` has no withdrawal left to log, and checks all keys if that is news.
    pub(super) fn has_withdrawn(
        &mut self,
        member: NodeId,
        model: &Model,
        counts: &mut Counts,
    ) -> Result<(), String> {
        let Some(calls) = self.leaving.remove(&member) else { return Ok(()) };
        for id in calls {
            self.calls.remove(&id);
            counts.add(Seen::WithdrawnCall);
        }
        self.check_keys(model)
    }

    /// Checks the keys after an entry, whose withdrawals have `deleted` some.
    pub(super) fn commits(&mut self, deleted: &[KeyValue], model: &Model) -> Result<(), String> {
        self.deleted.extend(deleted.iter().map(life_of));
        deleted.iter().try_for_each(|version| self.is_kept(version))?;
        self.check_keys(model)
    }

    fn check_keys(&mut self, model: &Model) -> Result<(), String> {
        self.keys.retain(|_, lease| model.leases.contains_key(lease));
        for version in self.keys.keys().filter_map(|key| model.get(key, i64::MAX)) {
            let KeyValue { key, create_revision, .. } = version;
            if !self.granted.contains(&life_of(version)) && self.calls.values().all(|it| it != key)
            {
                return Err(format!(
                    "{key:?} of revision {create_revision} stays; all its calls were withdrawn"
                ));
            }
        }
        Ok(())
    }

    fn is_kept(&self, version: &KeyValue) -> Result<(), String> {
        let life = life_of(version);
        match self.granted.contains(&life) && self.deleted.contains(&life) {
            true => Err(format!("a withdrawal deletes {life:?}, which was granted the lock")),
            false => Ok(()),
        }
    }
}

/// Tells a key from earlier and later ones of the same name.
fn life_of(version: &KeyValue) -> (Bytes, i64) {
    (version.key.clone(), version.create_revision)
}
