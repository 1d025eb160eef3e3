//! Reads the head of a call: the method, the timeout, and whether the call is gRPC.

use std::time::Duration;

use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderMap, HeaderName, Method as HttpMethod, StatusCode};

use crate::rpc::port::parse_timeout;
use crate::service::{Error, Method};

const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
/// The metadata with which etcd's clients ask to fail at once without a leader.
const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// The head of an accepted call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) method: Method,
    pub(super) timeout: Option<Duration>,
    pub(super) is_gzip: bool,
    pub(super) requires_leader: bool,
}

/// The reason why a call is refused.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    /// The call is not gRPC, so the client gets an HTTP status.
    Http(StatusCode),
    /// The call is gRPC, so the client gets a gRPC status.
    Grpc(Error),
}

/// Reads and checks the head of a call.
///
/// `te: trailers` is not required, because some proxies strip it.
pub(super) fn read_head(parts: &Parts) -> Result<Route, Refusal> {
    if parts.method != HttpMethod::POST {
        return Err(Refusal::Http(StatusCode::METHOD_NOT_ALLOWED));
    }
    if !is_grpc(&parts.headers) {
        return Err(Refusal::Http(StatusCode::UNSUPPORTED_MEDIA_TYPE));
    }
    read_metadata(parts.uri.path(), &parts.headers).map_err(Refusal::Grpc)
}

fn read_metadata(path: &str, headers: &HeaderMap) -> Result<Route, Error> {
    let method = Method::by_path(path).ok_or_else(|| Error::UnknownMethod(path.to_owned()))?;
    let is_gzip = match headers.get(ENCODING).map(|value| value.as_bytes()) {
        None | Some(b"identity") => false,
        Some(b"gzip") => true,
        Some(other) => {
            return Err(Error::UnsupportedEncoding(String::from_utf8_lossy(other).into()));
        }
    };
    let timeout = headers.get(TIMEOUT).map(|value| parse_timeout(value.as_bytes())).transpose();
    let timeout = timeout.map_err(|error| Error::MalformedHeader(error.to_string()))?;
    let requires_leader = headers.get(HAS_LEADER).is_some_and(|value| value == "true");
    Ok(Route { method, timeout, is_gzip, requires_leader })
}

/// Returns true for `application/grpc`, alone or followed by `+proto` or parameters.
fn is_grpc(headers: &HeaderMap) -> bool {
    let Some(value) = headers.get(CONTENT_TYPE) else { return false };
    match value.as_bytes().strip_prefix(b"application/grpc") {
        Some(b"" | b"+proto") => true,
        Some(rest) => rest.starts_with(b";") || rest.starts_with(b"+proto;"),
        None => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::{Api, Code};

    fn head_of(method: &str, path: &str, headers: &[(&str, &str)]) -> Result<Route, Refusal> {
        let mut request = http::Request::builder().method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        read_head(&request.body(()).unwrap().into_parts().0)
    }

    const GRPC: (&str, &str) = ("content-type", "application/grpc");

    fn grpc_code(refusal: Result<Route, Refusal>) -> Code {
        match refusal {
            Err(Refusal::Grpc(error)) => error.status(Api::Native).code,
            other => panic!("{other:?} is no gRPC status"),
        }
    }

    #[test]
    fn a_path_matches_exactly_or_not_at_all() {
        let head =
            Route { method: Method::Set, timeout: None, is_gzip: false, requires_leader: false };
        assert_eq!(head_of("POST", "/api.KV/Set", &[GRPC]), Ok(head));
        for path in ["/api.KV/set", "/api.KV/Set/", "/KV/Set", "/", "/api.KV/Sets"] {
            assert_eq!(grpc_code(head_of("POST", path, &[GRPC])), Code::Unimplemented, "{path}");
        }
    }

    #[test]
    fn a_head_that_is_not_grpc_is_refused_with_an_http_status() {
        let not_post = head_of("GET", "/api.KV/Set", &[GRPC]);
        assert_eq!(not_post, Err(Refusal::Http(StatusCode::METHOD_NOT_ALLOWED)));
        for content_type in ["application/json", "application/grpcx", "application/grpc+json"] {
            let refused = head_of("POST", "/api.KV/Set", &[("content-type", content_type)]);
            assert_eq!(refused, Err(Refusal::Http(StatusCode::UNSUPPORTED_MEDIA_TYPE)));
        }
        for content_type in ["application/grpc+proto", "application/grpc;charset=utf-8"] {
            assert!(head_of("POST", "/api.KV/Set", &[("content-type", content_type)]).is_ok());
        }
    }

    #[test]
    fn the_options_of_a_call_are_read() {
        let headers = [GRPC, ("grpc-encoding", "gzip"), ("hasleader", "true")];
        let route = head_of("POST", "/api.KV/Set", &headers).unwrap();
        assert!(route.is_gzip && route.requires_leader);
        assert!(head_of("POST", "/api.KV/Set", &[GRPC, ("grpc-encoding", "identity")]).is_ok());
    }

    #[test]
    fn a_timeout_is_read_and_a_malformed_one_refused() {
        let head = head_of("POST", "/api.KV/Get", &[GRPC, ("grpc-timeout", "250m")]).unwrap();
        assert_eq!(head.timeout, Some(Duration::from_millis(250)));
        let refused = head_of("POST", "/api.KV/Get", &[GRPC, ("grpc-timeout", "soon")]);
        assert_eq!(grpc_code(refused), Code::InvalidArgument);
    }
}
