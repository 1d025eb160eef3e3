//! Drives `mokv mirror` through its stages: it lists the source, catches up with its history, and then watches it.
//!
//! ```text
//!   initial scan ──> list ──> catch up ──> watch ── a signal ──> catch up ──> exit
//!                     ^          │           │                      │
//!                     └──────────┴───────────┴──────────────────────┘
//!                       the source has compacted its changes, or a lease has expired in the target
//! ```
//!
//! The list stage writes only the keys that differ from the ledger, the mirror's record of what it has written, and sends many batches concurrently. It makes its deletes last, so that a service which has registered under a new key is never missing from the target. The other stages have one transaction in flight at a time.

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use mokv_client::Options;

use super::backlog::Backlog;
use super::ledger::Change;
use super::sides::{Fault, Feed, Listing, Sides, Update};
use super::writer::Writer;
use crate::cli::commands::flight::{Failure, batches, write_all, write_batches};

/// The mirror counts as caught up once a round of catching up takes at most this long.
const CAUGHT_UP_MS: u64 = 1_000;
/// How often the mirror checks whether it must leave a watch, because it is stopping or leases have expired.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The delay before the source is listed again. It prevents a busy loop if the source compacts its history immediately.
const RELIST_PAUSE: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Listing { done: u64, keys: u64 },
    CatchingUp,
    Following,
}

/// Reads the source, and passes its changes to the writer.
pub(super) struct Follower<'a, S> {
    pub(super) writer: Writer<'a, S>,
    pub(super) backlog: RefCell<Backlog>,
    pub(super) stage: Cell<Stage>,
    /// All changes of the source up to this revision have been written, or are queued in the backlog.
    pub(super) revision: Cell<u64>,
}

impl<'a, S: Sides> Follower<'a, S> {
    pub(super) fn new(sides: &'a S) -> Self {
        Follower {
            writer: Writer::new(sides),
            backlog: RefCell::new(Backlog::new()),
            stage: Cell::new(Stage::Listing { done: 0, keys: 0 }),
            revision: Cell::new(0),
        }
    }

    /// Copies the keys and follows their changes, while renewing their leases. Returns successfully once the mirror was asked to stop, and has written all changes from before that.
    pub(super) async fn run(&self) -> Result<(), Fault> {
        let follow = async {
            loop {
                match self.copy_and_follow().await {
                    Err(Fault::Lost) => self.writer.sides.sleep(RELIST_PAUSE).await,
                    result => return result,
                }
                if self.writer.ledger.borrow().has_expired_keys() {
                    self.writer.sides.note("leases have expired in the target; listing the source to write their keys again");
                } else {
                    self.writer
                        .sides
                        .note("the source no longer has the next changes; listing it again");
                }
            }
        };
        tokio::select! {
            biased;
            Err(fault) = self.writer.keep_leases() => Err(fault),
            result = follow => result,
        }
    }

    /// Runs the stages once. Returns [`Fault::Lost`] if the caller must start again with a new listing.
    async fn copy_and_follow(&self) -> Result<(), Fault> {
        let Writer { sides, ledger, is_stopping, .. } = &self.writer;
        self.list().await?;

        while !is_stopping.get() && !self.catch_up().await? {}
        if !is_stopping.get() {
            let watch =
                self.writer.patiently(async || sides.watch(self.revision.get()).await).await?;
            self.stage.set(Stage::Following);
            let keys = ledger.borrow().key_count();
            let revision = self.revision.get();
            sides.note(&format!(
                "caught up: {keys} keys at revision {revision}; following the source"
            ));
            self.follow(watch, || is_stopping.get() || ledger.borrow().has_expired_keys()).await?;
        }

        if is_stopping.get() {
            self.catch_up().await?;
            // Renew all leases one last time. That detects any lease that has expired unnoticed, and leaves the others with their full time to live.
            let leases = Vec::from_iter(ledger.borrow().leases.due(u64::MAX));
            self.writer.renew(leases).await?;
            if !ledger.borrow().has_expired_keys() {
                return Ok(());
            }
        }
        Err(Fault::Lost)
    }

