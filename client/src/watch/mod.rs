//! Watches that resume on another member when their member fails.
//!
//! A background task reads the watch stream, and tracks the first revision that it has not received
//! completely. After a failure, it starts a new stream at that revision, so there is no gap. A
//! large revision arrives in [`parts`], and the task drops the events that the new stream repeats.
//!
//! A member that is frozen, partitioned or unable to apply its log sends nothing, just like a
//! healthy member whose watched keys do not change. So the task probes a quiet member with a
//! linearizable read. It also requests a progress notification, or a quiet watch would later resume
//! from a revision that has been compacted. A proxy can route the probes to any member, so the task
//! also abandons a stream that reports no progress while other members respond to the probes.
//!
//! If the auth token of a stream expires, its probe fails or the server cancels it. The next stream
//! logs in again.
//!
//! Old releases of etcd can skip events. [`release`] lists their bugs, and the workaround for each.
//!
//! A compaction of events that a watch still needs ends that watch. For a [`History`], the task
//! instead reports the compaction and waits until [`History::next_kept`] sends the revision at
//! which to continue.

#[cfg(test)]
mod etcd_tests;
pub(crate) mod feed;
mod history;
mod lag;
pub(crate) mod mirror;
mod parts;
mod release;
mod rollback;
mod sentinel;
mod session;
#[cfg(test)]
mod tests;

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;
use tonic::{Code, Status};

use crate::attempts::MAX_RETRY_DELAY;
use crate::client::Client;
use crate::failure::{CallKind, Error};
use crate::keys::Keys;
use crate::proto::etcdserverpb::{RangeRequest, ResponseHeader, WatchCreateRequest, WatchResponse};
use crate::proto::mvccpb::Event;
use crate::reason::ErrorReason;
use crate::request::{CallAttempt, etcd_kv_client};
use lag::CompactionLagCheck;
use parts::{DuplicateFilter, EventBatch};
use release::EtcdRelease;
use rollback::RollbackDetector;
use session::{HistoryEnd, MAX_STALLED_PROBES, WatchSession};

/// A message from the background task of a watch to its [`Watch`] handle.
enum WatchMessage {
    Part(EventBatch),
    /// The watched keys have no more changes up to this revision.
    Progress(u64),
    Paused(CompactionPause),
    /// The end of a [`History`].
    End,
}

type WatchSender = mpsc::Sender<Result<WatchMessage, WatchError>>;

/// A compaction that has overtaken a [`History`]. Its task waits until the caller chooses where to
/// continue.
#[derive(Debug)]
struct CompactionPause {
    /// The first revision at which a watch can start.
    revision: u64,
    /// Sends the task the start revision of its next stream.
    resume: oneshot::Sender<u64>,
}

/// The changes of a range of keys. Dropping it ends the watch.
///
/// If its member fails, the watch resumes on another member, without a gap or a duplicate. A member
/// can also hang, or be partitioned, while its connection stays open. So after two seconds without
/// a response, the watch makes a linearizable read on that member, and moves to another one if the
/// read takes longer than [`Options::keepalive_timeout`](crate::Options::keepalive_timeout).
///
/// A cluster that is rolled back to a copy of its data keeps its id. The watch detects the rollback
/// by comparing the cluster's revision and history with the last changes that it has received, and
/// ends with [`WatchError::Compacted`]. It can miss a rollback if new writes have already passed
/// the last revision that it received.
#[derive(Debug)]
pub struct Watch {
    messages: mpsc::Receiver<Result<WatchMessage, WatchError>>,
    /// The events that are held back until the rest of their last revision has arrived.
    buffered_events: Vec<Event>,
    pause: Option<CompactionPause>,
    progress: Option<u64>,
}

/// The past changes of a range of keys, up to the revision at which the read began.
#[derive(Debug)]
pub struct History {
    watch: Watch,
    revision: u64,
    client: Client,
    /// The first key of the watched range. `next_kept` reads it to test for a compaction, because
    /// the user is known to have permission for it.
    key: Bytes,
}

