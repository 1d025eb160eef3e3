//! Tests the recovery of a cluster that lost its majority.

use mokv_test_support::backup::{all, start_from};
use mokv_test_support::cli::{self, command};
use mokv_test_support::cluster::Cluster;
use mokv_test_support::keys::write_all;

const KEYS: u64 = 20_000;

#[tokio::test]
async fn the_data_of_a_lost_cluster_is_recovered_from_one_member() {
    let mut cluster = Cluster::start(3).await;
    write_all(&cluster.client(), KEYS).await;
    let expected = all(&cluster.client(), 0).await;
    let leader = cluster.leader().await;
    let status = cluster.status(leader).await.expect("it answers");
    cluster.kill_all();

    // Any two of the three members together have all acknowledged writes.
    let mut survivors = Vec::new();
    for node in &cluster.nodes[..2] {
        let file = node.data_dir.with_extension("mokv").display().to_string();
        let line = format!("snapshot save {file} --data-dir {}", node.data_dir.display());
        let saved = cli::run(&mut command(&line), b"").await;
        saved.says(0, "the log ends in term ");

        let (_, end) = saved.stderr.split_once("the log ends").expect("it says so");
        let numbers = end.split([' ', ',', ';']).filter_map(|word| word.parse::<u64>().ok());
        survivors.push((Vec::from_iter(numbers), file));
    }
    let (end, file) = survivors.into_iter().max().expect("there are two");
    assert!(end[0] >= status.term && end[1] >= status.commit_index, "{end:?} after {status:?}");

    start_from(&mut cluster, &file, &[]).await;
    assert!(all(&cluster.client(), 0).await == expected, "the restored data differs");
}
