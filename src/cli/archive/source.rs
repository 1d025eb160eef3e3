//! Reads the cluster for an archiver: one watch with its probes, and backups on its connection.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fs::File;
use std::io::Write;
use std::time::Duration;

use mokv_client::mvccpb::event::EventType;
use mokv_client::mvccpb::{self, Event};
use mokv_client::{Client, Error, Feed, FeedSource, WatchError};
use tokio::sync::mpsc::Sender;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

use super::spool::{in_temporary_directory, temporary_file};
use crate::archive::{Base, KeyValue};
use crate::backup;
use crate::cli::exit::CliError;
use crate::cli::file::Paced;
use crate::cli::input::moment::now_ms;

/// The pause between two reads of the source's revision, which show the lag and a member that is cut off.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// The pause after a watch could not be opened. Each wrong password costs a member a hash.
const REFUSAL_PAUSE: Duration = Duration::from_millis(500);
/// The pause between two questions about the users. Each is an entry in etcd's log.
const USERS_INTERVAL: Duration = Duration::from_secs(5);
/// The most leases whose time to live is remembered, and for how long: an id can be granted again.
const KNOWN_LEASES: (usize, u64) = (1 << 16, 60_000);
/// The most questions about leases at a time.
const MAX_LEASE_CALLS: usize = 64;

/// An input of the archiver.
pub(super) enum News {
    Opened { source: FeedSource, cluster: u64, revision: u64 },
    Received { time_ms: u64, events: Vec<KeyValue>, leases: BTreeMap<i64, u64> },
    Probed { sent_ms: u64, revision: u64 },
    Users(u64),
    Closed(WatchError),
}

/// Reports one watch, from its start to its end.
pub(super) async fn follow(client: Client, from: Option<u64>, news: Sender<News>) {
    let Err(end) = async {
        let feed = client.feed(from.unwrap_or(0)).await;
        if feed.is_err() {
            sleep(REFUSAL_PAUSE).await;
        }
        let mut feed = feed.map_err(WatchError::Interrupted)?;
        let (source, header) = (feed.source(), feed.header());
        let (cluster, revision) = (header.cluster_id, header.revision.cast_unsigned());
        let _ = news.send(News::Opened { source: source.clone(), cluster, revision }).await;
        tokio::select! {
            end = pass_events(&mut feed, &news) => end,
            end = probe(&source, &news) => end.map_err(WatchError::Interrupted),
            never = ask_for_users(&source, &news) => Ok(never),
        }
    }
    .await;
    let _ = news.send(News::Closed(end)).await;
}

async fn pass_events(feed: &mut Feed, news: &Sender<News>) -> Result<Infallible, WatchError> {
    let (mut known, mut known_since_ms) = (BTreeMap::new(), 0);
    loop {
        let events = Vec::from_iter(feed.next().await?.into_iter().map(version_of));
        let time_ms = now_ms();
        if known.len() > KNOWN_LEASES.0 || time_ms.abs_diff(known_since_ms) > KNOWN_LEASES.1 {
            (known, known_since_ms) = (BTreeMap::new(), time_ms);
        }
        let ids = BTreeSet::from_iter(events.iter().map(|it| it.lease).filter(|id| *id != 0));
        let new = Vec::from_iter(
            ids.iter().copied().filter(|id| known.get(id).is_none_or(|it| *it == 0)),
        );
        for ids in new.chunks(MAX_LEASE_CALLS) {
            let ask = |&id: &i64| {
                let source = feed.source();
                async move { Ok((id, source.granted_ttl(id).await?)) }
            };
            let answers = ids.iter().map(ask).collect::<JoinSet<_>>().join_all().await;
            let answers: Result<Vec<_>, Error> = answers.into_iter().collect();
            known.extend(answers.map_err(WatchError::Interrupted)?);
        }
        let leases = ids.into_iter().map(|id| (id, known[&id])).collect();
        let _ = news.send(News::Received { time_ms, events, leases }).await;
    }
}

fn version_of(event: Event) -> KeyValue {
    let is_put = event.r#type() == EventType::Put;
    let mvccpb::KeyValue { key, create_revision, mod_revision, version, value, lease } =
        event.kv.unwrap_or_default();
    match is_put {
        true => KeyValue { key, create_revision, mod_revision, version, value, lease },
        false => KeyValue { key, mod_revision, ..KeyValue::default() },
    }
}

async fn probe(source: &FeedSource, news: &Sender<News>) -> Result<Infallible, Error> {
    loop {
        let (sent_ms, revision) = (now_ms(), source.revision().await?);
        let _ = news.send(News::Probed { sent_ms, revision }).await;
        sleep(PROBE_INTERVAL).await;
    }
}

/// Ignores failures. The probe notices a lost member, and the next base a missing right.
async fn ask_for_users(source: &FeedSource, news: &Sender<News>) -> Infallible {
    loop {
        if let Ok(users) = users(source).await {
            let _ = news.send(News::Users(users)).await;
        }
        sleep(USERS_INTERVAL).await;
    }
}

/// Returns the value of [`Base::users`]. Switching access control on does not raise etcd's count.
async fn users(source: &FeedSource) -> Result<u64, Error> {
    let status = source.auth_status().await?;
    Ok(status.map_or(0, |it| it.auth_revision << 1 | u64::from(it.enabled)))
}

/// Saves a backup in a temporary file, and verifies it.
pub(super) async fn download(source: FeedSource) -> Result<(Base, File), CliError> {
    let unwritable = |error| CliError::Failed(in_temporary_directory(error).to_string());
    let mut file =
        temporary_file().map(Paced::new).map_err(|error| CliError::Failed(error.to_string()))?;
    let (users, mut backup) = (users(&source).await?, source.backup().await?);
    let time_ms = now_ms();
    while let Some((bytes, _)) = backup.next().await? {
        // A slow disk must not delay the log.
        let write = move || file.write_all(&bytes).map(|()| file);
        file = spawn_blocking(write).await.expect("a write does not panic").map_err(unwritable)?;
    }
    let file = file.file;
    let verify = move || backup::inspect(&file).map(|it| (it.revision, file));
    let verified = spawn_blocking(verify).await.expect("a verification does not panic");
    let (revision, file) = verified.map_err(|error| CliError::Failed(error.to_string()))?;
    Ok((Base { revision, time_ms, users, bytes: 0 }, file))
}
