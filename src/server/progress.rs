//! Logs the progress of a start, an import or a catch-up that takes long.
//!
//! In this file, *catch-up* covers all of these: the work from reading or importing the data to
//! applying the log.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use tracing::info;

use crate::replica::CatchUpStage;

/// The delay before the first progress line, and the interval between later ones.
const INTERVAL: Duration = Duration::from_secs(5);

/// The timer that limits the rate of progress lines in the log. It is global because one slow start
/// passes through several threads in turn, as it reads the files, loads the snapshot and applies
/// the Raft log.
static LOG_TIMER: Mutex<ProgressLogTimer> = Mutex::new(ProgressLogTimer(None));

/// The time at which the catch-up began or last logged its progress. `None` if no catch-up is in
/// progress.
struct ProgressLogTimer(Option<Instant>);

impl ProgressLogTimer {
    /// Returns whether a progress line is due at `now`, and if so restarts the interval. Starts the
    /// timer if it is not running.
    fn poll_due(&mut self, now: Instant) -> bool {
        let is_due = now >= *self.0.get_or_insert(now) + INTERVAL;
        if is_due {
            self.0 = Some(now);
        }
        is_due
    }
}

/// Returns whether a progress line should be logged now, and if so restarts the interval. The first
/// call of a catch-up starts the timer.
pub(super) fn should_log() -> bool {
    LOG_TIMER.lock().is_ok_and(|mut timer| timer.poll_due(Instant::now()))
}

/// Logs how far the server is in receiving a snapshot, loading it or applying the Raft log, at most
/// once per `INTERVAL`. `None` means that the server has caught up. That resets the timer, so that
/// the next catch-up is logged only if it is slow too.
pub(super) fn log_stage(stage: Option<CatchUpStage>) {
    match stage {
        None => {
            if let Ok(mut timer) = LOG_TIMER.lock() {
                timer.0 = None;
            }
        }
        Some(_) if !should_log() => {}
        Some(CatchUpStage::Receiving(bytes)) => {
            info!(bytes, "receiving a snapshot from the leader")
        }
        Some(CatchUpStage::Loading(bytes)) => info!(bytes, "loading a snapshot"),
        Some(CatchUpStage::Applying(index)) => info!(applied = index.0, "catching up with the log"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_catch_up_logs_after_five_seconds_and_then_at_that_interval() {
        let mut timer = ProgressLogTimer(None);
        let began = Instant::now();
        assert!((0..12).filter(|it| timer.poll_due(began + Duration::from_secs(*it))).eq([5, 10]));
    }
}
