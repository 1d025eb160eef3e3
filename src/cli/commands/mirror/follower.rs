//! Drives `mokv mirror` through its stages: it lists the source, catches up with its history, and
//! then watches it.
//!
//! ```text
//!   initial scan ──> list ──> catch up ──> watch ── a signal ──> catch up ──> exit
//!                     ^          │           │                      │
//!                     └──────────┴───────────┴──────────────────────┘
//!                       the source has compacted its changes, or a lease has expired in the target
//! ```
//!
//! The mirror copies keys from the *source* cluster to the *target* cluster. The *ledger* is its
//! in-memory record of the keys that it has written. The *initial scan*, which runs before this
//! module, fills the ledger with the keys that the target already has. The *backlog* queues the
//! changes that were read and not yet written.
//!
//! The list stage writes only the keys that differ from the ledger, and sends many batches
//! concurrently. It makes its deletes last, so that a service which has registered under a new key
//! is never missing from the target. The other stages have one transaction in flight at a time.

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use mokv_client::Options;

use super::backlog::MirrorBacklog;
use super::environment::{
    MirrorEnvironment, MirrorError, MirrorStream, SourceListing, SourceUpdate,
};
use super::ledger::MirroredChange;
use super::writer::TargetWriter;
use crate::cli::bulk::request_window::{BatchError, batches, write_all, write_batches};

/// After the initial copy, the mirror catches up in passes, each of which copies all changes up to
/// the source cluster's current revision. Once a pass takes at most this long, little is left to
/// copy, and the mirror switches to a watch.
const CAUGHT_UP_MS: u64 = 1_000;
/// How often the mirror checks whether it must close its watch on the source cluster: because the
/// operator asked it to stop, or because a lease has expired in the target cluster and its keys
/// must be copied again.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The delay before the mirror reads all keys of the source cluster again, as it must after falling
/// behind a compaction. It prevents a busy loop if the source compacts its history all the time.
const RELIST_PAUSE: Duration = Duration::from_millis(100);

/// What the mirror is doing, for its status line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MirrorStage {
    Listing { listed_count: u64, key_count: u64 },
    CatchingUp,
    Following,
}

/// Reads the source cluster, and passes its changes to `writer`, which writes them to the target.
pub(super) struct MirrorFollower<'a, S> {
    pub(super) writer: TargetWriter<'a, S>,
    pub(super) backlog: RefCell<MirrorBacklog>,
    pub(super) stage: Cell<MirrorStage>,
    /// The source cluster's revision up to which all changes have been written to the target
    /// cluster or queued in `backlog`. The next watch or history read starts after it.
    pub(super) revision: Cell<u64>,
}

impl<'a, S: MirrorEnvironment> MirrorFollower<'a, S> {
    pub(super) fn new(env: &'a S) -> Self {
        MirrorFollower {
            writer: TargetWriter::new(env),
            backlog: RefCell::new(MirrorBacklog::new()),
            stage: Cell::new(MirrorStage::Listing { listed_count: 0, key_count: 0 }),
            revision: Cell::new(0),
        }
    }

    /// Copies the keys and follows their changes, while renewing their leases. Returns successfully
    /// once the mirror was asked to stop, and has written all changes from before that.
    pub(super) async fn run(&self) -> Result<(), MirrorError> {
        let follow = async {
            loop {
                match self.copy_and_follow().await {
                    Err(MirrorError::NeedsRelist) => self.writer.env.sleep(RELIST_PAUSE).await,
                    result => return result,
                }
                if self.writer.ledger.borrow().has_expired_keys() {
                    self.writer.env.note("leases have expired in the target; listing the source to write their keys again");
                } else {
                    self.writer
                        .env
                        .note("the source no longer has the next changes; listing it again");
                }
            }
        };
        tokio::select! {
            biased;
            Err(failure) = self.writer.keep_leases_alive() => Err(failure),
            result = follow => result,
        }
    }

    /// Copies all keys of the source cluster, catches up with the changes since then, and watches
    /// for further ones until the mirror is stopped. Returns [`MirrorError::NeedsRelist`] if the
    /// caller must start over with a full copy, as after a compaction in the source or a lease
    /// expiry in the target cluster.
    async fn copy_and_follow(&self) -> Result<(), MirrorError> {
        let TargetWriter { env, ledger, is_stopping, .. } = &self.writer;
        self.copy_listing().await?;

        while !is_stopping.get() && !self.catch_up().await? {}
        if !is_stopping.get() {
            let watch =
                self.writer.with_retries(async || env.watch(self.revision.get()).await).await?;
            self.stage.set(MirrorStage::Following);
            let key_count = ledger.borrow().key_count();
            let revision = self.revision.get();
            env.note(&format!(
                "caught up: {key_count} keys at revision {revision}; following the source"
            ));
            self.follow(watch, || is_stopping.get() || ledger.borrow().has_expired_keys()).await?;
        }

        if is_stopping.get() {
            self.catch_up().await?;
            // Before exiting, renew all mirrored leases in the target cluster. That reveals any
            // that has expired unnoticed, whose keys must then be copied again. It also gives the
            // others their full TTL, because the mirror will not renew them any more.
            let leases = Vec::from_iter(ledger.borrow().leases.due(u64::MAX));
            self.writer.renew(leases).await?;
            if !ledger.borrow().has_expired_keys() {
                return Ok(());
            }
        }
        Err(MirrorError::NeedsRelist)
    }

