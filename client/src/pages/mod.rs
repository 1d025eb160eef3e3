//! Reads many keys at one revision, a page at a time.

mod plan;

use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt, stream};
use prost::Message;
use tokio::time::Instant;

use crate::attempts::FirstAttempt;
use crate::client::Client;
use crate::failure::{CallKind, Error};
use crate::keys::Keys;
use crate::options::MAX_TIMEOUT;
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::{RangeRequest, RangeResponse};
use crate::proto::mvccpb::KeyValue;
use crate::request::{CallAttempt, MAX_RESPONSE_BYTES, etcd_kv_client};
use plan::{MAX_PAGE_BYTES, MIN_PAGE_KEYS, PagePlan, PageSummary, SAFE_PAGE_KEYS};

/// A paginated read of a range, in key order. All pages are read at the same revision.
#[derive(Debug)]
pub struct Pages {
    client: Client,
    request: RangeRequest,
    plan: PagePlan,
    /// The member that sent the last page. The next request goes to the same member, because TCP
    /// shrinks the congestion window of an idle connection, so alternating between members would be
    /// slower.
    member: Option<String>,
    /// The number of keys that may still be returned.
    remaining_keys: usize,
    total: u64,
    cluster_id: u64,
}

/// The response to one page request, with the facts that size the next page.
struct FetchedPage {
    response: RangeResponse,
    /// The duration of the successful attempt, without the time to connect or log in.
    elapsed: Duration,
    member: String,
    is_mokv: bool,
}

impl Client {
    /// Reads a range of any size, a page at a time. The request's limit applies to all pages
    /// together. The size of the pages adapts to the link. Does no I/O.
    #[must_use]
    pub fn pages(&self, request: RangeRequest) -> Pages {
        let remaining_keys =
            request.limit.try_into().ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        let plan = PagePlan::new(&request.key, &request.range_end, self.pool.options().timeout);
        Pages {
            client: self.clone(),
            request,
            plan,
            member: None,
            remaining_keys,
            total: 0,
            cluster_id: 0,
        }
    }

    /// Reads all keys that begin with `prefix` linearizably, sorted by key and at one revision.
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
    /// While the response keeps arriving, a page may take one
    /// [`Options::timeout`](crate::Options::timeout) for every two keys that it requests.
    ///
    /// # Errors
    /// [`Error::Invalid`] when the request is not sorted by ascending key, or its revision [was
    /// compacted](Error::is_compacted). A stale read also gets this error from a member that has
    /// not reached the revision of the first page.
    pub async fn next(&mut self) -> Result<Option<Vec<KeyValue>>, Error> {
        while self.remaining_keys > 0 {
            let pairs = self.read_page().await?;
            if !pairs.is_empty() {
                return Ok(Some(pairs));
            }
        }
        Ok(None)
    }

    /// Fetches the next page, and returns the keys that no earlier page had. The result can be
    /// empty before the end of the range, if the requested sub-range has no keys.
    async fn read_page(&mut self) -> Result<Vec<KeyValue>, Error> {
        let request = &self.request;
        if request.sort_target() != SortTarget::Key || request.sort_order() == SortOrder::Descend {
            let message = "pages are in the order of their keys; sort with `range`".to_owned();
            return Err(Error::Invalid { message });
        }

        let fetched = self.fetch().await;
        self.client.refresh_in_background();
        let FetchedPage { response, elapsed, member, is_mokv } = fetched?;
        self.member = Some(member);
        if response.more && response.kvs.is_empty() && !self.request.count_only {
            let message = "the server has more keys, but has returned none".to_owned();
            return Err(Error::Other { code: "INTERNAL".to_owned(), message });
        }

        // The first page fixes the revision of all later pages.
        if self.request.revision <= 0 {
            self.request.revision = response.revision().cast_signed();
        }
        self.cluster_id = response.header.unwrap_or_default().cluster_id;
        self.total = self.total.max(response.count.cast_unsigned());

        let mut pairs = response.kvs;
        let is_repeated = pairs.first().is_some_and(|pair| self.plan.has_read(&pair.key));
        let has_more = self.plan.advance(&PageSummary {
            bounds: pairs.first().zip(pairs.last()).map(|(first, last)| (&*first.key, &*last.key)),
            keys: pairs.len(),
            bytes: pairs.iter().map(Message::encoded_len).sum(),
            count: response.count.try_into().unwrap_or(0),
            has_more: response.more,
            elapsed,
            is_count_costly: !is_mokv,
        });

        if is_repeated {
            pairs.remove(0);
        }
        pairs.truncate(self.remaining_keys);
        self.remaining_keys = if has_more { self.remaining_keys - pairs.len() } else { 0 };
        self.plan.limit =
            self.plan.limit.min(self.remaining_keys.saturating_add(1).max(MIN_PAGE_KEYS));
        Ok(pairs)
    }