/// One result of [`History::next_kept`]: either events, or a gap that a compaction has left.
#[derive(Clone, Debug, PartialEq)]
pub enum Past {
    /// The next events, which may end within a revision.
    Events(Vec<Event>),
    /// Some events were compacted and are skipped. They may include the rest of the last returned
    /// revision.
    Compacted {
        /// The oldest revision that can be read. The events continue after it.
        base: u64,
    },
}

/// The reason why a watch could not return its next events.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WatchError {
    /// No member served the watch within [`Options::timeout`](crate::Options::timeout). The watch
    /// continues, and misses nothing.
    #[error(transparent)]
    Interrupted(Error),
    /// The watch has ended, because its next events were compacted, or the cluster was rolled back
    /// to a backup or a copy of its data.
    #[error("the changes before revision {revision} were compacted; read the keys again")]
    Compacted {
        /// The first revision at which a watch can start: the compacted one, or the next.
        revision: u64,
    },
    /// The watch has ended, because a member rejected it.
    #[error(transparent)]
    Refused(Error),
}

impl Client {
    /// Watches keys from `start_revision` on, or from now on if that is 0.
    /// [`WatchCreateRequest::new`] builds the request. Its `fragment` is ignored:
    /// [`Watch::next_part`] reads a large revision in parts.
    ///
    /// etcd before 3.4.36 and 3.5.18 omits the deletes of the compacted revision, so a watch that
    /// starts there ends with [`WatchError::Compacted`].
    ///
    /// # Errors
    /// When no member created the watch in time, or the request is invalid.
    pub async fn watch(&self, request: WatchCreateRequest) -> Result<Watch, Error> {
        self.watch_after(RollbackDetector::default(), request).await
    }

    /// Starts a watch for a caller that has already read from the cluster. `rollback_detector`
    /// describes what it has read, so that the watch can detect a rollback since then.
    async fn watch_after(
        &self,
        rollback_detector: RollbackDetector,
        request: WatchCreateRequest,
    ) -> Result<Watch, Error> {
        let mut reader = WatchReader { rollback_detector, ..WatchReader::new(self, request) };
        let stream = reader.open().await?;
        if reader.request.start_revision == 0 {
            reader.request.start_revision = stream.start_revision;
        }
        Ok(reader.spawn(stream))
    }

    /// Watches all keys that begin with `prefix`, from now on.
    ///
    /// # Errors
    /// Those of [`Client::watch`].
    pub async fn watch_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<Watch, Error> {
        self.watch(WatchCreateRequest::new(Keys::prefix(prefix))).await
    }

    /// Reads the past changes from the request's `start_revision` up to now. They include every
    /// write that was acknowledged before the call. If `start_revision` is 0, they begin at the
    /// oldest retained revision, whose delete events a compaction may have dropped.
    ///
    /// # Errors
    /// Those of [`Client::watch`]. On etcd before 3.4.31 and 3.5.13, the history of more than one
    /// key needs a user who may read all keys. So does any history behind `etcd grpc-proxy`, except
    /// that of one key with a value.
    pub async fn history(&self, mut request: WatchCreateRequest) -> Result<History, Error> {
        let starts_at_oldest = request.start_revision == 0;
        if starts_at_oldest {
            request.start_revision = 1;
        }
        let reader = WatchReader {
            last_revision: Some(i64::MAX),
            starts_at_oldest,
            ..WatchReader::new(self, request)
        };
        let stream = reader.open().await?;
        let last = stream.header.revision;
        let key = reader.request.key.clone();
        let watch = WatchReader { last_revision: Some(last), ..reader }.spawn(stream);
        Ok(History { watch, revision: last.cast_unsigned(), client: self.clone(), key })
    }
}

