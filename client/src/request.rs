//! Builds the request of one attempt of a call, and the gRPC clients that send it.

use tokio::time::Instant;
use tonic::Request;
use tonic::metadata::AsciiMetadataValue;

use crate::proto::api::kv_client::KvClient as ApiClient;
use crate::proto::etcdserverpb::kv_client::KvClient;
use crate::proto::v1::kv_client::KvClient as ExtendedClient;
use crate::transfer::MonitoredChannel;

/// The longest response that a server sends.
pub(crate) const MAX_RESPONSE_BYTES: usize = i32::MAX as usize;

/// The gRPC metadata key for a user's auth token, as in etcd.
const TOKEN_KEY: &str = "token";

/// The parameters of one attempt of a call: the member, its connection, the deadline and the auth
/// token.
#[derive(Clone)]
pub(crate) struct CallAttempt {
    pub(crate) addr: String,
    pub(crate) channel: MonitoredChannel,
    /// The member's cluster id. `None` if it is not known yet, and empty if the server does not
    /// report one, as with etcd.
    pub(crate) cluster: Option<String>,
    pub(crate) deadline: Instant,
    pub(crate) token: Option<AsciiMetadataValue>,
}

impl CallAttempt {
    /// Returns whether the member is known to run mökv.
    pub(crate) fn is_mokv(&self) -> bool {
        self.cluster.as_ref().is_some_and(|id| !id.is_empty())
    }

    /// Returns a request whose `grpc-timeout` is the time until the attempt's deadline.
    pub(crate) fn request<M>(&self, message: M) -> Request<M> {
        let mut request = self.stream_request(message);
        request.set_timeout(self.deadline.saturating_duration_since(Instant::now()));
        request
    }

    /// Returns a request without a `grpc-timeout`. Streams need that, because the timeout would
    /// limit their whole lifetime.
    pub(crate) fn stream_request<M>(&self, message: M) -> Request<M> {
        with_token(message, self.token.clone())
    }
}

/// Returns a request that carries the auth token, if there is one.
pub(crate) fn with_token<M>(message: M, token: Option<AsciiMetadataValue>) -> Request<M> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        request.metadata_mut().insert(TOKEN_KEY, token);
    }
    request
}

/// Returns a client of `api.KV`. It raises gRPC's default limit on responses, which a value that
/// was written through etcd's API may exceed.
pub(crate) fn native_kv_client(channel: MonitoredChannel) -> ApiClient<MonitoredChannel> {
    ApiClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

/// Returns a client of etcd's `KV`.
pub(crate) fn etcd_kv_client(channel: MonitoredChannel) -> KvClient<MonitoredChannel> {
    KvClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

/// Returns a client of `mokv.v1.KV`.
pub(crate) fn extended_kv_client(channel: MonitoredChannel) -> ExtendedClient<MonitoredChannel> {
    ExtendedClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}
