//! Drives an [`Archiver`]: executes its actions, and reports failures. All failures are retried once the
//! archive has been current.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, Seek};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mokv_client::{Client, FeedSource, WatchError};
use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep};

use super::metrics::{Metrics, Task};
use super::reader::Archive;
use super::source::{self, News};
use super::spool::FileSpool;
use crate::archive::{
    Action, Archiver, Base, End, Error, Known, Pruned, Start, Stored, Timeline, prune,
};
use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, Exit, tell};
use crate::cli::input::moment::{now_ms, show_time};
use crate::cli::input::values;
use crate::cli::process::signals::Signals;

/// The longest time between two polls of the archiver.
const TICK: Duration = Duration::from_millis(50);
/// The pause before the end of the log is read again after a failure.
const START_PAUSE: Duration = Duration::from_secs(1);
/// The least time between two messages about failures of one task.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// The shortest retention. Half of it lies between two bases.
const MIN_RETENTION: Duration = Duration::from_secs(2);

/// The options of `mokv archive run`.
#[derive(Debug, clap::Args)]
pub(crate) struct RunArgs {
    /// s3://BUCKET/PATH or a directory
    url: PathBuf,
    /// Keep each moment restorable for this time
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = retention)]
    retention: Duration,
    /// Serve Prometheus metrics at this address
    #[arg(long, value_name = "IP:PORT")]
    metrics_addr: Option<SocketAddr>,
    /// Keep up to this much in TMPDIR while the bucket is down; after that, a hole may arise
    #[arg(long, value_name = "SIZE", default_value = "2Gi", value_parser = values::size)]
    max_spool_bytes: usize,
    #[command(flatten)]
    client: ClientArgs,
}

fn retention(text: &str) -> Result<Duration, String> {
    // `1M` is read as a minute, which would delete the archive of someone who means a month.
    let time = values::duration(text).filter(|it| *it >= MIN_RETENTION && !text.contains('M'));
    time.ok_or_else(|| format!("{text:?} is not a retention time; write 36h, 7d or 3months"))
}

/// The result of an action that runs beside the watch.
enum Done {
    Stored(Result<Stored, Error>),
    Downloaded(Result<(Base, File), CliError>),
    Uploaded(Base, io::Result<u64>),
    Pruned(Result<Pruned, Error>),
}

/// Archives until a signal arrives.
pub(crate) fn run(args: &RunArgs) -> Result<(), CliError> {
    let metrics = Arc::new(Metrics::new());
    if let Some(addr) = args.metrics_addr {
        let failed = |error| CliError::Failed(format!("cannot listen at {addr}: {error}"));
        Arc::clone(&metrics).serve(addr).map_err(failed)?;
    }
    let files = args.client.files();
    args.client.run(async |client| {
        FileSpool::new(0).map_err(|error| CliError::Failed(error.to_string()))?;
        let archive = Archive::prepare(&args.url)?;
        let signals = Signals::new(&[Signal::INT, Signal::TERM])?;
        let (failing, stop, was_current) = Default::default();
        Driver { args, archive, client, files, metrics, signals, failing, stop, was_current }
            .run()
            .await
    })
}

struct Driver<'a> {
    args: &'a RunArgs,
    archive: Archive,
    client: Client,
    /// The certificates and the password that `client` has, which may be replaced on disk.
    files: Option<Vec<Vec<u8>>>,
    metrics: Arc<Metrics>,
    signals: Signals,
    /// The tasks whose last attempt failed, and when that was last reported.
    failing: BTreeMap<Task, Instant>,
    /// The time of a signal, and the deadline for the last writes.
    stop: Option<(u64, Instant)>,
    was_current: bool,
}

/// The work of one archiver. Dropping it ends the watch and a download.
struct Work {
    archiver: Archiver<FileSpool>,
    timeline: Timeline,
    watch: JoinSet<()>,
    news: Option<mpsc::Receiver<News>>,
    source: Option<FeedSource>,
    jobs: JoinSet<Done>,
    backup: Option<Arc<File>>,
}