    /// Reads all mirrored keys from the source cluster at one revision. Writes the new and changed
    /// ones to the target cluster, and then deletes the copies of keys that the source no longer
    /// has.
    async fn copy_listing(&self) -> Result<(), MirrorError> {
        let TargetWriter { env, ledger, .. } = &self.writer;
        let copied_keys = || ledger.borrow().copied_keys();
        let start_listing = async || env.list_source(self.revision.get(), copied_keys()).await;
        let SourceListing { revision, key_count, pages } =
            self.writer.with_retries(start_listing).await?;
        self.revision.set(revision);
        ledger.borrow_mut().begin_listing();

        // Write the source cluster's keys that are new or changed to the target cluster, in
        // concurrent batches. If reading a page fails, store the error in `failure` and end the
        // stream, so that the writes in flight complete before the error is returned.
        let failure = Cell::new(None);
        let mut listed_count = 0;
        self.stage.set(MirrorStage::Listing { listed_count, key_count });
        let pages = stream::unfold(pages, |mut pages| async {
            let page = self.writer.with_retries(async || pages.next().await.transpose()).await;
            Some((page.map_err(|error| failure.set(Some(error))).ok()??, pages))
        });

        let puts = pages.flat_map(|mut page| {
            self.stage.set(MirrorStage::Listing { listed_count, key_count });
            listed_count += page.len() as u64;
            page.iter().for_each(|put| ledger.borrow_mut().mark_listed(&put.key));
            page.retain(|put| ledger.borrow().needs_write(put));
            stream::iter(batches(page).map(Ok))
        });

        let timeout = Options::default().timeout;
        write_batches(puts, timeout, async |batch, _| self.writer.write(batch).await)
            .await
            .map_err(MirrorError::Other)?;
        if let Some(failure) = failure.take() {
            return Err(failure);
        }

        // All keys of the source cluster have now been read. Any mirrored key that was not among
        // them no longer exists there, so delete it in the target cluster too.
        let deleted_keys = ledger.borrow().unlisted_keys();
        let deletes =
            deleted_keys.into_iter().map(|key| MirroredChange { key, value: None, lease: 0 });
        write_all(deletes, timeout, async |batch| self.writer.write(batch).await)
            .await
            .map_err(MirrorError::Other)
    }

    /// Copies all changes up to the source cluster's current revision to the target cluster. If the
    /// user may not read the source's history, copies the current keys instead. Returns true if the
    /// mirror is now close enough to switch to a watch: the copy took at most `CAUGHT_UP_MS`, or it
    /// was of the current keys.
    async fn catch_up(&self) -> Result<bool, MirrorError> {
        let env = self.writer.env;
        let began_ms = self.writer.env.now_ms();
        self.stage.set(MirrorStage::CatchingUp);
        match self.writer.with_retries(async || env.history(self.revision.get()).await).await {
            Err(MirrorError::NoHistory) => return self.copy_listing().await.map(|()| true),
            history => self.follow(history?, || false).await?,
        }
        Ok(env.now_ms() - began_ms <= CAUGHT_UP_MS)
    }

    /// Writes the source cluster's changes from `feed` to the target cluster, until `feed` ends or
    /// `should_stop` returns true. While a transaction is in flight, further changes are read into
    /// `self.backlog`. If `feed` fails, all queued changes are written before the error is
    /// returned, because `self.revision` already counts them as read.
    async fn follow(
        &self,
        mut feed: MirrorStream<SourceUpdate>,
        should_stop: impl Fn() -> bool,
    ) -> Result<(), MirrorError> {
        // `None` while more changes may arrive from the source cluster. Afterwards it holds the
        // result to return, once all queued changes have been written.
        let mut feed_result = None;
        loop {
            let next_txn = self.backlog.borrow().next_txn();
            let Some((changes, count)) = next_txn else {
                match feed_result {
                    Some(feed_result) => return feed_result,
                    None => feed_result = self.receive(&mut feed, &should_stop).await,
                }
                continue;
            };

            let read_ahead = async {
                while feed_result.is_none() && !self.backlog.borrow().is_full() {
                    feed_result = self.receive(&mut feed, &should_stop).await;
                }
                pending().await
            };
            let written = tokio::select! {
                biased;
                written = self.writer.write(&changes) => written,
                never = read_ahead => never,
            };
            match written {
                Ok(()) => self.backlog.borrow_mut().pop(count),
                Err(BatchError::TooLarge(_)) if count > 1 => {
                    self.backlog.borrow_mut().shrink(count)
                }
                Err(BatchError::TooLarge(error) | BatchError::Other(error)) => {
                    return Err(MirrorError::Other(error));
                }
            }
        }
    }

    /// Waits for the next changes from the source cluster, queues them in `self.backlog`, and
    /// returns `None`. Returns `Some` once reading is over: with `Ok` if `feed` has ended or
    /// `should_stop` returns true, and with the error if `feed` failed. It is cancel-safe, so it
    /// can be used in `select!`.
    async fn receive(
        &self,
        feed: &mut MirrorStream<SourceUpdate>,
        should_stop: &impl Fn() -> bool,
    ) -> Option<Result<(), MirrorError>> {
        let env = self.writer.env;
        let stopped = async {
            while !should_stop() {
                env.sleep(POLL_INTERVAL).await;
            }
        };
        let next = tokio::select! {
            biased;
            () = stopped => Ok(None),
            next = self.writer.with_retries(async || feed.next().await.transpose()) => next,
        };

        let Ok(Some(SourceUpdate { changes, revision })) = next else {
            return Some(next.map(drop));
        };
        self.backlog.borrow_mut().push(&changes, env.now_ms());
        self.revision.set(revision);
        None
    }
}
