//! Scenarios in which a follower catches up by a snapshot while a disk is nearly full, or while the
//! transfer is interrupted.

use super::cluster::TestCluster;
use crate::rpc::SimCall;
use mokv::proto::api::{DeleteRequest, SetRequest};
use mokv::replica::CatchUpStage;
use mokv::service::Request;
use mokv::types::LogSpace;

/// The size of a log segment, and the minimum log size between two snapshots. Sizes are scaled
/// down: 1 KiB here stands for 512 KiB in production.
const SEGMENT_BYTES: u64 = 64 << 10;
/// The size of a value. Eight of them fill a segment.
const VALUE_BYTES: u64 = 7_500;
const KEYS: u64 = 128;
const DATA_BYTES: u64 = KEYS * VALUE_BYTES;
/// The disk size that the manual recommends for this amount of data.
const RECOMMENDED_DISK_BYTES: u64 = 16 * SEGMENT_BYTES + 3 * DATA_BYTES;
/// The size of a disk that holds little more than two snapshots.
const TIGHT_DISK_BYTES: u64 = 10 * SEGMENT_BYTES + 2 * DATA_BYTES;
/// The number of concurrent puts.
const WRITERS: u64 = 2;
const CHUNK_BYTES: u64 = 4 << 10;
/// The bytes that a snapshot transfer sends per round trip when its window is full.
const WINDOW_BYTES: u64 = 32 * CHUNK_BYTES;
const ROUND_TRIP_MS: u64 = 100;
const PAUSE_MS: u64 = 2_000;
/// The longest time that a put may wait, in µs. It is shorter than the backoff after a snapshot has
/// failed on a full disk.
const MAX_WAIT_US: u64 = 400_000;
/// The duration of each slow write to a snapshot file, in µs. Clients overwrite much of the data in
/// that time.
const SLOW_WRITE_US: u64 = 50_000;

/// Starts a cluster that keeps no history.
fn settled(size: usize) -> TestCluster {
    let cluster = TestCluster::with_plan(size, |plan| {
        plan.segment_bytes = SEGMENT_BYTES;
        plan.snapshot_log_bytes = SEGMENT_BYTES;
        plan.retained_log_bytes = SEGMENT_BYTES / 4;
        plan.chunk_bytes = CHUNK_BYTES as usize;
        plan.append_bytes = VALUE_BYTES as usize;
        plan.appends = WRITERS as usize;
        plan.history_ms = 0;
        plan.dead_after_ms = 0;
    });
    cluster.settle()
}

impl TestCluster {
    /// Sets the capacity of a machine's disk, and runs until its server has noticed.
    fn resize(&mut self, at: usize, capacity_bytes: u64) {
        self.world.hosts[at].disk.set_capacity(capacity_bytes);
        self.run_for(1_000);
    }

    /// Sends `count` puts through the server at `at`, round-robin over `keys` keys. Calls `between`
    /// after every few puts.
    ///
    /// # Panics
    /// When a put fails.
    fn load(
        &mut self,
        at: usize,
        count: u64,
        keys: u64,
        mut between: impl FnMut(&mut TestCluster),
    ) {
        for first in (0..count).step_by(WRITERS as usize) {
            let open = |number: u64| {
                let key = format!("large/{}", number % keys);
                let set = SetRequest { key, value: vec![0; VALUE_BYTES as usize].into() };
                self.world.open(at, SimCall::new(0, Request::Set(set)))
            };
            let calls = Vec::from_iter((first..first + WRITERS).map(open));
            for call in calls {
                self.await_call(call).unwrap_or_else(|error| panic!("after {first} puts: {error}"));
            }
            between(self);
        }
    }

    /// Returns how much of a snapshot the server at `at` has received.
    fn received_bytes(&self, at: usize) -> Option<u64> {
        self.replica(at).raft().received_bytes()
    }