impl Watch {
    /// Waits for the events of one or more whole revisions. Cancelling the call loses none.
    ///
    /// # Errors
    /// After [`WatchError::Interrupted`], call it again. Any other error is final, and every later
    /// call returns it too.
    pub async fn next(&mut self) -> Result<Vec<Event>, WatchError> {
        loop {
            let Some(part) = self.receive().await? else { return Ok(Vec::new()) };
            if self.buffered_events.is_empty() {
                self.buffered_events = part.events;
            } else {
                self.buffered_events.extend(part.events);
            }
            if part.ends_revision && !self.buffered_events.is_empty() {
                return Ok(std::mem::take(&mut self.buffered_events));
            }
        }
    }

    /// Waits for the next events, which may end in the middle of a revision. Each event is still
    /// delivered once and in order, even if a member fails. Cancelling the call loses no event.
    ///
    /// Use this if a revision can be very large, such as the delete of a large prefix.
    /// [`next`](Watch::next) would hold all events of that revision in memory.
    ///
    /// etcd sends such a revision as one message, which stays in memory until its last part is
    /// returned.
    ///
    /// # Errors
    /// Those of [`Watch::next`]. After an error that ends the watch, the last revision may be
    /// incomplete.
    pub async fn next_part(&mut self) -> Result<Vec<Event>, WatchError> {
        while self.buffered_events.is_empty() {
            let Some(part) = self.receive().await? else { break };
            self.buffered_events = part.events;
        }
        Ok(std::mem::take(&mut self.buffered_events))
    }

    /// Returns a revision up to which the watched keys have not changed since the last returned
    /// events, if a member has reported one. Members report it every few seconds while a call waits
    /// for events. A new watch can start after this revision, even if the revisions of the last
    /// events have been compacted.
    ///
    /// By default, etcd before 3.4.25 and 3.5.8 reports progress only every ten minutes. Behind
    /// `etcd grpc-proxy`, there may be no reports.
    #[must_use]
    pub fn progress(&self) -> Option<u64> {
        self.progress.filter(|_| self.buffered_events.is_empty())
    }

    /// Waits for the next events from the background task. Returns `None` at the end of a
    /// [`History`].
    async fn receive(&mut self) -> Result<Option<EventBatch>, WatchError> {
        loop {
            if let Some(CompactionPause { revision, .. }) = self.pause {
                return Err(WatchError::Compacted { revision });
            }
            let Some(received) = self.messages.recv().await else {
                let message = "the runtime of the watch has shut down".to_owned();
                return Err(WatchError::Refused(Error::Invalid { message }));
            };
            match received? {
                WatchMessage::Part(part) => {
                    self.progress = None;
                    return Ok(Some(part));
                }
                WatchMessage::Progress(revision) => self.progress = Some(revision),
                WatchMessage::Paused(pause) => self.pause = Some(pause),
                WatchMessage::End => return Ok(None),
            }
        }
    }

