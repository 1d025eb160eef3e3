//! Reports the progress and the lag of `mokv mirror` on stderr, and the keys that it has skipped because other clients changed them.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::Duration;

use indicatif::ProgressBar;
use tokio::time::sleep;

use super::clusters::Clusters;
use super::follower::{Follower, Stage};
use super::ledger::Conflict;
use super::sides::{Fault, Sides};
use crate::cli::exit::{CliError, note, warning};
use crate::cli::quoting::quote;

/// The interval at which the status line is updated and the source's revision is polled.
const INTERVAL: Duration = Duration::from_millis(500);
/// The minimum time between two status lines if stderr is not a terminal.
const LINE_INTERVAL_MS: u64 = 5_000;
/// The maximum number of polled revisions that are remembered. This covers one day.
const MAX_PROBES: usize = 2 * 24 * 3600;
/// The maximum number of keys that are printed for each kind of conflict. Any more are only counted.
const MAX_NAMED_KEYS: u64 = 100;

pub(super) struct Report<'a> {
    follower: &'a Follower<'a, Clusters>,
    /// The polled revisions of the source, each with the time of its poll. They show how old a change already was when it arrived, so that the lag includes that time.
    probes: RefCell<VecDeque<(u64, u64)>>,
    is_source_silent: Cell<bool>,
    /// The number of keys for which a put was skipped.
    pub(super) puts_left_out: Cell<u64>,
    pub(super) deletes_left_out: Cell<u64>,
}

impl<'a> Report<'a> {
    pub(super) fn new(follower: &'a Follower<'a, Clusters>) -> Self {
        let (probes, is_source_silent, puts_left_out, deletes_left_out) = Default::default();
        Report { follower, probes, is_source_silent, puts_left_out, deletes_left_out }
    }

    /// Keeps a status line updated on a terminal. Without a terminal, prints the status periodically if it has changed.
    pub(super) async fn show(&self) -> ! {
        let line = ProgressBar::new_spinner();
        let sides = self.follower.writer.sides;
        let mut printed = String::new();
        let mut printed_ms = sides.now_ms();
        loop {
            sleep(INTERVAL).await;
            line.suspend(|| self.name_conflicts());

            let state = self.state();
            if !line.is_hidden() {
                line.set_message(state);
            } else if state != printed && sides.now_ms() >= printed_ms + LINE_INTERVAL_MS {
                note!("{state}");
                printed = state;
                printed_ms = sides.now_ms();
            }
        }
    }

    /// Polls the source's revision forever. Returns an error only if one of the clusters was replaced.
    pub(super) async fn probe(&self) -> CliError {
        let sides = self.follower.writer.sides;
        loop {
            sleep(INTERVAL).await;
            let answer = sides.probe().await;
            self.is_source_silent.set(matches!(answer, Err(Fault::Source(_))));

            let mut probes = self.probes.borrow_mut();
            match answer {
                Ok(revision) => probes.push_back((revision, sides.now_ms())),
                Err(Fault::Other(error)) => return error,
                Err(_) => {}
            }
            if probes.len() > MAX_PROBES {
                probes.pop_front();
            }
        }
    }

    /// Takes the new conflicts from the ledger, counts them, and prints the first [`MAX_NAMED_KEYS`] of each kind.
    pub(super) fn name_conflicts(&self) {
        let conflicts = std::mem::take(&mut self.follower.writer.ledger.borrow_mut().conflicts);
        for conflict in conflicts {
            let count = match conflict {
                Conflict::PutLeftOut(_) => &self.puts_left_out,
                Conflict::DeleteLeftOut(_) => &self.deletes_left_out,
            };
            count.set(count.get() + 1);
            if count.get() > MAX_NAMED_KEYS {
                continue;
            }

            match conflict {
                Conflict::PutLeftOut(key) => {
                    warning!(
                        "leaving out the puts of {}: another client has changed it in the target",
                        quote(&key)
                    );
                }
                Conflict::DeleteLeftOut(key) => {
                    note!(
                        "the source has deleted {}; it stays as another client has left it",
                        quote(&key)
                    );
                }
            }
        }
    }

    fn state(&self) -> String {
        let keys = self.follower.writer.ledger.borrow().key_count();
        match self.follower.stage.get() {
            Stage::Listing { done, keys } => format!("copying: {done} of {keys} keys"),
            _ if self.is_source_silent.get() => format!("{keys} keys; the source does not answer"),
            Stage::CatchingUp => format!("catching up: {keys} keys, lag {} ms", self.lag_ms()),
            Stage::Following => format!("following: {keys} keys, lag {} ms", self.lag_ms()),
        }
    }

    /// Returns the age of the oldest change that is not yet written to the target. The age counts from its arrival, or from the first poll that saw its revision if that was earlier.
    fn lag_ms(&self) -> u64 {
        let Some((revision, arrived_ms)) = self.follower.backlog.borrow().oldest() else {
            return 0;
        };
        let probes = self.probes.borrow();
        let seen_ms = probes.iter().rev().take_while(|(seen, _)| *seen >= revision).last();
        self.follower.writer.sides.now_ms()
            - seen_ms.map_or(arrived_ms, |(_, ms)| arrived_ms.min(*ms))
    }
}
