//! Sends the HTTP requests of `object_store` through ureq, so that the program needs no second HTTP
//! client.
//!
//! The requests go to the cloud bucket of an archive, or to a *credential service*, which issues
//! the tokens for a role. They come from an *archiver* (`mokv archive run`), which writes the
//! archive, or from a command that reads it.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};

use super::clock::mono_ms;
use super::proxy::ProxySelector;
use super::responses;
use super::retry::{BucketAttemptResult, BucketRetryState, MAX_OUTAGE};
use crate::backup::archive::RemoteClock;
use crate::cli::exit::warning;
use crate::cli::quoting::display_name;

/// The maximum number of concurrent requests.
pub(super) const MAX_REQUESTS: usize = 16;
/// The timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for a connection on which no bytes move.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum size of a response body, which is the size of the largest possible object in an
/// archive's log.
const MAX_BODY_BYTES: u64 = 3 << 30;
/// Headers that identify a request to the bucket. Requests to a credential service have neither.
const BUCKET_HEADERS: [&str; 2] = ["x-amz-date", "x-ms-version"];

/// Returns the read timeout for the response to a request with this query string.
pub(super) type ReadTimeoutFn = fn(query: &str, is_archiver: bool) -> Duration;
/// Builds the error message from the status and body with which a credential service rejected a
/// request.
pub(super) type TokenErrorFn = fn(StatusCode, &str) -> String;

/// The reason why a command opens a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BucketPurpose {
    /// For an archiver, which retries on its own and must detect failures quickly.
    Archive,
    /// For a status check, which reports an outage at once.
    Monitor,
    /// For a restore or another reading command, which retries during an outage.
    Read,
}

/// Sends the requests of `object_store`, and reads the server's clock from the responses.
#[derive(Clone, Debug)]
pub(super) struct BucketAgent {
    http: ureq::Agent,
    proxies: ProxySelector,
    read_timeout: ReadTimeoutFn,
    token_error: TokenErrorFn,
    purpose: BucketPurpose,
    clock: Arc<Mutex<RemoteClock>>,
    retry: Arc<Mutex<BucketRetryState>>,
}

impl BucketAgent {
    pub(super) fn new(
        read_timeout: ReadTimeoutFn,
        token_error: TokenErrorFn,
        purpose: BucketPurpose,
        clock: Arc<Mutex<RemoteClock>>,
    ) -> Result<BucketAgent, String> {
        let config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .max_idle_connections(MAX_REQUESTS)
            .max_idle_connections_per_host(MAX_REQUESTS)
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_per_write(Some(STALL_TIMEOUT));
        let proxies = ProxySelector::new(|name| std::env::var(name).ok());
        let http = crate::cli::https::agent(config)?;
        Ok(BucketAgent {
            http,
            proxies,
            read_timeout,
            token_error,
            purpose,
            clock,
            retry: Arc::default(),
        })
    }

    /// Makes requests to these URLs of credential services bypass any proxy.
    pub(super) fn bypassing(mut self, urls: impl IntoIterator<Item = String>) -> BucketAgent {
        for url in urls {
            self.proxies.bypass(&url);
        }
        self
    }

    /// Sends a request. For a reading command, retries it during an outage, which the short backoff
    /// of `object_store` would not cover.
    fn send(&self, request: &Request<Bytes>) -> Result<HttpResponse, HttpError> {
        loop {
            let (outcome, result) = self.attempt(request);
            let pause = match self.purpose {
                BucketPurpose::Read => {
                    self.retry.lock().expect("no panic").record_attempt(outcome, mono_ms())
                }
                BucketPurpose::Archive | BucketPurpose::Monitor => None,
            };
            let Some(pause) = pause else { return result.map(|response| response.map(Into::into)) };

            if pause.should_warn {
                let cause = match &result {
                    Ok(response) => format!("the answer is {}", response.status()),
                    Err(error) => display_name(error.to_string()),
                };
                let seconds = MAX_OUTAGE.as_secs();
                warning!("waiting up to {seconds} s for the bucket: {cause}");
            }
            std::thread::sleep(pause.length);
        }
    }

