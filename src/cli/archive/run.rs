//! Runs `mokv archive run`: drives an [`Archiver`], executes its actions, and reports failures. Once the archive has caught up with the source for the first time, failures are retried instead of ending the command.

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
use super::messages;
use super::metrics::{Metrics, Task};
use super::reader::Archive;
use super::source::{self, Closed, Download, News};
use super::spool::FileSpool;
use crate::backup::Oversized;
use crate::backup::archive::{
    Action, Archiver, Base, Done, End, Error, Known, Notice, Now, Pruned, Start, Timeline,
};
use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, Exit, failed, note, warning};
use crate::cli::input::moment::show_time;
use crate::cli::input::values;
use crate::cli::process::signals::Signals;
use crate::cli::quoting::quote;
use crate::duration;

/// The maximum interval between two polls of the archiver.
const TICK: Duration = Duration::from_millis(50);
/// The pause before the end of the log is read again after a failure.
const START_PAUSE: Duration = Duration::from_secs(1);
/// The minimum interval between two warnings about failures of the same task.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// The minimum interval between two warnings about keys beyond mökv's limits.
const OVERSIZED_INTERVAL: Duration = Duration::from_hours(1);
/// The minimum retention. A base backup is stored every half retention, so this allows at most one per second.
const MIN_RETENTION: Duration = Duration::from_secs(2);

/// The options of `mokv archive run`.
#[derive(Debug, clap::Args)]
pub(crate) struct RunArgs {
    /// s3://BUCKET/PATH, az://CONTAINER/PATH or a directory
    url: PathBuf,
    /// Keep point-in-time recovery possible for this long [default: as stored in the archive; 7d in a new one]
    #[arg(long, value_name = "TIME", value_parser = optional_retention)]
    retention: Option<Retention>,
    /// Serve Prometheus metrics at this address
    #[arg(long, value_name = "IP:PORT")]
    metrics_addr: Option<SocketAddr>,
    /// Keep up to this much in TMPDIR while the bucket is down; after that, a gap may arise
    #[arg(long, value_name = "SIZE", default_value = "2Gi", value_parser = values::size)]
    max_spool_bytes: usize,
    #[command(flatten)]
    client: ClientArgs,
}

/// The value of `--retention`, in milliseconds. An empty value counts as not set, because a systemd unit cannot omit a flag conditionally.
type Retention = Option<u64>;

fn optional_retention(text: &str) -> Result<Retention, String> {
    (!text.is_empty()).then(|| retention(text)).transpose()
}

/// Parses a retention, in milliseconds.
pub(crate) fn retention(text: &str) -> Result<u64, String> {
    // Reject `M`: `1M` parses as one minute, which would delete the archive of a user who means one month.
    let time = duration::parse(text).filter(|it| *it >= MIN_RETENTION && !text.contains('M'));
    let time = time.and_then(|it| it.as_millis().try_into().ok());
    time.ok_or_else(|| format!("{} is not a retention time; write 36h, 7d or 3months", quote(text)))
}

/// Archives until a signal arrives.
pub(crate) fn run(args: &RunArgs) -> Result<(), CliError> {
    let metrics = Arc::new(Metrics::new());
    args.client.run(async |client| {
        // Fail early if no temporary file can be created.
        FileSpool::new(0).map_err(|error| CliError::Failed(error.to_string()))?;
        let archive = Archive::prepare(&args.url)?;
        let signals = Signals::new(&[Signal::INT, Signal::TERM])?;
        let (failing, stop, was_current, unpruned, oversized) = Default::default();
        let driver = Driver {
            args,
            archive,
            client,
            metrics,
            signals,
            failing,
            stop,
            has_reached_source: false,
            was_current,
            unpruned,
            oversized,
        };
        driver.run().await
    })
}

struct Driver<'a> {
    args: &'a RunArgs,
    archive: Archive,
    client: Client,
    metrics: Arc<Metrics>,
    signals: Signals,
    /// The tasks whose last attempt failed, and when that was last reported.
    failing: BTreeMap<Task, Instant>,
    /// Set after a signal: its monotonic time, and the deadline for archiving the last writes.
    stop: Option<(u64, Instant)>,
    has_reached_source: bool,
    was_current: bool,
    /// The timelines that were reported to have no retention.
    unpruned: BTreeSet<u32>,
    /// The time of the last warning about a key beyond mökv's limits.
    oversized: Option<Instant>,
}

