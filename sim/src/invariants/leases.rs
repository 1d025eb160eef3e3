//! Checks that no lease expires early, that no key lease outlives the history of its key, and that
//! each member has the leases of the model.
//!
//! A lease must live for its TTL, counted from when the client sent the last grant or renewal that
//! was acknowledged. A member that lags behind may acknowledge a renewal after another member has
//! applied the expiry, so the check runs on both events.
//!
//! A transaction that sets or renews a TTL counts once it is committed, acknowledged or not. Its
//! time begins when it reached a member, which is no earlier than when the client sent it.
//!
//! All times are the simulation's true time.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{CoveragePoint, InvariantChecker};
use crate::clock::min_sim_duration_us;
use crate::model::LeaseEvent;
use crate::requests::marker_of;
use crate::violation::CheckedProperty;
use mokv::service::Request;
use mokv::store::Store;
use mokv::types::{Command, NodeId};

#[derive(Clone, Debug, Default)]
pub(super) struct LeaseChecker {
    /// For each lease, the time until which a client may rely on it.
    guaranteed_until_us: BTreeMap<i64, u64>,
    /// The time when a server first applied the expiry of each lease.
    expired_us: BTreeMap<i64, u64>,
    /// The time when each transaction with extensions reached a member, by its marker.
    arrived_us: BTreeMap<Bytes, u64>,
}

impl LeaseChecker {
    pub(super) fn on_request(&mut self, request: &Request, now_us: u64) {
        if let Request::ExtendedTxn(txn) = request
            && let Some(marker) = marker_of(txn)
        {
            self.arrived_us.entry(marker.clone()).or_insert(now_us);
        }
    }

    /// Replaces all that is known about `lease`. A put may shorten its lease, and a new lease may
    /// have the id of one that has ended.
    fn on_started(&mut self, lease: i64, until_us: u64) {
        self.guaranteed_until_us.insert(lease, until_us);
        self.expired_us.remove(&lease);
    }

    pub(super) fn on_renewed(&mut self, lease: i64, until_us: u64) -> Result<(), String> {
        let guaranteed_until_us = self.guaranteed_until_us.entry(lease).or_default();
        *guaranteed_until_us = until_us.max(*guaranteed_until_us);
        self.check(lease)
    }

    fn on_expired(&mut self, lease: i64, now_us: u64) -> Result<(), String> {
        self.expired_us.insert(lease, now_us);
        self.check(lease)
    }

    fn check(&self, lease: i64) -> Result<(), String> {
        match (self.guaranteed_until_us.get(&lease), self.expired_us.get(&lease)) {
            (Some(guaranteed_until_us), Some(expired_us)) if expired_us < guaranteed_until_us => {
                Err(format!(
                    "lease {lease:x} expires {} ms early",
                    (guaranteed_until_us - expired_us) / 1_000
                ))
            }
            _ => Ok(()),
        }
    }
}

impl InvariantChecker {
    /// Records and checks the changes that `command` has made to the leases of the model.
    pub(super) fn check_lease_events(&mut self, command: &Command, now_us: u64) {
        let marker = command.txn().and_then(marker_of);
        let arrived_us = marker.and_then(|key| self.current.leases.arrived_us.get(key)).copied();
        let has_drift = self.has_clock_drift;
        let until_us = |ttl_s: u64| {
            arrived_us.map_or(0, |at_us| at_us + min_sim_duration_us(ttl_s * 1_000, has_drift))
        };

        for event in std::mem::take(&mut self.current.responses.model.lease_events) {
            if let Some(point) = coverage_point(event) {
                self.counts.add(point);
            }

            let leases = &mut self.current.leases;
            let mut in_time = Ok(());
            match event {
                LeaseEvent::Granted(id) => leases.on_started(id, 0),
                LeaseEvent::Started { id, left_s, .. } => leases.on_started(id, until_us(left_s)),
                LeaseEvent::RenewedByKey { id, ttl_s } => {
                    in_time = leases.on_renewed(id, until_us(ttl_s));
                }
                LeaseEvent::Expired(lease) => in_time = leases.on_expired(lease.id, now_us),
                _ => {}
            }
            self.report_if_err(CheckedProperty::Leases, in_time);
        }
    }

    /// Checks the leases of server `id`, whose store has applied exactly the committed entries.
    pub(crate) fn check_stored_leases(&mut self, id: NodeId, store: &Store) {
        let model = &self.records(self.cluster_index_of(id)).responses.model;
        let outdated = store
            .leases()
            .find(|lease| lease.belongs_to_key() && !model.is_lease_in_history(lease.id));
        let mut ids = store.leases().map(|lease| lease.id).chain(model.leases.keys().copied());
        let difference = ids.find_map(|lease| {
            let (found, expected) = (store.lease(lease), model.leases.get(&lease).copied());
            (found != expected).then(|| format!("{id} has {found:?}, not {expected:?}"))
        });

        if let Some(lease) = outdated {
            let detail = format!("{id} keeps {lease:?} beyond the history of its key");
            self.report(CheckedProperty::Leases, detail);
        }
        if let Some(detail) = difference {
            self.report(CheckedProperty::LeaseState, detail);
        }
    }
}

fn coverage_point(event: LeaseEvent) -> Option<CoveragePoint> {
    Some(match event {
        LeaseEvent::Started { is_reused: false, .. } => CoveragePoint::NewKeyLease,
        LeaseEvent::Started { is_reused: true, .. } => CoveragePoint::ReusedKeyLease,
        LeaseEvent::IdSkipped => CoveragePoint::SkippedLeaseId,
        LeaseEvent::RenewedByKey { .. } => CoveragePoint::RenewalByKey,
        LeaseEvent::Orphaned => CoveragePoint::OrphanedLease,
        LeaseEvent::Reattached => CoveragePoint::ReattachedLease,
        LeaseEvent::Shared => CoveragePoint::SharedKeyLease,
        LeaseEvent::Dropped => CoveragePoint::DroppedOrphan,
        LeaseEvent::Expired(lease) if lease.belongs_to_key() => CoveragePoint::ExpiredKeyLease,
        LeaseEvent::Revoked(lease) if lease.belongs_to_key() => CoveragePoint::RevokedKeyLease,
        LeaseEvent::Granted(_) | LeaseEvent::Expired(_) | LeaseEvent::Revoked(_) => return None,
    })
}
