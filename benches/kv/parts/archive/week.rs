//! Measures the readers of a week with one write a second, in a bucket that answers each request after 50 ms.
//!
//! The segments are generated, and the archiver's code stores and merges them.

#[path = "../../../../src/backup/archive/tests/memory.rs"]
mod memory;

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use ::mokv::backup::archive::{
    Base, Bucket, Change, Content, Events, FAN_IN, Head, KeyValue, Position, Probe, Segment,
    Timeline, merge,
};
use ::mokv::backup::{self, Kind};
use ::mokv::prng::Prng;
use ::mokv::storage::SnapshotPart;
use ::mokv::types::{ClusterId, Format, HistoryStart, Revision, SnapshotMeta};
use bytes::Bytes;
use mokv_test_support::binary;

use self::memory::{Memory, segment_of};
use super::{Bench, MOKV, WEEK};
use crate::Result;
use crate::report::number;

const DAY_S: u64 = 24 * 3600;
/// A week, and an hour that is not merged yet.
const SECONDS: u64 = 7 * DAY_S + 3610;
const START_MS: u64 = 1_700_000_000_000;
const KEYS: u64 = 10_000;
const DELAY: Duration = Duration::from_millis(50);
/// The most names in a response of S3.
const PAGE: usize = 1000;

pub(super) fn run(bench: &mut Bench<'_>) -> Result<()> {
    let (memory, requests) = (Arc::new(Memory::default()), Arc::new(AtomicU32::new(0)));
    generate(&Timeline::new(&(memory.clone() as Arc<dyn Bucket>), 1))?;
    let (objects, listener) = (memory.objects().len(), TcpListener::bind("127.0.0.1:0")?);
    let (endpoint, counted) = (format!("http://{}", listener.local_addr()?), requests.clone());
    thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let (memory, requests) = (memory.clone(), counted.clone());
            thread::spawn(move || serve(&socket, &memory, &requests));
        }
    });
    let (store, mut lines) = (bench.start(MOKV, &[], false)?, Vec::new());
    // The undo replays nearly a day, and then reads six for later changes.
    let undo = format!(
        "undo --from s3://b --revision {} --overwrite --dry-run --endpoints {}",
        8 * KEYS + 7,
        store.leader
    );
    for (name, line, expected) in [
        ("status", "archive status s3://b", SECONDS.to_string()),
        (
            "log of one key",
            "archive log s3://b app/7",
            format!("{}\tPUT", SECONDS / KEYS * KEYS + 7),
        ),
        ("undo", &undo, "app/7".to_owned()),
    ] {
        let mut command = Command::new(binary::mokv());
        command.args(line.split(' ')).env_clear().env("TMPDIR", &store.data);
        command.envs([
            ("AWS_ENDPOINT_URL", &*endpoint),
            ("AWS_ACCESS_KEY_ID", "a"),
            ("AWS_SECRET_ACCESS_KEY", "b"),
        ]);
        let (began, output) = (Instant::now(), command.output()?);
        let (seconds, count) =
            (began.elapsed().as_secs_f64(), requests.swap(0, Ordering::Relaxed).into());
        if !output.status.success() || !String::from_utf8_lossy(&output.stdout).contains(&expected)
        {
            return Err(format!("{name}: {output:?}").into());
        }
        bench.report.record(WEEK, name, &[("seconds", seconds), ("requests", count)]);
        lines.push(vec![name.to_owned(), number(seconds), number(count)]);
    }
    let title = format!("A week of one write a second, in {objects} objects, at 50 ms a request:");
    bench.report.table(&title, "command | seconds | requests", &lines);
    Ok(())
}

