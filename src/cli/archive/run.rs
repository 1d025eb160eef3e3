//! Runs `mokv archive run`: drives a [`TimelineArchiver`], executes its actions, and reports
//! failures. Once the archive has caught up with the source for the first time, failures are
//! retried instead of ending the command.
//!
//! The archiver is a state machine without I/O. It copies the changes of a cluster, the *source*,
//! to a *timeline*: the part of the archive with that cluster's history. A timeline has a log and
//! *base backups*, which are full backups. Changes that have to wait for the bucket go to the
//! *spool*, a temporary file. When an archiver ends, for example to leave its timeline, this driver
//! starts a new one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs::File;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mokv_client::{Client, FeedSource};
use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep};

use super::clock::{mono_ms, now};
use super::messages::{self, PruneMode};
use super::metrics::{ArchiverMetrics, ArchiverTask};
use super::reader::ArchiveHandle;
use super::source::{self, ArchiverEvent, BatchLeases, DownloadedBackup, SourceWatchEnd};
use super::spool::FileSpool;
use crate::backup::OversizedKey;
use crate::backup::archive::{
    ArchiveError, ArchiveTimeline, ArchiverAction, ArchiverCarryOver, ArchiverEndReason,
    ArchiverNotice, ArchiverStart, BaseBackup, BucketJobResult, ClockReading, PruneOutcome,
    TimelineArchiver,
};
use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, CliExitCode, failed, note, warning};
use crate::cli::input::point_in_time::format_local_time;
use crate::cli::input::values;
use crate::cli::process::signals::SignalReceiver;
use crate::cli::quoting::quote;
use crate::duration;

/// The maximum interval between two polls of the archiver state machine. It has no timers of its
/// own, so it must be polled for its deadlines to take effect while no event arrives.
const TICK: Duration = Duration::from_millis(50);
/// The pause before the end of the log is read again after a failure.
const START_PAUSE: Duration = Duration::from_secs(1);
/// The minimum interval between two warnings about failures of the same task.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// The minimum interval between two warnings about keys beyond mökv's limits.
const OVERSIZED_INTERVAL: Duration = Duration::from_hours(1);
/// The minimum retention. A base backup is stored every half retention, so this allows at most one
/// per second.
const MIN_RETENTION: Duration = Duration::from_secs(2);

/// The options of `mokv archive run`.
#[derive(Debug, clap::Args)]
pub(crate) struct RunArgs {
    /// The archive: s3://BUCKET/PATH, az://CONTAINER/PATH or a directory
    url: PathBuf,
    /// The retention period for point-in-time recovery [default: as stored in the archive; 7d for a
    /// new archive]
    #[arg(long, value_name = "TIME", value_parser = optional_retention)]
    retention: Option<RetentionFlag>,
    /// Serve Prometheus metrics at this address
    #[arg(long, value_name = "IP:PORT")]
    metrics_addr: Option<SocketAddr>,
    /// Buffer up to this much data in TMPDIR while the bucket is unavailable; beyond that, the
    /// archive may have a gap
    #[arg(long, value_name = "SIZE", default_value = "2Gi", value_parser = values::size)]
    max_spool_bytes: usize,
    #[command(flatten)]
    client: ClientArgs,
}

/// The value of `--retention`, in milliseconds. An empty value counts as not set, because a systemd
/// unit cannot omit a flag conditionally.
type RetentionFlag = Option<u64>;

fn optional_retention(text: &str) -> Result<RetentionFlag, String> {
    (!text.is_empty()).then(|| retention(text)).transpose()
}

/// Parses a retention, in milliseconds.
pub(crate) fn retention(text: &str) -> Result<u64, String> {
    // Reject `M`: `1M` parses as one minute, which would delete the archive of a user who means one
    // month.
    let time =
        duration::parse(text).filter(|parsed| *parsed >= MIN_RETENTION && !text.contains('M'));
    let time = time.and_then(|parsed| parsed.as_millis().try_into().ok());
    time.ok_or_else(|| format!("{} is not a retention time; write 36h, 7d or 3months", quote(text)))
}