    /// Returns the events one by one. The stream continues after [`WatchError::Interrupted`], and
    /// ends after any other error.
    pub fn into_stream(
        self,
    ) -> impl futures_util::Stream<Item = Result<Event, WatchError>> + Send + Unpin {
        let messages = stream::unfold(Some(self), |watch| async move {
            let mut watch = watch?;
            Some(match watch.next().await {
                Ok(events) => (events.into_iter().map(Ok).collect(), Some(watch)),
                Err(error @ WatchError::Interrupted(_)) => (vec![Err(error)], Some(watch)),
                Err(end) => (vec![Err(end)], None),
            })
        });
        Box::pin(messages.flat_map(stream::iter))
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

    /// Returns the next events as [`Watch::next_part`] does, or `None` after the last.
    ///
    /// # Errors
    /// Those of [`Watch::next_part`].
    pub async fn next_part(&mut self) -> Result<Option<Vec<Event>>, WatchError> {
        Ok(Some(self.watch.next_part().await?).filter(|events| !events.is_empty()))
    }

    /// Returns the next events as [`History::next_part`] does, but reports a compaction as
    /// [`Past::Compacted`] and continues after it. To find out how far back the retained history
    /// reaches, start it at revision 1.
    ///
    /// # Errors
    /// Those of [`Watch::next_part`]. Here, [`WatchError::Compacted`] always means that the cluster
    /// was rolled back.
    pub async fn next_kept(&mut self) -> Result<Option<Past>, WatchError> {
        let next = self.next_part().await;
        let Some(CompactionPause { revision, .. }) = self.watch.pause else {
            return Ok(next?.map(Past::Events));
        };

        // A member normally reports the compacted revision itself, whose events may lack deletes.
        // If mökv has no event left of that revision, it reports the next one, whose events are
        // complete. A read at `revision - 1` distinguishes the two cases: it succeeds only in the
        // second.
        let before = RangeRequest::new(self.key.clone()).at_revision(revision - 1).count_only();
        let base = match self.client.range(before).await {
            Ok(_) => revision - 1,
            Err(error) if error.is_compacted() => revision,
            Err(error) if error.is_transient() => return Err(WatchError::Interrupted(error)),
            Err(error) => return Err(WatchError::Refused(error)),
        };

        if let Some(pause) = self.watch.pause.take() {
            let _ = pause.resume.send(base + 1);
        }
        Ok(Some(Past::Compacted { base }))
    }

    /// Returns the revision at which the history ends.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }
}

/// The background task of a watch. It reads one stream after another, and forwards their events.
struct WatchReader {
    client: Client,
    /// The request for the next stream. Its `start_revision` is the first revision that was not
    /// received completely.
    request: WatchCreateRequest,
    overlap: DuplicateFilter,
    /// The revision at which a [`History`] ends, or `None` for an ordinary watch.
    last_revision: Option<i64>,
    /// True if this is a history without a start revision that has had no event yet. A compaction
    /// then just moves its start forward, and is not reported.
    starts_at_oldest: bool,
    rollback_detector: RollbackDetector,
    /// The current limit on probes without progress. It starts at [`MAX_STALLED_PROBES`].
    max_stalled_probes: u32,
}

impl WatchReader {
    fn new(client: &Client, request: WatchCreateRequest) -> WatchReader {
        let key = if request.key.is_empty() { Bytes::from_static(&[0]) } else { request.key };
        let request = WatchCreateRequest { key, ..request };
        WatchReader {
            client: client.clone(),
            request,
            overlap: DuplicateFilter::default(),
            last_revision: None,
            starts_at_oldest: false,
            rollback_detector: RollbackDetector::default(),
            max_stalled_probes: MAX_STALLED_PROBES,
        }
    }

    fn spawn(mut self, stream: WatchSession) -> Watch {
        let client = self.client.clone();
        let (sender, messages) = mpsc::channel(1);
        tokio::spawn(async move {
            tokio::select! {
                () = sender.closed() => {}
                () = client.keep_members_current() => {}
                end = self.run(stream, &sender) => {
                    // Repeat the final result for every later call, until the handle is dropped.
                    while sender.send(end.clone().map(|()| WatchMessage::End)).await.is_ok() {}
                }
            }
        });
        Watch { messages, buffered_events: Vec::new(), pause: None, progress: None }
    }

    /// Opens a stream at the current start revision on any member, and checks that the cluster was
    /// not rolled back.
    async fn open(&self) -> Result<WatchSession, Error> {
        let open = |member: CallAttempt| async move {
            let (header, release) = tokio::try_join!(
                probe(&member, self.request.key.clone()),
                EtcdRelease::detect(&member)
            )?;
            let is_rolled_back =
                !self.rollback_detector.matches_history_of(&member, header.revision).await?;

            let mut request = self.request.clone();
            if self.must_start_early(release) && request.start_revision > 1 {
                request.start_revision -= 1;
            }
            let mut stream = match self.last_revision {
                Some(last) => {
                    let last = last.min(header.revision);
                    history::open(member, release, header, request, last).await?
                }
                None => WatchSession::create(member, release, header, request).await?,
            };
            stream.is_rolled_back = is_rolled_back;
            Ok(stream)
        };
        self.client.call(CallKind::Read, open).await
    }