    /// Writes `keys` keys while a follower is down, and then starts that follower. Returns its
    /// machine once it is receiving a snapshot.
    fn begin_transfer(&mut self, keys: u64, round_trip_ms: u64) -> usize {
        let leader = self.leader();
        let follower = self.followers()[0];
        self.stop_and_await_log_release(follower);
        self.load(leader, 2 * keys, keys, |_| {});
        self.run_for(1_000);

        self.world.network.set_round_trip(1_000 * round_trip_ms);
        self.start(follower);
        self.run_until("a transfer begins", |cluster| cluster.received_bytes(follower).is_some());
        follower
    }

    /// Overwrites `keys` keys many times. Checks that the disk at `at` never becomes full, and that
    /// no put waits for long.
    fn overwrite_beside(&mut self, at: usize, keys: u64) {
        let mut written_us = self.world.now_us;
        self.load(self.leader(), 5 * KEYS, keys, |cluster| {
            assert_eq!(cluster.replica(at).storage().log_space(), LogSpace::Enough);

            let waited_us = cluster.world.now_us - written_us;
            assert!(waited_us < MAX_WAIT_US, "a put has waited for {waited_us} µs");
            written_us = cluster.world.now_us;
        });
    }

    /// Runs until the snapshot transfer to `follower` sends nearly a full window in each of several
    /// round trips.
    fn await_full_rate(&mut self, follower: usize, round_trip_ms: u64, after: &str) {
        const MEASURED_TRIPS: usize = 4;
        const MAX_TRIPS: usize = 30;

        let mut samples = Vec::new();
        for _ in 0..MAX_TRIPS {
            samples.push(self.received_bytes(follower).expect("the transfer goes on"));
            if let Some([first, .., last]) = samples.last_chunk::<{ MEASURED_TRIPS + 1 }>()
                && last - first >= MEASURED_TRIPS as u64 * WINDOW_BYTES / 10 * 8
            {
                return;
            }
            self.run_for(round_trip_ms);
        }
        panic!("the transfer stays slow after {after}; its offset at each round trip: {samples:?}");
    }
}

/// Overwrites keys while the leader, whose disk has `capacity_bytes`, sends a snapshot to a
/// follower whose disk hangs. The store grows from `first_keys` to `keys` keys.
fn outlast_stuck_follower(capacity_bytes: u64, first_keys: u64, keys: u64) {
    let mut cluster = settled(3);
    let leader = cluster.leader();
    cluster.resize(leader, capacity_bytes);
    let follower = cluster.begin_transfer(first_keys, 0);

    cluster.world.hosts[follower].hung_until_us = u64::MAX;
    cluster.overwrite_beside(leader, keys);
    assert_eq!(cluster.leader(), leader);

    cluster.world.hosts[follower].hung_until_us = 0;
    cluster.run_until("it has caught up", |cluster| {
        cluster.replica(follower).store().revision() == cluster.replica(leader).store().revision()
    });
}

#[test]
fn a_stuck_follower_does_not_fill_a_disk_of_the_recommended_size() {
    outlast_stuck_follower(RECOMMENDED_DISK_BYTES, KEYS, KEYS);
}

#[test]
fn a_stuck_follower_does_not_fill_a_disk_for_two_snapshots() {
    outlast_stuck_follower(TIGHT_DISK_BYTES, KEYS, KEYS);
}

#[test]
fn a_stuck_follower_does_not_fill_the_disk_of_a_growing_store() {
    outlast_stuck_follower(TIGHT_DISK_BYTES, KEYS / 2, KEYS);
}

#[test]
fn the_log_of_a_restored_server_leaves_space_for_its_snapshots() {
    let mut cluster = settled(1);
    cluster.load(0, KEYS, KEYS, |_| {});
    let backup = cluster.back_up_and_overwrite();
    let restore = cluster.world.prepare_restore(backup, &[]);
    cluster.world.wipe(0);
    assert!(cluster.world.restore(0, &restore));

    cluster.world.hosts[0].disk.set_capacity(TIGHT_DISK_BYTES);
    cluster.spawn(0);
    cluster.await_serving_revision(0);
    cluster.overwrite_beside(0, KEYS);
}

