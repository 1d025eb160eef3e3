//! Tells the operator how far a mirror is, and which keys it has left to other clients.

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

/// The pause between two updates of the state, and between two reads of the source's revision.
const INTERVAL: Duration = Duration::from_millis(500);
/// The time between two lines with the state, if stderr is no terminal.
const LINE_INTERVAL_MS: u64 = 5_000;
/// The most reads of the source's revision that are remembered: those of a day.
const MAX_PROBES: usize = 2 * 24 * 3600;
/// The most keys of each kind of conflict that are named.
const MAX_NAMED_KEYS: u64 = 100;

pub(super) struct Report<'a> {
    follower: &'a Follower<'a, Clusters>,
    /// The source's revisions, with the times at which it had them. They date a change that arrives late.
    probes: RefCell<VecDeque<(u64, u64)>>,
    is_source_silent: Cell<bool>,
    /// The number of keys with a put that was left out.
    pub(super) puts_left_out: Cell<u64>,
    pub(super) deletes_left_out: Cell<u64>,
}

impl<'a> Report<'a> {
    pub(super) fn new(follower: &'a Follower<'a, Clusters>) -> Self {
        let (probes, is_source_silent, puts_left_out, deletes_left_out) = Default::default();
        Report { follower, probes, is_source_silent, puts_left_out, deletes_left_out }
    }

    /// Shows the state in a terminal, and else prints it from time to time if it has changed.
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

    /// Keeps reading the source's revision. Ends only if a cluster has been replaced.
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

    pub(super) fn name_conflicts(&self) {
        let conflicts = std::mem::take(&mut self.follower.writer.ledger.borrow_mut().conflicts);
        let is_named = |count: &Cell<u64>| count.replace(count.get() + 1) < MAX_NAMED_KEYS;
        for conflict in conflicts {
            match conflict {
                Conflict::PutLeftOut(key) if is_named(&self.puts_left_out) => {
                    warning!(
                        "leaving out the puts of {}: another client has changed it in the target",
                        quote(&key)
                    );
                }
                Conflict::DeleteLeftOut(key) if is_named(&self.deletes_left_out) => {
                    note!(
                        "the source has deleted {}; it stays as another client has left it",
                        quote(&key)
                    );
                }
                _ => {}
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

    /// Returns the age of the oldest change that waits for the target.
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
