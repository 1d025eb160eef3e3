//! Runs clients that renew leases and then abandon them, and checks when the leases expire.
//!
//! A lease must live for its TTL, counted from when its last acknowledged renewal was sent. A
//! client observes an expiry only after it has happened, so a slow machine cannot make an expiry
//! look early. At the end of a round, all leases and their keys must be gone.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use mokv::prng::Prng;
use mokv::service::Method;
use mokv::types::Revision;
use mokv_checker::history::{
    CallResult, ClientCall, ClientHistory, ClientOperation, WorkloadValue,
};
use mokv_client::Error;
use mokv_client::etcdserverpb::{self as pb, request_op::Request};
use prost::Message;
use tokio::time::{sleep, timeout};

use super::clients::{RunRecorder, text_of};
use super::security::{self, Endpoint};
use super::watches::Watches;

pub(super) const KEYS: Range<&str> = "lease/".."lease0";
/// The TTL of each lease: longer than the grace period that a new leader gives leases, and shorter
/// than the fault-free period at the end of a round.
const TTL: Duration = Duration::from_secs(3);
const MAX_RENEWALS: u64 = 5;
/// The longest pause before a renewal. It exceeds the TTL, so some renewals race with the expiry.
const MAX_PAUSE_MS: u64 = 3500;
const CALL_LIMIT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug)]
pub(super) struct Lease {
    /// The time at which the grant, or the last acknowledged renewal, was sent.
    renewed_us: u64,
    /// The time at which a response reported that the lease had expired.
    rejected_us: Option<u64>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Leases {
    /// The granted leases. The key is the position, in the history, of the transaction that writes
    /// the lease's keys.
    pub(super) granted: BTreeMap<usize, Lease>,
    /// The leases and keys that exist at the end of the round.
    pub(super) remaining: Vec<String>,
}

/// Returns the keys of a lease. There are two, so that the checks would notice a revision that is
/// delivered only in part.
pub(super) fn keys_of(lease: usize) -> Vec<String> {
    ["a", "b"].map(|name| format!("{}{lease}/{name}", KEYS.start)).into()
}

pub(super) fn lease_of(key: &str) -> Option<usize> {
    key.strip_prefix(KEYS.start)?.split_once('/')?.0.parse().ok()
}

/// Holds one lease after another until its task is dropped. Each call goes to a random member.
pub(super) async fn run(
    client: u32,
    recording: Arc<RunRecorder>,
    endpoints: Vec<Endpoint>,
    seed: u64,
) {
    let mut prng = Prng::new(seed);
    let any = |prng: &mut Prng| &endpoints[prng.below(endpoints.len() as u64) as usize];
    loop {
        sleep(RETRY_PAUSE).await;
        let mut lease = Lease { renewed_us: recording.now().0, rejected_us: None };
        let grant = pb::LeaseGrantRequest { ttl: TTL.as_secs().cast_signed(), id: 0 };
        let granted = call(any(&mut prng), Method::LeaseGrant, grant).await;
        let Some(pb::LeaseGrantResponse { id, .. }) = granted else { continue };
        let number = attach_keys(client, &recording, any(&mut prng), id).await;
        recording.now().1.leases.granted.insert(number, lease);
        for _ in 0..prng.below(MAX_RENEWALS + 1) {
            sleep(Duration::from_millis(prng.below(MAX_PAUSE_MS))).await;
            let sent_us = recording.now().0;
            let renewal = pb::LeaseKeepAliveRequest { id };
            match call(any(&mut prng), Method::LeaseKeepAlive, renewal).await {
                Some(pb::LeaseKeepAliveResponse { ttl: 1.., .. }) => lease.renewed_us = sent_us,
                Some(_) => lease.rejected_us = lease.rejected_us.or(Some(recording.now().0)),
                None => {}
            }
            recording.now().1.leases.granted.insert(number, lease);
        }
    }
}

/// Writes the keys of a lease. Returns the position of the transaction in the history.
async fn attach_keys(
    client: u32,
    recording: &RunRecorder,
    endpoint: &Endpoint,
    lease: i64,
) -> usize {
    let id = {
        let (now_us, mut recorded) = recording.now();
        recorded.history.invoke(client, ClientCall::Txn, now_us)
    };
    let puts = keys_of(id.0).into_iter().map(|key| {
        let value = text_of(WorkloadValue(id.0 as u64)).into();
        let put = pb::PutRequest { key: key.into(), value, lease, ..Default::default() };
        pb::RequestOp { request: Some(Request::RequestPut(put)) }
    });
    let txn = pb::TxnRequest { success: puts.collect(), ..Default::default() };
    let response = match endpoint.client().txn(txn).await.inspect_err(security::assert_admitted) {
        Ok(done) => CallResult::Written(Revision(done.header.unwrap_or_default().revision as u64)),
        Err(Error::OutcomeUnknown { .. }) => CallResult::Unknown,
        Err(_) => CallResult::NotDone,
    };
    let (now_us, mut recorded) = recording.now();
    recorded.history.complete(id, response, now_us);
    id.0
}

/// Returns a member's leases and leased keys, and its revision.
pub(super) async fn remaining(endpoint: &Endpoint) -> Option<(Vec<String>, u64)> {
    let listed: pb::LeaseLeasesResponse = call(endpoint, Method::LeaseLeases, ()).await?;
    let key = KEYS.start.into();
    let range_end = KEYS.end.into();
    let range = pb::RangeRequest { key, range_end, keys_only: true, ..Default::default() };
    let found: pb::RangeResponse = call(endpoint, Method::Range, range).await?;
    let addr = &endpoint.addr;
    let leases = listed.leases.iter().map(|lease| format!("lease {:x} at {addr}", lease.id));
    let keys = found.kvs.iter().map(|pair| format!("{} at {addr}", pair.key.escape_ascii()));
    Some((leases.chain(keys).collect(), found.header?.revision.cast_unsigned()))
}

/// Sends one request without retries, so that it takes effect at most once. Returns the response,
/// if there is one.
async fn call<M: Message + Default>(
    endpoint: &Endpoint,
    method: Method,
    request: impl Message,
) -> Option<M> {
    let response =
        timeout(CALL_LIMIT, endpoint.call(method, &request.encode_to_vec())).await.ok()??;
    Some(M::decode(response.body.get(5..)?).expect("a member sends valid messages"))
}

/// Adds an operation for each lease's expiry to `history`. An expiry takes a revision although no
/// client sent it, and the checker must be able to explain every revision.
pub(super) fn add_expiries(history: &mut ClientHistory) {
    let puts =
        history.operations.iter().filter(|it| it.call == ClientCall::Txn && it.may_have_written());
    let expiries: Vec<_> =
        puts.map(|put| ClientOperation { returned: None, ..put.clone() }).collect();
    history.operations.extend(expiries);
    history.operations.sort_by_key(|operation| operation.invoked_us);
}

/// Checks that no lease expired early, and that none remains.
pub(super) fn check(leases: &Leases, watches: &Watches) -> Result<(), String> {
    let rejections =
        leases.granted.iter().filter_map(|(number, it)| Some((*number, it.rejected_us?)));
    for (number, ended_us) in rejections.chain(deletes(watches)) {
        if let Some(Lease { renewed_us, .. }) = leases.granted.get(&number)
            && ended_us < renewed_us + TTL.as_micros() as u64
        {
            return Err(format!(
                "lease {number} ended early: renewed for {TTL:?} at {renewed_us} us, gone at {ended_us} us"
            ));
        }
    }
    if !leases.remaining.is_empty() {
        return Err(format!("abandoned leases never expired: {:?}", leases.remaining));
    }
    Ok(())
}

/// Returns the lease and the time of arrival of each event that deletes a leased key.
pub(super) fn deletes(watches: &Watches) -> impl Iterator<Item = (usize, u64)> {
    watches.iter().flatten().flat_map(|received| {
        let deletes = received.response.events().iter().filter(|(_, _, value)| value.is_none());
        deletes.filter_map(|(_, key, _)| Some((lease_of(key)?, received.at_us)))
    })
}

mod tests {
    use super::super::watches::{Received, Response};
    use super::*;

    const RENEWED_US: u64 = 1000;
    const DUE_US: u64 = RENEWED_US + TTL.as_micros() as u64;

    fn check_lease(
        deleted_us: u64,
        rejected_us: u64,
        remaining: Vec<String>,
    ) -> Result<(), String> {
        let lease = Lease { renewed_us: RENEWED_US, rejected_us: Some(rejected_us) };
        let response = Response::Events(keys_of(7).into_iter().map(|key| (9, key, None)).collect());
        let watch = vec![Received { at_us: deleted_us, member: 0, response }];
        check(&Leases { granted: [(7, lease)].into(), remaining }, &[vec![], vec![], watch])
    }

    #[test]
    fn an_expiry_before_the_ttl_is_detected() {
        assert_eq!(check_lease(DUE_US, DUE_US, vec![]), Ok(()));
        assert!(check_lease(DUE_US - 1, DUE_US, vec![]).unwrap_err().contains("ended early"));
        assert!(check_lease(DUE_US, DUE_US - 1, vec![]).unwrap_err().contains("ended early"));
    }

    #[test]
    fn a_lease_that_never_expires_is_detected() {
        assert!(check_lease(DUE_US, DUE_US, keys_of(8)).unwrap_err().contains("never expired"));
    }
}