impl Driver<'_> {
    async fn run(mut self) -> Result<(), CliError> {
        let mut known = Known::default();
        while self.stop.is_none() {
            let bucket = Arc::clone(&self.archive.bucket);
            let read = spawn_blocking(move || Start::read(&bucket, known));
            let spool = FileSpool::new(self.args.max_spool_bytes as u64);
            let start = tokio::select! {
                start = read => start.expect("a read does not panic"),
                _ = self.signals.next() => break,
            };
            let (start, spool) = match start.and_then(|start| Ok((start, spool?))) {
                Ok(both) => both,
                Err(error) => {
                    self.log_failed(&error, !self.was_current)?;
                    sleep(START_PAUSE).await;
                    continue;
                }
            };
            let timeline = start.timeline.clone();
            if let Some(damage) = &start.damage {
                tell(&format!("mokv: warning: {damage}; beginning timeline {}", timeline.number));
            }
            self.metrics.timeline.set(timeline.number.into());
            let archiver = Archiver::new(start, self.args.retention.as_millis() as u64, spool);
            let (watch, news, source, jobs, backup) = Default::default();
            let mut work = Work { archiver, timeline, watch, news, source, jobs, backup };
            let Some(end) = self.drive(&mut work).await? else { break };
            let number = work.timeline.number;
            known.learn(number, &end);
            if let End::Leave(why) = end {
                tell(&format!("mokv: warning: {why}; leaving timeline {number} for a new one"));
            }
        }
        Ok(())
    }

    /// Runs an archiver until it ends. Returns `None` after a signal.
    async fn drive(&mut self, work: &mut Work) -> Result<Option<End>, CliError> {
        let mut is_announced = false;
        loop {
            while let Some(action) = work.archiver.poll(now_ms()) {
                if let Some(end) = self.execute(work, action) {
                    return Ok(Some(end));
                }
            }
            let progress = work.archiver.progress();
            let (stored, number) = (progress.stored, work.timeline.number);
            self.metrics.revision.set(stored.cast_signed());
            self.metrics.spool_bytes.set(work.archiver.spool().len_bytes().cast_signed());
            if progress.current_ms > 0 {
                self.metrics.current_ms.set(progress.current_ms.cast_signed());
                self.was_current = true;
                if !std::mem::replace(&mut is_announced, true) {
                    let name = &self.archive.name;
                    tell(&format!("mokv: {name} is current: timeline {number}, revision {stored}"));
                }
            }
            if let Some((signal_ms, deadline)) = self.stop {
                let is_idle = progress.received <= stored && work.source.is_none();
                if progress.current_ms >= signal_ms || is_idle {
                    tell(&format!("mokv: stopped at revision {stored}"));
                    return Ok(None);
                } else if Instant::now() >= deadline {
                    let why = format!("stopped before all was stored, at revision {stored}");
                    return Err(self.archive.failed(why));
                }
            }
            let news = async { work.news.as_mut()?.recv().await };
            tokio::select! {
                Some(news) = news => self.take_news(work, news)?,
                Some(done) = work.jobs.join_next() => {
                    self.take_result(work, done.expect("no job panics"))?;
                }
                _ = self.signals.next() => {
                    // A second signal ends the wait.
                    let wait = self.stop.map_or(self.args.client.timeout, |_| Duration::ZERO);
                    self.stop = Some((now_ms(), Instant::now() + wait));
                }
                () = sleep(TICK) => {}
            }
        }
    }

    fn execute(&self, work: &mut Work, action: Action) -> Option<End> {
        let (timeline, bucket) = (work.timeline.clone(), Arc::clone(&self.archive.bucket));
        match action {
            Action::Watch(from) => {
                let (sender, news) = mpsc::channel(2);
                (work.watch, work.news) = (JoinSet::new(), Some(news));
                work.watch.spawn(source::follow(self.client.clone(), from, sender));
            }
            Action::Unwatch => (work.watch, work.news, work.source) = Default::default(),
            Action::Store(segment, previous) => {
                work.jobs.spawn_blocking(move || Done::Stored(timeline.store(&segment, previous)));
            }
            Action::Download => {
                let source = work.source.clone().expect("a download needs an open watch");
                work.jobs.spawn(async { Done::Downloaded(source::download(source).await) });
            }
            Action::Upload(base) => {
                let file = work.backup.clone().expect("an upload follows a download");
                work.jobs.spawn_blocking(move || {
                    let rewound = (&*file).rewind();
                    Done::Uploaded(base, rewound.and_then(|()| timeline.write_base(&base, &*file)))
                });
            }
            Action::Prune(cutoff_ms) => {
                let prune = move || Done::Pruned(prune(&bucket, timeline.number, cutoff_ms));
                work.jobs.spawn_blocking(prune);
            }
            Action::ReportHole(first, last) => {
                self.metrics.holes.inc();
                tell(&format!(
                    "mokv: warning: the archive has a hole: the source compacted revisions {first} \
                     to {last} before they were read; keep more history there"
                ));
            }
            Action::End(end) => return Some(end),
        }
        None
    }

    fn take_news(&mut self, work: &mut Work, news: News) -> Result<(), CliError> {
        match news {
            News::Opened { source, cluster, revision } => {
                work.source = Some(source);
                work.archiver.opened(now_ms(), cluster, revision);
            }
            News::Received { time_ms, events, leases } => {
                work.archiver.received(time_ms, &events, &leases);
            }
            News::Probed { sent_ms, revision } => {
                self.succeeded(Task::Watch);
                self.metrics.source_revision.set(revision.cast_signed());
                work.archiver.probed(sent_ms, revision);
            }
            News::Users(users) => work.archiver.users(users),
            News::Closed(end) => {
                work.source = None;
                work.archiver.closed(now_ms(), matches!(end, WatchError::Compacted { .. }));
                if let WatchError::Interrupted(error) | WatchError::Refused(error) = end {
                    self.source_failed(Task::Watch, error.into())?;
                    self.renew_client();
                }
            }
        }
        Ok(())
    }

    fn take_result(&mut self, work: &mut Work, done: Done) -> Result<(), CliError> {
        let archiver = &mut work.archiver;
        match done {
            Done::Stored(result) => {
                match &result {
                    Ok(_) => self.succeeded(Task::Log),
                    Err(error) => self.log_failed(error, false)?,
                }
                archiver.stored(now_ms(), result.ok());
            }
            Done::Downloaded(Ok((base, file))) => {
                work.backup = Some(Arc::new(file));
                archiver.downloaded(now_ms(), Some(base));
            }
            Done::Downloaded(Err(error)) => {
                archiver.downloaded(now_ms(), None);
                self.source_failed(Task::Base, error)?;
            }
            Done::Uploaded(Base { revision, time_ms, .. }, Ok(bytes)) => {
                work.backup = None;
                archiver.uploaded(now_ms(), Some(bytes));
                self.metrics.bases.inc();
                self.succeeded(Task::Base);
                let time = show_time(time_ms);
                tell(&format!("mokv: stored a base: revision {revision} of {time}, {bytes} bytes"));
            }
            Done::Uploaded(_, Err(error)) => {
                archiver.uploaded(now_ms(), None);
                self.failed(Task::Base, self.archive.failed(error));
            }
            Done::Pruned(result) => {
                archiver.pruned(now_ms());
                match result.map(|pruned| pruned.losses.into_iter().next()) {
                    Ok(None) => self.succeeded(Task::Prune),
                    Ok(Some(error)) | Err(error) => {
                        self.failed(Task::Prune, self.archive.failed(error))
                    }
                }
            }
        }
        Ok(())
    }

    fn renew_client(&mut self) {
        let files = self.args.client.files();
        if files.is_some()
            && files != self.files
            && let Ok(client) = self.args.client.renewed()
        {
            (self.client, self.files) = (client, files);
            tell("mokv: using the new certificates or password");
        }
    }

    /// Fails if the first calls are refused, since the options are wrong then.
    fn source_failed(&mut self, task: Task, error: CliError) -> Result<(), CliError> {
        if matches!(Exit::from(&error), Exit::Unauthenticated | Exit::Denied) && !self.was_current {
            return Err(error);
        }
        self.failed(task, error);
        Ok(())
    }

    fn log_failed(&mut self, error: &Error, is_fatal: bool) -> Result<(), CliError> {
        if is_fatal || matches!(error, Error::Newer(..)) {
            return Err(self.archive.failed(error));
        }
        self.failed(Task::Log, self.archive.failed(error));
        Ok(())
    }

    fn failed(&mut self, task: Task, error: impl Display) {
        self.metrics.failures.with_label_values(&[<&str>::from(task)]).inc();
        if self.failing.get(&task).is_none_or(|reported| reported.elapsed() >= REPORT_INTERVAL) {
            self.failing.insert(task, Instant::now());
            tell(&format!("mokv: warning: cannot {}: {error}; retrying", doing(task)));
        }
    }

    fn succeeded(&mut self, task: Task) {
        if self.failing.remove(&task).is_some() {
            tell(&format!("mokv: can {} again", doing(task)));
        }
    }
}

fn doing(task: Task) -> &'static str {
    match task {
        Task::Watch => "watch the source",
        Task::Log => "store the log",
        Task::Base => "store a base",
        Task::Prune => "prune the archive",
    }
}
