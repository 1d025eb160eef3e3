//! Checks that snapshots and lists of many gigabytes neither delay writes nor cause an election.

use std::fs::{self, File};
use std::io::{Seek, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use mokv_client::Client;
use mokv_test_support::binary::mokv;
use mokv_test_support::cluster::Cluster;
use mokv_test_support::environment::setting;
use mokv_test_support::keys::{delete_all, overwrite, write_all};
use mokv_test_support::memory::resident_mib;
use rustix::process::{Pid, Signal, kill_process_group};

/// The number of keys, unless `MOKV_LARGE_KEYS` is set.
const KEYS: u64 = 10_000_000;
/// The minutes for which the keys are overwritten, unless `MOKV_LARGE_MINUTES` is set.
const MINUTES: u64 = 10;
/// The pause of the disk probe after each write.
const PROBE_PAUSE: Duration = Duration::from_millis(10);
/// The number of pairs of measurements: writes alone, and writes during lists.
const LIST_PAIRS: usize = 5;
const LIST_TIME: Duration = Duration::from_secs(15);
/// The number of keys for 16 MB of keys and values.
const FEW_KEYS: u64 = 200_000;
/// The number of keys that are deleted at once.
const DELETED_KEYS: u64 = 1_000_000;
/// The number of times that writes are measured during snapshots.
const RUNS: usize = 5;
/// The duration of a run. The filler values grow the log so fast that each member takes a snapshot
/// in this time.
const SNAPSHOT_TIME: Duration = Duration::from_secs(90);
const FILLER_BYTES: usize = 64 << 10;
const FILLER_PAUSE: Duration = Duration::from_millis(8);
/// The limit on the slowest write of the median run, after subtracting the slowest write of the
/// disk itself.
const SLOWEST: Duration = Duration::from_millis(50);
/// The memory limit of a member under the load of [`overwrite`]: the keys, plus a log of one and a
/// half times the size of a snapshot.
const MAX_STEADY_MIB: u64 = 256;

#[tokio::test]
#[ignore = "takes a quarter of an hour and 12 GB of memory: make large"]
async fn snapshots_of_a_large_state_delay_no_write_and_cause_no_election() {
    let cluster = Cluster::start(3).await;
    let keys = setting("MOKV_LARGE_KEYS", KEYS);
    let client = cluster.client();
    let began = Instant::now();
    write_all(&client, keys).await;
    println!("{keys} keys written in {:?}: {:?} MiB", began.elapsed(), resident_mib(&cluster));
    let term = cluster.status(0).await.expect("it answers").term;
    let mut slowest = Vec::new();
    for _ in 0..RUNS {
        let before = snapshots(&cluster).await;
        let fill = fill_log(&client, SNAPSHOT_TIME);
        slowest.push(slowest_beside(&cluster, keys, SNAPSHOT_TIME, fill).await);
        let after = snapshots(&cluster).await;
        println!("snapshots ended at {after:?}; {:?} MiB", resident_mib(&cluster));
        assert!(before.iter().zip(&after).all(|(before, after)| before < after), "each took one");
    }
    assert_eq!(cluster.status(0).await.expect("it answers").term, term, "no one was elected");
    assert!(median(&mut slowest) <= SLOWEST, "{slowest:?}");
}

#[tokio::test]
#[ignore = "takes ten minutes: make large"]
async fn memory_is_bounded_under_steady_overwrites() {
    let mut cluster = Cluster::empty();
    cluster.settings = "history-bytes: 67108864\n".to_owned();
    let cluster = cluster.grow(3).await;
    let client = cluster.client();
    write_all(&client, FEW_KEYS).await;
    let minutes = setting("MOKV_LARGE_MINUTES", MINUTES);
    for minute in 1..=minutes {
        overwrite(&client, FEW_KEYS, Duration::from_mins(1)).await;
        println!("after {minute} minutes: {:?} MiB", resident_mib(&cluster));
    }
    let resident = resident_mib(&cluster);
    assert!(resident.iter().all(|mib| *mib <= MAX_STEADY_MIB), "{resident:?} MiB");
}

#[tokio::test]
#[ignore = "takes minutes and 12 GB of memory: make large"]
async fn a_list_of_all_keys_delays_no_write() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client();
    let keys = setting("MOKV_LARGE_KEYS", KEYS);
    write_all(&client, keys).await;
    let mut ratios = Vec::new();
    for _ in 0..LIST_PAIRS {
        let alone = at(&overwrite(&client, keys, LIST_TIME).await, 0.99);
        let lists = Lists::start(&cluster).await;
        let beside = at(&overwrite(&client, keys, LIST_TIME).await, 0.99);
        let lists = lists.stop();
        println!("p99 of writes: {alone:?}, and {beside:?} beside {lists} lists of {keys} keys");
        assert!(lists > 0, "no list was done in {LIST_TIME:?}");
        ratios.push(beside.as_secs_f64() / alone.as_secs_f64());
    }
    ratios.sort_by(f64::total_cmp);
    let median = ratios[LIST_PAIRS / 2];
    assert!(median <= 2.0, "writes take {median:.1} times as long beside lists");
}

