//! Watches that move to another member when theirs fails.
//!
//! A task reads the stream, and knows the first revision that it has not seen. A response has whole
//! revisions, so a stream that starts there has no gap and no duplicate.
//!
//! A member that is frozen, cut off or unable to apply its log sends nothing, like one whose keys do
//! not change. So the task probes a quiet member with a linearizable read. It also asks for the
//! watch's progress, or it would later resume from a compacted revision. A proxy sends the probes to
//! any member, so the task also leaves a stream that reports no progress while other members answer.
//!
//! A stream whose token has ended fails its probe, or is cancelled. The next one logs in again.

pub(crate) mod feed;
mod lineage;
pub(crate) mod mirror;
mod old_etcd;
#[cfg(test)]
mod tests;

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use crate::client::Client;
use crate::failure::{Error, Failure, Intent};
use crate::keys::Keys;
use crate::proto::etcdserverpb::watch_client::WatchClient;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{
    RangeRequest, ResponseHeader, WatchCreateRequest, WatchProgressRequest, WatchRequest,
    WatchResponse,
};
use crate::proto::mvccpb::Event;
use crate::reason::Reason;
use crate::request::{MAX_RESPONSE_BYTES, Try, connect_etcd};
use crate::tries::LONGEST_PAUSE;
use lineage::Lineage;

/// The time without a response after which a member is probed.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The number of probes that other members may answer while a stream owes its progress. It doubles with each
/// stream that is left so, because a large response on a slow link looks the same.
const PATIENCE: u32 = 2;

const PROGRESS_REQUEST: WatchRequest =
    WatchRequest { request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})) };

/// Empty at the end of a [`History`].
type Batch = Result<Vec<Event>, WatchError>;

/// The changes of a range of keys. Dropping it ends the watch.
#[derive(Debug)]
pub struct Watch {
    batches: mpsc::Receiver<Batch>,
}

/// The past changes of a range of keys, up to the revision at which the read began.
#[derive(Debug)]
pub struct History {
    watch: Watch,
    revision: u64,
}

/// The reason why a watch has no next events.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WatchError {
    /// No member served the watch within [`Options::timeout`](crate::Options::timeout). The watch
    /// continues, and misses nothing.
    #[error(transparent)]
    Interrupted(Error),
    /// The watch has ended, because its next events were compacted, or the cluster has gone back to a
    /// backup or a copy of its data.
    #[error("the changes before revision {revision} were compacted; read the keys again")]
    Compacted {
        /// The first revision at which a watch can start.
        revision: u64,
    },
    /// The watch has ended, because a member refused it.
    #[error(transparent)]
    Refused(Error),
}

impl Client {
    /// Watches keys from `start_revision` on, or from now on if that is 0. Ignores `fragment`.
    /// [`WatchCreateRequest::new`] builds the request.
    ///
    /// # Errors
    /// When no member created the watch in time, or the request is invalid.
    pub async fn watch(&self, request: WatchCreateRequest) -> Result<Watch, Error> {
        self.watch_after(Lineage::default(), request).await
    }

    /// Does the same for a caller that has already read from the cluster.
    async fn watch_after(
        &self,
        lineage: Lineage,
        request: WatchCreateRequest,
    ) -> Result<Watch, Error> {
        let mut reader = Reader { lineage, ..Reader::new(self, request) };
        let stream = reader.open().await?;
        reader.request.start_revision = stream.start_revision;
        Ok(reader.spawn(stream))
    }

    /// Watches all keys that begin with `prefix`, from now on.
    ///
    /// # Errors
    /// Those of [`Client::watch`].
    pub async fn watch_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<Watch, Error> {
        self.watch(WatchCreateRequest::new(Keys::prefix(prefix))).await
    }

