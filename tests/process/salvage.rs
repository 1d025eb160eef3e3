//! Tests the way from a damaged last copy to a running cluster.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;

use mokv_test_support::binary::mokv;
use mokv_test_support::cluster::{Cluster, STOP_LIMIT};
use mokv_test_support::poll;

#[tokio::test]
async fn the_intact_keys_of_a_damaged_last_copy_are_salvaged() {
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

/// Runs a command that must exit with `code`. Returns all that it prints.
fn run(cluster: &Cluster, args: &str, code: i32) -> String {
    let output =
        Command::new(mokv()).args(args.split(' ')).current_dir(cluster.directory()).output();
    let output = output.expect("mokv can be started");
    assert_eq!(output.status.code(), Some(code), "{args}: {output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).expect("it prints text")
}
