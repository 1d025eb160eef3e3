//! Reads many keys at one revision, a page at a time.

mod plan;

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt, stream};
use prost::Message;
use tokio::time::{Instant, timeout};

use crate::client::Client;
use crate::failure::{Error, Intent};
use crate::keys::Keys;
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::{RangeRequest, RangeResponse};
use crate::proto::mvccpb::KeyValue;
use crate::request::{MAX_RESPONSE_BYTES, Try, connect_etcd};
use plan::{MAX_PAGE_BYTES, MIN_PAGE_KEYS, Page, Plan, SAFE_PAGE_KEYS};

/// A range that is being read in the order of its keys. All pages have the same revision.
#[derive(Debug)]
pub struct Pages {
    client: Client,
    request: RangeRequest,
    plan: Plan,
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
        let plan = Plan::new(&request.key, &request.range_end);
        Pages { client: self.clone(), request, plan, left, total: 0 }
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
        while self.left > 0 {
            let pairs = self.read_page().await?;
            if !pairs.is_empty() {
                return Ok(Some(pairs));
            }
        }
        Ok(None)
    }

    /// Makes the next request of the plan, and returns its new keys. A window may have none.
    async fn read_page(&mut self) -> Result<Vec<KeyValue>, Error> {
        let request = &self.request;
        if request.sort_target() != SortTarget::Key || request.sort_order() == SortOrder::Descend {
            let message = "pages are in the order of their keys; sort with `range`".to_owned();
            return Err(Error::Invalid { message });
        }

        let began = Instant::now();
        let (response, is_mokv) = self.fetch().await?;
        if self.request.revision <= 0 {
            self.request.revision = response.revision().cast_signed();
        }
        self.total = self.total.max(response.count.cast_unsigned());

        let mut pairs = response.kvs;
        let is_repeated = pairs.first().is_some_and(|pair| self.plan.has_read(&pair.key));
        let has_more = self.plan.advance(&Page {
            bounds: pairs.first().zip(pairs.last()).map(|(first, last)| (&*first.key, &*last.key)),
            keys: pairs.len(),
            bytes: pairs.iter().map(Message::encoded_len).sum(),
            count: response.count.try_into().unwrap_or(0),
            has_more: response.more,
            is_quick: began.elapsed() < self.client.pool.options().try_timeout / 4,
            is_count_costly: !is_mokv,
        });

        pairs.drain(..usize::from(is_repeated));
        pairs.truncate(self.left);
        self.left = if has_more { self.left - pairs.len() } else { 0 };
        self.plan.limit = self.plan.limit.min(self.left.saturating_add(1).max(MIN_PAGE_KEYS));
        Ok(pairs)
    }

    /// Sends the next request, or the smallest one if that fails. Also returns whether mökv has answered.
    async fn fetch(&mut self) -> Result<(RangeResponse, bool), Error> {
        let answer = match self.plan.limit {
            ..=MIN_PAGE_KEYS => return self.send(MAX_RESPONSE_BYTES).await,
            limit if limit <= SAFE_PAGE_KEYS => self.send(MAX_RESPONSE_BYTES).await.ok(),
            _ => {
                // Each further try of a page that is too large would make a server read all of it again.
                let limit = self.client.try_limit(Intent::Read);
                timeout(limit, self.send(MAX_PAGE_BYTES)).await.ok().and_then(Result::ok)
            }
        };
        if let Some(answer) = answer {
            return Ok(answer);
        }

        self.plan.retreat();
        self.send(MAX_RESPONSE_BYTES).await
    }

    /// Fails at the start of a response above `max_bytes`.
    async fn send(&self, max_bytes: usize) -> Result<(RangeResponse, bool), Error> {
        let request = RangeRequest {
            key: Bytes::copy_from_slice(&self.plan.start),
            range_end: Bytes::copy_from_slice(self.plan.end()),
            limit: self.plan.limit as i64,
            ..self.request.clone()
        };
        let send = |member: Try| {
            let (request, is_mokv) = (member.request(request.clone()), member.is_mokv());
            let mut client = connect_etcd(member.channel).max_decoding_message_size(max_bytes);
            async move { Ok((client.range(request).await?.into_inner(), is_mokv)) }
        };
        self.client.call(Intent::Read, send).await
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