    /// Reads the changes from the request's `start_revision` up to now. They include every write that was
    /// acknowledged before the call. Without a start, they begin at the oldest kept revision, whose deletes a
    /// compaction may have dropped.
    ///
    /// # Errors
    /// Those of [`Client::watch`]. On etcd before 3.4.31 and 3.5.13, the user must be allowed to read all keys.
    pub async fn history(&self, mut request: WatchCreateRequest) -> Result<History, Error> {
        let seeks_oldest = request.start_revision == 0;
        request.start_revision += i64::from(seeks_oldest);
        let reader = Reader { last: Some(i64::MAX), seeks_oldest, ..Reader::new(self, request) };
        let stream = reader.open().await?;
        let last = stream.header.revision;
        let watch = Reader { last: Some(last), ..reader }.spawn(stream);
        Ok(History { watch, revision: last.cast_unsigned() })
    }
}

impl Watch {
    /// Waits for the events of one or more whole revisions. Cancelling the call loses none.
    ///
    /// # Errors
    /// Call it again after [`WatchError::Interrupted`]. The other errors repeat.
    pub async fn next(&mut self) -> Result<Vec<Event>, WatchError> {
        self.batches.recv().await.unwrap_or_else(|| {
            let message = "the runtime of the watch has shut down".to_owned();
            Err(WatchError::Refused(Error::Invalid { message }))
        })
    }

    /// Returns the events one by one. The stream goes on after [`WatchError::Interrupted`], and ends after
    /// any other error.
    pub fn into_stream(
        self,
    ) -> impl futures_util::Stream<Item = Result<Event, WatchError>> + Send + Unpin {
        let batches = stream::unfold(Some(self), |watch| async move {
            let mut watch = watch?;
            Some(match watch.next().await {
                Ok(events) => (events.into_iter().map(Ok).collect(), Some(watch)),
                Err(error @ WatchError::Interrupted(_)) => (vec![Err(error)], Some(watch)),
                Err(end) => (vec![Err(end)], None),
            })
        });
        Box::pin(batches.flat_map(stream::iter))
    }
}

impl History {
    /// Returns the events of one or more whole revisions, or `None` after the last.
    ///
    /// # Errors
    /// Those of [`Watch::next`].
    pub async fn next(&mut self) -> Result<Option<Vec<Event>>, WatchError> {
        Ok(Some(self.watch.next().await?).filter(|events| !events.is_empty()))
    }

    /// Returns the revision at which the history ends.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }
}

struct Reader {
    client: Client,
    /// Starts at the first revision that was not seen.
    request: WatchCreateRequest,
    /// The last revision of a [`History`].
    last: Option<i64>,
    /// A history without a start has had no event yet, so a compaction only moves its start.
    seeks_oldest: bool,
    lineage: Lineage,
    /// See [`PATIENCE`].
    patience: u32,
}

impl Reader {
    fn new(client: &Client, request: WatchCreateRequest) -> Reader {
        let key = if request.key.is_empty() { Bytes::from_static(&[0]) } else { request.key };
        let request = WatchCreateRequest { key, fragment: false, ..request };
        Reader {
            client: client.clone(),
            request,
            last: None,
            seeks_oldest: false,
            lineage: Lineage::default(),
            patience: PATIENCE,
        }
    }

    fn spawn(mut self, stream: Stream) -> Watch {
        let (client, (sender, batches)) = (self.client.clone(), mpsc::channel(1));
        tokio::spawn(async move {
            tokio::select! {
                () = sender.closed() => {}
                () = client.keep_members_current() => {}
                end = self.run(stream, &sender) => {
                    while sender.send(end.clone()).await.is_ok() {}
                }
            }
        });
        Watch { batches }
    }

    async fn open(&self) -> Result<Stream, Error> {
        let open = |member: Try| async move {
            let header = probe(&member, self.request.key.clone()).await?;
            let has_gone_back = !self.lineage.is_continued_by(&member, header.revision).await?;
            let stream = match self.last {
                Some(last) if old_etcd::is_old(&member).await? => {
                    old_etcd::open(member, header, &self.request, last.min(header.revision)).await?
                }
                _ => Stream::create(member, header, self.request.clone()).await?,
            };
            Ok(Stream { has_gone_back, ..stream })
        };
        self.client.call(Intent::Read, open).await
    }