/// Archives until a signal arrives.
pub(crate) fn run(args: &RunArgs) -> Result<(), CliError> {
    let metrics = Arc::new(ArchiverMetrics::new());
    args.client.run(async |client| {
        // Fail early if no temporary file can be created.
        FileSpool::new(0).map_err(|error| CliError::Failed(error.to_string()))?;
        let archive = ArchiveHandle::prepare(&args.url)?;
        let signals = SignalReceiver::new(&[Signal::INT, Signal::TERM])?;
        let driver = ArchiverDriver {
            args,
            archive,
            client,
            metrics,
            signals,
            failing: BTreeMap::new(),
            stop: None,
            has_reached_source: false,
            was_current: false,
            warned_unpruned: BTreeSet::new(),
            oversized_warned_at: None,
        };
        driver.run().await
    })
}

/// The state of the command that outlives each archiver.
struct ArchiverDriver<'a> {
    args: &'a RunArgs,
    archive: ArchiveHandle,
    client: Client,
    metrics: Arc<ArchiverMetrics>,
    signals: SignalReceiver,
    /// The tasks whose last attempt failed, and when that was last reported.
    failing: BTreeMap<ArchiverTask, Instant>,
    /// Set after a signal: its monotonic time, and the deadline for archiving the last writes.
    stop: Option<(u64, Instant)>,
    has_reached_source: bool,
    /// True once the archive has caught up with the source cluster for the first time. Before that,
    /// an unreadable archive or a rejected login ends the command, because the options are probably
    /// wrong. Afterwards they are retried.
    was_current: bool,
    /// The numbers of the archived histories (timelines) that store no retention, and so are never
    /// pruned. The operator was warned about these, and is not warned again.
    warned_unpruned: BTreeSet<u32>,
    /// The time of the last warning about a key beyond mökv's limits.
    oversized_warned_at: Option<Instant>,
}

/// One archiver, with its running watch, download and jobs. Dropping it cancels the watch and the
/// download.
struct ArchiverSession {
    archiver: TimelineArchiver<FileSpool>,
    timeline: ArchiveTimeline,
    watch: JoinSet<()>,
    event: Option<mpsc::Receiver<ArchiverEvent>>,
    source: Option<FeedSource>,
    jobs: JoinSet<BucketJobResult>,
    download: JoinSet<Result<DownloadedBackup, CliError>>,
    backup: Option<Arc<File>>,
}