/// Overwrites keys while the server at `at` has a nearly full disk and writes its snapshots slowly.
fn outrun_snapshots(mut cluster: TestCluster, at: usize) {
    cluster.resize(at, TIGHT_DISK_BYTES);
    cluster.world.hosts[at].disk.set_snapshot_delay(SLOW_WRITE_US);
    cluster.overwrite_beside(at, KEYS);
}

#[test]
fn a_leader_makes_puts_wait_for_a_snapshot_that_needs_their_space() {
    outrun_snapshots(settled(1), 0);
}

#[test]
fn a_follower_defers_entries_for_a_snapshot_that_needs_their_space() {
    let cluster = settled(2);
    let follower = cluster.followers()[0];
    outrun_snapshots(cluster, follower);
}

#[test]
fn puts_wait_before_the_log_only_if_a_majority_lacks_space() {
    for cramped in [1, 2] {
        let mut cluster = settled(3);
        let leader = cluster.leader();
        cluster.load(leader, KEYS, KEYS, |_| {});
        for at in cluster.followers().into_iter().take(cramped) {
            cluster.resize(at, TIGHT_DISK_BYTES);
            cluster.world.hosts[at].disk.set_snapshot_delay(4 * SLOW_WRITE_US);
        }

        let mut has_held = false;
        for number in 0..2 * KEYS {
            let key = format!("large/{}", number % KEYS);
            let set = SetRequest { key, value: vec![0; VALUE_BYTES as usize].into() };
            let put = cluster.world.open(leader, SimCall::new(0, Request::Set(set)));
            cluster.run_for(5);
            has_held |= cluster.replica(leader).pauses_puts();

            let began_us = cluster.world.now_us;
            cluster.call(leader, Request::Delete(DeleteRequest { key: "absent".into() }));
            assert!(cluster.world.now_us - began_us < 2 * SLOW_WRITE_US, "behind put {number}");
            cluster.await_call(put).unwrap();
        }
        assert_eq!(has_held, cramped == 2);
    }
}

#[test]
fn a_snapshot_keeps_its_space_if_the_disk_was_briefly_full() {
    let mut cluster = settled(1);
    cluster.resize(0, TIGHT_DISK_BYTES);
    cluster.load(0, KEYS, KEYS, |_| {});

    cluster.world.hosts[0].disk.set_snapshot_delay(SLOW_WRITE_US);
    while !cluster.has_file(0, ".local") {
        cluster.load(0, WRITERS, KEYS, |_| {});
    }
    cluster.world.hosts[0].disk.set_full(true);
    cluster.run_until("the snapshot is dropped", |cluster| !cluster.has_file(0, ".local"));
    cluster.world.hosts[0].disk.set_full(false);

    cluster.load(0, 2 * KEYS, KEYS, |_| {});
}

#[test]
fn no_put_waits_for_a_snapshot_that_cannot_fit() {
    let mut cluster = settled(1);
    cluster.load(0, KEYS, KEYS, |_| {});
    cluster.run_for(1_000);
    let essential_bytes = cluster.replica(0).storage().disk_usage().essential_bytes;
    cluster.resize(0, essential_bytes + DATA_BYTES / 8 * 7);
    // Wait, because the server keeps using the earlier, larger disk size for some seconds.
    cluster.run_for(5_000);
    cluster.world.hosts[0].disk.set_snapshot_delay(100 * SLOW_WRITE_US);

    // These puts trigger a snapshot, and continue while it is written.
    let began_us = cluster.world.now_us;
    cluster.load(0, KEYS / 8 * 5, KEYS, |_| {});
    assert!(cluster.has_file(0, ".local"), "no snapshot is being written");
    assert!(cluster.world.now_us - began_us < 100 * SLOW_WRITE_US);
}