    /// Passes on the events of one stream after another. Returns the batch that ends the watch.
    async fn run(&mut self, mut stream: Stream, sender: &mpsc::Sender<Batch>) -> Batch {
        let cluster = stream.header.cluster_id;
        while stream.header.cluster_id == cluster && !stream.has_gone_back {
            self.lineage.reach(stream.header.revision);
            let mut pause = match self.read(stream, sender).await {
                Err(WatchError::Compacted { revision }) if self.seeks_oldest => {
                    let start = &mut self.request.start_revision;
                    *start = revision.cast_signed().max(*start + 1);
                    Duration::ZERO
                }
                ended => ended.map(|()| LONGEST_PAUSE)?,
            };
            if self.is_complete() {
                return Ok(Vec::new());
            }
            stream = loop {
                sleep(std::mem::replace(&mut pause, LONGEST_PAUSE)).await;
                match self.open().await {
                    Ok(stream) => break stream,
                    Err(error) if error.is_transient() => {
                        let _ = sender.try_send(Err(WatchError::Interrupted(error)));
                    }
                    Err(error) => return Err(WatchError::Refused(error)),
                }
            };
        }
        Err(WatchError::Compacted { revision: stream.header.revision.cast_unsigned() + 1 })
    }

    fn is_complete(&self) -> bool {
        self.last.is_some_and(|last| self.request.start_revision > last)
    }

    /// Passes on events until the member fails, or a history is complete.
    async fn read(
        &mut self,
        mut stream: Stream,
        sender: &mpsc::Sender<Batch>,
    ) -> Result<(), WatchError> {
        let limit = self.client.pool.options().keepalive_timeout;
        if stream.is_unfiltered {
            // Revision 1 has no event.
            self.request.start_revision += i64::from(self.request.start_revision == 1);
        } else if self.last.is_some() {
            let _ = stream.requests.try_send(PROGRESS_REQUEST);
        }
        while !self.is_complete() {
            let Some(response) = stream.next(&self.request.key, limit, &mut self.patience).await?
            else {
                self.client.pool.cool(&stream.member.addr);
                break;
            };
            self.patience = PATIENCE;
            if response.compact_revision > 0 {
                let least = if stream.is_unfiltered { self.request.start_revision + 1 } else { 0 };
                let revision = response.compact_revision.max(least).cast_unsigned();
                return Err(WatchError::Compacted { revision });
            }
            if response.canceled {
                let refusal = refusal(&response.cancel_reason);
                // The next stream logs in again, or reports that the right is gone.
                if matches!(refusal.code(), Code::Unauthenticated | Code::PermissionDenied) {
                    return Ok(());
                }
                return Err(WatchError::Refused(Error::Invalid {
                    message: response.cancel_reason,
                }));
            }
            let events = self.advance(response, stream.is_unfiltered);
            if let Some(last) = events.last() {
                self.seeks_oldest = false;
                self.lineage.note(last);
                let _ = sender.send(Ok(events)).await;
            }
        }
        Ok(())
    }

    /// Moves the start behind a response, and returns the events that the caller has asked for.
    fn advance(&mut self, response: WatchResponse, is_unfiltered: bool) -> Vec<Event> {
        let WatchResponse { header, mut events, .. } = response;
        let (start, progress) = (self.request.start_revision, header.unwrap_or_default().revision);
        let seen = match events.last() {
            // This also takes back a progress that an old etcd has sent too early.
            Some(last) => last.revision().cast_signed(),
            None if is_unfiltered || progress < start => return events,
            None => progress,
        };
        if let Some(last) = self.last {
            events.retain(|event| (start..=last).contains(&event.revision().cast_signed()));
        }
        if is_unfiltered {
            events.retain(|event| old_etcd::matches(&self.request, event));
        }
        self.lineage.reach(seen);
        self.request.start_revision = seen + 1;
        events
    }
}

