//! Reads many keys at one revision, a page at a time.

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt, stream};
use prost::Message;
use tokio::time::Instant;

use crate::client::Client;
use crate::failure::Error;
use crate::keys::Keys;
use crate::proto::etcdserverpb::RangeRequest;
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::mvccpb::KeyValue;
use crate::request::MAX_RESPONSE_BYTES;

/// The keys of the first page, and of a page of the largest values.
const MIN_PAGE_KEYS: i64 = 4;
/// The keys of the second page of small values. The largest values would still fit into one response.
const SAFE_PAGE_KEYS: i64 = 128;
/// The keys up to which further pages double, while they arrive quickly.
const MAX_PAGE_KEYS: i64 = 8192;
/// The size above which such a page is refused, and read in smaller ones.
const MAX_PAGE_BYTES: usize = 16 << 20;
/// The intended size of a page. A try of a read has one second by default.
const PAGE_BYTES: usize = 2 << 20;

/// A range that is being read in the order of its keys. All pages have the same revision.
#[derive(Debug)]
pub struct Pages {
    client: Client,
    request: RangeRequest,
    /// The last key that was returned. The next page begins with it, because the key after it may be
    /// longer than a server accepts.
    last_key: Option<Bytes>,
    /// The number of keys that may still be returned.
    left: usize,
    total: u64,
}

impl Client {
    /// Reads a range of any size, a page at a time. The request's limit applies to all pages together.
    /// Does no I/O.
    #[must_use]
    pub fn pages(&self, request: RangeRequest) -> Pages {
        let left = request.limit.try_into().ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        let request = RangeRequest { limit: MIN_PAGE_KEYS, ..request };
        Pages { client: self.clone(), request, last_key: None, left, total: 0 }
    }

    /// Reads all keys that begin with `prefix` linearizably, in their order and at one revision.
    ///
    /// # Errors
    /// Those of [`Pages::next`].
    pub async fn get_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<Vec<KeyValue>, Error> {
        self.pages(RangeRequest::new(Keys::prefix(prefix))).into_stream().try_collect().await
    }
}

impl Pages {
    /// Returns the next keys, or `None` after the last. A failed or cancelled call can be repeated.
    ///
    /// # Errors
    /// [`Error::Invalid`] when the request has another order, or its revision
    /// [was compacted](Error::is_compacted). A stale read also gets that from a member that is behind the
    /// one that served the first page.
    pub async fn next(&mut self) -> Result<Option<Vec<KeyValue>>, Error> {
        if self.left == 0 {
            return Ok(None);
        }
        let request = &mut self.request;
        if request.sort_target() != SortTarget::Key || request.sort_order() == SortOrder::Descend {
            let message = "pages are in the order of their keys; sort with `range`".to_owned();
            return Err(Error::Invalid { message });
        }
        let max_bytes =
            if request.limit > SAFE_PAGE_KEYS { MAX_PAGE_BYTES } else { MAX_RESPONSE_BYTES };
        let began = Instant::now();
        let mut page = match self.client.range_within(max_bytes, request.clone()).await {
            // The values may have become much larger.
            Err(_) if request.limit > MIN_PAGE_KEYS => {
                self.client.range(RangeRequest { limit: MIN_PAGE_KEYS, ..request.clone() }).await?
            }
            page => page?,
        };
        if request.revision <= 0 {
            request.revision = page.revision().cast_signed();
        }
        let largest = page.kvs.iter().map(Message::encoded_len).max().unwrap_or(0);
        let is_quick = began.elapsed() < self.client.pool.options().try_timeout / 4;
        let grown = page.kvs.len() as i64 * if is_quick { 2 } else { 1 };
        let wanted = (PAGE_BYTES / (largest + 1)).min(self.left) as i64;
        request.limit = wanted.clamp(MIN_PAGE_KEYS, grown.clamp(SAFE_PAGE_KEYS, MAX_PAGE_KEYS));
        page.kvs.retain(|pair| Some(&pair.key) != self.last_key.as_ref());
        page.kvs.truncate(self.left);
        self.total = self.total.max(page.count.cast_unsigned());
        let Some(last) = page.kvs.last() else {
            self.left = 0;
            return Ok(None);
        };
        request.key = last.key.clone();
        self.last_key = Some(last.key.clone());
        self.left = if page.more { self.left - page.kvs.len() } else { 0 };
        Ok(Some(page.kvs))
    }

    /// Returns the revision of the keys, once [`Pages::next`] has succeeded.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.request.revision.max(0).cast_unsigned()
    }

    /// Returns the number of keys in the range, whatever the limit, once [`Pages::next`] has succeeded.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.total
    }

    /// Returns the keys one by one. The stream ends after an error.
    pub fn into_stream(self) -> impl Stream<Item = Result<KeyValue, Error>> + Send + Unpin {
        let pages = stream::try_unfold(self, |mut pages| async move {
            let page = pages.next().await?;
            Ok::<_, Error>(page.map(|page| (stream::iter(page.into_iter().map(Ok)), pages)))
        });
        Box::pin(pages.try_flatten())
    }
}