fn generate(timeline: &Timeline) -> Result<()> {
    let (mut keys, mut prng) = (BTreeMap::<u64, KeyValue>::new(), Prng::new(1));
    for revision in 2..=SECONDS {
        let (time_ms, mod_revision) =
            (START_MS + revision * 1000 + prng.below(500), revision as i64);
        let pair = keys.entry(revision % KEYS).or_insert_with_key(|key| KeyValue {
            key: format!("app/{key}").into(),
            create_revision: mod_revision,
            ..KeyValue::default()
        });
        pair.value = (0..8).flat_map(|_| prng.next_u64().to_le_bytes()).collect();
        (pair.mod_revision, pair.version) = (mod_revision, pair.version + 1);
        let segment = segment_of(pair.clone(), time_ms);
        timeline.store(&segment, None)?;
        if revision % DAY_S == 2 {
            let (compacted, steady_ms) = (revision, segment.head.steady_ms);
            let base = Base { revision, compacted, time_ms, steady_ms, ..Base::default() };
            timeline.write_base(
                &base,
                &backup_of(keys.values().cloned().collect(), Revision(revision))?[..],
            )?;
        }
        while (revision % 3600 == 0 || revision == SECONDS)
            && merge(timeline, FAN_IN, Position::default())?.packs > 0
        {}
    }
    Ok(())
}

fn backup_of(mut keys: Vec<KeyValue>, revision: Revision) -> Result<Vec<u8>> {
    keys.sort_by_key(|it| it.mod_revision);
    let meta = SnapshotMeta { revision, ..SnapshotMeta::default() };
    let compacted = Some(HistoryStart { format: Format::LATEST, revision });
    let header = SnapshotPart::Header { cluster: ClusterId(1), meta, compacted, keys: keys.len() };
    let (parts, mut bytes) =
        ([header, SnapshotPart::Items(keys), SnapshotPart::Footer], Vec::new());
    backup::write(Box::new(parts.into_iter().map(Ok)), Kind::Mokv, &mut bytes)?;
    Ok(bytes)
}

/// Answers S3's `GetObject` and `ListObjectsV2` on one connection.
fn serve(mut socket: &TcpStream, memory: &Memory, requests: &AtomicU32) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let mut lines = BufReader::new(socket).lines().map_while(io::Result::ok);
    loop {
        let head = Vec::from_iter(lines.by_ref().take_while(|line| !line.is_empty()));
        let Some(target) = head.first().and_then(|line| line.split(' ').nth(1)) else {
            return Ok(());
        };
        let mut body = match target.replace("%2F", "/").split_once('?') {
            Some((_, query)) => listing(memory, query)?,
            None => memory.read(target.trim_start_matches("/b/"), None)?,
        };
        let range =
            head.iter().find_map(|line| line.strip_prefix("range: bytes=")?.split_once('-'));
        let mut status = "200 OK".to_owned();
        if let Some((first, last)) =
            range.and_then(|it| it.0.parse::<usize>().ok().zip(it.1.parse().ok()))
        {
            status = format!(
                "206 Partial Content\r\ncontent-range: bytes {first}-{last}/{}",
                body.len()
            );
            body = body.slice(first..=last);
        }
        requests.fetch_add(1, Ordering::Relaxed);
        thread::sleep(DELAY);
        let head = format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n", body.len());
        socket.write_all(&[head.as_bytes(), &body].concat())?;
    }
}

fn listing(memory: &Memory, query: &str) -> io::Result<Bytes> {
    let value = |name| query.split('&').find_map(|it| it.strip_prefix(name)).unwrap_or_default();
    let (prefix, mut items) = (value("prefix="), Vec::new());
    if prefix.is_empty() {
        items.push("<CommonPrefixes><Prefix>timeline-1/</Prefix></CommonPrefixes>".to_owned());
    }
    let after = value("start-after=").trim_start_matches(prefix);
    memory.list(prefix.trim_end_matches('/'), after, &mut |name, size| {
        let time = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
        items.push(format!(
            "<Contents><Key>{prefix}{name}</Key><Size>{size}</Size>{time}</Contents>"
        ));
    })?;
    assert!(items.len() <= PAGE, "the listing needs several pages");
    Ok(format!("<ListBucketResult>{}</ListBucketResult>", items.concat()).into())
}
