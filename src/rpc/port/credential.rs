//! Reads the credential of a call from its headers.

use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderName};

use crate::service::Credential;
use crate::types::NameHash;

const TOKEN: HeaderName = HeaderName::from_static("token");

/// Returns the credential of a gRPC call. A token wins over the common name of the connection.
pub(crate) fn of_grpc(headers: &HeaderMap, name: Option<NameHash>) -> Credential {
    match (headers.get(TOKEN).or_else(|| headers.get(AUTHORIZATION)), name) {
        (Some(value), _) => Credential::of_header(value.as_bytes()),
        // A gateway in front of this server would lend its certificate to all its clients.
        (None, Some(name)) if !headers.contains_key("grpcgateway-accept") => Credential::Name(name),
        (None, _) => Credential::None,
    }
}

/// Returns the credential of a call of the gateway. A certificate never counts: a browser sends it
/// for any page.
pub(crate) fn of_http(headers: &HeaderMap) -> Credential {
    let value = headers.get("grpc-metadata-token").or_else(|| headers.get(AUTHORIZATION));
    value.map_or(Credential::None, |value| Credential::of_header(value.as_bytes()))
}