    /// Returns whether a stream must start one revision early, to work around a bug of old etcd
    /// releases. They silently omit the deletes of a watch that starts exactly at the compacted
    /// revision. With the earlier start, they report the compaction instead.
    fn must_start_early(&self, release: EtcdRelease) -> bool {
        release.omits_compacted_deletes() && !self.starts_at_oldest
    }

    /// Forwards the events of one stream after another. Returns `Ok` at the end of a history, and
    /// the final error otherwise.
    async fn run(
        &mut self,
        mut stream: WatchSession,
        sender: &WatchSender,
    ) -> Result<(), WatchError> {
        let cluster = stream.header.cluster_id;
        while stream.header.cluster_id == cluster && !stream.is_rolled_back {
            self.rollback_detector.record_revision(stream.header.revision);
            let mut delay = match self.read(stream, sender).await {
                Err(WatchError::Compacted { revision }) if self.last_revision.is_some() => {
                    self.skip_compaction(revision, sender).await?;
                    Duration::ZERO
                }
                ended => ended.map(|()| MAX_RETRY_DELAY)?,
            };
            if self.is_complete() {
                return Ok(());
            }

            stream = loop {
                sleep(std::mem::replace(&mut delay, MAX_RETRY_DELAY)).await;
                match self.open().await {
                    Ok(stream) => break stream,
                    Err(error) if error.is_transient() => {
                        let _ = sender.try_send(Err(WatchError::Interrupted(error)));
                    }
                    Err(error) => return Err(WatchError::Refused(error)),
                }
            };
        }

        // The cluster was replaced or rolled back, so the caller has to read the keys again, as
        // after a compaction.
        Err(WatchError::Compacted { revision: stream.header.revision.cast_unsigned() + 1 })
    }

    /// Moves the start of a history past a compaction. Waits for the caller to choose the new
    /// start, unless the history starts at the oldest revision anyway.
    async fn skip_compaction(
        &mut self,
        revision: u64,
        sender: &WatchSender,
    ) -> Result<(), WatchError> {
        let revision = revision.max(self.request.start_revision.cast_unsigned() + 1);
        let start = if self.starts_at_oldest {
            revision
        } else {
            let (resume, start) = oneshot::channel();
            let _ =
                sender.send(Ok(WatchMessage::Paused(CompactionPause { revision, resume }))).await;
            start.await.map_err(|_| WatchError::Compacted { revision })?
        };
        self.request.start_revision = start.cast_signed();
        Ok(())
    }

    fn is_complete(&self) -> bool {
        self.last_revision.is_some_and(|last| self.request.start_revision > last)
    }

