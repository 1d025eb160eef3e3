//! Tests salvage: recovering a running cluster from its last copy of the data when that copy is
//! corrupt.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::Duration;

use mokv_test_support::binary::mokv;
use mokv_test_support::cluster::{Cluster, STOP_LIMIT};
use mokv_test_support::{cli, poll};

#[tokio::test]
async fn the_intact_keys_of_a_corrupt_last_copy_are_salvaged() {
    let mut cluster = Cluster::start(1).await;
    let keys = ["before", "damaged", "after"];
    for key in keys {
        cluster.client().set(key, key).await.expect("the server serves");
    }
    cluster.kill(0);
    let wal = cluster.nodes[0].data_dir.join("wal-0000000000000001");
    let mut bytes = fs::read(&wal).expect("the server made it");
    let at = bytes.windows(7).position(|it| it == b"damaged").expect("the write is in the log");
    bytes[at] = 0;
    let file = File::options().write(true).open(&wal).expect("the server made it");
    file.write_all_at(&[0], at as u64).expect("it is writable");

    cluster.start_node(0);
    assert!(!poll::until_exit(&mut cluster.take_process(0), STOP_LIMIT).await.success());
    for message in [
        cluster.nodes[0].output(),
        run(&cluster, "doctor --config-file node-0.yaml", 1),
        run(&cluster, "snapshot save whole --data-dir node-0", 1),
    ] {
        assert!(
            message.contains("Keep this directory") && message.contains("--salvage"),
            "{message}"
        );
    }
    let report = run(&cluster, "snapshot save consistent --data-dir node-0 --salvage", 0);
    for line in ["is damaged at byte", "missing: the writes", "--salvage=all"] {
        assert!(report.contains(line), "{report}");
    }
    let report = run(&cluster, "snapshot save all --data-dir node-0 --salvage=all", 0);
    assert!(report.contains("missing: the writes") && !report.contains("left out"), "{report}");
    assert!(run(&cluster, "snapshot save all --data-dir node-0 --salvage", 2).contains("exists"));
    assert!(run(&cluster, "snapshot restore all --config-file node-0.yaml", 1).contains("aside"));
    assert!(fs::read(&wal).expect("it is kept") == bytes, "the damaged file was changed");

    for (backup, saved) in [("consistent", [true, false, false]), ("all", [true, false, true])] {
        fs::remove_dir_all(&cluster.nodes[0].data_dir).expect("it exists");
        run(&cluster, &format!("snapshot restore {backup} --config-file node-0.yaml"), 0);
        cluster.start_node(0);
        cluster.wait_until_ready().await;
        for (key, is_saved) in keys.into_iter().zip(saved) {
            let value = cluster.client().get(key).await.ok().map(|found| found.value);
            assert_eq!(value, is_saved.then(|| key.into()), "{backup}");
        }
        cluster.kill(0);
    }
}

#[tokio::test]
async fn leased_keys_and_users_are_salvaged_whichever_earlier_block_is_corrupt() {
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client();
    let addr = cluster.nodes[0].rpc_addr.clone();
    let lease = client.grant(Duration::from_hours(1)).await.expect("the server serves").id;
    client.set_with_lease("leased-key", "v", lease).await.expect("the server serves");
    cli::at(&addr, "user add alice --no-password").await.ok();
    cluster.kill(0);

    let wal = cluster.nodes[0].data_dir.join("wal-0000000000000001");
    let bytes = fs::read(&wal).expect("the server made it");
    let file = File::options().write(true).open(&wal).expect("the server made it");
    let has =
        |bytes: &[u8], text: &str| bytes.windows(text.len()).position(|it| it == text.as_bytes());
    let end = has(&bytes, "leased-key").expect("the write is in the log");

    // A block has a header of 32 bytes with its length at byte 24, and is padded to 8 bytes.
    let next = |at: &usize| {
        let len_bytes = u32::from_le_bytes(bytes[at + 24..][..4].try_into().unwrap());
        Some(at + (32 + len_bytes as usize).next_multiple_of(8))
    };
    let blocks = Vec::from_iter(std::iter::successors(Some(4096), next).take_while(|at| *at < end));
    assert!(blocks.len() > 2, "the upgrade and the grant come before the put: {blocks:?}");
    for &at in &blocks[..blocks.len() - 1] {
        file.write_all_at(&[!bytes[at + 36]], at as u64 + 36).expect("it is writable");
        let report =
            run(&cluster, &format!("snapshot save {at} --data-dir node-0 --salvage=all"), 0);
        file.write_all_at(&bytes[at + 36..][..1], at as u64 + 36).expect("it is writable");

        let backup = fs::read(cluster.directory().join(at.to_string())).expect("it was saved");
        assert!(has(&backup, "leased-key").and(has(&backup, "alice")).is_some(), "{at}: {report}");
    }
}

/// Runs a command that must exit with `code`. Returns all that it prints.
fn run(cluster: &Cluster, args: &str, code: i32) -> String {
    let output =
        Command::new(mokv()).args(args.split(' ')).current_dir(cluster.directory()).output();
    let output = output.expect("mokv can be started");
    assert_eq!(output.status.code(), Some(code), "{args}: {output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).expect("it prints text")
}
