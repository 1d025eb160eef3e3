//! Chooses the web proxy for each request to a bucket, from the environment variables that curl
//! reads.
//!
//! Unlike in curl, `HTTP_PROXY` is the last fallback for both schemes.

use std::sync::Arc;

use http::Uri;
use http::uri::Authority;
use hyper_util::client::proxy::matcher::Matcher;
use ureq::{Proxy, ProxyProtocol};

use crate::cli::exit::warning;

/// The proxy variables in the order of their precedence, and whether each also applies to `http`
/// URLs. For `http` URLs, `http_proxy` takes precedence over all others.
const VARIABLES: [(&str, bool); 6] = [
    ("https_proxy", false),
    ("HTTPS_PROXY", false),
    ("all_proxy", true),
    ("ALL_PROXY", true),
    ("http_proxy", true),
    ("HTTP_PROXY", true),
];
/// The address ranges of cloud metadata services, which are never proxied. A proxy would see their
/// tokens, or return the credentials of its own machine.
const METADATA_RANGES: [&str; 3] = ["169.254.0.0/16", "fe80::/10", "fd00:ec2::/32"];

#[derive(Clone, Debug)]
pub(super) struct ProxySelector {
    http: Option<Proxy>,
    https: Option<Proxy>,
    /// Decides whether `no_proxy` exempts a URL. The proxy that is configured in this matcher is
    /// only a placeholder.
    matcher: Arc<Matcher>,
    /// The hosts and ports of the configured credential services, which are never proxied.
    services: Vec<Authority>,
}

impl ProxySelector {
    /// Reads the variables, and warns of each proxy that cannot be used.
    pub(super) fn new(variable: impl Fn(&str) -> Option<String>) -> ProxySelector {
        let value = |name: &str| variable(name).filter(|text| !text.trim().is_empty());
        let mut http = None;
        let mut https = None;
        for (name, is_for_http) in VARIABLES {
            let Some(url) = value(name) else { continue };
            let Some(proxy) = web_proxy(url.trim()) else {
                warning!(
                    "{name} is ignored; write http://HOST:PORT, and a /, ? or # in a password as %2F, %3F or %23"
                );
                continue;
            };
            if name == "http_proxy" || is_for_http && http.is_none() {
                http = Some(proxy.clone());
            }
            https.get_or_insert(proxy);
        }

        let list = value("no_proxy").or_else(|| value("NO_PROXY")).unwrap_or_default();
        let entries = list.split(',').flat_map(str::split_whitespace).chain(METADATA_RANGES);
        let exceptions = Vec::from_iter(entries.map(|entry| entry.trim_start_matches("*.")));
        let matcher = Matcher::builder().all("localhost").no(exceptions.join(",")).build_lossy();
        ProxySelector { http, https, matcher: matcher.into(), services: Vec::new() }
    }

    /// Makes requests to the host and port of a URL bypass the proxy.
    pub(super) fn bypass(&mut self, url: &str) {
        self.services.extend(url.parse::<Uri>().ok().and_then(|uri| uri.into_parts().authority));
    }

    /// Names the proxy for a request, without its credentials.
    pub(super) fn describe(&self, uri: &Uri) -> Option<String> {
        self.choose(uri).map(|proxy| format!("the proxy {}:{}", proxy.host(), proxy.port()))
    }

    /// Returns the proxy for a request, or `None` for a direct connection.
    pub(super) fn choose(&self, uri: &Uri) -> Option<Proxy> {
        let is_exempt =
            self.services.contains(uri.authority()?) || self.matcher.intercept(uri).is_none();
        match uri.scheme_str() {
            _ if is_exempt => None,
            Some("https") => self.https.clone(),
            _ => self.http.clone(),
        }
    }
}

/// Parses the URL of a web proxy. Rejects a URL with an `@` after the host, because an unescaped
/// character in the password would then make a part of the password be used as the host.
fn web_proxy(url: &str) -> Option<Proxy> {
    let proxy = Proxy::new(url).ok()?;
    let is_web = matches!(proxy.protocol(), ProxyProtocol::Http | ProxyProtocol::Https);
    let is_whole = proxy.uri().authority()?.as_str().matches('@').eq(url.matches('@'));
    if is_web && is_whole { tunnel(&proxy) } else { None }
}

