//! Reports the progress and the lag of `mokv mirror` on stderr, and the keys that it has skipped
//! because other clients changed them.
//!
//! The mirror copies keys from a *source* cluster to a *target* cluster. The *lag* is the age of
//! the oldest change that is not yet written to the target. A *conflict* is a put or a delete that
//! was skipped; the mirror's *ledger* of written keys collects them. A *probe* is one poll of the
//! source's revision.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::Duration;

use indicatif::ProgressBar;
use tokio::time::sleep;

use super::clusters::MirrorClusterPair;
use super::environment::{MirrorEnvironment, MirrorError};
use super::follower::{MirrorFollower, MirrorStage};
use super::ledger::MirrorConflict;
use crate::cli::exit::{CliError, note, warning};
use crate::cli::quoting::quote;

/// The interval at which the status line is updated and the source's revision is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// If stderr is not a terminal, the mirror prints each progress update as a new line. It does so at
/// most this often, to keep logs small.
const LINE_INTERVAL_MS: u64 = 5_000;
/// The maximum number of (revision, time) samples of the source cluster that are kept to compute
/// the mirror's lag. At two polls per second, this covers one day.
const MAX_PROBES: usize = 2 * 24 * 3600;
/// The maximum number of keys that are printed for each kind of conflict. Any more are only
/// counted.
const MAX_REPORTED_KEYS: u64 = 100;

pub(super) struct MirrorReporter<'a> {
    follower: &'a MirrorFollower<'a, MirrorClusterPair>,
    /// The results of recent polls of the source, oldest first, as pairs of its revision and the
    /// time in milliseconds. They show how old a change already was when it arrived, so that the
    /// lag includes that time.
    probes: RefCell<VecDeque<(u64, u64)>>,
    is_source_unreachable: Cell<bool>,
    /// The number of keys whose puts were not mirrored because another client had changed them in
    /// the target cluster. If it is above 0, the clusters differ, so the mirror exits with a
    /// failure.
    pub(super) skipped_put_count: Cell<u64>,
    pub(super) skipped_delete_count: Cell<u64>,
}

impl<'a> MirrorReporter<'a> {
    pub(super) fn new(follower: &'a MirrorFollower<'a, MirrorClusterPair>) -> Self {
        MirrorReporter {
            follower,
            probes: RefCell::default(),
            is_source_unreachable: Cell::new(false),
            skipped_put_count: Cell::new(0),
            skipped_delete_count: Cell::new(0),
        }
    }

    /// Keeps a status line updated on a terminal. Without a terminal, prints the status
    /// periodically if it has changed.
    pub(super) async fn show_status(&self) -> ! {
        let line = ProgressBar::new_spinner();
        let env = self.follower.writer.env;
        let mut printed = String::new();
        let mut printed_ms = env.now_ms();
        loop {
            sleep(POLL_INTERVAL).await;
            line.suspend(|| self.report_conflicts());

            let status = self.status_line();
            if !line.is_hidden() {
                line.set_message(status);
            } else if status != printed && env.now_ms() >= printed_ms + LINE_INTERVAL_MS {
                note!("{status}");
                printed = status;
                printed_ms = env.now_ms();
            }
        }
    }

    /// Polls the source's revision forever. Returns an error only if one of the clusters was
    /// replaced.
    pub(super) async fn poll_source(&self) -> CliError {
        let env = self.follower.writer.env;
        loop {
            sleep(POLL_INTERVAL).await;
            let result = env.probe().await;
            self.is_source_unreachable.set(matches!(result, Err(MirrorError::Source(_))));

            let mut probes = self.probes.borrow_mut();
            match result {
                Ok(revision) => probes.push_back((revision, env.now_ms())),
                Err(MirrorError::Other(error)) => return error,
                Err(_) => {}
            }
            if probes.len() > MAX_PROBES {
                probes.pop_front();
            }
        }
    }

    /// Takes the writes that the mirror has skipped since the last call, because other clients had
    /// changed their keys. Counts them, and prints the first [`MAX_REPORTED_KEYS`] of each kind.
    pub(super) fn report_conflicts(&self) {
        let conflicts = std::mem::take(&mut self.follower.writer.ledger.borrow_mut().conflicts);
        for conflict in conflicts {
            let count = match conflict {
                MirrorConflict::PutSkipped(_) => &self.skipped_put_count,
                MirrorConflict::DeleteSkipped(_) => &self.skipped_delete_count,
            };
            count.set(count.get() + 1);
            if count.get() > MAX_REPORTED_KEYS {
                continue;
            }

            match conflict {
                MirrorConflict::PutSkipped(key) => {
                    warning!(
                        "leaving out the puts of {}: another client has changed it in the target",
                        quote(&key)
                    );
                }
                MirrorConflict::DeleteSkipped(key) => {
                    note!(
                        "the source has deleted {}; it stays as another client has left it",
                        quote(&key)
                    );
                }
            }
        }
    }

    fn status_line(&self) -> String {
        let key_count = self.follower.writer.ledger.borrow().key_count();
        match self.follower.stage.get() {
            MirrorStage::Listing { listed_count, key_count } => {
                format!("copying: {listed_count} of {key_count} keys")
            }
            _ if self.is_source_unreachable.get() => {
                format!("{key_count} keys; the source does not answer")
            }
            MirrorStage::CatchingUp => {
                format!("catching up: {key_count} keys, lag {} ms", self.lag_ms())
            }
            MirrorStage::Following => {
                format!("following: {key_count} keys, lag {} ms", self.lag_ms())
            }
        }
    }

    /// Returns the age of the oldest change that is not yet written to the target. The age counts
    /// from its arrival, or from the first poll that saw its revision if that was earlier.
    fn lag_ms(&self) -> u64 {
        let Some((revision, arrived_ms)) = self.follower.backlog.borrow().oldest() else {
            return 0;
        };
        let probes = self.probes.borrow();
        let seen_ms = probes.iter().rev().take_while(|(seen, _)| *seen >= revision).last();
        self.follower.writer.env.now_ms()
            - seen_ms.map_or(arrived_ms, |(_, ms)| arrived_ms.min(*ms))
    }
}
