//! Leads a mirror through its stages.
//!
//! ```text
//!   survey ──> list ──> catch up ──> watch ── a signal ──> catch up ──> the end
//!               ^          │           │                      │
//!               └──────────┴───────────┴──────────────────────┘
//!                 the source has compacted its changes, or a lease has expired in the target
//! ```
//!
//! A list writes only the keys that differ from the ledger, in many batches at once. Its deletes come last, so that
//! a service that has changed its key is never missing. The other stages have one transaction in flight.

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

/// The mirror has caught up once it writes all changes up to the present within this time.
const CAUGHT_UP_MS: u64 = 1_000;
/// The pause between two looks for a reason to leave a watch.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The pause before a further list, so that a source that compacts at once is not read without a rest.
const RELIST_PAUSE: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Listing { done: u64, keys: u64 },
    CatchingUp,
    Following,
}

pub(super) struct Follower<'a, S> {
    pub(super) writer: Writer<'a, S>,
    pub(super) backlog: RefCell<Backlog>,
    pub(super) stage: Cell<Stage>,
    /// All changes of the source up to this revision are written, or wait in the backlog.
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

    /// Copies and follows the keys. Succeeds once the mirror is stopping, and has all changes from before that.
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
            // This finds any lease that has expired unnoticed, and gives the others their whole time.
            let leases = Vec::from_iter(ledger.borrow().leases.due(u64::MAX));
            self.writer.renew(leases).await?;
            if !ledger.borrow().has_expired_keys() {
                return Ok(());
            }
        }
        Err(Fault::Lost)
    }

    /// Makes the target equal to the present keys of the source.
    async fn list(&self) -> Result<(), Fault> {
        let Writer { sides, ledger, .. } = &self.writer;
        let known = || ledger.borrow().copied_keys();
        let list = async || sides.list_source(self.revision.get(), known()).await;
        let Listing { revision, keys, pages } = self.writer.patiently(list).await?;
        self.revision.set(revision);
        ledger.borrow_mut().begin_list();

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
            page.retain(|put| ledger.borrow_mut().list(put));
            stream::iter(batches(page).map(Ok))
        });
        let timeout = Options::default().timeout;
        write_batches(puts, timeout, async |batch, _| self.writer.write(batch).await)
            .await
            .map_err(Fault::Other)?;
        if let Some(fault) = fault.take() {
            return Err(fault);
        }

        let gone = ledger.borrow().unlisted();
        let deletes = gone.into_iter().map(|key| Change { key, value: None, lease: 0 });
        write_all(deletes, timeout, async |batch| self.writer.write(batch).await)
            .await
            .map_err(Fault::Other)
    }

    /// Writes all changes up to the present. Returns whether another round would gain little.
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

    /// Writes the updates of a feed until it ends or `is_over`, and reads on while a transaction is in flight.
    /// Empties the backlog also if the feed fails.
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

    /// Adds the next update to the backlog. Returns the result of the feed instead, if that is over. Cancelling
    /// the call loses no update.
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
