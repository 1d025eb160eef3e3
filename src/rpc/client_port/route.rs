//! Routes a request by its path and headers: selects the API method or page, parses the call's
//! options, and rejects unsupported or cross-origin requests.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use http::header::TRANSFER_ENCODING;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method as Verb, Response, StatusCode, Version};

use super::browser::{has_allowed_host, hides_origin, is_browser, is_cross_origin, may_be_script};
use super::codec::{BodyCodec, RequestDecoder, ResponseEncoder};
use super::credential::CredentialReader;
use super::grpc::{GrpcDecoder, GrpcDialect, GrpcMetadata};
use super::json::{JsonDecoder, JsonEncoder};
use super::port::{PortConfig, RemoteClient};
use super::raw::{self, RawDecoder, RawEncoder};
use super::reply::{self, TEXT};
use super::timeout::parse_timeout;
use super::{console, grpc, json};
use crate::service::{
    ApiFamily, CallerCredential, ClientIdentity, ClientLimits, Error, GrpcCode, HealthPage,
    KeyCall, Method, MethodMode, TxnLimits,
};
use crate::types::StoreFormat;

/// The way in which a request is served, as determined from its path and headers.
pub(super) enum RequestRoute {
    Call(CallOptions),
    /// A health or version page, such as `/readyz`.
    Page(Box<HealthPage>),
    Metrics,
    /// A fixed response, such as a file of the console. It needs no memory budget and no call to
    /// the service.
    Static(Box<Response<Bytes>>),
    /// An error response for a request that is rejected because of its path or headers.
    Rejected(Box<Response<Bytes>>),
}

/// The method, the codec and the options of a call, parsed from its request headers.
#[derive(Clone, Debug)]
pub(super) struct CallOptions {
    pub(super) method: Method,
    pub(super) codec: BodyCodec,
    /// The key and the preconditions of a `/kv/KEY` request. `Some` only with [`BodyCodec::Raw`].
    pub(super) key_call: Option<Rc<KeyCall>>,
    /// True if the call arrived inside a pipeline, a stream whose messages each carry many calls.
    pub(super) is_pipelined: bool,
    pub(super) timeout: Option<Duration>,
    pub(super) requires_leader: bool,
    pub(super) credential: CallerCredential,
    /// For a backup: the newest mökv store format that the client reads, or `None` for etcd's
    /// snapshot format.
    pub(super) backup_format: Option<StoreFormat>,
}

impl CallOptions {
    /// The options of the internal calls that a health endpoint such as `/readyz` makes for its
    /// checks. They use the server's own credential, and not the client's.
    pub(super) const PAGE: CallOptions = CallOptions {
        method: HealthPage::METHOD,
        codec: BodyCodec::Json,
        key_call: None,
        is_pipelined: false,
        timeout: None,
        requires_leader: false,
        credential: CallerCredential::Server,
        backup_format: None,
    };

    pub(super) fn decoder(&self, limits: TxnLimits, headers: &HeaderMap) -> RequestDecoder {
        match (self.codec, self.key_call.clone()) {
            (BodyCodec::Grpc { is_gzip }, _) => {
                RequestDecoder::Grpc(GrpcDecoder::new(self.method, limits, is_gzip))
            }
            (_, Some(call)) => {
                RequestDecoder::Raw(Box::new(RawDecoder::new(call, limits, headers)))
            }
            (_, None) => {
                RequestDecoder::Json(Box::new(JsonDecoder::new(self.method, limits, headers)))
            }
        }
    }

    pub(super) fn encoder(
        &self,
        source: &ClientIdentity,
        limits: &ClientLimits,
    ) -> ResponseEncoder {
        match (self.codec, self.key_call.clone()) {
            (BodyCodec::Grpc { .. }, _) => {
                ResponseEncoder::Grpc(GrpcDialect::of(self.method.properties().api, source))
            }
            (_, Some(call)) => ResponseEncoder::Raw(Box::new(RawEncoder::new(call))),
            (_, None) => {
                ResponseEncoder::Json(Box::new(JsonEncoder::new(self.method, limits.event_bytes)))
            }
        }
    }
}

/// Returns the route of a request. gRPC's `te: trailers` header is not required, because some
/// proxies strip it.
pub(super) fn route(
    head: &Parts,
    remote: &RemoteClient,
    config: &PortConfig,
    credentials: &mut CredentialReader,
) -> RequestRoute {
    let serves_grpc = remote.services.grpc && head.version == Version::HTTP_2;
    let metadata = GrpcMetadata::of(&head.headers);
    let is_call = head.method == Verb::POST && metadata.content_type.is_some_and(is_grpc);

    let rejection = if serves_grpc && is_call {
        match grpc_options(head, &metadata, credentials) {
            Ok(options) => return RequestRoute::Call(options),
            Err(error) => grpc::failure(&error.status(ApiFamily::Native)),
        }
    } else if !serves_grpc || Method::by_path(head.uri.path()).is_none() {
        return route_http(head, remote, config, credentials);
    } else if head.method == Verb::POST {
        reply::with_body(StatusCode::UNSUPPORTED_MEDIA_TYPE, TEXT, "")
    } else {
        reply::method_not_allowed("POST", "")
    };
    RequestRoute::Rejected(Box::new(rejection))
}