    /// Sends a request once, and classifies the outcome. Turns a response into an error if
    /// `object_store` would misinterpret it.
    fn attempt(
        &self,
        request: &Request<Bytes>,
    ) -> (BucketAttemptResult, Result<Response<Vec<u8>>, HttpError>) {
        // Every request of an archive is safe to retry, so most failures get the kind `Request`,
        // which `object_store` retries.
        let failure = |kind, text: String| {
            let route =
                self.proxies.describe(request.uri()).map(|proxy| format!(" (through {proxy})"));
            Err(HttpError::new(kind, io::Error::other(text + &route.unwrap_or_default())))
        };

        let response = match self.exchange(request) {
            Ok(response) => response,
            // Hide ureq's message: it contains the query string, which may have a SAS token or the
            // token of a role.
            Err(ureq::Error::BadUri(_)) => {
                let error = failure(HttpErrorKind::InvalidRequest, "invalid URL".to_owned());
                return (BucketAttemptResult::OtherServer, error);
            }
            Err(error) => {
                let is_stall = matches!(error, ureq::Error::Timeout(step) if !is_connecting(step));
                let outcome = if is_stall {
                    BucketAttemptResult::Stalled
                } else {
                    BucketAttemptResult::Unreachable
                };
                return (outcome, failure(HttpErrorKind::Request, error.to_string()));
            }
        };

        let status = response.status();
        let is_bucket_response =
            is_for_bucket(request) && responses::is_from_bucket(request, &response);
        let outcome = match status.as_u16() {
            429 => BucketAttemptResult::Throttled,
            400 if is_request_timeout(&response) => BucketAttemptResult::Throttled,
            408 | 500 | 502..=504 if is_bucket_response => BucketAttemptResult::Throttled,
            408 | 500 | 502..=504 | 520..=524 => BucketAttemptResult::Unreachable,
            _ if is_bucket_response => BucketAttemptResult::Responded,
            _ => BucketAttemptResult::OtherServer,
        };

        let result = match is_for_bucket(request) {
            true if !is_bucket_response
                && (status.is_success() || status == StatusCode::NOT_FOUND) =>
            {
                let text = format!(
                    "an answer with {status} is cut off, or not from the bucket; check the endpoint and any proxy"
                );
                failure(HttpErrorKind::Request, text)
            }
            false if !status.is_success() => {
                let is_final = outcome == BucketAttemptResult::OtherServer;
                let kind = if is_final { HttpErrorKind::Unknown } else { HttpErrorKind::Request };
                let body = String::from_utf8_lossy(response.body());
                failure(kind, (self.token_error)(status, &body))
            }
            _ => Ok(response),
        };
        (outcome, result)
    }

    /// Sends a request, and reads the whole response.
    fn exchange(&self, request: &Request<Bytes>) -> Result<Response<Vec<u8>>, ureq::Error> {
        let (mut head, body) = request.clone().into_parts();
        let sent_ms = mono_ms();
        let response = match head.method {
            http::Method::PUT | http::Method::POST => self.run(head, &body[..]),
            _ => {
                // ureq would expect a body if this header were set. Removing it keeps the signature
                // valid, because Azure signs a length of 0 like a missing one.
                head.headers.remove(http::header::CONTENT_LENGTH);
                self.run(head, ())
            }
        };

        let (head, mut body) = response?.into_parts();
        // Use only the bucket's dates, because credential services have their own clocks.
        let date = head.headers.get(http::header::DATE).filter(|_| is_for_bucket(request));
        let parser = jiff::fmt::rfc2822::DateTimeParser::new();
        if let Some(date) = date.and_then(|header| parser.parse_timestamp(header).ok()) {
            self.clock.lock().expect("no panic").observe(date.as_millisecond(), sent_ms, mono_ms());
        }
        let body = body.with_config().limit(MAX_BODY_BYTES).read_to_vec()?;
        Ok(Response::from_parts(head, body))
    }

    /// Sends a request through its proxy, with the read timeout for its kind, and returns the
    /// response with its body unread.
    fn run(
        &self,
        head: http::request::Parts,
        body: impl ureq::AsSendBody,
    ) -> Result<Response<ureq::Body>, ureq::Error> {
        let query = head.uri.query().unwrap_or_default();
        let mut timeout = (self.read_timeout)(query, self.purpose == BucketPurpose::Archive);
        if self.purpose == BucketPurpose::Read {
            let factor = self.retry.lock().expect("no panic").timeout_factor();
            timeout = timeout.min(factor * STALL_TIMEOUT);
        }

        let proxy = self.proxies.choose(&head.uri);
        let request = self.http.configure_request(Request::from_parts(head, body));
        self.http.run(request.proxy(proxy).timeout_per_read(Some(timeout)).build())
    }
}

fn is_for_bucket(request: &Request<Bytes>) -> bool {
    BUCKET_HEADERS.iter().any(|name| request.headers().contains_key(*name))
}

/// Returns true if S3 has timed out a slow connection, which it reports with status 400.
fn is_request_timeout(response: &Response<Vec<u8>>) -> bool {
    responses::element(&String::from_utf8_lossy(response.body()), "Code") == Some("RequestTimeout")
}

fn is_connecting(step: ureq::Timeout) -> bool {
    matches!(step, ureq::Timeout::Resolve | ureq::Timeout::Connect)
}

impl HttpConnector for BucketAgent {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for BucketAgent {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        let agent = self.clone();
        let request = Request::from_parts(head, body.collect().await?.to_bytes());
        let sent = tokio::task::spawn_blocking(move || agent.send(&request)).await;
        sent.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?
    }
}
