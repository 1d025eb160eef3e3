//! Keeps the objects of an archive in a bucket of S3, or of a server with its API.
//!
//! `object_store` signs and retries the requests, and renews the credentials of roles. ureq sends them,
//! which spares the program a second HTTP client. Errors are built from the status and the code alone:
//! the body of a refusal can repeat the request's credentials.

use std::error::Error;
use std::io::{self, ErrorKind, Read};
use std::ops::Range;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use bytes::Bytes;
use futures_lite::StreamExt;
use http_body_util::BodyExt;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key, Checksum};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::path::Path;
use object_store::{
    BackoffConfig, ClientOptions, GetOptions, MultipartUpload, ObjectStore, ObjectStoreExt,
    PutMode, RetryConfig, RetryError,
};
use tokio::runtime::Handle;

use super::clock::mono_ms;
use crate::backup::archive::{Bucket, Now, RemoteClock};
use crate::cli::input::moment::now_ms;
use crate::cli::output::escape;

/// The size of the parts of a large object. S3 takes 10,000 of them.
const PART_BYTES: u64 = 16 << 20;
/// The most requests at a time.
const MAX_REQUESTS: usize = 16;
/// The longest wait for a connection, and for the next bytes on one.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The longest wait for a page of a listing. With object lock, one page can scan weeks of delete markers.
const PAGE_TIMEOUT: Duration = Duration::from_secs(300);
/// The longest body of a response: that of the largest segment.
const MAX_BODY_BYTES: u64 = 3 << 30;
/// The variable whose value `false` allows requests to the metadata service of a virtual machine.
const METADATA_ENV: &str = "AWS_EC2_METADATA_DISABLED";
/// The variable whose value `when_required` turns the checksums of uploads off, as in AWS's tools.
const CHECKSUM_ENV: &str = "AWS_REQUEST_CHECKSUM_CALCULATION";

pub(super) struct S3 {
    store: AmazonS3,
    prefix: Path,
    /// The runtime of a thread of its own, so that calls can block wherever they are made.
    runtime: Handle,
    clock: Arc<Mutex<RemoteClock>>,
}

impl S3 {
    /// Takes the endpoint and the credentials from the variables of AWS's tools. Sends no request.
    pub(super) fn new(bucket: &str, prefix: &str, is_archiver: bool) -> Result<S3, String> {
        let prefix = Path::parse(prefix).map_err(|_| "the path has an empty or invalid part")?;
        let mut builder = AmazonS3Builder::new();
        if std::env::var(CHECKSUM_ENV)
            .is_ok_and(|it| it.trim().eq_ignore_ascii_case("when_required"))
        {
            // `object_store` adds a checksum to each bulk delete.
            builder = builder.with_disable_bulk_delete(true);
        } else {
            // Amazon S3 demands one in a bucket with object lock.
            builder = builder.with_checksum_algorithm(Checksum::SHA256);
        }
        for (name, value) in std::env::vars_os() {
            let name = name.to_string_lossy().to_ascii_lowercase();
            // A secret that was saved in an editor ends with a line break.
            let value = value.to_str().unwrap_or_default().trim();
            if let Ok(key) = name.parse::<Key>()
                && name.starts_with("aws_")
                && !value.is_empty()
            {
                if !value.chars().all(|it| it.is_ascii_graphic() || it == ' ') {
                    return Err(format!("{} has an invalid character", name.to_uppercase()));
                }
                builder = builder.with_config(key, value);
            }
        }
        check_settings(&builder)?;
        let backoff = BackoffConfig { max_backoff: Duration::from_secs(1), ..Default::default() };
        let retry = RetryConfig { backoff, max_retries: 4, retry_timeout: STALL_TIMEOUT };
        let builder = builder.with_bucket_name(bucket).with_retry(retry);
        let agent = Agent::new(is_archiver)?;
        let clock = Arc::clone(&agent.clock);
        let store = builder.with_http_connector(agent).build().map_err(|it| it.to_string())?;
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().max_blocking_threads(MAX_REQUESTS).build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        let handle = runtime.handle().clone();
        let thread = std::thread::Builder::new().name("mokv-s3".to_owned());
        let started = thread.spawn(move || runtime.block_on(std::future::pending::<()>()));
        started.map_err(|error| error.to_string())?;
        Ok(S3 { store, prefix, runtime: handle, clock })
    }

