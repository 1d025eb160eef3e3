//! Sends the requests of `object_store` through ureq, which spares the program a second HTTP client.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};

use super::clock::mono_ms;
use super::proxy::Proxies;
use crate::backup::archive::RemoteClock;

/// The most requests at a time.
pub(super) const MAX_REQUESTS: usize = 16;
/// The longest wait for a connection, and for the next bytes on one.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The longest body of a response: that of the largest segment.
const MAX_BODY_BYTES: u64 = 3 << 30;
/// A request to a bucket has one of these headers, and a request for credentials has none.
const BUCKET_HEADERS: [&str; 2] = ["x-amz-date", "x-ms-version"];

/// Returns the longest wait for the next bytes of the response to a query.
pub(super) type ReadTimeout = fn(query: &str, is_archiver: bool) -> Duration;

/// Sends the requests of `object_store`, and reads the server's clock from the responses.
#[derive(Clone, Debug)]
pub(super) struct Agent {
    http: ureq::Agent,
    proxies: Proxies,
    read_timeout: ReadTimeout,
    clock: Arc<Mutex<RemoteClock>>,
    is_archiver: bool,
}

impl Agent {
    pub(super) fn new(
        read_timeout: ReadTimeout,
        is_archiver: bool,
        clock: Arc<Mutex<RemoteClock>>,
    ) -> Result<Agent, String> {
        let config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .max_idle_connections(MAX_REQUESTS)
            .max_idle_connections_per_host(MAX_REQUESTS)
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_per_write(Some(STALL_TIMEOUT));
        let proxies = Proxies::new(|name| std::env::var(name).ok());
        Ok(Agent {
            http: crate::cli::https::agent(config)?,
            proxies,
            read_timeout,
            clock,
            is_archiver,
        })
    }

    /// Sends the requests for these services of credentials past any proxy.
    pub(super) fn bypassing(mut self, urls: impl IntoIterator<Item = String>) -> Agent {
        urls.into_iter().for_each(|url| self.proxies.bypass(&url));
        self
    }

    fn run(
        &self,
        head: http::request::Parts,
        body: impl ureq::AsSendBody,
    ) -> Result<http::Response<ureq::Body>, ureq::Error> {
        let timeout = (self.read_timeout)(head.uri.query().unwrap_or_default(), self.is_archiver);
        let proxy = self.proxies.choose(&head.uri);
        let request = self.http.configure_request(http::Request::from_parts(head, body));
        self.http.run(request.proxy(proxy).timeout_per_read(Some(timeout)).build())
    }

    fn send(&self, request: http::Request<Bytes>) -> Result<HttpResponse, ureq::Error> {
        let ((mut head, body), sent_ms) = (request.into_parts(), mono_ms());
        // The services for credentials have other clocks.
        let is_for_bucket = BUCKET_HEADERS.iter().any(|name| head.headers.contains_key(*name));
        let response = match head.method {
            http::Method::PUT | http::Method::POST => self.run(head, &body[..]),
            _ => {
                // ureq takes the header for a body. Azure signs a length of 0 like a missing one.
                head.headers.remove(http::header::CONTENT_LENGTH);
                self.run(head, ())
            }
        };

        let (head, mut body) = response?.into_parts();
        let date = head.headers.get(http::header::DATE).filter(|_| is_for_bucket);
        if let Some(date) =
            date.and_then(|it| chrono::DateTime::parse_from_rfc2822(it.to_str().ok()?).ok())
        {
            self.clock.lock().expect("no panic").observe(
                date.timestamp_millis(),
                sent_ms,
                mono_ms(),
            );
        }
        let body = body.with_config().limit(MAX_BODY_BYTES).read_to_vec()?;
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}

impl HttpConnector for Agent {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Agent {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let ((head, body), agent) = (request.into_parts(), self.clone());
        let uri = head.uri.clone();
        let request = http::Request::from_parts(head, body.collect().await?.to_bytes());
        let sent = tokio::task::spawn_blocking(move || agent.send(request)).await;
        // Each request of an archive can be repeated, which this kind of error allows.
        let sent = sent.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
        sent.map_err(|error| match error {
            // The text would have the query, with a SAS token or the token of a role.
            ureq::Error::BadUri(_) => {
                HttpError::new(HttpErrorKind::InvalidRequest, io::Error::other("invalid URL"))
            }
            error => {
                let route = self.proxies.describe(&uri).map(|proxy| format!(" (through {proxy})"));
                let text = format!("{error}{}", route.unwrap_or_default());
                HttpError::new(HttpErrorKind::Request, io::Error::other(text))
            }
        })
    }
}