/// Returns true for `application/grpc`, alone or followed by `+proto` or parameters.
pub(super) fn is_grpc(content_type: &HeaderValue) -> bool {
    match content_type.as_bytes().strip_prefix(b"application/grpc") {
        Some(b"" | b"+proto") => true,
        Some(rest) => rest.starts_with(b";") || rest.starts_with(b"+proto;"),
        None => false,
    }
}

/// Parses the method and the options of a gRPC call from its path and headers.
fn grpc_options(
    head: &Parts,
    metadata: &GrpcMetadata<'_>,
    credentials: &mut CredentialReader,
) -> Result<CallOptions, Error> {
    let path = head.uri.path();
    let headers = &head.headers;
    let method = Method::by_path(path).ok_or_else(|| Error::UnknownMethod(path.to_owned()))?;

    let is_gzip = match metadata.encoding.map(HeaderValue::as_bytes) {
        None | Some(b"identity") => false,
        Some(b"gzip") => true,
        Some(other) => {
            return Err(Error::UnsupportedEncoding(String::from_utf8_lossy(other).into()));
        }
    };

    Ok(CallOptions {
        method,
        codec: BodyCodec::Grpc { is_gzip },
        key_call: None,
        is_pipelined: false,
        timeout: timeout_from_header(metadata.timeout)?,
        requires_leader: metadata.require_leader.is_some_and(|value| value == "true"),
        credential: credentials.read(metadata),
        backup_format: match method {
            Method::Snapshot => backup_format(headers)?,
            _ => None,
        },
    })
}

/// Returns the newest store format that the client can read in a mökv backup, according to its
/// headers. Returns `None` if the client wants etcd's snapshot format.
fn backup_format(headers: &HeaderMap) -> Result<Option<StoreFormat>, Error> {
    // Do not raise the default when a format is added: a client that states no format cannot read
    // newer ones.
    const DEFAULT: StoreFormat = StoreFormat(4);
    const OLDEST: StoreFormat = StoreFormat(3);

    if headers.get("mokv-backup-format").is_none_or(|format| format != "mokv") {
        return Ok(None);
    }
    let Some(stated) = headers.get("mokv-store-format") else { return Ok(Some(DEFAULT)) };
    let format = stated.to_str().ok().and_then(|text| text.parse().ok()).map(StoreFormat);
    format.filter(|format| *format >= OLDEST).map(Some).ok_or_else(|| {
        Error::MalformedHeader(format!("mokv-store-format is {stated:?}; give 3 to 255"))
    })
}