    fn path(&self, name: &str) -> Path {
        self.prefix.parts().chain(Path::from(name).parts()).collect()
    }

    /// Begins a request. The returned function waits for its result.
    fn begin<T: Send + 'static, F: Future<Output = object_store::Result<T>> + Send + 'static>(
        &self,
        name: &str,
        request: impl FnOnce(AmazonS3, Path) -> F,
    ) -> impl FnOnce() -> io::Result<T> + 'static {
        let (request, (sender, result)) =
            (request(self.store.clone(), self.path(name)), mpsc::channel());
        self.runtime.spawn(async move { drop(sender.send(request.await)) });
        move || result.recv().map_err(io::Error::other)?.map_err(|error| explain(&error))
    }

    fn begin_read(
        &self,
        name: &str,
        range: Option<Range<u64>>,
    ) -> impl FnOnce() -> io::Result<Bytes> + 'static {
        let options = GetOptions { range: range.map(Into::into), ..GetOptions::default() };
        self.begin(name, |store, path| async move {
            store.get_opts(&path, options).await?.bytes().await
        })
    }

    fn upload_parts(
        &self,
        upload: &mut Box<dyn MultipartUpload>,
        mut part: Vec<u8>,
        content: &mut dyn Read,
    ) -> io::Result<u64> {
        let mut bytes = 0;
        while !part.is_empty() {
            bytes += part.len() as u64;
            let sent = self.begin("", |_, _| upload.put_part(part.into()));
            part = read_part(content)?;
            sent()?;
        }
        Ok(bytes)
    }
}

/// Refuses an endpoint that would show a password, and settings without credentials, for which
/// `object_store` would ask the metadata service.
fn check_settings(builder: &AmazonS3Builder) -> Result<(), String> {
    for endpoint in
        [Key::Endpoint, Key::S3Endpoint].iter().flat_map(|it| builder.get_config_value(it))
    {
        let uri = endpoint.parse::<http::Uri>().ok().filter(|_| !endpoint.contains(['@', '?']));
        if !uri.is_some_and(|uri| matches!(uri.scheme_str(), Some("http" | "https"))) {
            return Err("AWS_ENDPOINT_URL is invalid; write https://HOST:PORT, without keys".into());
        }
    }
    let has = |keys: &[Key]| keys.iter().all(|key| builder.get_config_value(key).is_some());
    let has_credentials = has(&[Key::AccessKeyId, Key::SecretAccessKey])
        || has(&[Key::WebIdentityTokenFile, Key::RoleArn])
        || has(&[Key::ContainerCredentialsRelativeUri])
        || has(&[Key::ContainerCredentialsFullUri, Key::ContainerAuthorizationTokenFile])
        || std::env::var(METADATA_ENV).is_ok_and(|it| it.trim().eq_ignore_ascii_case("false"));
    has_credentials.then_some(()).ok_or_else(|| {
        format!(
            "no credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or {METADATA_ENV}=false \
             for the role of this virtual machine"
        )
    })
}

fn read_part(content: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut part = Vec::with_capacity(PART_BYTES as usize);
    content.take(PART_BYTES).read_to_end(&mut part).map(|_| part)
}

fn explain(error: &object_store::Error) -> io::Error {
    let causes = || std::iter::successors(Some::<&dyn Error>(error), |it| (*it).source());
    let request = causes().find_map(|cause| cause.downcast_ref::<RetryError>());
    let Some((status, request)) = request.and_then(|it| Some((it.status()?, it))) else {
        let cause = causes().last().map(ToString::to_string).unwrap_or_default();
        return io::Error::other(format!("the request failed: {}", escape(cause.as_bytes())));
    };
    refusal(status, request.body().unwrap_or_default())
}