    /// Lists the current keys of the source, and makes the target equal to them.
    async fn list(&self) -> Result<(), Fault> {
        let Writer { sides, ledger, .. } = &self.writer;
        let known = || ledger.borrow().copied_keys();
        let list = async || sides.list_source(self.revision.get(), known()).await;
        let Listing { revision, keys, pages } = self.writer.patiently(list).await?;
        self.revision.set(revision);
        ledger.borrow_mut().begin_list();

        // Write the keys that differ. An error of the source ends the stream of pages, and is returned once the batches in flight have completed.
        let fault = Cell::new(None);
        let mut done = 0;
        self.stage.set(Stage::Listing { done, keys });
        let pages = stream::unfold(pages, |mut pages| async {
            let page = self.writer.patiently(async || pages.next().await.transpose()).await;
            Some((page.map_err(|it| fault.set(Some(it))).ok()??, pages))
        });

        let puts = pages.flat_map(|mut page| {
            self.stage.set(Stage::Listing { done, keys });
            done += page.len() as u64;
            page.iter().for_each(|put| ledger.borrow_mut().mark_listed(&put.key));
            page.retain(|put| ledger.borrow().needs_write(put));
            stream::iter(batches(page).map(Ok))
        });

        let timeout = Options::default().timeout;
        write_batches(puts, timeout, async |batch, _| self.writer.write(batch).await)
            .await
            .map_err(Fault::Other)?;
        if let Some(fault) = fault.take() {
            return Err(fault);
        }

        // The listing is complete, so any key that it lacked was deleted in the source.
        let gone = ledger.borrow().unlisted();
        let deletes = gone.into_iter().map(|key| Change { key, value: None, lease: 0 });
        write_all(deletes, timeout, async |batch| self.writer.write(batch).await)
            .await
            .map_err(Fault::Other)
    }

    /// Writes all changes up to the source's current revision. Returns true if the mirror can now switch to a watch: the round was quick, or the source's history is not available and the keys were listed instead.
    async fn catch_up(&self) -> Result<bool, Fault> {
        let sides = self.writer.sides;
        let began_ms = self.writer.sides.now_ms();
        self.stage.set(Stage::CatchingUp);
        match self.writer.patiently(async || sides.history(self.revision.get()).await).await {
            Err(Fault::NoHistory) => return self.list().await.map(|()| true),
            history => self.follow(history?, || false).await?,
        }
        Ok(sides.now_ms() - began_ms <= CAUGHT_UP_MS)
    }

    /// Writes the updates of `feed` until the feed ends or `is_over` returns true. Keeps reading while a transaction is in flight. Even if the feed fails, the backlog is written completely before the error is returned.
    async fn follow(
        &self,
        mut feed: Feed<Update>,
        is_over: impl Fn() -> bool,
    ) -> Result<(), Fault> {
        let mut end = None;
        loop {
            let front = self.backlog.borrow().front();
            let Some((changes, count)) = front else {
                match end {
                    Some(end) => return end,
                    None => end = self.receive(&mut feed, &is_over).await,
                }
                continue;
            };

            let read_on = async {
                while end.is_none() && !self.backlog.borrow().is_full() {
                    end = self.receive(&mut feed, &is_over).await;
                }
                pending().await
            };
            let written = tokio::select! {
                biased;
                written = self.writer.write(&changes) => written,
                never = read_on => never,
            };
            match written {
                Ok(()) => self.backlog.borrow_mut().pop(count),
                Err(Failure::TooLarge(_)) if count > 1 => self.backlog.borrow_mut().shrink(count),
                Err(Failure::TooLarge(error) | Failure::Other(error)) => {
                    return Err(Fault::Other(error));
                }
            }
        }
    }

    /// Adds the next update of `feed` to the backlog, and returns `None`. If the feed has ended or failed, or `is_over` returns true, returns the final result instead. Cancelling the call loses no update.
    async fn receive(
        &self,
        feed: &mut Feed<Update>,
        is_over: &impl Fn() -> bool,
    ) -> Option<Result<(), Fault>> {
        let sides = self.writer.sides;
        let over = async {
            while !is_over() {
                sides.sleep(POLL_INTERVAL).await;
            }
        };
        let next = tokio::select! {
            biased;
            () = over => Ok(None),
            next = self.writer.patiently(async || feed.next().await.transpose()) => next,
        };

        let Ok(Some(Update { changes, revision })) = next else { return Some(next.map(drop)) };
        self.backlog.borrow_mut().push(&changes, sides.now_ms());
        self.revision.set(revision);
        None
    }
}