    /// Fetches the planned page. The full-size request is sent only once, and all retries ask for
    /// the smallest page. If the page failed because it was too large, each retry at that size
    /// would make a server read all of it again.
    async fn fetch(&mut self) -> Result<FetchedPage, Error> {
        let timeout = self.client.pool.options().timeout;
        let began = Instant::now();
        let addr =
            self.member.take().unwrap_or_else(|| self.client.pool.choose(CallKind::Read, None));
        let mut first = FirstAttempt { addr, failure: None };

        if self.plan.limit > MIN_PAGE_KEYS {
            // The values may be much larger than those of the last page. Abandoning a response that
            // is still arriving would waste its bytes, so the deadline is the sum of the timeouts
            // of the smallest pages that would replace this one.
            let pages = (self.plan.limit / MIN_PAGE_KEYS) as u32;
            let deadline = began + (timeout * pages).min(MAX_TIMEOUT);
            let always_fits = self.plan.limit <= SAFE_PAGE_KEYS;
            let max_bytes = if always_fits { MAX_RESPONSE_BYTES } else { MAX_PAGE_BYTES };
            let send = |member| self.send(member, max_bytes);
            match self.client.first_read_attempt(first.addr, deadline, send).await? {
                Ok(fetched) => return Ok(fetched),
                Err(failed) => first = failed,
            }
            self.plan.shrink_after_failure();
        }

        // The retries are charged at most one idle timeout for the failed attempt, because it may
        // have been receiving data for much longer.
        let spent = began.elapsed().min(self.client.idle_timeout(CallKind::Read));
        let deadline = Instant::now() + (timeout - spent);
        let send = |member| self.send(member, MAX_RESPONSE_BYTES);
        self.client.continue_call(Some(first), CallKind::Read, deadline, send).await
    }

    /// Sends the planned request. Fails as soon as the response announces a size above `max_bytes`.
    async fn send(
        &self,
        member: CallAttempt,
        max_bytes: usize,
    ) -> Result<FetchedPage, tonic::Status> {
        let request = member.request(RangeRequest {
            key: Bytes::copy_from_slice(&self.plan.start),
            range_end: Bytes::copy_from_slice(self.plan.end()),
            limit: self.plan.limit as i64,
            ..self.request.clone()
        });
        let is_mokv = member.is_mokv();
        let mut client = etcd_kv_client(member.channel).max_decoding_message_size(max_bytes);

        let began = Instant::now();
        let response = client.range(request).await?.into_inner();
        Ok(FetchedPage { response, elapsed: began.elapsed(), member: member.addr, is_mokv })
    }

    /// Returns the revision of the keys, once [`Pages::next`] has succeeded.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.request.revision.max(0).cast_unsigned()
    }

    /// Returns the id of the cluster that has sent the last page.
    pub(crate) fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    /// Returns the number of keys in the range, regardless of the request's limit. Valid once
    /// [`Pages::next`] has succeeded.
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
