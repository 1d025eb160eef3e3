//! Stores the objects of an archive in a cloud bucket. The parts that differ between providers are
//! in `s3` and `azure`.
//!
//! `object_store` signs the requests, and renews the credentials of roles. Error messages include
//! only the status and the error code, because the body of an error response can echo the request's
//! credentials.

use std::error::Error;
use std::io::{self, ErrorKind, Read};
use std::ops::Range;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use bytes::Bytes;
use futures_lite::StreamExt;
use object_store::path::Path;
use object_store::{
    BackoffConfig, GetOptions, MultipartUpload, ObjectStore, ObjectStoreExt, PutMode, RetryConfig,
    RetryError,
};
use tokio::runtime::Handle;

use super::agent::{
    BucketAgent, BucketPurpose, MAX_REQUESTS, ReadTimeoutFn, STALL_TIMEOUT, TokenErrorFn,
};
use super::clock::mono_ms;
use crate::backup::archive::{ArchiveBucket, ClockReading, RemoteClock};
use crate::cli::input::point_in_time::now_ms;
use crate::cli::quoting::display_name;

/// The part size of a multipart upload. S3 allows 10,000 parts, and Azure 50,000.
const PART_BYTES: u64 = 16 << 20;

pub(super) type SharedObjectStore = Arc<dyn ObjectStore>;

/// The functions and names that are specific to one cloud storage API.
pub(super) struct BucketProvider {
    pub(super) scheme: &'static str,
    /// The provider's word for a bucket.
    pub(super) noun: &'static str,
    /// The prefix of the provider's environment variables.
    pub(super) variable_prefix: &'static str,
    /// Builds the client for a bucket, with the endpoint and credentials from the environment.
    /// Sends no request.
    pub(super) open: fn(&str, BucketAgent, RetryConfig) -> Result<SharedObjectStore, String>,
    /// Returns the error for the status and the body of a response.
    pub(super) response_error: fn(http::StatusCode, &str) -> io::Error,
    pub(super) token_error: TokenErrorFn,
    pub(super) read_timeout: ReadTimeoutFn,
}

pub(super) struct RemoteBucket {
    provider: &'static BucketProvider,
    store: SharedObjectStore,
    prefix: Path,
    /// A tokio runtime on a dedicated thread. Requests run there, so the methods can block on any
    /// thread.
    runtime: Handle,
    clock: Arc<Mutex<RemoteClock>>,
}

impl RemoteBucket {
    /// Opens a path in a bucket. Sends no request.
    pub(super) fn new(
        provider: &'static BucketProvider,
        bucket: &str,
        prefix: &str,
        purpose: BucketPurpose,
    ) -> Result<RemoteBucket, String> {
        let prefix = Path::parse(prefix).map_err(|_| "the path has an empty or invalid part")?;
        let backoff = BackoffConfig { max_backoff: Duration::from_secs(1), ..Default::default() };
        let retry = RetryConfig { backoff, max_retries: 4, retry_timeout: STALL_TIMEOUT };
        let clock = Arc::default();
        let agent = BucketAgent::new(
            provider.read_timeout,
            provider.token_error,
            purpose,
            Arc::clone(&clock),
        )?;
        let store = (provider.open)(bucket, agent, retry)?;

        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().max_blocking_threads(MAX_REQUESTS).build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        let handle = runtime.handle().clone();
        let thread = std::thread::Builder::new().name("mokv-bucket".to_owned());
        let started = thread.spawn(move || runtime.block_on(std::future::pending::<()>()));
        started.map_err(|error| error.to_string())?;
        Ok(RemoteBucket { provider, store, prefix, runtime: handle, clock })
    }

    fn path(&self, name: &str) -> Path {
        self.prefix.parts().chain(Path::from(name).parts()).collect()
    }

