//! Tests that members heal corruption in their files and their memory, and that they discard
//! nothing without a majority. A member must heal within its running process, so no test restarts
//! it for that.

use std::assert_matches;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use mokv_client::Error;
use mokv_test_support::cli;
use mokv_test_support::cluster::{Cluster, READY_LIMIT, STOP_LIMIT, client_of};
use mokv_test_support::files::flip;
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::scrape::http_get;
use rustix::process::Signal;

const KEY: &str = "the key of the test";
const VALUE: &str = "a value that only this test writes";
const FIRST_SEGMENT: &str = "wal-0000000000000001";
const MARK: &str = "log-end";
/// A file offset that lies in the first block of a log segment, and in the second frame of a
/// snapshot.
const FIRST_DATA: u64 = 4096 + 40;

#[tokio::test]
async fn a_member_without_seeds_heals_its_log_and_its_snapshot_and_repairs_files_in_use() {
    let mut cluster = start_with_key(3, "corrupt-check-time: 200ms\n").await;
    let dir = cluster.nodes[0].data_dir.clone();
    let first = id_of(&cluster, 0).await;
    cluster.kill(0);
    flip(&dir.join(FIRST_SEGMENT), FIRST_DATA);
    cluster.start_node(0);
    let second = until_healed(&mut cluster, 0, &first).await;

    flip(&dir.join(FIRST_SEGMENT), 20);
    flip(&dir.join("hard-state"), 22);
    poll::until("the files are repaired", READY_LIMIT, async || {
        let output = cluster.nodes[0].output();
        let is_reported = output.contains("file=hard-state") && output.contains("repaired the");
        ensure(is_reported && !dir.join(FIRST_SEGMENT).exists(), output)
    })
    .await;
    cluster.kill(0);
    cluster.start_node(0);
    cluster.wait_until_ready().await;
    assert_eq!(id_of(&cluster, 0).await, second, "the repaired files are used");

    cluster.kill(0);
    flip(&named(&dir, "snapshot-").expect("the repair took one"), FIRST_DATA);
    cluster.start_node(0);
    until_healed(&mut cluster, 0, &second).await;
}

#[tokio::test]
async fn a_follower_that_lost_the_end_of_its_log_and_the_mark_records_that_and_heals() {
    let mut cluster = start_with_key(3, "heal-timeout: 0\n").await;
    let follower = (cluster.leader().await + 1) % 3;
    let old = id_of(&cluster, follower).await;
    let dir = cluster.nodes[follower].data_dir.clone();
    cluster.kill(follower);
    let log = File::options().write(true).open(dir.join(FIRST_SEGMENT));
    log.expect("it exists").write_all_at(&[0; 1 << 16], FIRST_DATA).expect("it is writable");
    fs::remove_file(dir.join(MARK)).expect("it exists");
    // The first process detects the lost entries from the leader's messages, and records that in
    // the end mark. The second detects them from the mark.
    for code in [74, 1] {
        cluster.start_node(follower);
        let status = poll::until_exit(&mut cluster.take_process(follower), STOP_LIMIT).await;
        assert_eq!(status.code(), Some(code), "{}", cluster.nodes[follower].output());
    }
    let config = fs::read_to_string(&cluster.nodes[follower].config).expect("it was written");
    fs::write(&cluster.nodes[follower].config, config.replace("heal-timeout: 0", ""))
        .expect("a file");
    fs::remove_file(dir.join(MARK)).expect("it exists");
    cluster.start_node(follower);
    until_healed(&mut cluster, follower, &old).await;
}

#[tokio::test]
async fn a_sole_member_stops_at_a_corrupt_last_write_until_the_operator_accepts_the_loss() {
    let mut cluster = start_with_key(1, "heal-timeout: 0\n").await;
    cluster.client().set("last", "the last write").await.expect("it serves");
    cluster.stop(0, Signal::TERM).await;
    let dir = cluster.nodes[0].data_dir.clone();
    let log = fs::read(dir.join(FIRST_SEGMENT)).expect("it exists");
    let at = log.windows(14).position(|it| it == b"the last write").expect("the log has it");
    flip(&dir.join(FIRST_SEGMENT), at as u64);
    cluster.start_node(0);
    let status = poll::until_exit(&mut cluster.take_process(0), STOP_LIMIT).await;
    let output = cluster.nodes[0].output();
    assert!(status.code() == Some(1) && output.contains("delete the file log-end"), "{output}");

    fs::remove_file(dir.join(MARK)).expect("it exists");
    cluster.start_node(0);
    cluster.wait_until_ready().await;
    has_value(&cluster, 0).await;
    assert_matches!(cluster.client().get("last").await, Err(Error::NotFound));
}

#[tokio::test]
async fn without_a_majority_or_with_healing_off_a_corrupt_member_stops_and_changes_nothing() {
    let mut cluster = start_with_key(3, "heal-timeout: 1s\n").await;
    let config = fs::read_to_string(&cluster.nodes[2].config).expect("it was written");
    fs::write(&cluster.nodes[2].config, config.replace("timeout: 1s", "timeout: 0"))
        .expect("a file");
    for corrupt in [&[2][..], &[0, 1]] {
        corrupt.iter().for_each(|number| cluster.kill(*number));
        let mut before = Vec::new();
        for number in corrupt {
            let dir = &cluster.nodes[*number].data_dir;
            flip(&dir.join(FIRST_SEGMENT), FIRST_DATA);
            before.push(files(dir));
            cluster.start_node(*number);
        }
        for (number, before) in corrupt.iter().zip(before) {
            let status = poll::until_exit(&mut cluster.take_process(*number), STOP_LIMIT).await;
            let node = &cluster.nodes[*number];
            assert!(status.code() == Some(1) && node.output().contains("Keep this directory"));
            assert!(files(&node.data_dir) == before, "the files of {} changed", node.name);
        }
    }
}