fn refusal(status: http::StatusCode, body: &str) -> io::Error {
    let element = |name: &str| Some(body.split_once(&format!("<{name}>"))?.1.split_once('<')?.0);
    let code = element("Code").unwrap_or_default();
    // Servers share no codes for unsupported features. The other elements repeat the user's names.
    let cause = ["Code", "Message", "Details", "Header", "ArgumentName"].map(element);
    let mentions = |word| cause.iter().flatten().any(|it| it.to_ascii_lowercase().contains(word));
    let (kind, advice) = match (status.as_u16(), code) {
        (_, "NoSuchBucket") => (ErrorKind::Other, "; create the bucket, or correct its name"),
        (507, _) | (_, "QuotaExceeded" | "XMinioAdminBucketQuotaExceeded") => {
            (ErrorKind::StorageFull, "; the bucket is full")
        }
        (404, _) => (ErrorKind::NotFound, ""),
        (304 | 412, _) => (ErrorKind::AlreadyExists, ""),
        (_, "RequestTimeTooSkewed") => (ErrorKind::Other, "; set the clock of this machine"),
        (401 | 403, _) => (ErrorKind::PermissionDenied, "; check the credentials and their rights"),
        (400 | 501, _) if mentions("checksum") => (
            ErrorKind::Other,
            "; if it takes no checksums, set AWS_REQUEST_CHECKSUM_CALCULATION=when_required",
        ),
        (400 | 501, _) if mentions("kms") || mentions("encryption") => {
            (ErrorKind::Other, "; check AWS_SERVER_SIDE_ENCRYPTION and AWS_SSE_KMS_KEY_ID")
        }
        (300..=400, _) => (ErrorKind::Other, "; check AWS_REGION and AWS_ENDPOINT_URL"),
        _ => (ErrorKind::Other, ""),
    };
    let code = String::from_iter(code.chars().take_while(char::is_ascii_alphanumeric).take(64));
    io::Error::new(kind, format!("S3 answers {}{advice}", format!("{status} {code}").trim_end()))
}

impl Bucket for S3 {
    fn now_ms(&self) -> u64 {
        self.clock.lock().expect("no panic").wall_ms(Now { wall_ms: now_ms(), mono_ms: mono_ms() })
    }

    fn folders(&self) -> io::Result<Vec<String>> {
        let list =
            |store: AmazonS3, path| async move { store.list_with_delimiter(Some(&path)).await };
        let folders = self.begin("", list)()?.common_prefixes;
        Ok(folders.iter().filter_map(|it| it.filename().map(str::to_owned)).collect())
    }

    fn list(&self, folder: &str, after: &str, each: &mut dyn FnMut(&str, u64)) -> io::Result<()> {
        let mut objects = match (self.path(folder), self.path(&format!("{folder}/{after}"))) {
            (folder, _) if after.is_empty() => self.store.list(Some(&folder)),
            (folder, offset) => self.store.list_with_offset(Some(&folder), &offset),
        };
        loop {
            let page;
            (page, objects) = self.begin("", |_, _| async move {
                let page: Vec<_> = (&mut objects).take(1000).try_collect().await?;
                Ok((page, objects))
            })()?;
            page.iter().for_each(|it| each(it.location.filename().unwrap_or_default(), it.size));
            if page.len() < 1000 {
                return Ok(());
            }
        }
    }

    fn read(&self, name: &str, range: Option<Range<u64>>) -> io::Result<Bytes> {
        self.begin_read(name, range)()
    }

    fn read_each(&self, wanted: &[(String, Option<Range<u64>>)]) -> Vec<io::Result<Bytes>> {
        let begun: Vec<_> =
            wanted.iter().map(|(name, range)| self.begin_read(name, range.clone())).collect();
        begun.into_iter().map(|wait| wait()).collect()
    }

    fn create(&self, name: &str, bytes: Bytes) -> io::Result<bool> {
        let created = self.begin(name, |store, path| async move {
            store.put_opts(&path, bytes.into(), PutMode::Create.into()).await
        });
        match created() {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
            created => created.map(|_| true),
        }
    }

    fn upload(&self, name: &str, content: &mut dyn Read) -> io::Result<u64> {
        let part = read_part(content)?;
        if let bytes @ ..PART_BYTES = part.len() as u64 {
            self.begin(name, |store, path| async move { store.put(&path, part.into()).await })()?;
            return Ok(bytes);
        }
        let mut upload =
            self.begin(name, |store, path| async move { store.put_multipart(&path).await })()?;
        let sent = self.upload_parts(&mut upload, part, content);
        let is_whole = sent.is_ok();
        let ended = self.begin(name, |_, _| async move {
            if is_whole { upload.complete().await.map(drop) } else { upload.abort().await }
        })();
        sent.and_then(|bytes| ended.map(|()| bytes))
    }

