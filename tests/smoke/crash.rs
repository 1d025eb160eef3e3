//! Kills members with `kill -9` under load: no acknowledged write may be lost or applied twice.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mokv::prng::Prng;
use mokv_test_support::cluster::Cluster;
use mokv_test_support::workload::{WriteLedger, Writers, verify};

/// The number of crashes in each test.
const ROUNDS: usize = 3;
const WRITERS: usize = 64;
/// The number of acknowledged writes after a crash. Before a crash there are between this many and
/// ten times as many.
const ACKS: usize = 500;
/// The time limit for writes to resume after the leader was killed.
const RESUME_LIMIT: Duration = Duration::from_secs(1);

#[tokio::test]
async fn no_acknowledged_write_is_lost_or_applied_twice_when_leaders_are_killed() {
    let mut prng = Prng::new(1);
    let mut resumed = Vec::new();
    let mut cluster = Cluster::start(3).await;
    let ledger = Arc::new(Mutex::new(WriteLedger::default()));
    for round in 0..ROUNDS {
        let client = cluster.client();
        let writers = Writers::start(&ledger, &client, &format!("leader-{round}"), WRITERS);
        writers.wait_for_acks(acks_before_crash(&mut prng)).await;
        let leader = cluster.leader().await;
        let kill_time = Instant::now();
        cluster.kill(leader);
        resumed.push(writers.time_to_resume(kill_time).await);
        writers.wait_for_acks(ACKS).await;
        cluster.start_node(leader);
        cluster.wait_until_ready().await;
        writers.stop().await;
        verify(&ledger, &cluster).await;
        let last = resumed.last().expect("one was just pushed");
        println!("round {round}: writes resumed after {last:?}");
    }
    resumed.sort();
    println!("writes resumed after the leader's death: {}", distribution(&resumed));
    let slowest = resumed.last().expect("there was a round");
    assert!(*slowest <= RESUME_LIMIT, "writes resumed only after {slowest:?}");
}

#[tokio::test]
async fn every_acknowledged_write_is_there_after_all_members_are_killed_at_once() {
    let mut prng = Prng::new(2);
    let mut cluster = Cluster::start(3).await;
    let ledger = Arc::new(Mutex::new(WriteLedger::default()));
    for round in 0..ROUNDS {
        let client = cluster.client();
        let writers = Writers::start(&ledger, &client, &format!("all-{round}"), WRITERS);
        writers.wait_for_acks(acks_before_crash(&mut prng)).await;
        cluster.kill_all();
        for number in 0..3 {
            cluster.start_node(number);
        }
        cluster.wait_until_ready().await;
        writers.wait_for_acks(ACKS).await;
        writers.stop().await;
        verify(&ledger, &cluster).await;
        println!("round {round}: all members were killed");
    }
}

/// Returns a random number of writes, so that each crash interrupts different work.
fn acks_before_crash(prng: &mut Prng) -> usize {
    ACKS + prng.below(9 * ACKS as u64) as usize
}

fn distribution(sorted: &[Duration]) -> String {
    let at = |percent: usize| sorted[(sorted.len() - 1) * percent / 100];
    format!("min {:?}, median {:?}, p90 {:?}, max {:?}", at(0), at(50), at(90), at(100))
}