impl ArchiverDriver<'_> {
    /// Runs one archiver after another, each from a fresh listing of the archive, until a signal
    /// arrives.
    async fn run(mut self) -> Result<(), CliError> {
        let mut carried = ArchiverCarryOver::default();
        let mut metrics_addr = self.args.metrics_addr;
        while self.stop.is_none() {
            let bucket = Arc::clone(&self.archive.bucket);
            let carry_over = carried.clone();
            let read = spawn_blocking(move || ArchiverStart::read(&bucket, carry_over));
            let spool = FileSpool::new(self.args.max_spool_bytes as u64);
            let start = tokio::select! {
                start = read => start.expect("a read does not panic"),
                _ = self.signals.next() => break,
            };

            let (start, spool) = match start.and_then(|start| Ok((start, spool?))) {
                Ok(both) => both,
                Err(error) if !self.was_current => return Err(self.archive.failed(&error)),
                Err(error) => {
                    self.bucket_failed(ArchiverTask::Log, &error)?;
                    sleep(START_PAUSE).await;
                    continue;
                }
            };

            let timeline = start.timeline.clone();
            let corruption = start.corruption.clone();
            let archiver =
                TimelineArchiver::new(self.now(), start, self.args.retention.flatten(), spool);
            let number = timeline.number;
            let mut session = ArchiverSession {
                archiver,
                timeline,
                watch: JoinSet::new(),
                event: None,
                source: None,
                jobs: JoinSet::new(),
                download: JoinSet::new(),
                backup: None,
            };
            self.update_metrics(&session);

            // Start serving metrics only now, because the lag is unknown until the archive was
            // read.
            if let Some(addr) = metrics_addr.take() {
                let failed = |error| failed!("cannot listen at {addr}: {error}");
                let metrics = Arc::clone(&self.metrics);
                let served = spawn_blocking(move || metrics.serve(addr)).await;
                served.expect("listening does not panic").map_err(failed)?;
            }

            if let Some(error) = corruption {
                warning!("{error}; beginning timeline {number}");
            }
            let Some((end, carry_over)) = self.drive(&mut session).await? else { break };
            carried = carry_over;
            if let ArchiverEndReason::LeaveTimeline(why) = end {
                warning!("{why}; leaving timeline {number} for another");
            }
        }
        Ok(())
    }

    fn now(&self) -> ClockReading {
        now(&*self.archive.bucket)
    }

    fn update_metrics(&self, ArchiverSession { archiver, timeline, .. }: &ArchiverSession) {
        let status = archiver.status();
        self.metrics.timeline.set(timeline.number.into());
        self.metrics.revision.set(status.stored_revision.cast_signed());
        self.metrics.spool_bytes.set(archiver.spool().len_bytes().cast_signed());
        if let Some(from_ms) = status.lag_from_ms {
            self.metrics.lag_from_ms.set(from_ms);
        }
    }

    /// Runs an archiver until it ends. Returns `None` after a signal.
    async fn drive(
        &mut self,
        session: &mut ArchiverSession,
    ) -> Result<Option<(ArchiverEndReason, ArchiverCarryOver)>, CliError> {
        let mut is_current = false;
        loop {
            if let Some((signal_ms, _)) = self.stop {
                session.archiver.store_probe_after(signal_ms);
            }
            while let Some(action) = session.archiver.poll(self.now()) {
                if let Some(end) = self.execute(session, action) {
                    return Ok(Some(end));
                }
            }

            self.update_metrics(session);
            let status = session.archiver.status();
            let name = &self.archive.name;
            let stored = status.stored_revision;
            let number = session.timeline.number;

            let has_caught_up = !is_current && status.complete_until_ms.is_some();
            is_current = status.complete_until_ms.is_some();
            if has_caught_up {
                self.was_current = true;
                note!("{name} is current: timeline {number}, revision {stored}");
            }

            // After a signal, stop once all earlier writes are archived, or once all is stored and
            // no watch is open.
            if let Some((signal_ms, deadline)) = self.stop {
                if !self.has_reached_source && self.failing.contains_key(&ArchiverTask::Watch) {
                    let why = "stopped without having reached the source; check --endpoints";
                    return Err(self.archive.failed(why));
                } else if status.complete_until_ms >= Some(signal_ms)
                    || status.is_flushed && session.source.is_none()
                {
                    note!("stopped at revision {stored}");
                    return Ok(None);
                } else if Instant::now() >= deadline {
                    let why = format!("stopped before all was stored, at revision {stored}");
                    return Err(self.archive.failed(why));
                }
            }

            let event = async { session.event.as_mut()?.recv().await };
            tokio::select! {
                Some(event) = event => self.handle_event(session, event)?,
                Some(done) = session.jobs.join_next() => self.handle_job_result(session, done.expect("no job panics"))?,
                Some(done) = session.download.join_next() => self.handle_download(session, done.expect("no job panics"))?,
                _ = self.signals.next() => {
                    // A second signal ends the wait.
                    let wait = self.stop.map_or(self.args.client.timeout, |_| Duration::ZERO);
                    self.stop = Some((mono_ms() + 1, Instant::now() + wait));
                }
                () = sleep(TICK) => {}
            }
        }
    }

    /// Starts or performs an action of the archiver. Returns the reason and the state for its
    /// successor if the action ends it.
    fn execute(
        &self,
        session: &mut ArchiverSession,
        action: ArchiverAction,
    ) -> Option<(ArchiverEndReason, ArchiverCarryOver)> {
        let timeline = session.timeline.clone();
        let bucket = Arc::clone(&self.archive.bucket);
        match action {
            ArchiverAction::Watch(from) => {
                let (sender, event) = mpsc::channel(2);
                session.watch = JoinSet::new();
                session.event = Some(event);
                session.watch.spawn(source::run_watch(self.client.clone(), from, bucket, sender));
            }
            ArchiverAction::Unwatch => {
                session.watch = JoinSet::new();
                session.event = None;
                session.source = None;
            }
            ArchiverAction::Download => {
                let source = session.source.clone().expect("a download needs an open watch");
                session.backup = None;
                session.download.spawn(source::download(source, bucket));
            }
            ArchiverAction::Run(job) => {
                let backup = session.backup.clone();
                session.jobs.spawn_blocking(move || job.run(&timeline, backup));
            }
            ArchiverAction::Report(notice) => {
                self.metrics.holes.inc_by(matches!(notice, ArchiverNotice::Hole(..)).into());
                let text = messages::notice(&notice, timeline.number);
                if let ArchiverNotice::Retention(..) = notice {
                    note!("{text}")
                } else {
                    warning!("{text}")
                }
            }
            ArchiverAction::End(end, carried) => return Some((end, carried)),
        }
        None
    }

    fn handle_event(
        &mut self,
        session: &mut ArchiverSession,
        event: ArchiverEvent,
    ) -> Result<(), CliError> {
        match event {
            ArchiverEvent::Opened(member, source) => {
                self.has_reached_source = true;
                session.source = Some(member);
                session.archiver.on_watch_opened(self.now(), source);
            }
            ArchiverEvent::Received(all, BatchLeases { ttls, key_lease_ends_ms }) => {
                session.archiver.on_key_lease_ends(key_lease_ends_ms);
                for arrival in all {
                    session.archiver.on_revision(arrival.time, arrival.revision, &ttls);
                }
            }
            ArchiverEvent::Probed { sent, received, revision } => {
                self.succeeded(ArchiverTask::Watch);
                self.metrics.source_revision.set(revision.cast_signed());
                session.archiver.on_probe(sent, received, revision);
            }
            ArchiverEvent::AuthFingerprint(users) => session.archiver.on_auth_fingerprint(users),
            ArchiverEvent::Oversized(key) => self.warn_oversized(&key),
            ArchiverEvent::SourceWatchEnd(end) => {
                session.source = None;
                if matches!(end, SourceWatchEnd::Compacted) {
                    session.archiver.on_watch_compacted(self.now());
                } else {
                    session.archiver.on_watch_closed(self.now());
                }
                if let SourceWatchEnd::Failed(error) = end {
                    self.source_failed(ArchiverTask::Watch, error)?;
                }
            }
        }
        Ok(())
    }

    fn handle_download(
        &mut self,
        session: &mut ArchiverSession,
        result: Result<DownloadedBackup, CliError>,
    ) -> Result<(), CliError> {
        session.archiver.on_download(self.now(), result.as_ref().ok().map(|(base, ..)| *base));
        match result {
            Ok((_, file, oversized)) => {
                session.backup = Some(Arc::new(file));
                if let Some(key) = &oversized {
                    self.warn_oversized(key);
                }
                Ok(())
            }
            Err(error) => self.source_failed(ArchiverTask::Base, error),
        }
    }

    /// Reports the outcome of a job in the bucket, and passes its result to the archiver.
    fn handle_job_result(
        &mut self,
        session: &mut ArchiverSession,
        done: BucketJobResult,
    ) -> Result<(), CliError> {
        let (task, error) = match &done {
            BucketJobResult::Stored(result) => (ArchiverTask::Log, result.as_ref().err()),
            BucketJobResult::TimelineCheck(result) => (ArchiverTask::Check, result.as_ref().err()),
            BucketJobResult::Merged(result) => {
                let problem = result
                    .as_ref()
                    .map(|merged| merged.delete_error.as_ref().or(merged.corruption.as_ref()));
                (ArchiverTask::Merge, problem.unwrap_or_else(Some))
            }
            BucketJobResult::Uploaded(Ok(BaseBackup { revision, time_ms, bytes, .. })) => {
                session.backup = None;
                self.metrics.bases.inc();
                let time = format_local_time(*time_ms);
                note!("stored a base: revision {revision} of {time}, {bytes} bytes");
                (ArchiverTask::Base, None)
            }
            BucketJobResult::Uploaded(Err(error)) => (ArchiverTask::Base, Some(error)),
            BucketJobResult::Pruned(Ok(all)) => {
                self.report_pruned(all, session.timeline.number);
                self.report_expired(all, session.timeline.number);
                (ArchiverTask::Prune, all.iter().find_map(|pruned| pruned.corruption.as_ref()))
            }
            BucketJobResult::Pruned(Err(error)) => (ArchiverTask::Prune, Some(error)),
        };

        match error {
            Some(error) => self.bucket_failed(task, error)?,
            None => self.succeeded(task),
        }
        session.archiver.on_job_result(self.now(), done);
        Ok(())
    }

    /// Logs what a pruning has deleted. Also warns once about each cluster's history that has no
    /// retention, because it is never pruned. `own` is the number of the history that this archiver
    /// writes, to which `--retention` applies.
    fn report_pruned(&mut self, all: &[PruneOutcome], own: u32) {
        let flag = |timeline| if timeline == own { self.args.retention.flatten() } else { None };
        let lacking =
            all.iter().filter(|result| result.retention_ms.or(flag(result.timeline)).is_none());
        self.metrics.without_retention.set(lacking.clone().count() as i64);
        for pruned in lacking.filter(|result| self.warned_unpruned.insert(result.timeline)) {
            warning!("{}", messages::pruned(pruned, PruneMode::Delete));
        }
        for pruned in all.iter().filter(|result| result.object_count > 0) {
            note!("{}", messages::pruned(pruned, PruneMode::Delete));
        }
    }

    /// Warns once about each cluster that has not been archived for longer than its retention. Its
    /// history may be the only backup, so it takes up space until the operator deletes it.
    fn report_expired(&self, all: &[PruneOutcome], own: u32) {
        // Skip the history that this archiver writes. After a long downtime it looks abandoned too,
        // until the archiver has appended to it.
        let others = all.iter().filter(|pruned| pruned.timeline != own);
        let expired_timelines = Vec::from_iter(others.filter_map(|pruned| pruned.expired_timeline));
        let reported = std::mem::replace(&mut *self.metrics.expired(), expired_timelines.clone());

        for expired in expired_timelines {
            if reported.iter().all(|earlier| earlier.timeline != expired.timeline) {
                warning!("{}", messages::expired_timeline(&self.archive.location, &expired));
            }
        }
    }

    fn warn_oversized(&mut self, key: &OversizedKey) {
        if self.oversized_warned_at.is_none_or(|warned| warned.elapsed() >= OVERSIZED_INTERVAL) {
            self.oversized_warned_at = Some(Instant::now());
            warning!("{}", key.warning());
        }
    }

    /// Reports a failed call to the source, which is then retried. An authentication or permission
    /// error before the archive has first caught up ends the command instead, because the options
    /// must be wrong.
    fn source_failed(&mut self, task: ArchiverTask, error: CliError) -> Result<(), CliError> {
        if matches!(CliExitCode::from(&error), CliExitCode::Unauthenticated | CliExitCode::Denied)
            && !self.was_current
        {
            return Err(error);
        }
        self.failed(task, error);
        Ok(())
    }

    /// Reports a failed request to the bucket, which is then retried. An object of a later release
    /// ends the command instead.
    fn bucket_failed(&mut self, task: ArchiverTask, error: &ArchiveError) -> Result<(), CliError> {
        if matches!(error, ArchiveError::Newer(..)) {
            return Err(self.archive.failed(error));
        }
        self.failed(task, self.archive.failed(error));
        Ok(())
    }

    fn failed(&mut self, task: ArchiverTask, error: impl Display) {
        self.metrics.failures.with_label_values(&[<&str>::from(task)]).inc();
        if self.failing.get(&task).is_none_or(|reported| reported.elapsed() >= REPORT_INTERVAL) {
            self.failing.insert(task, Instant::now());
            warning!("cannot {}: {error}; retrying", task_description(task));
        }
    }

    fn succeeded(&mut self, task: ArchiverTask) {
        if self.failing.remove(&task).is_some() {
            note!("can {} again", task_description(task));
        }
    }
}

fn task_description(task: ArchiverTask) -> &'static str {
    match task {
        ArchiverTask::Watch => "watch the source",
        ArchiverTask::Log => "store the log",
        ArchiverTask::Base => "store a base",
        ArchiverTask::Prune => "prune the archive",
        ArchiverTask::Merge => "merge the log",
        ArchiverTask::Check => "read the archive back",
    }
}
