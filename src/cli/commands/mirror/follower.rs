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

/// The mirror repeatedly writes all changes up to the source's current revision. Once one such
/// round takes at most this long, it counts as caught up, and starts a watch.
const CAUGHT_UP_MS: u64 = 1_000;
/// How often the mirror checks whether it must leave a watch, because it is stopping or leases have
/// expired.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The delay before the source is listed again. It prevents a busy loop if the source compacts its
/// history immediately.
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
    /// All changes of the source up to this revision have been written, or are queued in the
    /// backlog.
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

    /// Runs the stages once. Returns [`MirrorError::NeedsRelist`] if the caller must start again
    /// with a new listing.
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
            // Renew all leases one last time. That detects any lease that has expired unnoticed,
            // and leaves the others with their full time to live.
            let leases = Vec::from_iter(ledger.borrow().leases.due(u64::MAX));
            self.writer.renew(leases).await?;
            if !ledger.borrow().has_expired_keys() {
                return Ok(());
            }
        }
        Err(MirrorError::NeedsRelist)
    }

    /// Lists the current keys of the source, and makes the target equal to them.
    async fn copy_listing(&self) -> Result<(), MirrorError> {
        let TargetWriter { env, ledger, .. } = &self.writer;
        let copied_keys = || ledger.borrow().copied_keys();
        let start_listing = async || env.list_source(self.revision.get(), copied_keys()).await;
        let SourceListing { revision, key_count, pages } =
            self.writer.with_retries(start_listing).await?;
        self.revision.set(revision);
        ledger.borrow_mut().begin_listing();

        // Write the keys that differ. An error of the source ends the stream of pages, and is
        // returned once the batches in flight have completed.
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

        // The listing is complete, so any key that it lacked was deleted in the source.
        let deleted_keys = ledger.borrow().unlisted_keys();
        let deletes =
            deleted_keys.into_iter().map(|key| MirroredChange { key, value: None, lease: 0 });
        write_all(deletes, timeout, async |batch| self.writer.write(batch).await)
            .await
            .map_err(MirrorError::Other)
    }

    /// Writes all changes up to the source's current revision. Returns true if the mirror can now
    /// switch to a watch: the round was quick, or the source's history is not available and the
    /// keys were listed instead.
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

    /// Writes the updates of `feed` until the feed ends or `should_stop` returns true. Keeps
    /// reading while a transaction is in flight. Even if the feed fails, the backlog is written
    /// completely before the error is returned.
    async fn follow(
        &self,
        mut feed: MirrorStream<SourceUpdate>,
        should_stop: impl Fn() -> bool,
    ) -> Result<(), MirrorError> {
        // `None` while the feed is open, and then the result with which it ended.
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

    /// Adds the next update of `feed` to the backlog, and returns `None`. If the feed has ended or
    /// failed, or `should_stop` returns true, returns the final result instead. Cancelling the call
    /// loses no update.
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