/// Makes the proxy use the HTTP method CONNECT for `http` URLs too. A proxy that forwards plain
/// requests could serve stale responses from its cache.
fn tunnel(proxy: &Proxy) -> Option<Proxy> {
    let mut tunnel = Proxy::builder(proxy.protocol()).host(proxy.host()).port(proxy.port());
    if let Some(username) = proxy.username() {
        tunnel = tunnel.username(username);
    }
    if let Some(password) = proxy.password() {
        tunnel = tunnel.password(password);
    }
    tunnel.force_tunnel(true).build().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the host of the proxy for a URL, or `direct`. Sends nothing.
    fn route(variables: &str, url: &str) -> String {
        let pairs = || variables.split(';').filter_map(|pair| pair.split_once('='));
        let proxies =
            ProxySelector::new(|name| Some(pairs().find(|pair| pair.0 == name)?.1.to_owned()));
        proxies.choose(&url.parse().expect(url)).as_ref().map_or("direct", Proxy::host).to_owned()
    }

    #[test]
    fn each_scheme_has_its_variables() {
        for (variables, expected) in [
            ("", ["direct", "direct"]),
            ("HTTPS_PROXY=b;https_proxy=http://user:p%40ss@a:3128/", ["direct", "a"]),
            ("https_proxy=;HTTPS_PROXY=a\n;ALL_PROXY=b", ["b", "a"]),
            ("http_proxy=a;ALL_PROXY=b;HTTP_PROXY=c", ["a", "b"]),
            ("HTTP_PROXY=a;ALL_PROXY=socks5://b", ["a", "a"]),
        ] {
            let found = ["http://s3.test", "https://s3.test"].map(|url| route(variables, url));
            assert_eq!(found, expected, "{variables}");
        }
    }

    #[test]
    fn the_name_of_a_proxy_has_no_credentials() {
        for (url, expected) in [
            ("", None),
            ("a", Some("the proxy a:80")),
            ("http://user:p%40ss@a:3128/", Some("the proxy a:3128")),
            ("https://user:p@ss@[::1]", Some("the proxy [::1]:443")),
            ("http://user:12/34@a:3128", None),
            ("http://user:p@ss#word@a:3128", None),
        ] {
            let proxies =
                ProxySelector::new(|name| (name == "https_proxy").then(|| url.to_owned()));
            let name = proxies.describe(&Uri::from_static("https://bucket.test"));
            assert_eq!(name.as_deref(), expected, "{url}");
        }
    }

    #[test]
    fn a_proxy_is_a_tunnel_with_the_credentials_of_its_url() {
        for (url, expected) in [
            ("a:3128", (None, None)),
            ("http://token@a", (Some("token"), None)),
            ("http://:secret@a", (Some(""), Some("secret"))),
            ("https://us%3Aer:p%40ss%2541@[::1]", (Some("us:er"), Some("p@ss%41"))),
        ] {
            let proxy = web_proxy(url).expect(url);
            assert!(proxy.force_tunnel(), "{url}");
            assert_eq!((proxy.username(), proxy.password()), expected, "{url}");
        }
    }

    #[test]
    fn no_proxy_has_domains_and_ranges() {
        for (list, exempt, other) in [
            ("corp.test", "s3.CORP.test:9000", "notcorp.test"),
            (".corp.test.", "corp.test", "test"),
            ("a.test, b.test,", "b.test", "c.test"),
            ("192.0.2.0/25", "192.0.2.9", "192.0.2.200"),
            ("2001:db8::/64", "[2001:db8::1]:9000", "[2001:db8:1::1]"),
            ("*.corp.test", "s3.corp.test", "s3.test"),
            ("", "169.254.0.1", "s3.test"),
        ] {
            let variables = format!("HTTPS_PROXY=proxy;NO_PROXY={list}");
            let found = [exempt, other].map(|host| route(&variables, &format!("https://{host}")));
            assert_eq!(found, ["direct", "proxy"], "{list}");
        }
        assert_eq!(route("HTTPS_PROXY=proxy;no_proxy=*;NO_PROXY=a", "https://192.0.2.9"), "direct");
    }
}
