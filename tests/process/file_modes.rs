//! Tests file permissions. Other users of the machine must not be able to read a member's files. A
//! file that the member cannot write must not crash it after its start, and `mokv doctor` must
//! report such files.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use mokv_client::Client;
use mokv_test_support::binary::mokv;
use mokv_test_support::cli::within;
use mokv_test_support::cluster::{Cluster, Node, READY_LIMIT, STOP_LIMIT};
use mokv_test_support::machine::until_ready;
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::process::Process;
use mokv_test_support::scrape::metric;
use mokv_test_support::skip;
use rustix::process::Signal;

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o777
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    dir.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect()
}

#[tokio::test]
async fn a_restore_is_private_and_a_start_restricts_only_its_own_files_and_only_for_others() {
    let mut cluster = Cluster::empty().with_long_timeouts().grow(1).await;
    let top = cluster.directory().to_owned();
    let dir = cluster.nodes[0].data_dir.clone();
    cluster.client().set("k", "secret").await.unwrap();
    within(&top, &format!("snapshot save backup --endpoints {}", cluster.nodes[0].rpc_addr))
        .await
        .ok();
    cluster.kill(0);
    fs::remove_dir_all(&dir).unwrap();

    within(&top, "snapshot restore backup --config-file node-0.yaml").await.ok();
    assert_eq!(mode(&dir), 0o700);
    let own = entries(&dir);
    for file in &own {
        assert_eq!(mode(file), 0o600, "{file:?}");
    }

    let notes = dir.join("notes");
    fs::write(&notes, "").unwrap();
    symlink(&notes, dir.join("quota-enforced")).unwrap();
    for file in entries(&dir) {
        fs::set_permissions(file, Permissions::from_mode(0o664)).unwrap();
    }
    cluster.start_node(0);
    cluster.wait_until_ready().await;
    cluster.kill(0);
    for file in own.iter().filter(|file| file.exists()) {
        assert_eq!(mode(file) & 0o007, 0, "{file:?}");
    }
    assert!(own.iter().any(|file| file.exists() && mode(file) == 0o660));
    assert_eq!(mode(&notes), 0o664);
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

/// Returns the files whose names have `prefix` and no suffix, oldest first.
fn named(dir: &Path, prefix: &str) -> Vec<PathBuf> {
    let mut files = entries(dir);
    files.retain(|file| file.file_name().unwrap().to_string_lossy().starts_with(prefix));
    files.retain(|file| file.extension().is_none());
    files.sort();
    files
}

/// Starts a server with an empty log file, in a user namespace without a uid mapping. There, file
/// modes apply even to root.
fn start_without_privileges(node: &Node) -> Process {
    fs::write(&node.log, "").unwrap();
    let mut command = Command::new("unshare");
    command.arg("--user").arg(mokv()).arg("--config-file").arg(&node.config);
    Process::spawn(&mut command, &node.log).unwrap()
}

/// Overwrites a large value until `is_done`.
async fn write_until(client: &Client, is_done: impl Fn() -> bool) {
    poll::until("the log has grown enough", 4 * READY_LIMIT, async || {
        client.set("large", vec![7; 1_000_000]).await.expect("the server serves");
        ensure(is_done(), "not yet")
    })
    .await;
}

#[tokio::test]
async fn a_member_replaces_removes_or_only_reads_the_files_that_it_cannot_write() {
    skip::unless!(skip::mounts());
    let mut cluster = Cluster::empty().with_long_timeouts();
    cluster.settings = "max-memory-bytes: 128Mi\n".to_owned();
    let mut cluster = cluster.grow(1).await;
    let client = cluster.client();
    let dir = cluster.nodes[0].data_dir.clone();
    write_until(&client, || named(&dir, "snapshot-").len() == 2).await;
    cluster.stop(0, Signal::TERM).await;

    let snapshots = named(&dir, "snapshot-");
    let [.., older, newest] = &snapshots[..] else { panic!("two are kept") };
    set_mode(older, 0o000);
    set_mode(newest, 0o400);
    set_mode(&dir.join("log-end"), 0o400);

    let spare = |number: u64| dir.join(format!("spare-{number:016x}"));
    named(&dir, "spare-").iter().for_each(|file| fs::remove_file(file).unwrap());
    for (number, mode) in [(1, 0o000), (2, 0o200), (3, 0o400)] {
        fs::File::create(spare(number)).unwrap().set_len(mokv::storage::SEGMENT_BYTES).unwrap();
        set_mode(&spare(number), mode);
    }
    symlink("missing", spare(4)).unwrap();
    fs::create_dir(spare(5)).unwrap();

    let mut server = start_without_privileges(&cluster.nodes[0]);
    until_ready(&server).await;
    assert!((1..=4).all(|number| spare(number).symlink_metadata().is_err()));
    assert!(server.output().contains("delete it to free its space"), "{}", server.output());

    // A new member must be able to receive the read-only snapshot.
    let joiner = cluster.add_node();
    cluster.start_node(joiner);
    cluster.wait_until_ready().await;
    assert!(metric(&cluster, joiner, "mokv_snapshot_installs_total").await > 0);
    assert!(!server.output().contains("cannot read a file"), "{}", server.output());

    let segment = named(&dir, "wal-").pop();
    let has_rolled = || named(&dir, "wal-").pop() > segment;
    write_until(&client, || has_rolled() && !older.exists()).await;
    assert_eq!(mode(&dir.join("log-end")), 0o600);
    assert_eq!(server.exit_status(), None);
}

#[tokio::test]
async fn a_start_fails_only_for_files_that_would_crash_the_server_later() {
    skip::unless!(skip::mounts());
    let mut cluster = Cluster::start(1).await;
    cluster.stop(0, Signal::TERM).await;
    let node = &cluster.nodes[0];
    let dir = &cluster.nodes[0].data_dir;

    for path in [dir, &dir.join("hard-state"), &named(dir, "wal-")[0]] {
        let before = mode(path);
        set_mode(path, before & !0o200);
        let mut server = start_without_privileges(node);
        let status = poll::until_exit(&mut server, STOP_LIMIT).await;
        set_mode(path, before);

        let name = path.file_name().unwrap().to_string_lossy();
        let output = server.output();
        let names_it = |line: &str| line.contains(&*name) && line.contains("Permission denied");
        assert!(status.code() == Some(1) && output.lines().any(names_it), "{output}");
    }

    set_mode(&dir.join("log-end"), 0o000);
    until_ready(&start_without_privileges(node)).await;

    fs::remove_file(dir.join("log-end")).unwrap();
    symlink("missing/file", dir.join("log-end")).unwrap();
    let server = start_without_privileges(node);
    until_ready(&server).await;
    poll::until("the link is replaced", READY_LIMIT, async || {
        ensure(dir.join("log-end").is_file(), server.output())
    })
    .await;
}

#[tokio::test]
async fn doctor_as_root_names_the_files_that_the_owner_of_the_directory_cannot_use() {
    const OWNER: u32 = 54_321;
    skip::unless!(skip::root());
    let mut cluster = Cluster::start(1).await;
    cluster.kill(0);
    let node = &cluster.nodes[0];
    let top = cluster.directory();
    fs::create_dir(top.join("keys")).unwrap();
    for name in ["tls.crt", "keys/tls.key", "secret", "audit.log", "node-0/notes"] {
        fs::write(top.join(name), "").unwrap();
    }
    // The paths are relative, because only root may be able to reach the checkout.
    let line = "doctor --config-file node-0.yaml --data-dir node-0 --audit-log audit.log \
        --tls-cert-file tls.crt --tls-key-file keys/tls.key --tls-trusted-ca-file tls.crt \
        --tls-gossip-key-file tls.crt --auth-token jwt,sign-method=HS256,priv-key=secret";
    let finding = async || {
        let report = within(top, line).await.stdout;
        report.lines().find(|line| line.contains("file access")).map(str::to_owned)
    };
    assert_eq!(finding().await, None, "root owns the directory");

    let give = |path: &Path, uid| chown(path, Some(uid), Some(uid)).unwrap();
    let all =
        [vec![top.to_owned()], entries(top), entries(&top.join("keys")), entries(&node.data_dir)];
    all.concat().iter().for_each(|path| give(path, OWNER));
    // The server never uses this file, so its owner does not matter.
    give(&top.join("node-0/notes"), 0);
    let who = format!("file access: the user {OWNER}, who owns node-0,");
    assert_eq!(finding().await, Some(format!("ok    {who} can use the server's files")));

    for (name, mode, expected) in [
        ("node-0.yaml", 0o600, "read node-0.yaml"),
        ("tls.crt", 0o640, "read tls.crt"),
        ("keys", 0o700, "read keys/tls.key"),
        ("secret", 0o600, "read secret"),
        ("audit.log", 0o644, "write audit.log"),
        ("node-0/identity", 0o644, "write node-0/identity"),
    ] {
        let path = top.join(name);
        give(&path, 0);
        fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
        assert_eq!(finding().await, Some(format!("warn  {who} cannot {expected}")));
        give(&path, OWNER);
    }
}
