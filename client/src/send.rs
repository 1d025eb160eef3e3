//! Sends the calls that read or write keys. The first attempt goes through a pipeline (a shared
//! gRPC stream) if one has capacity.
//!
//! All other attempts are unary calls, so that a proxy can choose a member for each. Connecting and
//! logging in also happen only on the unary path. That keeps the pipelined path cheap: one clock
//! reading, one lock of the pool, and a small future.
//!
//! A transaction with an *extension*, such as an add or a TTL, goes to `mokv.v1.KV`. In etcd's
//! method, etcd and earlier releases would ignore the unknown fields, and execute the rest.

use std::sync::atomic::Ordering::Relaxed;

use prost::Message;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use crate::attempts::FirstAttempt;
use crate::client::Client;
use crate::failure::{AttemptFailure, CallKind, Error};
use crate::pipeline::{InFlightCall, MAX_CALL_BYTES, unexpected_result};
use crate::proto::api;
use crate::proto::etcdserverpb::{self as pb, request_op};
use crate::proto::v1::pipeline_call::Request;
use crate::proto::v1::pipeline_result::Response;
use crate::reason::{ErrorReason, explain_unsupported};
use crate::request::{CallAttempt, etcd_kv_client, extended_kv_client, native_kv_client};

/// A request that has a pipelined and a unary form.
pub(crate) trait KeyRequest: Message {
    type Response;

    /// Returns whether the request may go through a pipeline. It may not if its response can be
    /// large.
    fn suits_pipeline(&self) -> bool;
    fn to_call(&self) -> Request;
    fn response(result: Response) -> Result<Self::Response, Status>;
    fn send_unary(
        &self,
        attempt: CallAttempt,
    ) -> impl Future<Output = Result<Self::Response, Status>> + Send;
}

impl Client {
    /// Makes a call as [`Client::call`] does, but sends the first attempt through a pipeline if
    /// possible.
    pub(crate) async fn send<R: KeyRequest>(
        &self,
        kind: CallKind,
        request: &R,
    ) -> Result<R::Response, Error> {
        let now = Instant::now();
        let bytes = request.encoded_len();
        let can_pipeline =
            self.uses_pipelining && bytes <= MAX_CALL_BYTES && request.suits_pipeline();
        let unary = |attempt: CallAttempt| {
            attempt.channel.transfer.set_request_bytes(bytes);
            request.send_unary(attempt)
        };

        let Some((pipelines, is_refresh_due)) =
            can_pipeline.then(|| self.pool.choose_pipelines(kind, now)).flatten()
        else {
            return Box::pin(self.call(kind, unary)).await;
        };
        if is_refresh_due {
            self.verify_in_background();
            self.refresh_in_background();
        }

        let call = InFlightCall::new(pipelines);
        let failure = match self.try_pipeline(&call, kind, now, request, bytes).await {
            Some(Ok(response)) => return Ok(response),
            tried => tried.and_then(Result::err),
        };

        // Continue with unary attempts. `failure` is `None` if the pipelined attempt does not count
        // as one.
        let first = FirstAttempt { addr: call.pipelines.addr.clone(), failure };
        Box::pin(self.continue_call(Some(first), kind, now + self.pool.options().timeout, unary))
            .await
    }

