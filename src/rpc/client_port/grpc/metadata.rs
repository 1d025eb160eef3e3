//! Extracts the request headers that the server needs from a gRPC call.

use http::{HeaderMap, HeaderValue};

/// The first value of each request header that the server reads in a gRPC call.
#[derive(Default)]
pub(in crate::rpc::client_port) struct GrpcMetadata<'a> {
    pub(in crate::rpc::client_port) content_type: Option<&'a HeaderValue>,
    pub(in crate::rpc::client_port) encoding: Option<&'a HeaderValue>,
    pub(in crate::rpc::client_port) timeout: Option<&'a HeaderValue>,
    /// The `hasleader` header, with which an etcd client asks that the call fail instead of waiting
    /// if there is no leader.
    pub(in crate::rpc::client_port) require_leader: Option<&'a HeaderValue>,
    pub(in crate::rpc::client_port) token: Option<&'a HeaderValue>,
    pub(in crate::rpc::client_port) authorization: Option<&'a HeaderValue>,
    /// The `grpcgateway-accept` header, which shows that the call was forwarded by grpc-gateway.
    pub(in crate::rpc::client_port) gateway_accept: Option<&'a HeaderValue>,
}

impl GrpcMetadata<'_> {
    /// Extracts the headers in one pass. A call has few headers, so that is faster than one hash
    /// lookup per name.
    pub(in crate::rpc::client_port) fn of(headers: &HeaderMap) -> GrpcMetadata<'_> {
        let mut metadata = GrpcMetadata::default();
        for (name, value) in headers {
            let field = match name.as_str() {
                "content-type" => &mut metadata.content_type,
                "grpc-encoding" => &mut metadata.encoding,
                "grpc-timeout" => &mut metadata.timeout,
                "hasleader" => &mut metadata.require_leader,
                "token" => &mut metadata.token,
                "authorization" => &mut metadata.authorization,
                "grpcgateway-accept" => &mut metadata.gateway_accept,
                _ => continue,
            };
            field.get_or_insert(value);
        }
        metadata
    }
}