#[tokio::test]
async fn a_delete_of_a_million_keys_causes_no_election() {
    let cluster = Cluster::start(3).await.with_long_timeouts();
    let client = cluster.client();
    write_all(&client, DELETED_KEYS).await;
    let term = cluster.status(cluster.leader().await).await.expect("it answers").term;
    let began = Instant::now();
    assert_eq!(delete_all(&client).await, DELETED_KEYS);
    println!("{DELETED_KEYS} keys deleted in {:?}", began.elapsed());
    client.set("after", "").await.expect("the cluster takes writes");
    assert_eq!(cluster.status(0).await.expect("it answers").term, term, "no one was elected");
}

/// Overwrites keys at an ordinary rate while `other` runs. Returns the latency of the slowest
/// write, minus that of the slowest raw write to the same disk.
async fn slowest_beside(
    cluster: &Cluster,
    keys: u64,
    time: Duration,
    other: impl Future<Output = ()>,
) -> Duration {
    let disk = DiskProbe::start(cluster.directory());
    let client = cluster.client();
    let (took, ()) = tokio::join!(overwrite(&client, keys, time), other);
    let disk = disk.slowest();
    println!(
        "{} writes: p50 {:?}, p99 {:?}, p99.99 {:?}, slowest {:?}; slowest of 4 KiB to the disk {disk:?}",
        took.len(),
        at(&took, 0.5),
        at(&took, 0.99),
        at(&took, 0.9999),
        at(&took, 1.0)
    );
    at(&took, 1.0).saturating_sub(disk)
}

fn median(durations: &mut [Duration]) -> Duration {
    durations.sort();
    durations[durations.len() / 2]
}

/// Writes large values for `time`, so that the members take snapshots.
async fn fill_log(client: &Client, time: Duration) {
    let end = Instant::now() + time;
    while Instant::now() < end {
        let value = vec![0; FILLER_BYTES];
        client.set("filler", value).await.expect("the cluster takes writes");
        tokio::time::sleep(FILLER_PAUSE).await;
    }
}

/// A client that lists all keys of the leader in a loop.
struct Lists {
    shell: Child,
    /// A file with a line for each list.
    done: PathBuf,
}

impl Lists {
    async fn start(cluster: &Cluster) -> Lists {
        let leader = cluster.leader().await;
        let endpoint = format!("--endpoints={}", cluster.nodes[leader].rpc_addr);
        let done = cluster.directory().join("lists");
        // Run the client at low priority, so that it takes no CPU time from the members. Real
        // clients have their own machines.
        let shell = Command::new("sh")
            .args(["-c", "while nice -n 19 \"$@\" > /dev/null; do echo; done", "sh"])
            .args([mokv().as_os_str(), "list".as_ref(), "--timeout=1m".as_ref(), endpoint.as_ref()])
            .stdout(File::create(&done).expect("the test's directory is writable"))
            .process_group(0)
            .spawn()
            .expect("there is a shell");
        Lists { shell, done }
    }

    /// Ends the client and returns the number of lists that it has read.
    fn stop(mut self) -> u64 {
        let ended = self.shell.try_wait().expect("it is a child");
        assert!(ended.is_none(), "every list succeeded");
        kill_process_group(Pid::from_child(&self.shell), Signal::KILL).expect("it runs");
        self.shell.wait().expect("it is a child");
        fs::metadata(&self.done).expect("it was made").len()
    }
}

/// Writes to the disk as a log does, to distinguish pauses of the disk from pauses of the members.
struct DiskProbe {
    stop: Sender<()>,
    writes: JoinHandle<Duration>,
}

impl DiskProbe {
    fn start(directory: &Path) -> DiskProbe {
        let (stop, stopped) = mpsc::channel();
        let mut file = File::create(directory.join("probe")).expect("the directory is writable");
        let writes = thread::spawn(move || {
            let mut slowest = Duration::ZERO;
            while let Err(RecvTimeoutError::Timeout) = stopped.recv_timeout(PROBE_PAUSE) {
                let began = Instant::now();
                file.rewind().expect("it is a file");
                file.write_all(&[1; 4096]).expect("there is room");
                file.sync_data().expect("the disk works");
                slowest = slowest.max(began.elapsed());
            }
            slowest
        });
        DiskProbe { stop, writes }
    }

    /// Stops the probe and returns the duration of the slowest write.
    fn slowest(self) -> Duration {
        drop(self.stop);
        self.writes.join().expect("it ends")
    }
}

/// Returns a quantile of sorted durations.
fn at(took: &[Duration], share: f64) -> Duration {
    took[(share * (took.len() - 1) as f64) as usize]
}

/// Returns the index of the newest snapshot of each member.
async fn snapshots(cluster: &Cluster) -> Vec<u64> {
    let mut ends = Vec::new();
    for number in 0..cluster.nodes.len() {
        ends.push(cluster.status(number).await.expect("it answers").snapshot_index);
    }
    ends
}
