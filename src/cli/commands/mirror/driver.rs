//! Runs the mirror's state machine: executes its actions, and feeds it the results, the time and
//! the operator's signals.

use std::future::pending;
use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use indicatif::ProgressBar;
use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval};

use super::clusters::{MirrorClusterPair, StreamSink};
use super::machine::MirrorMachine;
use super::machine::messages::{MirrorAction, MirrorCall, MirrorInput, MirrorStream};
use super::preflight::MirrorPreflight;
use crate::cli::exit::{CliError, failed, note, warning};
use crate::cli::process::signals::SignalReceiver;

const TICK_INTERVAL: Duration = Duration::from_millis(50);
/// The interval at which the status line on a terminal is updated.
const STATUS_INTERVAL_MS: u64 = 500;
/// If stderr is not a terminal, each new status is a line of its own. This longer interval keeps
/// logs small.
const LINE_INTERVAL_MS: u64 = 5_000;

pub(super) struct MirrorDriver<'a> {
    pub(super) clusters: &'a MirrorClusterPair,
    pub(super) preflight: &'a MirrorPreflight<'a>,
    pub(super) checkpoint_key: String,
}

/// The reader of the open stream, and the inputs that it has read ahead.
struct OpenMirrorStream<'a> {
    reader: LocalBoxFuture<'a, CliError>,
    inputs: mpsc::Receiver<MirrorInput>,
}

/// Shows the mirror's status on stderr.
struct MirrorStatusLine {
    bar: ProgressBar,
    printed: String,
    shown_ms: u64,
}

impl<'a> MirrorDriver<'a> {
    pub(super) async fn run(&self, machine: &mut MirrorMachine) -> Result<(), CliError> {
        let began = Instant::now();
        let mut signals = SignalReceiver::new(&[Signal::INT, Signal::TERM])?;
        let mut ticks = interval(TICK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut status = MirrorStatusLine {
            bar: ProgressBar::new_spinner(),
            printed: String::new(),
            shown_ms: 0,
        };
        let mut calls = FuturesUnordered::new();
        let mut stream = self.open(None);

        loop {
            let input = tokio::select! {
                _ = signals.next() => status.bar.suspend(|| self.stop())?,
                _ = ticks.tick() => MirrorInput::Tick,
                Some(result) = calls.next() => result?,
                error = &mut stream.reader => return Err(error),
                Some(input) = stream.inputs.recv(), if machine.wants_stream() => input,
            };

            let now_ms = began.elapsed().as_millis() as u64;
            for action in machine.handle(input, now_ms) {
                match action {
                    MirrorAction::Call(call) => calls.push(self.execute(call)),
                    MirrorAction::Read(next) => stream = self.open(next),
                    MirrorAction::Note(text) => status.bar.suspend(|| note!("{text}")),
                    MirrorAction::Warn(text) => status.bar.suspend(|| warning!("{text}")),
                    MirrorAction::Exit(result) => return result,
                }
            }
            status.show(machine, now_ms);
        }
    }

    fn stop(&self) -> Result<MirrorInput, CliError> {
        self.clusters.source.is_stopping.set(true);
        if self.clusters.target.is_stopping.replace(true) {
            return Err(failed!("interrupted again, so the target may lack changes"));
        }
        note!(
            "writing the changes up to now, and comparing both sides; another signal ends the mirror at once"
        );
        Ok(MirrorInput::Stop)
    }

    async fn execute(&self, call: MirrorCall) -> Result<MirrorInput, CliError> {
        let MirrorClusterPair { source, target } = self.clusters;
        match call {
            MirrorCall::ProbeSource => source.position().await.map(MirrorInput::SourceProbed),
            MirrorCall::CheckSource(query) => source.check_rollback(query).await,
            MirrorCall::CheckOtherMirrors => {
                self.preflight.check_other_mirrors().await.map(|()| MirrorInput::Tick)
            }
            MirrorCall::ReadCheckpoint => target
                .get(self.checkpoint_key.as_bytes(), true)
                .await
                .map(MirrorInput::CheckpointRead),
            MirrorCall::FindOwnRevisions(revisions) => target
                .revisions_that_put(&self.checkpoint_key, revisions)
                .await
                .map(MirrorInput::OwnRevisionsFound),
            MirrorCall::WriteCheckpoint(request) => target.write_checkpoint(request).await,
            MirrorCall::Write { batch, request } => Ok(target.write(batch, request).await),
            MirrorCall::Inspect { batch, keys, with_values, leases } => {
                target.inspect(batch, keys, with_values, leases).await
            }
            MirrorCall::Grant(leases) => self.clusters.grant_all(leases).await,
            MirrorCall::Renew(ids) => target.renew_all(ids).await,
            MirrorCall::LookUpLeases(ids) => {
                target.look_up(&ids).await.map(MirrorInput::LeasesChecked)
            }
        }
    }

    fn open(&self, stream: Option<MirrorStream>) -> OpenMirrorStream<'a> {
        let clusters = self.clusters;
        let (sender, inputs) = mpsc::channel(1);
        let reader = async move {
            if let Some(stream) = stream
                && let Err(error) = clusters.read(stream, StreamSink(sender)).await
            {
                return error;
            }
            pending().await
        };
        OpenMirrorStream { reader: reader.boxed_local(), inputs }
    }
}

impl MirrorStatusLine {
    fn show(&mut self, machine: &MirrorMachine, now_ms: u64) {
        let interval_ms = if self.bar.is_hidden() { LINE_INTERVAL_MS } else { STATUS_INTERVAL_MS };
        if now_ms < self.shown_ms + interval_ms {
            return;
        }
        self.shown_ms = now_ms;

        let status = machine.status(now_ms);
        if !self.bar.is_hidden() {
            self.bar.set_message(status);
        } else if status != self.printed {
            note!("{status}");
            self.printed = status;
        }
    }
}
