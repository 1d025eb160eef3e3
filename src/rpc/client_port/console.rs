//! Serves the files of the web console at `/ui/`. They are in `src/console/`, and are embedded in
//! the binary.
//!
//! The files contain no data from the store, so a link from any page may open them. The console
//! then calls the JSON gateway from its own origin, with the permissions of its user. A content
//! security policy forbids other sources, inline scripts and framing.

use bytes::Bytes;
use http::header::{
    ALLOW, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_SECURITY_POLICY, CONTENT_TYPE, LOCATION,
    REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use http::request::Parts;
use http::{Method as Verb, Response, StatusCode};

/// The content security policy. It allows only the console's own files and requests, and uses
/// Trusted Types so that no string can become markup or a script.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

/// Embeds the named files of `src/console/` as a table of `(name, contents)` pairs.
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
    "commit.js",
    "detail.js",
    "diff.js",
    "dom.js",
    "drafts.js",
    "editor.js",
    "errors.js",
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

/// Returns the response to a request for a file of the console, or `None` if the path does not
/// belong to the console.
pub(super) fn respond(head: &Parts) -> Option<Response<Bytes>> {
    let is_read = matches!(head.method, Verb::GET | Verb::HEAD);
    // `None` stands for a redirect to `/ui/`, whose page is the first entry of `FILES`.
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
        // Disable caching, so that a browser never mixes the files of two releases after an
        // upgrade.
        .header(CACHE_CONTROL, "no-store");

    let (response, body) = match file {
        _ if !is_read => {
            (response.status(StatusCode::METHOD_NOT_ALLOWED).header(ALLOW, "GET, HEAD"), "")
        }
        // The redirect is relative, because a reverse proxy may have stripped a prefix from the
        // path.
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