    fn delete(&self, names: &[String]) -> io::Result<()> {
        let paths = Vec::from_iter(names.iter().map(|name| Ok(self.path(name))));
        let mut deleted = self.store.delete_stream(futures_lite::stream::iter(paths).boxed());
        self.begin("", |_, _| async move {
            let is_fault =
                |it: &_| !matches!(it, Ok(_) | Err(object_store::Error::NotFound { .. }));
            deleted.find(is_fault).await.transpose().map(drop)
        })()
    }
}

/// Sends the requests of `object_store`, and reads the server's clock from the responses.
#[derive(Clone, Debug)]
struct Agent {
    http: ureq::Agent,
    clock: Arc<Mutex<RemoteClock>>,
    is_archiver: bool,
}

impl Agent {
    fn new(is_archiver: bool) -> Result<Agent, String> {
        let config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .max_idle_connections(MAX_REQUESTS)
            .max_idle_connections_per_host(MAX_REQUESTS)
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_per_read(Some(STALL_TIMEOUT))
            .timeout_per_write(Some(STALL_TIMEOUT));
        Ok(Agent { http: crate::cli::https::agent(config)?, clock: Arc::default(), is_archiver })
    }

    fn send(&self, request: http::Request<Bytes>) -> Result<HttpResponse, ureq::Error> {
        let ((head, body), sent_ms) = (request.into_parts(), mono_ms());
        // The services for credentials have other clocks.
        let is_for_bucket = head.headers.contains_key("x-amz-date");
        let response = match head.method {
            http::Method::PUT | http::Method::POST => {
                self.http.run(http::Request::from_parts(head, &body[..]))
            }
            _ => {
                let timeout = read_timeout(head.uri.query().unwrap_or_default(), self.is_archiver);
                let request = self.http.configure_request(http::Request::from_parts(head, ()));
                self.http.run(request.timeout_per_read(Some(timeout)).build())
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

/// Returns the longest wait for the next bytes of a response. An archiver must notice a dead connection
/// soon, so it waits longer only for a whole log.
fn read_timeout(query: &str, is_archiver: bool) -> Duration {
    let value = |name: &str| query.split('&').find_map(|it| it.strip_prefix(name));
    let is_whole_log = value("start-after=").is_none()
        && value("prefix=").is_some_and(|it| it.ends_with("%2Flog%2F"));
    match value("list-type=") {
        Some(_) if is_whole_log || !is_archiver => PAGE_TIMEOUT,
        _ => STALL_TIMEOUT,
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
        let request = http::Request::from_parts(head, body.collect().await?.to_bytes());
        let sent = tokio::task::spawn_blocking(move || agent.send(request)).await;
        // Each request of an archive can be repeated, which this kind of error allows.
        let sent = sent.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
        sent.map_err(|error| match error {
            // The text would have the query, with the token of a role.
            ureq::Error::BadUri(_) => {
                HttpError::new(HttpErrorKind::InvalidRequest, io::Error::other("invalid URL"))
            }
            error => HttpError::new(HttpErrorKind::Request, error),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_may_take_long_unless_it_delays_an_archiver() {
        for (query, timeouts) in [
            ("list-type=2&prefix=timeline-1%2Flog%2F", [PAGE_TIMEOUT; 2]),
            ("list-type=2&prefix=timeline-1%2Flog%2F&start-after=a", [PAGE_TIMEOUT, STALL_TIMEOUT]),
            ("list-type=2&prefix=timeline-1%2Fbase%2F", [PAGE_TIMEOUT, STALL_TIMEOUT]),
            ("", [STALL_TIMEOUT; 2]),
        ] {
            assert_eq!([false, true].map(|it| read_timeout(query, it)), timeouts, "{query}");
        }
    }

    #[test]
    fn the_name_of_a_bucket_or_object_does_not_choose_the_advice() {
        for (body, advice) in [
            (
                "<Message>Bad region</Message><Key>checksum</Key><BucketName>kms</BucketName>",
                "AWS_REGION",
            ),
            (
                "<Message>Not implemented</Message><Header>x-amz-checksum-sha256</Header>",
                "checksums",
            ),
            ("<Code>KMS.NotFoundException</Code><Resource>/checksum</Resource>", "KMS_KEY_ID"),
            ("<Message>Invalid encryption method</Message>", "KMS_KEY_ID"),
        ] {
            let error = refusal(http::StatusCode::BAD_REQUEST, body).to_string();
            assert!(error.contains(advice), "{body}: {error}");
        }
    }
}