    /// Forwards the events of one stream, until its member fails or a history is complete.
    async fn read(
        &mut self,
        mut stream: WatchSession,
        sender: &WatchSender,
    ) -> Result<(), WatchError> {
        let limit = self.client.pool.options().keepalive_timeout;
        let is_unfiltered = matches!(stream.history_end, HistoryEnd::LastEvent);
        // Revision 1 has no event, so a history that waits for an event of each revision starts
        // at 2.
        if is_unfiltered && self.request.start_revision == 1 {
            self.request.start_revision = 2;
        }
        self.overlap.restart(self.request.start_revision.cast_unsigned());

        let mut lag_check = stream.release.skips_compactions().then(CompactionLagCheck::default);

        while !self.is_complete() {
            if let (HistoryEnd::LastPut(put), Some(last)) =
                (&stream.history_end, self.last_revision)
                && self.request.start_revision > *put
            {
                self.request.start_revision = last + 1;
                break;
            }

            let response =
                stream.next(&self.request.key, limit, &mut self.max_stalled_probes).await?;
            let Some(response) =
                response.filter(|received| !stream.history_end.is_skipped_by(received))
            else {
                self.client.pool.start_cool_down(&stream.member.addr);
                break;
            };
            self.max_stalled_probes = MAX_STALLED_PROBES;

            if response.compact_revision > 0 {
                // If the stream started one revision early, the next watch will too, so report one
                // revision later.
                let first =
                    response.compact_revision + i64::from(self.must_start_early(stream.release));
                let min_revision = if is_unfiltered { self.request.start_revision + 1 } else { 0 };
                return Err(WatchError::Compacted {
                    revision: first.max(min_revision).cast_unsigned(),
                });
            }
            if response.canceled {
                let status = status_of_cancel_reason(&response.cancel_reason);
                // Open a new stream, which logs in again, or reports that the user has lost the
                // permission.
                if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) {
                    return Ok(());
                }
                return Err(WatchError::Refused(Error::Invalid {
                    message: response.cancel_reason,
                }));
            }

            let start = self.request.start_revision;
            let whole_revision =
                response.events.last().filter(|_| !response.fragment).map(Event::revision);
            if let Some(part) = self.advance(response, is_unfiltered)? {
                let _ = sender.send(Ok(WatchMessage::Part(part))).await;
            } else if self.last_revision.is_none() && self.request.start_revision > start {
                let revision = self.request.start_revision.cast_unsigned() - 1;
                let _ = sender.try_send(Ok(WatchMessage::Progress(revision)));
            }

            if let (Some(lag_check), Some(revision)) = (&mut lag_check, whole_revision) {
                let limit = self.client.pool.options().timeout;
                if !lag_check
                    .check_after_response(&stream.member, &self.request.key, revision, limit)
                    .await
                {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Advances the start revision past `response`, and returns its events that the caller has
    /// asked for and not received yet.
    fn advance(
        &mut self,
        response: WatchResponse,
        is_unfiltered: bool,
    ) -> Result<Option<EventBatch>, WatchError> {
        let WatchResponse { header, mut events, fragment, .. } = response;
        let start = self.request.start_revision;
        let progress = header.unwrap_or_default().revision;
        let has_events = !events.is_empty();
        let seen_revision = match events.last() {
            // These events precede the requested start, because the stream was started early as a
            // workaround for etcd.
            Some(last) if last.revision().cast_signed() < start => return Ok(None),
            // A fragment leaves its last revision incomplete.
            Some(last) if fragment => last.revision().cast_signed() - 1,
            Some(last) => last.revision().cast_signed(),
            None if is_unfiltered || fragment || progress < start => return Ok(None),
            None => progress,
        };

        let wanted = start..=self.last_revision.unwrap_or(i64::MAX);
        events.retain(|event| wanted.contains(&event.revision().cast_signed()));
        if is_unfiltered {
            events.retain(|event| history::matches(&self.request, event));
        }

        let is_whole = !fragment || self.last_revision.is_some_and(|last| seen_revision >= last);
        let mut part = EventBatch { events, ends_revision: is_whole };
        if !self.overlap.remove_duplicates(&mut part) {
            return Err(WatchError::Compacted { revision: start.cast_unsigned() + 1 });
        }

        self.rollback_detector.record_revision(seen_revision);
        self.request.start_revision = seen_revision + 1;
        if let Some(last) = part.events.last() {
            self.starts_at_oldest = false;
            if is_whole {
                self.rollback_detector.record_event(last);
            }
        }

        // Return the part even if all its events were filtered out, because it may complete a
        // revision whose first events are buffered.
        Ok(has_events.then_some(part))
    }
}

/// Makes a linearizable read on `member`, and returns its header. Success shows that the member
/// reaches a quorum and has applied all committed entries.
async fn probe(member: &CallAttempt, key: Bytes) -> Result<ResponseHeader, Status> {
    let request = RangeRequest::new(key).count_only();
    let mut client = etcd_kv_client(member.channel.clone());
    Ok(client.range(member.stream_request(request)).await?.into_inner().header.unwrap_or_default())
}

/// Converts the `cancel_reason` of a watch response to a gRPC status.
fn status_of_cancel_reason(text: &str) -> Status {
    match ErrorReason::find("", text) {
        Some(ErrorReason::PermissionDenied) => Status::permission_denied(text),
        Some(reason) if reason.is_unauthenticated() => Status::unauthenticated(text),
        _ => Status::invalid_argument(text),
    }
}