#[tokio::test]
async fn a_flipped_bit_raises_the_alarm_until_there_is_a_majority_to_heal_from() {
    let mut cluster = start_with_key(2, "corrupt-check-time: 200ms\n").await;
    let leader = cluster.leader().await;
    let addr = cluster.nodes[1].rpc_addr.clone();
    let old = id_of(&cluster, leader).await;
    flip_in_memory(cluster.nodes[leader].id());
    poll::until("the other member reports the alarm", READY_LIMIT, async || {
        let metrics = http_get(&cluster.nodes[1 - leader].metrics_addr, "/metrics").await;
        ensure(metrics.contains("\nmokv_corrupt 1\n"), "not yet")
    })
    .await;
    assert!(http_get(&addr, "/health").await.contains("ALARM CORRUPT"));
    cli::at(&addr, "status").await.says(1, "has the alarm CORRUPT");
    assert_eq!(id_of(&cluster, leader).await, old);

    let third = cluster.add_node();
    cluster.start_node(third);
    until_healed(&mut cluster, leader, &old).await;
    assert!(http_get(&addr, "/health").await.contains(r#""health":"true""#));
}

/// Starts a cluster with `settings`, and writes `KEY` to every member.
async fn start_with_key(size: usize, settings: &str) -> Cluster {
    let mut cluster = Cluster::empty();
    cluster.settings = settings.to_owned();
    let cluster = cluster.grow(size).await;
    cluster.client().set(KEY, VALUE).await.expect("the cluster serves");
    for number in 0..size {
        has_value(&cluster, number).await;
    }
    cluster
}

async fn has_value(cluster: &Cluster, number: usize) {
    assert_eq!(client_of(cluster, number).get(KEY).await.expect("it serves").value, VALUE);
}

async fn id_of(cluster: &Cluster, number: usize) -> String {
    cluster.status(number).await.expect("it answers").node_id
}

/// Waits until member `number` has rejoined with another id than `old`, and has deleted the corrupt
/// files. Returns its new id.
async fn until_healed(cluster: &mut Cluster, number: usize, old: &str) -> String {
    let id = poll::until("the member votes under a new id", READY_LIMIT, async || {
        assert!(cluster.is_running(number), "it has stopped");
        let status = cluster.status(number).await.map_err(|error| error.to_string())?;
        let is_clean = named(&cluster.nodes[number].data_dir, "damaged-").is_none();
        let is_healed = status.node_id != old && status.role == "follower" && is_clean;
        ensure(is_healed, format!("{status:?}")).map(|()| status.node_id)
    })
    .await;
    cluster.wait_for_voters(&cluster.running()).await;
    has_value(cluster, number).await;
    id
}

/// Flips a bit of the test's value in the store of a child process. The store's copy is recognized
/// by the length before its key, which the copies in the log lack (`src/store/version.rs`).
fn flip_in_memory(process: u32) {
    let len_bytes = (KEY.len() + VALUE.len() + size_of::<u16>()) as u64;
    let version = [&len_bytes.to_le_bytes(), KEY.as_bytes(), VALUE.as_bytes()].concat();
    let path = PathBuf::from(format!("/proc/{process}/mem"));
    let memory = File::open(&path).expect("a parent may read it");
    let maps = fs::read_to_string(format!("/proc/{process}/maps")).expect("it runs");
    let pagemap = File::open(format!("/proc/{process}/pagemap")).expect("a parent may read it");
    let page_bytes = rustix::param::page_size();
    let mut flipped = 0;
    for line in maps.lines().filter(|line| line.contains(" rw-p ")) {
        let mut bounds = line.split(['-', ' ']).map(|it| u64::from_str_radix(it, 16).expect("hex"));
        let start = bounds.next().expect("a start");
        let end = bounds.next().expect("an end");
        for page in (start..end).step_by(page_bytes) {
            // The allocator reserves gigabytes, so skip pages that are not resident. The highest
            // bit of a pagemap entry is set for a resident page.
            let mut entry = [0; 8];
            let at = page / page_bytes as u64 * 8;
            if pagemap.read_exact_at(&mut entry, at).is_err() || i64::from_ne_bytes(entry) >= 0 {
                continue;
            }
            let mut bytes = vec![0; page_bytes + version.len()];
            // The read may fail in part, because the mapping may end with this page.
            let _ = memory.read_at(&mut bytes, page);
            for at in (0..page_bytes).step_by(8).filter(|at| bytes[*at..].starts_with(&version)) {
                flip(&path, page + (at + version.len() - 1) as u64);
                flipped += 1;
            }
        }
    }
    assert!(flipped > 0, "the value is not in the memory");
}

/// Returns the last entry of a directory whose name begins with `prefix`.
fn named(dir: &Path, prefix: &str) -> Option<PathBuf> {
    let entries = fs::read_dir(dir).expect("it exists").flatten();
    entries
        .filter(|it| it.file_name().to_string_lossy().starts_with(prefix))
        .map(|it| it.path())
        .max()
}

/// Returns all entries of a data directory but its lock, with the bytes of the files.
fn files(dir: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let paths = fs::read_dir(dir).expect("it exists").flatten().map(|entry| entry.path());
    paths.filter(|path| !path.ends_with("LOCK")).map(|it| (it.clone(), fs::read(it).ok())).collect()
}