#[test]
fn a_follower_catches_up_under_writes_with_one_snapshot_from_a_disk_of_the_recommended_size() {
    let mut cluster = settled(3);
    let leader = cluster.leader();
    cluster.resize(leader, RECOMMENDED_DISK_BYTES);
    let follower = cluster.begin_transfer(KEYS, 0);
    let sent = cluster.replica(leader).status().snapshot_index;

    // Stall the transfer halfway, and write enough to make the leader's next snapshot due.
    cluster.world.hosts[follower].hung_until_us = u64::MAX;
    cluster.load(leader, KEYS / 8 * 5, KEYS, |_| {});
    cluster.world.hosts[follower].hung_until_us = 0;

    cluster.run_until("it loads the snapshot", |cluster| {
        matches!(cluster.replica(follower).catch_up(), Some(CatchUpStage::Loading(_)))
    });
    assert_eq!(cluster.replica(follower).storage().snapshot_index(), sent);
    cluster.run_until("it has caught up", |cluster| {
        let is_loaded = !cluster.replica(follower).raft().is_installing();
        assert!(!is_loaded || cluster.received_bytes(follower).is_none(), "it starts over");
        cluster.replica(follower).is_serving()
    });
}

#[test]
fn a_disk_that_is_too_small_for_two_snapshots_accepts_puts_until_it_is_full() {
    let mut cluster = settled(1);
    cluster.resize(0, TIGHT_DISK_BYTES);
    let keys = (TIGHT_DISK_BYTES - 4 * SEGMENT_BYTES) / VALUE_BYTES / 10 * 9;
    cluster.load(0, keys, keys, |_| {});
}

/// Interrupts a snapshot transfer that runs at its full rate, and checks that it regains that rate.
/// `interrupt` receives the leader and the follower, and returns the new round-trip time in ms.
fn regain_rate(after: &str, interrupt: impl FnOnce(&mut TestCluster, usize, usize) -> u64) {
    let mut cluster = settled(3);
    let leader = cluster.leader();
    let follower = cluster.begin_transfer(4 * KEYS, ROUND_TRIP_MS);
    cluster.await_full_rate(follower, ROUND_TRIP_MS, "its start");

    let round_trip_ms = interrupt(&mut cluster, leader, follower);
    cluster.await_full_rate(follower, round_trip_ms, after);
    assert_eq!(cluster.leader(), leader);
}

#[test]
fn a_transfer_regains_its_rate_after_a_paused_disk() {
    regain_rate("a paused disk", |cluster, _, follower| {
        cluster.world.hosts[follower].hung_until_us = cluster.world.now_us + 1_000 * PAUSE_MS;
        cluster.run_for(PAUSE_MS);
        ROUND_TRIP_MS
    });
}

#[test]
fn a_transfer_regains_its_rate_after_a_paused_process() {
    regain_rate("a paused follower", |cluster, _, follower| {
        cluster.world.hosts[follower].paused_until_us = cluster.world.now_us + 1_000 * PAUSE_MS;
        cluster.run_for(PAUSE_MS);
        ROUND_TRIP_MS
    });
}

#[test]
fn a_transfer_regains_its_rate_after_lost_packets() {
    regain_rate("lost packets", |cluster, leader, follower| {
        cluster.world.network.add_black_hole((leader, follower));
        cluster.run_for(PAUSE_MS);
        cluster.world.network.heal();
        cluster.run_until("the link is replaced", |cluster| !cluster.world.has_stuck_link());
        ROUND_TRIP_MS
    });
}

#[test]
fn a_transfer_regains_its_rate_after_a_reset_link() {
    regain_rate("a reset link", |cluster, leader, follower| {
        cluster.world.break_link(leader, cluster.id(follower), 1_000 * ROUND_TRIP_MS);
        cluster.run_for(2 * ROUND_TRIP_MS);
        ROUND_TRIP_MS
    });
}

#[test]
fn a_transfer_regains_its_window_after_the_round_trip_has_grown() {
    regain_rate("a longer round trip", |cluster, _, _| {
        // Raise the round-trip time in steps, so that the adaptive election timeout keeps up.
        for round_trip_ms in [200, 400] {
            cluster.world.network.set_round_trip(1_000 * round_trip_ms);
            cluster.run_for(round_trip_ms);
        }
        400
    });
}