    /// Begins a request. The returned function waits for its result.
    fn begin<T: Send + 'static, F: Future<Output = object_store::Result<T>> + Send + 'static>(
        &self,
        name: &str,
        request: impl FnOnce(SharedObjectStore, Path) -> F,
    ) -> impl FnOnce() -> io::Result<T> + 'static {
        let request = request(self.store.clone(), self.path(name));
        let (sender, result) = mpsc::channel();
        self.runtime.spawn(async move { drop(sender.send(request.await)) });
        let provider = self.provider;
        move || {
            result.recv().map_err(io::Error::other)?.map_err(|error| to_io_error(provider, &error))
        }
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

    /// Uploads `part` and then the rest of `content`, reading each part while the previous one is
    /// sent. Returns the total size.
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

/// Returns the settings from the environment variables. `key_of` maps each name, in lower case, to
/// its setting.
pub(super) fn settings<K>(key_of: impl Fn(&str) -> Option<K>) -> Result<Vec<(K, String)>, String> {
    let mut settings = Vec::new();
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy().to_ascii_lowercase();
        // Trim the value, because a secret that was saved in an editor ends with a line break.
        let value = value.to_str().unwrap_or_default().trim();
        if let Some(key) = key_of(&name)
            && !value.is_empty()
        {
            if !value.chars().all(|c| c.is_ascii_graphic() || c == ' ') {
                return Err(format!("{} has an invalid character", name.to_uppercase()));
            }
            settings.push((key, value.to_owned()));
        }
    }
    Ok(settings)
}

/// Rejects an endpoint that is not an HTTP URL, or that may contain a password, which error
/// messages would expose.
pub(super) fn check_endpoint(variable: &str, endpoint: &str) -> Result<(), String> {
    let uri = endpoint.parse::<http::Uri>().ok().filter(|_| !endpoint.contains(['@', '?']));
    match uri.as_ref().and_then(http::Uri::scheme_str) {
        Some("http" | "https") => Ok(()),
        _ => Err(format!("{variable} is invalid; write https://HOST:PORT, without keys")),
    }
}

/// Formats the status and the leading alphanumeric word of `code`. The rest is cut off, since it
/// comes from the server.
pub(super) fn status_and_code(status: http::StatusCode, code: &str) -> String {
    let code = String::from_iter(code.chars().take_while(char::is_ascii_alphanumeric).take(64));
    format!("{status} {code}").trim_end().to_owned()
}

fn read_part(content: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut part = Vec::with_capacity(PART_BYTES as usize);
    content.take(PART_BYTES).read_to_end(&mut part).map(|_| part)
}

/// Converts an error of `object_store`. If the bucket has responded, the provider interprets the
/// status and the body.
fn to_io_error(provider: &BucketProvider, error: &object_store::Error) -> io::Error {
    let causes = || std::iter::successors(Some::<&dyn Error>(error), |cause| (*cause).source());
    let request = causes().find_map(|cause| cause.downcast_ref::<RetryError>());
    let Some((status, request)) =
        request.and_then(|retry_error| Some((retry_error.status()?, retry_error)))
    else {
        let cause = causes().last().map_or_default(ToString::to_string);
        return io::Error::other(format!("the request failed: {}", display_name(&cause)));
    };
    (provider.response_error)(status, request.body().unwrap_or_default())
}

impl ArchiveBucket for RemoteBucket {
    fn now_ms(&self) -> u64 {
        self.clock
            .lock()
            .expect("no panic")
            .wall_ms(ClockReading { wall_ms: now_ms(), mono_ms: mono_ms() })
    }

    fn folders(&self) -> io::Result<Vec<String>> {
        let list = |store: SharedObjectStore, path| async move {
            store.list_with_delimiter(Some(&path)).await
        };
        let folders = self.begin("", list)()?.common_prefixes;
        Ok(folders.iter().filter_map(|folder| folder.filename().map(str::to_owned)).collect())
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
            for object in &page {
                let name = object.location.filename().unwrap_or_default();
                // Filter again, because some servers ignore the listing's offset.
                if name > after {
                    each(name, object.size);
                }
            }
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
                |result: &_| !matches!(result, Ok(_) | Err(object_store::Error::NotFound { .. }));
            deleted.find(is_fault).await.transpose().map(drop)
        })()
    }
}