/// A watch on one member.
struct Stream {
    member: Try,
    /// The id of the member that has created the watch.
    member_id: u64,
    /// The header of a linearizable read just before the creation.
    header: ResponseHeader,
    start_revision: i64,
    /// The cluster lacks changes that the reader has seen.
    has_gone_back: bool,
    /// It has the events of all keys, and its progress is unreliable: see [`old_etcd`].
    is_unfiltered: bool,
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Stream {
    async fn create(
        member: Try,
        header: ResponseHeader,
        mut request: WatchCreateRequest,
    ) -> Result<Stream, Status> {
        if request.start_revision == 0 {
            request.start_revision = header.revision + 1;
        }
        let start_revision = request.start_revision;
        let (requests, receiver) = mpsc::channel(1);
        let request_union = Some(RequestUnion::CreateRequest(request));
        requests.try_send(WatchRequest { request_union }).expect("the channel is empty");
        let mut client =
            WatchClient::new(member.channel.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let request = member.stream_request(ReceiverStream::new(receiver));
        let mut responses = client.watch(request).await?.into_inner();
        match responses.message().await? {
            Some(response) if response.canceled => Err(refusal(&response.cancel_reason)),
            Some(created) => Ok(Stream {
                member,
                member_id: created.header.unwrap_or_default().member_id,
                header,
                start_revision,
                has_gone_back: false,
                is_unfiltered: false,
                requests,
                responses,
            }),
            None => Err(Status::unavailable("the watch ended before it was created")),
        }
    }

    /// Returns the next response, or `None` if the stream ends or hangs, or a probe fails within `limit`.
    async fn next(
        &mut self,
        key: &Bytes,
        limit: Duration,
        patience: &mut u32,
    ) -> Result<Option<WatchResponse>, WatchError> {
        let failed_probe = async {
            let mut unanswered = 0;
            while unanswered <= *patience {
                sleep(PROBE_INTERVAL).await;
                let answer = timeout(limit, probe(&self.member, key.clone())).await;
                let Ok(Ok(header)) = answer else { return };
                let _ = self.requests.try_send(PROGRESS_REQUEST);
                // A watch of a future revision reports no progress.
                let is_owed = header.revision >= self.start_revision;
                unanswered += u32::from(is_owed && header.member_id != self.member_id);
            }
            *patience = patience.saturating_mul(2);
        };
        let message = tokio::select! {
            message = self.responses.message() => message,
            () = failed_probe => Ok(None),
        };
        message.or_else(|status| {
            let failure = Failure::judge(&self.member.addr, &status);
            // A revision that is too large for one message is so on every member.
            let is_too_large = matches!(status.code(), Code::OutOfRange | Code::ResourceExhausted);
            match is_too_large && !failure.allows_retry(Intent::Read) {
                true => Err(WatchError::Refused(failure.into_error(Intent::Read))),
                false => Ok(None),
            }
        })
    }
}

/// Succeeds once the member has applied all that is committed.
async fn probe(member: &Try, key: Bytes) -> Result<ResponseHeader, Status> {
    let request = RangeRequest::new(key).count_only();
    let mut client = connect_etcd(member.channel.clone());
    Ok(client.range(member.stream_request(request)).await?.into_inner().header.unwrap_or_default())
}

/// Returns the status that the reason for a cancelled watch stands for.
fn refusal(text: &str) -> Status {
    match Reason::find("", text) {
        Some(Reason::PermissionDenied) => Status::permission_denied(text),
        Some(reason) if reason.is_unauthenticated() => Status::unauthenticated(text),
        _ => Status::invalid_argument(text),
    }
}