    /// Makes a call of mökv's own service, `api.KV`. Returns `None` if the cluster lacks that
    /// service, as etcd and its gRPC proxy do. The call has then had no effect, and the caller
    /// falls back to etcd's API.
    ///
    /// mökv serves etcd's API too, but the client prefers `api.KV`: etcd's API has other limits,
    /// and its error texts do not say how to fix the problem.
    pub(crate) async fn send_native<R: KeyRequest>(
        &self,
        kind: CallKind,
        request: &R,
    ) -> Result<Option<R::Response>, Error> {
        if self.lacks_native_api.load(Relaxed) {
            return Ok(None);
        }
        match self.send(kind, request).await {
            Err(error) if error.is_unimplemented() => {
                self.lacks_native_api.store(true, Relaxed);
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// Makes one attempt through a pipeline. Returns `None` if the attempt had no effect, and must
    /// be repeated as a unary call.
    async fn try_pipeline<R: KeyRequest>(
        &self,
        call: &InFlightCall,
        kind: CallKind,
        began: Instant,
        request: &R,
        bytes: usize,
    ) -> Option<Result<R::Response, AttemptFailure>> {
        let limit = self.idle_timeout(kind);
        let addr = &call.pipelines.addr;
        let session = match &self.login {
            // Another call may be logging in. Wait only briefly for it, so that enough time remains
            // for the attempt.
            Some(login) => Some(timeout_at(began + limit / 8, login.current()).await.ok()??),
            None => None,
        };

        let token = session.as_ref().and_then(|current| current.token.as_ref());
        let deadline = began + limit;
        let ticket = call.enqueue(token, began, deadline, bytes, || request.to_call())?;
        let failure = match call
            .wait_for_result(ticket, deadline)
            .await
            .map(|result| result.and_then(R::response))
        {
            Some(Ok(response)) => return Some(Ok(response)),
            Some(Err(status)) if needs_unary_call(&status) => return None,
            Some(Err(status)) => AttemptFailure::from_status(addr, &status),
            None => AttemptFailure::timed_out(addr),
        };

        if failure.connection_lost {
            self.pool.start_cool_down(addr);
        }
        // After a rejected token, fall back to a unary call, which logs in again.
        session.is_none_or(|session| !session.is_invalidated_by(&failure)).then_some(Err(failure))
    }
}

/// Implements [`KeyRequest`] for each row.
macro_rules! calls {
    ($($name:ident, $variant:ident, $client:path: $request:ty => $response:ty, if $suits:path;)+) => {$(
        impl KeyRequest for $request {
            type Response = $response;

            fn suits_pipeline(&self) -> bool {
                $suits(self)
            }

            fn to_call(&self) -> Request {
                Request::$variant(self.clone())
            }

            fn response(result: Response) -> Result<$response, Status> {
                let Response::$variant(response) = result else { return Err(unexpected_result()) };
                Ok(response)
            }

            async fn send_unary(&self, attempt: CallAttempt) -> Result<$response, Status> {
                let request = attempt.request(self.clone());
                // Boxes this large future, which every layer of the retry code would otherwise
                // copy.
                Ok(Box::pin($client(attempt.channel).$name(request)).await?.into_inner())
            }
        }
    )+};
}

calls! {
    get, Get, native_kv_client: api::GetRequest => api::GetResponse, if always;
    set, Set, native_kv_client: api::SetRequest => api::SetResponse, if always;
    delete, Delete, native_kv_client: api::DeleteRequest => api::DeleteResponse, if always;
    range, Range, etcd_kv_client: pb::RangeRequest => pb::RangeResponse, if reads_one_key;
    put, Put, etcd_kv_client: pb::PutRequest => pb::PutResponse, if always;
}

impl KeyRequest for pb::TxnRequest {
    type Response = pb::TxnResponse;

    fn suits_pipeline(&self) -> bool {
        names_single_keys(self)
    }

    fn to_call(&self) -> Request {
        let call = if self.has_extensions() { Request::ExtendedTxn } else { Request::Txn };
        call(self.clone())
    }

    fn response(result: Response) -> Result<pb::TxnResponse, Status> {
        match result {
            Response::Txn(response) | Response::ExtendedTxn(response) => Ok(response),
            _ => Err(unexpected_result()),
        }
    }

    async fn send_unary(&self, attempt: CallAttempt) -> Result<pb::TxnResponse, Status> {
        let request = attempt.request(self.clone());
        let response = if self.has_extensions() {
            let is_mokv = attempt.is_mokv();
            let response = Box::pin(extended_kv_client(attempt.channel).txn(request)).await;
            response.map_err(|status| explain_unsupported(status, is_mokv))
        } else {
            Box::pin(etcd_kv_client(attempt.channel).txn(request)).await
        };
        Ok(response?.into_inner())
    }
}

/// Returns whether a call that its pipeline has rejected must be repeated as a unary call. That has
/// no limit on the response, and explains a method that the server lacks.
fn needs_unary_call(status: &Status) -> bool {
    status.code() == Code::Unimplemented
        || ErrorReason::of(status) == Some(ErrorReason::RangeTooLarge)
}

fn always<T>(_: &T) -> bool {
    true
}

fn reads_one_key(request: &pb::RangeRequest) -> bool {
    request.range_end.is_empty()
}

fn names_single_keys(request: &pb::TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).all(|operation| match &operation.request {
        Some(request_op::Request::RequestRange(range)) => reads_one_key(range),
        Some(request_op::Request::RequestDeleteRange(delete)) => delete.range_end.is_empty(),
        Some(request_op::Request::RequestTxn(txn)) => names_single_keys(txn),
        _ => true,
    })
}
