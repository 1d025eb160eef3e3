//! Finds the headers of a call that the server reads.

use http::{HeaderMap, HeaderValue};

/// The first value of each such header.
#[derive(Default)]
pub(in crate::rpc::client) struct Metadata<'a> {
    pub(in crate::rpc::client) content_type: Option<&'a HeaderValue>,
    pub(in crate::rpc::client) encoding: Option<&'a HeaderValue>,
    pub(in crate::rpc::client) timeout: Option<&'a HeaderValue>,
    /// With this, etcd's clients ask to fail at once without a leader.
    pub(in crate::rpc::client) has_leader: Option<&'a HeaderValue>,
    pub(in crate::rpc::client) token: Option<&'a HeaderValue>,
    pub(in crate::rpc::client) authorization: Option<&'a HeaderValue>,
    /// grpc-gateway sets it.
    pub(in crate::rpc::client) gateway: Option<&'a HeaderValue>,
}

impl Metadata<'_> {
    /// A call has few headers, so one pass over them is faster than hashing the names.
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
