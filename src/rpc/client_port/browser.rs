//! Checks request headers, so that a web page cannot use a visitor's browser to reach this server.
//!
//! Any page can make a browser send a POST to any address, so requests from other origins are
//! rejected. A page can also point its own host name at this server (DNS rebinding). With TLS that
//! fails, because the certificate does not match the name. In plaintext, only the `Host` header
//! reveals it.
//!
//! In plaintext, a browser's GET may carry no origin at all. Such a request may renew a key, or
//! wait for it to change, only if its `Referer` has the same host. Deno's `fetch` matches
//! [`may_be_script`], so it is treated as a browser for paths below `/kv/`.
//!
//! Responses with values carry `application/octet-stream`, `nosniff`, `no-store` and
//! `Cross-Origin-Resource-Policy: same-origin`, so browsers never execute them. No response makes a
//! browser prompt for a password.

use std::net::IpAddr;

use http::HeaderMap;
use http::uri::Authority;

/// Returns true if a browser sent the request on behalf of a page from another origin.
pub(super) fn is_cross_origin(headers: &HeaderMap, is_encrypted: bool) -> bool {
    let site = header_text(headers, "sec-fetch-site");
    if site.is_some_and(|site| !matches!(site, "same-origin" | "none")) {
        return true;
    }
    let Some(origin) = header_text(headers, "origin") else { return false };
    // HTTP/2 has no `Host` header, and this server strips `:authority` before parsing. So only
    // `Sec-Fetch-Site` can show that the origin is the same.
    let Some(host) = header_text(headers, "host") else { return site != Some("same-origin") };
    // An `https` origin is also accepted in plaintext, because a proxy may have terminated TLS.
    let authority = origin
        .strip_prefix("https://")
        .or(origin.strip_prefix("http://").filter(|_| !is_encrypted));
    !authority.is_some_and(|authority| authority.eq_ignore_ascii_case(host))
}

/// Returns true if a browser sent the request without identifying the origin, so that any page may
/// have caused it.
///
/// In plaintext, the GET for an image or a frame carries no origin. The page cannot read the
/// response, but it could time a waiting request to learn which keys exist, or keep a session
/// alive.
pub(super) fn hides_origin(headers: &HeaderMap) -> bool {
    let referrer = header_text(headers, "referer").and_then(|url| url.split('/').nth(2));
    let is_own_page = referrer.is_some() && referrer == header_text(headers, "host");
    let states_origin = headers.contains_key("origin") || headers.contains_key("sec-fetch-site");
    is_browser(headers) && !states_origin && !is_own_page
}

/// Returns true if the request comes from a browser. A browser's POST is always detected, because
/// it has an `Origin` header.
pub(super) fn is_browser(headers: &HeaderMap) -> bool {
    headers.contains_key("origin")
        || headers.contains_key("sec-fetch-site")
        // Every browser's user agent contains "Gecko". "Mozilla" would also match some other
        // programs.
        || header_text(headers, "user-agent").is_some_and(|agent| agent.contains("Gecko"))
}

/// Returns true if the request may be a GET from a script in a browser.
///
/// In plaintext, such a GET has neither `Origin` nor `Sec-Fetch-*`, and the Fetch standard lets the
/// script choose the `User-Agent`. The browser still adds `Accept-Language`. Node's `fetch` adds
/// that header too, but together with `Sec-Fetch-Mode`, which a script in a browser cannot set.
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
        || header_text(headers, "host").and_then(host_of).is_some_and(is_allowed)
}

fn host_of(authority: &str) -> Option<String> {
    Some(authority.parse::<Authority>().ok()?.host().trim_end_matches('.').to_ascii_lowercase())
}

/// Returns the value of a header. A value that is not ASCII is returned as an empty string.
fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}