/// Returns the route of a request that is not gRPC: the console, `/kv/KEY`, the JSON gateway, a
/// health page or the metrics.
#[cold]
fn route_http(
    head: &Parts,
    remote: &RemoteClient,
    config: &PortConfig,
    credentials: &mut CredentialReader,
) -> RequestRoute {
    let Parts { method: verb, uri, headers, .. } = head;
    let services = remote.services;
    let key = if services.gateway { uri.path().strip_prefix(raw::PREFIX) } else { None };
    let is_browser = is_browser(headers) || key.is_some() && may_be_script(headers);
    let is_misdirected =
        is_browser && !remote.is_encrypted && !has_allowed_host(headers, &config.allowed_hosts);
    let has_console = config.has_console && services.gateway && !is_misdirected;
    let path = ["/v3/", "/v3beta/"].iter().find_map(|prefix| uri.path().strip_prefix(prefix));

    let reject = |status, code, message| {
        if key.is_some() {
            return raw::rejection(status, code, message);
        }
        let mut rejection = json::failure(code, message);
        *rejection.status_mut() = status;
        rejection
    };

    let rejection = if has_console
        && *verb != Verb::OPTIONS
        && let Some(file) = console::respond(head)
    {
        return RequestRoute::Static(Box::new(file));
    } else if is_cross_origin(headers, remote.is_encrypted) {
        let message = "requests from other origins are refused";
        reject(StatusCode::FORBIDDEN, GrpcCode::PermissionDenied, message)
    } else if is_misdirected {
        let message = "browsers may not use this host name; add it to host-whitelist, or use TLS";
        reject(StatusCode::MISDIRECTED_REQUEST, GrpcCode::PermissionDenied, message)
    } else if has_unknown_coding(headers) {
        let message = "the only supported Transfer-Encoding is chunked; send the body as it is";
        reject(StatusCode::NOT_IMPLEMENTED, GrpcCode::Unimplemented, message)
    } else if *verb == Verb::OPTIONS {
        // Load balancers use OPTIONS as a health check. The response has no CORS headers, so it
        // permits no other origin.
        return RequestRoute::Static(Box::new(reply::with_body(StatusCode::OK, TEXT, "")));
    } else if let Some(key) = key {
        match parse_key_call(key, head, credentials) {
            Ok(Some(options)) if needs_origin(verb, options.method) && hides_origin(headers) => {
                let message =
                    "a browser may wait or renew only for a page of this origin; use TLS, or curl";
                reject(StatusCode::FORBIDDEN, GrpcCode::PermissionDenied, message)
            }
            Ok(Some(options)) => return RequestRoute::Call(options),
            Ok(None) => raw::method_not_allowed(),
            Err(error) => raw::failure(&error.status(ApiFamily::Native)),
        }
    } else if services.gateway
        && let Some(path) = path
    {
        match parse_gateway_call(path, head, credentials) {
            Ok(options) => return RequestRoute::Call(options),
            Err((code, message)) => json::failure(code, &message),
        }
    } else {
        match HealthPage::from_url(uri.path(), uri.query().unwrap_or_default()) {
            Some(page) if verb == Verb::GET => return RequestRoute::Page(Box::new(page)),
            Some(_) => reply::method_not_allowed("GET", "Method Not Allowed\n"),
            None if services.metrics && verb == Verb::GET && uri.path() == "/metrics" => {
                return RequestRoute::Metrics;
            }
            None => reply::not_found(),
        }
    };
    RequestRoute::Rejected(Box::new(rejection))
}

/// Returns true if a call for `/kv/KEY` waits, or is a GET or HEAD that changes something. A page
/// of any origin can make a browser send those, and need not read the response to misuse them.
fn needs_origin(verb: &Verb, method: Method) -> bool {
    method.is_endless() || verb.is_safe() && method.properties().mode != MethodMode::Read
}

/// Returns true if the request has a transfer coding besides the one `chunked` that hyper decodes.
fn has_unknown_coding(headers: &HeaderMap) -> bool {
    let lines = headers.get_all(TRANSFER_ENCODING).into_iter();
    let codings = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    let changes_body =
        |coding: &&[u8]| !coding.is_empty() && !coding.eq_ignore_ascii_case(b"identity");

    // One of the codings is always `chunked`, because hyper rejects a request whose last coding is
    // not.
    codings.map(<[u8]>::trim_ascii).filter(changes_body).count() > 1
}

/// Parses a call to the JSON gateway. `path` is the part after `/v3/` or `/v3beta/`.
fn parse_gateway_call(
    path: &str,
    head: &Parts,
    credentials: &mut CredentialReader,
) -> Result<CallOptions, (GrpcCode, String)> {
    let method = Method::by_http_path(path).ok_or((GrpcCode::NotFound, "Not Found".to_owned()))?;
    if head.method != Verb::POST {
        return Err((GrpcCode::Unimplemented, "Method Not Allowed".to_owned()));
    }
    http_options(method, &head.headers, credentials.read_http(&head.headers))
        .map_err(|error| (GrpcCode::InvalidArgument, error.to_string()))
}

/// Parses a call to `/kv/` followed by `path`. Returns `None` if the HTTP method is not supported.
fn parse_key_call(
    path: &str,
    head: &Parts,
    credentials: &mut CredentialReader,
) -> Result<Option<CallOptions>, Error> {
    let Some(call) = raw::parse(path, head)? else { return Ok(None) };
    let credential = credentials.read_http(&head.headers);
    let mut options = http_options(call.method(), &head.headers, credential)?;

    // A request that waits for keys to change must fail without a leader, because a member that is
    // cut off from the cluster would miss every change.
    options.requires_leader |= options.method == Method::WaitKeys;
    Ok(Some(CallOptions { codec: BodyCodec::Raw, key_call: Some(Rc::new(call)), ..options }))
}

fn http_options(
    method: Method,
    headers: &HeaderMap,
    credential: CallerCredential,
) -> Result<CallOptions, Error> {
    Ok(CallOptions {
        method,
        codec: BodyCodec::Json,
        key_call: None,
        is_pipelined: false,
        // In etcd's gateway, zero means no deadline.
        timeout: timeout_from_header(headers.get("grpc-timeout"))?
            .filter(|duration| !duration.is_zero()),
        requires_leader: headers
            .get("grpc-metadata-hasleader")
            .is_some_and(|value| value == "true"),
        credential,
        backup_format: backup_format(headers)?,
    })
}

