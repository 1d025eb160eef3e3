//! Reads the head of a request: its method or page, its options, and whether it is refused.

use std::time::Duration;

use http::request::Parts;
use http::{Method as Verb, StatusCode};

use super::browser::{is_cross_origin, is_misdirected};
use super::writer::Reply;
use crate::rpc::port::{Offer, credential, parse_timeout};
use crate::service::{Code, Credential, Method, Page};

/// The head of an accepted request.
pub(super) enum Route {
    Method(Method, Options),
    Page(Page),
    Metrics,
}

impl Route {
    /// Refuses a route that a listener does not serve.
    pub(super) fn offered(self, offer: Offer) -> Result<Route, Reply> {
        let is_offered = match self {
            Route::Page(_) => true,
            Route::Metrics => offer.metrics,
            _ => offer.gateway,
        };
        if is_offered { Ok(self) } else { Err(not_found()) }
    }
}

pub(super) fn not_found() -> Reply {
    Reply::text(StatusCode::NOT_FOUND, "404 page not found\n")
}

#[derive(Clone, Copy)]
pub(super) struct Options {
    pub(super) timeout: Option<Duration>,
    pub(super) requires_leader: bool,
    pub(super) credential: Credential,
}

/// Returns the route of a request, or its refusal.
pub(super) fn read_head(
    head: &Parts,
    is_encrypted: bool,
    hosts: &[String],
) -> Result<Route, Reply> {
    let Parts { method: verb, uri, headers, .. } = head;
    if is_cross_origin(headers, is_encrypted) {
        return Err(Reply::error(
            Code::PermissionDenied,
            "requests from other origins are refused",
        ));
    }
    if is_misdirected(headers, is_encrypted, hosts) {
        let message = "browsers may not use this host name; add it to host-whitelist, or use TLS";
        let refusal = Reply::error(Code::PermissionDenied, message);
        return Err(Reply { status: StatusCode::MISDIRECTED_REQUEST, ..refusal });
    }
    let Some(path) = ["/v3/", "/v3beta/"].iter().find_map(|it| uri.path().strip_prefix(it)) else {
        return match Page::at(uri.path(), uri.query().unwrap_or_default()) {
            Some(page) if verb == Verb::GET => Ok(Route::Page(page)),
            Some(_) => Err(Reply::text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n")),
            None if verb == Verb::GET && uri.path() == "/metrics" => Ok(Route::Metrics),
            None => Err(not_found()),
        };
    };
    let method =
        Method::by_http_path(path).ok_or_else(|| Reply::error(Code::NotFound, "Not Found"))?;
    if verb != Verb::POST {
        return Err(Reply::error(Code::Unimplemented, "Method Not Allowed"));
    }
    let timeout = headers.get("grpc-timeout").map(|it| parse_timeout(it.as_bytes())).transpose();
    let timeout =
        timeout.map_err(|error| Reply::error(Code::InvalidArgument, &error.to_string()))?;
    let requires_leader = headers.get("grpc-metadata-hasleader").is_some_and(|it| it == "true");
    // In etcd's gateway, zero means no deadline.
    Ok(Route::Method(
        method,
        Options {
            timeout: timeout.filter(|it| !it.is_zero()),
            requires_leader,
            credential: credential::of_http(headers),
        },
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(headers: [(&str, &str); 2], is_encrypted: bool, hosts: &[String]) -> Option<Route> {
        let request = http::Request::post("/v3/watch");
        let request = headers.iter().fold(request, |it, (name, value)| it.header(*name, *value));
        read_head(&request.body(()).unwrap().into_parts().0, is_encrypted, hosts).ok()
    }

    #[test]
    fn the_options_of_a_call_are_read() {
        let headers = [("Grpc-Metadata-hasleader", "true"), ("Grpc-Timeout", "2S")];
        let Some(Route::Method(_, options)) = route(headers, false, &[]) else { panic!("refused") };
        assert!(options.requires_leader && options.timeout == Some(Duration::from_secs(2)));
    }

    #[test]
    fn a_star_allows_all_hosts_but_no_other_origin() {
        let from = |origin| route([("Host", "a"), ("Origin", origin)], false, &["*".to_owned()]);
        assert!(from("http://a").is_some() && from("http://b").is_none());
    }

    #[test]
    fn without_a_host_the_browser_must_state_that_the_origin_is_the_same() {
        let with = |header| route([("Origin", "https://a"), header], true, &[]);
        assert!(with(("Sec-Fetch-Site", "same-origin")).is_some());
        assert!(with(("Accept", "*/*")).is_none());
    }
}
