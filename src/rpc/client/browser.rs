//! Keeps web pages from using a visitor's browser to reach this server.
//!
//! A page may send a POST to any address, so requests from other origins are refused. A page may
//! also point its own name at this server (DNS rebinding). With TLS the certificate does not match
//! that name. In plaintext only the `Host` shows it.
//!
//! A browser that names no origin, as in plaintext, may wait for a key only with a `Referer` of the same host. Deno's
//! `fetch` matches [`may_be_script`], so below `/kv/` it counts as a browser.
//!
//! Values carry `application/octet-stream`, `nosniff`, `no-store` and `Cross-Origin-Resource-Policy: same-origin`, so
//! browsers never run them. No response asks a browser for a password.

use std::net::IpAddr;

use http::HeaderMap;
use http::uri::Authority;

/// Returns whether a browser sends the request for a page of another origin.
pub(super) fn is_cross_origin(headers: &HeaderMap, is_encrypted: bool) -> bool {
    let site = text(headers, "sec-fetch-site");
    if site.is_some_and(|site| !matches!(site, "same-origin" | "none")) {
        return true;
    }
    let Some(origin) = text(headers, "origin") else { return false };
    // HTTP/2 has no `Host`, and its authority is removed before it is parsed.
    let Some(host) = text(headers, "host") else { return site != Some("same-origin") };
    // A proxy may have removed TLS.
    let authority = origin
        .strip_prefix("https://")
        .or(origin.strip_prefix("http://").filter(|_| !is_encrypted));
    !authority.is_some_and(|authority| authority.eq_ignore_ascii_case(host))
}

/// Returns whether a browser may send the request for any page. In plaintext, the GET of an image or a frame
/// names no origin. Its page cannot read the response, but the duration of a wait would show which keys exist.
pub(super) fn hides_origin(headers: &HeaderMap) -> bool {
    let referrer = text(headers, "referer").and_then(|url| url.split('/').nth(2));
    let is_own_page = referrer.is_some() && referrer == text(headers, "host");
    let is_stated = headers.contains_key("origin") || headers.contains_key("sec-fetch-site");
    is_browser(headers) && !is_stated && !is_own_page
}

/// Returns whether the request is a browser's. A POST of a browser always has an `Origin`.
pub(super) fn is_browser(headers: &HeaderMap) -> bool {
    headers.contains_key("origin")
        || headers.contains_key("sec-fetch-site")
        // All browsers have this word. Some programs have "Mozilla".
        || text(headers, "user-agent").is_some_and(|agent| agent.contains("Gecko"))
}

/// Returns whether the request may be a script's GET. In plaintext that has neither `Origin` nor
/// `Sec-Fetch-*`, and the Fetch standard lets the script choose the `User-Agent`. The browser still adds
/// `Accept-Language`. Node's `fetch` adds it too, but with `Sec-Fetch-Mode`, which no script may set.
pub(super) fn may_be_script(headers: &HeaderMap) -> bool {
    headers.contains_key("accept-language") && !headers.contains_key("sec-fetch-mode")
}

/// Returns whether the `Host` is an IP address, `localhost`, or one of `allowed`. Ignores ports.
pub(super) fn has_allowed_host(headers: &HeaderMap, allowed: &[String]) -> bool {
    let is_allowed = |host: String| {
        host == "localhost"
            || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || allowed.iter().filter_map(|name| host_of(name)).any(|name| name == host)
    };
    allowed.iter().any(|name| name == "*")
        || text(headers, "host").and_then(host_of).is_some_and(is_allowed)
}

fn host_of(authority: &str) -> Option<String> {
    Some(authority.parse::<Authority>().ok()?.host().trim_end_matches('.').to_ascii_lowercase())
}

/// Returns the value of a header. One that is not ASCII counts as empty.
fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}