fn timeout_from_header(header: Option<&HeaderValue>) -> Result<Option<Duration>, Error> {
    let timeout = header.map(|value| parse_timeout(value.as_bytes())).transpose();
    timeout.map_err(|error| Error::MalformedHeader(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::super::port::ListenerServices;
    use super::*;
    use crate::rpc::ListenerScheme;
    use crate::service::AccessLevel;

    const GRPC: (&str, &str) = ("content-type", "application/grpc");

    /// Routes an HTTP/2 request. Returns the call's options, or the HTTP status and the gRPC status
    /// with which it is rejected.
    fn options(
        target: &str,
        headers: &[(&str, &str)],
        is_encrypted: bool,
    ) -> Result<CallOptions, String> {
        let (verb, path) = target.split_once(' ').unwrap();
        let request = http::Request::builder().version(Version::HTTP_2).method(verb).uri(path);
        let request = headers.iter().fold(request, |it, (name, value)| it.header(*name, *value));
        let origin = [127, 0, 0, 1].into();
        let services = ListenerServices::api(ListenerScheme::Either);
        let access = AccessLevel::Client;
        let source = Default::default();
        let remote = RemoteClient { origin, services, access, user: None, is_encrypted, source };
        let config = PortConfig { allowed_hosts: vec!["*".to_owned()], ..PortConfig::default() };
        let head = request.body(()).unwrap().into_parts().0;
        match route(&head, &remote, &config, &mut CredentialReader::new(None, None)) {
            RequestRoute::Call(options) => Ok(options),
            RequestRoute::Rejected(it) => {
                let code = it.headers().get("grpc-status").map_or("-", |it| it.to_str().unwrap());
                Err(format!("{} {code}", it.status().as_u16()))
            }
            _ => panic!("{target} is no call"),
        }
    }

    #[test]
    fn a_path_matches_exactly_or_not_at_all() {
        assert_eq!(options("POST /api.KV/Set", &[GRPC], false).unwrap().method, Method::Set);
        for path in ["/api.KV/set", "/api.KV/Set/", "/KV/Set", "/", "/api.KV/Sets"] {
            assert_eq!(options(&format!("POST {path}"), &[GRPC], false).unwrap_err(), "200 12");
        }
    }

    #[test]
    fn a_request_that_is_not_grpc_is_rejected_with_an_http_status() {
        assert_eq!(options("GET /api.KV/Set", &[GRPC], false).unwrap_err(), "405 -");
        let with =
            |content_type| options("POST /api.KV/Set", &[("content-type", content_type)], false);
        for content_type in ["application/json", "application/grpcx", "application/grpc+json"] {
            assert_eq!(with(content_type).unwrap_err(), "415 -");
        }
        assert!(
            with("application/grpc+proto").is_ok()
                && with("application/grpc;charset=utf-8").is_ok()
        );
    }

    #[test]
    fn the_options_of_a_call_are_read() {
        let timeout = ("grpc-timeout", "250m");
        let grpc = [GRPC, ("grpc-encoding", "gzip"), ("hasleader", "true"), timeout];
        let json = [("Grpc-Metadata-hasleader", "true"), timeout];
        for (target, headers, codec) in [
            ("POST /api.KV/Set", &grpc[..], BodyCodec::Grpc { is_gzip: true }),
            ("POST /v3/watch", &json, BodyCodec::Json),
        ] {
            let read = options(target, headers, false).unwrap();
            assert_eq!((read.codec, read.timeout), (codec, Some(Duration::from_millis(250))));
            assert!(read.requires_leader);
        }
        assert!(options("POST /api.KV/Set", &[GRPC, ("grpc-encoding", "identity")], false).is_ok());
        let malformed = options("POST /api.KV/Get", &[GRPC, ("grpc-timeout", "soon")], false);
        assert_eq!(malformed.unwrap_err(), "200 3");
    }

    #[test]
    fn a_star_allows_all_hosts_but_no_other_origin() {
        let from = |origin| options("POST /v3/watch", &[("Host", "a"), ("Origin", origin)], false);
        assert!(from("http://a").is_ok() && from("http://b").is_err());
    }

    #[test]
    fn without_a_host_the_browser_must_state_that_the_origin_is_the_same() {
        let with = |header| options("POST /v3/watch", &[("Origin", "https://a"), header], true);
        assert!(with(("Sec-Fetch-Site", "same-origin")).is_ok());
        assert!(with(("Accept", "*/*")).is_err());
    }

    #[test]
    fn a_wait_for_a_key_ends_without_a_leader() {
        let requires_leader = |target| options(target, &[], false).unwrap().requires_leader;
        assert_eq!(["GET /kv/k", "GET /kv/k?since=1"].map(requires_leader), [false, true]);
    }
}
