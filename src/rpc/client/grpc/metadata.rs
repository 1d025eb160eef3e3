//! Extracts the request headers that the server needs from a gRPC call.

use http::{HeaderMap, HeaderValue};

/// The first value of each request header that the server reads in a gRPC call.
#[derive(Default)]
pub(in crate::rpc::client) struct Metadata<'a> {
    pub(in crate::rpc::client) content_type: Option<&'a HeaderValue>,
    pub(in crate::rpc::client) encoding: Option<&'a HeaderValue>,
    pub(in crate::rpc::client) timeout: Option<&'a HeaderValue>,
    /// The `hasleader` header, with which an etcd client asks that the call fail instead of waiting if there is no leader.
    pub(in crate::rpc::client) has_leader: Option<&'a HeaderValue>,
    pub(in crate::rpc::client) token: Option<&'a HeaderValue>,
    pub(in crate::rpc::client) authorization: Option<&'a HeaderValue>,
    /// The `grpcgateway-accept` header, which shows that the call was forwarded by grpc-gateway.
    pub(in crate::rpc::client) gateway: Option<&'a HeaderValue>,
}

impl Metadata<'_> {
    /// Extracts the headers in one pass. A call has few headers, so that is faster than one hash lookup per name.
    pub(in crate::rpc::client) fn of(headers: &HeaderMap) -> Metadata<'_> {
        let mut found = Metadata::default();
        for (name, value) in headers {
            let field = match name.as_str() {
                "content-type" => &mut found.content_type,
                "grpc-encoding" => &mut found.encoding,
                "grpc-timeout" => &mut found.timeout,
                "hasleader" => &mut found.has_leader,
                "token" => &mut found.token,
                "authorization" => &mut found.authorization,
                "grpcgateway-accept" => &mut found.gateway,
                _ => continue,
            };
            field.get_or_insert(value);
        }
        found
    }
}
