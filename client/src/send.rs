//! Sends one try of a call for keys: in a pipeline if that has room, and otherwise as a unary call.

use prost::Message;
use tonic::Status;

use crate::etcd::connect;
use crate::pipeline::unexpected_result;
use crate::proto::api::{self, kv_client::KvClient};
use crate::proto::etcdserverpb::{self as pb, request_op};
use crate::proto::v1::pipeline_call::Request;
use crate::proto::v1::pipeline_result::Response;
use crate::reason::Reason;
use crate::tries::Try;

/// Defines a method of [`Try`] for each call. Its condition keeps large responses out of pipelines.
macro_rules! calls {
    ($($name:ident, $variant:ident, $client:path: $request:ty => $response:ty, if $suits:path;)+) => {
        impl Try {$(
            pub(crate) async fn $name(self, request: &$request) -> Result<$response, Status> {
                let mut _in_flight = None;
                if let Some(pipelines) = self.pipelines.as_ref().filter(|_| $suits(request)) {
                    let wrap = || Request::$variant(request.clone());
                    match pipelines.call(&self, request.encoded_len(), wrap).await {
                        Ok(Ok(Response::$variant(response))) => return Ok(response),
                        Ok(Err(status)) if is_too_large(&status) => {}
                        Ok(other) => return Err(other.err().unwrap_or_else(unexpected_result)),
                        Err(counted) => _in_flight = counted,
                    }
                }
                let request = self.request(request.clone());
                // The box keeps the future of a pipelined call small.
                Ok(Box::pin($client(self.channel).$name(request)).await?.into_inner())
            }
        )+}
    };
}

calls! {
    get, Get, KvClient::new: api::GetRequest => api::GetResponse, if always;
    set, Set, KvClient::new: api::SetRequest => api::SetResponse, if always;
    delete, Delete, KvClient::new: api::DeleteRequest => api::DeleteResponse, if always;
    range, Range, connect: pb::RangeRequest => pb::RangeResponse, if reads_one_key;
    put, Put, connect: pb::PutRequest => pb::PutResponse, if always;
    txn, Txn, connect: pb::TxnRequest => pb::TxnResponse, if names_single_keys;
}

/// Returns whether a call had no effect, because its response fits only a unary call.
fn is_too_large(status: &Status) -> bool {
    Reason::of(status) == Some(Reason::RangeTooLarge)
}

fn always<T>(_: &T) -> bool {
    true
}

fn reads_one_key(request: &pb::RangeRequest) -> bool {
    request.range_end.is_empty()
}

fn names_single_keys(request: &pb::TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).all(|operation| match &operation.request {
        Some(request_op::Request::RequestRange(it)) => reads_one_key(it),
        Some(request_op::Request::RequestDeleteRange(it)) => it.range_end.is_empty(),
        Some(request_op::Request::RequestTxn(it)) => names_single_keys(it),
        Some(request_op::Request::RequestPut(_)) | None => true,
    })
}
