//! Serves the files of the console at `/ui/`. They are in `src/console/`, and part of the binary.
//!
//! The files hold no data, so a link from any page may open them. The console then calls the gateway
//! from its own origin, with the rights of its user. A content security policy forbids other sources, inline
//! scripts and framing.

use bytes::Bytes;
use http::header::{
    ALLOW, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_SECURITY_POLICY, CONTENT_TYPE, LOCATION,
    REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use http::request::Parts;
use http::{Method as Verb, Response, StatusCode};

/// Allows only the console's own files and calls. No string can become markup or a script.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

/// Makes a table of names and contents.
macro_rules! files {
    ($($name:literal),+ $(,)?) => { &[$(($name, include_str!(concat!("../../console/", $name)))),+] };
}

pub(super) const FILES: &[(&str, &str)] = files![
    "index.html",
    "console.css",
    "icon.svg",
    "access.js",
    "backup.js",
    "banner.js",
    "bytes.js",
    "cluster.js",
    "detail.js",
    "diff.js",
    "dom.js",
    "editor.js",
    "expiry.js",
    "format.js",
    "gateway.js",
    "health.js",
    "keys.js",
    "kubernetes.js",
    "largest.js",
    "leases.js",
    "listing.js",
    "locks.js",
    "main.js",
    "place.js",
    "plot.js",
    "quotas.js",
    "ranges.js",
    "session.js",
    "top.js",
    "traffic.js",
    "value.js",
];

/// Returns the response to a request for the console, or `None` if it has no such path.
pub(super) fn respond(head: &Parts) -> Option<Response<Bytes>> {
    let is_read = matches!(head.method, Verb::GET | Verb::HEAD);
    let file = match head.uri.path() {
        "/" if is_read => None,
        "/ui" => None,
        "/ui/" => Some(FILES[0]),
        path => Some(*FILES.iter().find(|(name, _)| path.strip_prefix("/ui/") == Some(name))?),
    };
    let response = Response::builder()
        .header(CONTENT_SECURITY_POLICY, POLICY)
        .header(X_CONTENT_TYPE_OPTIONS, "nosniff")
        .header(REFERRER_POLICY, "same-origin")
        .header("cross-origin-opener-policy", "same-origin")
        .header("cross-origin-resource-policy", "same-origin")
        // After an upgrade, a browser must not mix the files of two releases.
        .header(CACHE_CONTROL, "no-store");
    let (response, body) = match file {
        _ if !is_read => {
            (response.status(StatusCode::METHOD_NOT_ALLOWED).header(ALLOW, "GET, HEAD"), "")
        }
        // The location is relative, because a proxy may have removed a prefix.
        None => (response.status(StatusCode::FOUND).header(LOCATION, "ui/"), ""),
        Some((name, text)) => (response.header(CONTENT_TYPE, content_type(name)), text),
    };
    let response = response.header(CONTENT_LENGTH, body.len());
    Some(response.body(Bytes::from_static(body.as_bytes())).expect("the headers are valid"))
}

fn content_type(name: &str) -> &'static str {
    match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    }
}
