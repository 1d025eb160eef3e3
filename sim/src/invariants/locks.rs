//! Checks the cleanup of cancelled lock calls. When a `Lock` or `Campaign` call ends without a
//! grant, its member logs a *withdrawal*, which deletes the call's key from the lock's queue. No
//! key may remain once all of its calls are withdrawn, and no withdrawal may delete the key of a
//! granted lock.
//!
//! ```text
//!   open ──┬─ the client gets the grant ───────────────────────────────────────────> granted
//!          └─ ends without it ──> leaving ── the member has no withdrawal left ────> withdrawn
//! ```
//!
//! If the member's process ends, its calls stay open or leaving for ever, and only the lease
//! removes their keys. The same applies to calls made under a store format without claims. The
//! check uses only the calls and the keys, not the store's record of claims.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::coverage::{CoverageCounters, CoveragePoint};
use crate::model::StoreModel;
use crate::values::{decode, lock_key};
use crate::workload::SimRequestId;
use mokv::proto::mvccpb::KeyValue;
use mokv::proto::v3electionpb::CampaignRequest;
use mokv::proto::v3lockpb::LockRequest;
use mokv::service::Request;
use mokv::types::NodeId;

#[derive(Clone, Debug, Default)]
pub(super) struct LockChecker {
    /// The lock key of each call that has been neither granted nor withdrawn.
    calls: BTreeMap<SimRequestId, Bytes>,
    /// For each running server, the calls that ended without a grant and still wait for their
    /// withdrawal.
    leaving: BTreeMap<NodeId, Vec<SimRequestId>>,
    /// The lock keys of all calls, each with its lease. A key is dropped when its lease no longer
    /// exists.
    keys: BTreeMap<Bytes, i64>,
    /// The lock keys for which a client was granted the lock, each with its create revision.
    granted: BTreeSet<(Bytes, i64)>,
    /// The lock keys that a withdrawal deleted, each with its create revision.
    deleted: BTreeSet<(Bytes, i64)>,
}

/// The part that the responses of `Lock` and `Campaign` have in common.
#[derive(prost::Message)]
struct GrantResponse {
    #[prost(message, tag = "1")]
    header: Option<mokv::proto::etcdserverpb::ResponseHeader>,
}

impl LockChecker {
    pub(super) fn on_request(&mut self, id: SimRequestId, request: &Request) {
        if let Request::Lock(LockRequest { name, lease })
        | Request::Campaign(CampaignRequest { name, lease, .. }) = request
        {
            self.calls.insert(id, lock_key(name, *lease));
            self.keys.insert(lock_key(name, *lease), *lease);
        }
    }

    /// Records that a client was granted a lock, and checks that no withdrawal has deleted its key.
    pub(super) fn on_granted(
        &mut self,
        id: SimRequestId,
        message: &Bytes,
        model: &StoreModel,
    ) -> Result<(), String> {
        let key = self.calls.remove(&id).expect("the call is open");
        let at = decode::<GrantResponse>(message)?.header.unwrap_or_default().revision;
        // A missing key is reported by the client session's own check, not here.
        let Some(version) = model.get(&key, at) else { return Ok(()) };
        self.granted.insert(incarnation_of(version));
        self.check_not_withdrawn(version)
    }

    /// Records that a call on server `member` has ended. A lock call without a grant now waits for
    /// its withdrawal.
    pub(super) fn on_call_end(&mut self, member: NodeId, id: SimRequestId) {
        if self.calls.contains_key(&id) {
            self.leaving.entry(member).or_default().push(id);
        }
    }

    pub(super) fn on_restart(&mut self, member: NodeId) {
        self.leaving.remove(&member);
    }

    /// Records that server `member` has no withdrawal left to log. If any of its calls were waiting
    /// for that, checks that they left no key behind.
    pub(super) fn on_withdrawals_logged(
        &mut self,
        member: NodeId,
        model: &StoreModel,
        counts: &mut CoverageCounters,
    ) -> Result<(), String> {
        let Some(calls) = self.leaving.remove(&member) else { return Ok(()) };
        for id in calls {
            self.calls.remove(&id);
            counts.add(CoveragePoint::WithdrawnCall);
        }
        self.check_keys(model)
    }

    /// Checks the lock keys after an entry was committed. `deleted` lists the keys that the entry's
    /// withdrawals deleted.
    pub(super) fn on_commit(
        &mut self,
        deleted: &[KeyValue],
        model: &StoreModel,
    ) -> Result<(), String> {
        self.deleted.extend(deleted.iter().map(incarnation_of));
        deleted.iter().try_for_each(|version| self.check_not_withdrawn(version))?;
        self.check_keys(model)
    }

    /// Checks that every existing lock key was granted, or belongs to a call that is not withdrawn
    /// yet.
    fn check_keys(&mut self, model: &StoreModel) -> Result<(), String> {
        self.keys.retain(|_, lease| model.leases.contains_key(lease));
        for version in self.keys.keys().filter_map(|key| model.get(key, i64::MAX)) {
            let KeyValue { key, create_revision, .. } = version;
            if !self.granted.contains(&incarnation_of(version))
                && self.calls.values().all(|call_key| call_key != key)
            {
                return Err(format!(
                    "{key:?} of revision {create_revision} stays; all its calls were withdrawn"
                ));
            }
        }
        Ok(())
    }

    fn check_not_withdrawn(&self, version: &KeyValue) -> Result<(), String> {
        let incarnation = incarnation_of(version);
        match self.granted.contains(&incarnation) && self.deleted.contains(&incarnation) {
            true => {
                Err(format!("a withdrawal deletes {incarnation:?}, which was granted the lock"))
            }
            false => Ok(()),
        }
    }
}

/// Returns the key and its create revision, which distinguish it from earlier and later keys of the
/// same name.
fn incarnation_of(version: &KeyValue) -> (Bytes, i64) {
    (version.key.clone(), version.create_revision)
}