/// One archiver, with its running watch, download and jobs. Dropping it cancels the watch and the download.
struct Work {
    archiver: Archiver<FileSpool>,
    timeline: Timeline,
    watch: JoinSet<()>,
    news: Option<mpsc::Receiver<News>>,
    source: Option<FeedSource>,
    jobs: JoinSet<Done>,
    download: JoinSet<Result<Download, CliError>>,
    backup: Option<Arc<File>>,
}

impl Driver<'_> {
    async fn run(mut self) -> Result<(), CliError> {
        let mut known = Known::default();
        let mut metrics_addr = self.args.metrics_addr;
        while self.stop.is_none() {
            let bucket = Arc::clone(&self.archive.bucket);
            let findings = known.clone();
            let read = spawn_blocking(move || Start::read(&bucket, findings));
            let spool = FileSpool::new(self.args.max_spool_bytes as u64);
            let start = tokio::select! {
                start = read => start.expect("a read does not panic"),
                _ = self.signals.next() => break,
            };

            let (start, spool) = match start.and_then(|start| Ok((start, spool?))) {
                Ok(both) => both,
                Err(error) => {
                    self.bucket_failed(Task::Log, &error, !self.was_current)?;
                    sleep(START_PAUSE).await;
                    continue;
                }
            };

            let timeline = start.timeline.clone();
            let damage = start.damage.clone();
            let archiver = Archiver::new(self.now(), start, self.args.retention.flatten(), spool);
            let number = timeline.number;
            let (watch, news, source, jobs, download, backup) = Default::default();
            let mut work = Work { archiver, timeline, watch, news, source, jobs, download, backup };
            self.measure(&work);

            // Start serving metrics only now, because the lag is unknown until the archive was read.
            if let Some(addr) = metrics_addr.take() {
                let failed = |error| failed!("cannot listen at {addr}: {error}");
                let metrics = Arc::clone(&self.metrics);
                let served = spawn_blocking(move || metrics.serve(addr)).await;
                served.expect("listening does not panic").map_err(failed)?;
            }

            damage.inspect(|it| warning!("{it}; beginning timeline {number}"));
            let Some((end, findings)) = self.drive(&mut work).await? else { break };
            known = findings;
            if let End::Leave(why) = end {
                warning!("{why}; leaving timeline {number} for another");
            }
        }
        Ok(())
    }

    fn now(&self) -> Now {
        now(&*self.archive.bucket)
    }

    fn measure(&self, Work { archiver, timeline, .. }: &Work) {
        let progress = archiver.progress();
        self.metrics.timeline.set(timeline.number.into());
        self.metrics.revision.set(progress.stored.cast_signed());
        self.metrics.spool_bytes.set(archiver.spool().len_bytes().cast_signed());
        progress.lag_from_ms.into_iter().for_each(|it| self.metrics.current_ms.set(it));
    }

    /// Runs an archiver until it ends. Returns `None` after a signal.
    async fn drive(&mut self, work: &mut Work) -> Result<Option<(End, Known)>, CliError> {
        let mut is_current = false;
        loop {
            self.stop.into_iter().for_each(|it| work.archiver.store_probe_after(it.0));
            while let Some(action) = work.archiver.poll(self.now()) {
                if let Some(end) = self.execute(work, action) {
                    return Ok(Some(end));
                }
            }

            self.measure(work);
            let progress = work.archiver.progress();
            let name = &self.archive.name;
            let stored = progress.stored;
            let number = work.timeline.number;

            let has_caught_up = !is_current && progress.current_ms.is_some();
            is_current = progress.current_ms.is_some();
            if has_caught_up {
                self.was_current = true;
                note!("{name} is current: timeline {number}, revision {stored}");
            }

            // After a signal, stop once all earlier writes are archived, or once all is stored and no watch is open.
            if let Some((signal_ms, deadline)) = self.stop {
                if !self.has_reached_source && self.failing.contains_key(&Task::Watch) {
                    let why = "stopped without having reached the source; check --endpoints";
                    return Err(self.archive.failed(why));
                } else if progress.current_ms >= Some(signal_ms)
                    || progress.is_flushed && work.source.is_none()
                {
                    note!("stopped at revision {stored}");
                    return Ok(None);
                } else if Instant::now() >= deadline {
                    let why = format!("stopped before all was stored, at revision {stored}");
                    return Err(self.archive.failed(why));
                }
            }

            let news = async { work.news.as_mut()?.recv().await };
            tokio::select! {
                Some(news) = news => self.take_news(work, news)?,
                Some(done) = work.jobs.join_next() => self.take_result(work, done.expect("no job panics"))?,
                Some(done) = work.download.join_next() => self.take_download(work, done.expect("no job panics"))?,
                _ = self.signals.next() => {
                    // A second signal ends the wait.
                    let wait = self.stop.map_or(self.args.client.timeout, |_| Duration::ZERO);
                    self.stop = Some((mono_ms() + 1, Instant::now() + wait));
                }
                () = sleep(TICK) => {}
            }
        }
    }

    fn execute(&self, work: &mut Work, action: Action) -> Option<(End, Known)> {
        let timeline = work.timeline.clone();
        let bucket = Arc::clone(&self.archive.bucket);
        match action {
            Action::Watch(from) => {
                let (sender, news) = mpsc::channel(2);
                work.watch = JoinSet::new();
                work.news = Some(news);
                work.watch.spawn(source::follow(self.client.clone(), from, bucket, sender));
            }
            Action::Unwatch => (work.watch, work.news, work.source) = Default::default(),
            Action::Download => {
                let source = work.source.clone().expect("a download needs an open watch");
                work.backup = None;
                work.download.spawn(source::download(source, bucket));
            }
            Action::Run(job) => {
                let backup = work.backup.clone();
                work.jobs.spawn_blocking(move || job.run(&timeline, backup));
            }
            Action::Report(notice) => {
                self.metrics.holes.inc_by(matches!(notice, Notice::Hole(..)).into());
                let text = messages::notice(&notice, timeline.number);
                if let Notice::Retention(..) = notice {
                    note!("{text}")
                } else {
                    warning!("{text}")
                }
            }
            Action::End(end, known) => return Some((end, known)),
        }
        None
    }

    fn take_news(&mut self, work: &mut Work, news: News) -> Result<(), CliError> {
        match news {
            News::Opened(member, source) => {
                self.has_reached_source = true;
                work.source = Some(member);
                work.archiver.opened(self.now(), source);
            }
            News::Received(all, leases) => {
                all.into_iter()
                    .for_each(|it| work.archiver.received(it.time, it.revision, &leases));
            }
            News::Probed { sent, answered, revision } => {
                self.succeeded(Task::Watch);
                self.metrics.source_revision.set(revision.cast_signed());
                work.archiver.probed(sent, answered, revision);
            }
            News::Users(users) => work.archiver.users(users),
            News::Oversized(key) => self.warn_of(&key),
            News::Closed(end) => {
                work.source = None;
                work.archiver.closed(self.now(), matches!(end, Closed::Compacted));
                if let Closed::Failed(error) = end {
                    self.source_failed(Task::Watch, error)?;
                }
            }
        }
        Ok(())
    }

    fn take_download(
        &mut self,
        work: &mut Work,
        result: Result<Download, CliError>,
    ) -> Result<(), CliError> {
        work.archiver.downloaded(self.now(), result.as_ref().ok().map(|it| it.0));
        match result {
            Ok((_, file, oversized)) => {
                work.backup = Some(Arc::new(file));
                oversized.iter().for_each(|key| self.warn_of(key));
                Ok(())
            }
            Err(error) => self.source_failed(Task::Base, error),
        }
    }

    fn take_result(&mut self, work: &mut Work, done: Done) -> Result<(), CliError> {
        let (task, error) = match &done {
            Done::Stored(result) => (Task::Log, result.as_ref().err()),
            Done::Checked(result) => (Task::Check, result.as_ref().err()),
            Done::Merged(result) => {
                let found = result.as_ref().map(|it| it.undeleted.as_ref().or(it.damage.as_ref()));
                (Task::Merge, found.unwrap_or_else(Some))
            }
            Done::Uploaded(Ok(Base { revision, time_ms, bytes, .. })) => {
                work.backup = None;
                self.metrics.bases.inc();
                let time = show_time(*time_ms);
                note!("stored a base: revision {revision} of {time}, {bytes} bytes");
                (Task::Base, None)
            }
            Done::Uploaded(Err(error)) => (Task::Base, Some(error)),
            Done::Pruned(Ok(all)) => {
                self.report_pruned(all, work.timeline.number);
                self.report_outlived(all, work.timeline.number);
                (Task::Prune, all.iter().find_map(|it| it.damage.as_ref()))
            }
            Done::Pruned(Err(error)) => (Task::Prune, Some(error)),
        };

        match error {
            Some(error) => self.bucket_failed(task, error, false)?,
            None => self.succeeded(task),
        }
        work.archiver.finished(self.now(), done);
        Ok(())
    }

    fn report_pruned(&mut self, all: &[Pruned], own: u32) {
        let flag = |timeline| self.args.retention.flatten().filter(|_| timeline == own);
        let lacking = all.iter().filter(|it| it.retention_ms.or(flag(it.timeline)).is_none());
        self.metrics.without_retention.set(lacking.clone().count() as i64);
        for pruned in lacking.filter(|it| self.unpruned.insert(it.timeline)) {
            warning!("{}", messages::pruned(pruned, false));
        }
        for pruned in all.iter().filter(|it| it.objects > 0) {
            note!("{}", messages::pruned(pruned, false));
        }
    }

    /// Warns once about each expired timeline, which only the operator can delete.
    fn report_outlived(&self, all: &[Pruned], own: u32) {
        // Skip this archiver's own timeline, which looks ended until the archiver has continued it.
        let others = all.iter().filter(|pruned| pruned.timeline != own);
        let found = Vec::from_iter(others.filter_map(|pruned| pruned.outlived));
        let reported = std::mem::replace(&mut *self.metrics.outlived(), found.clone());

        for outlived in found {
            if reported.iter().all(|earlier| earlier.timeline != outlived.timeline) {
                warning!("{}", messages::outlived(&self.archive.location, &outlived));
            }
        }
    }

    fn warn_of(&mut self, key: &Oversized) {
        if self.oversized.is_none_or(|warned| warned.elapsed() >= OVERSIZED_INTERVAL) {
            self.oversized = Some(Instant::now());
            warning!("{}", key.warning());
        }
    }

    /// Reports a failed call to the source, which is then retried. An authentication or permission error before the archive has first caught up ends the command instead, because the options must be wrong.
    fn source_failed(&mut self, task: Task, error: CliError) -> Result<(), CliError> {
        if matches!(Exit::from(&error), Exit::Unauthenticated | Exit::Denied) && !self.was_current {
            return Err(error);
        }
        self.failed(task, error);
        Ok(())
    }

    fn bucket_failed(&mut self, task: Task, error: &Error, is_fatal: bool) -> Result<(), CliError> {
        if is_fatal || matches!(error, Error::Newer(..)) {
            return Err(self.archive.failed(error));
        }
        self.failed(task, self.archive.failed(error));
        Ok(())
    }

    fn failed(&mut self, task: Task, error: impl Display) {
        self.metrics.failures.with_label_values(&[<&str>::from(task)]).inc();
        if self.failing.get(&task).is_none_or(|reported| reported.elapsed() >= REPORT_INTERVAL) {
            self.failing.insert(task, Instant::now());
            warning!("cannot {}: {error}; retrying", doing(task));
        }
    }

    fn succeeded(&mut self, task: Task) {
        if self.failing.remove(&task).is_some() {
            note!("can {} again", doing(task));
        }
    }
}

fn doing(task: Task) -> &'static str {
    match task {
        Task::Watch => "watch the source",
        Task::Log => "store the log",
        Task::Base => "store a base",
        Task::Prune => "prune the archive",
        Task::Merge => "merge the log",
        Task::Check => "read the archive back",
    }
}
