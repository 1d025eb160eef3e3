//! Calls etcd's Lock and Election services directly, because the client crate does not use them.

use bytes::Bytes;
use mokv::proto::v3electionpb::CampaignRequest;
use mokv::proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use mokv::service::Method;
use mokv_client::etcdserverpb::RangeRequest;
use mokv_client::etcdserverpb::range_request::SortTarget;
use mokv_client::{Client, prefix_end};
use mokv_test_support::cluster::READY_LIMIT;
use mokv_test_support::grpc::{self, RawGrpcRequest};
use mokv_test_support::poll::{self, ensure};
use prost::Message;

/// Makes a call, with a token unless that is empty. Returns the response, or the text of the error.
pub(super) async fn call<M: Message + Default>(
    addr: &str,
    token: &str,
    method: Method,
    request: impl Message,
) -> Result<M, String> {
    let headers = Vec::from_iter((!token.is_empty()).then_some(("token", token)));
    let body = grpc::framed(&request.encode_to_vec());
    let response =
        grpc::call(addr, &RawGrpcRequest { path: method.path(), headers: &headers, body }).await;
    let response = response.map_err(|error| error.to_string())?;
    ensure(response.status == Some(0), response.message)?;
    Ok(M::decode(&response.body[5..]).expect("a response decodes"))
}

/// Waits for a lock, and returns its key.
pub(super) async fn lock(addr: &str, token: &str, name: &str, lease: i64) -> Result<Bytes, String> {
    let request = LockRequest { name: name.to_owned().into(), lease };
    Ok(call::<LockResponse>(addr, token, Method::Lock, request).await?.key)
}

pub(super) async fn unlock(addr: &str, token: &str, key: Bytes) {
    call::<()>(addr, token, Method::Unlock, UnlockRequest { key }).await.expect("the server serves")
}

pub(super) async fn campaign(addr: &str, name: &str, lease: i64) {
    let request = CampaignRequest { name: name.to_owned().into(), lease, value: "elected".into() };
    call::<()>(addr, "", Method::Campaign, request).await.expect("the server serves");
}

/// Returns the leases in a lock's queue, the holder's first, and the revision of the store.
pub(super) async fn queue(client: &Client, name: &str) -> (Vec<i64>, u64) {
    let key = Bytes::from(format!("{name}/"));
    let range_end = prefix_end(&key);
    let sort_target = SortTarget::Create.into();
    let request = RangeRequest { key, range_end, sort_target, ..RangeRequest::default() };
    let read = async || client.range(request.clone()).await;
    let response = poll::until("the cluster serves", READY_LIMIT, read).await;
    let leases = response.kvs.iter().map(|pair| pair.lease).collect();
    (leases, response.header.unwrap_or_default().revision.cast_unsigned())
}

/// Waits until a queue has these leases. Returns the revision of the store.
pub(super) async fn wait_for_queue(client: &Client, name: &str, expected: &[i64]) -> u64 {
    poll::until(&format!("{name} has the queue {expected:?}"), READY_LIMIT, async || {
        let (leases, revision) = queue(client, name).await;
        ensure(leases == expected, leases).map(|()| revision)
    })
    .await
}
