//! Tests the import of etcd's snapshots. The script `tests/fixtures/import/record` created the
//! snapshots, and recorded etcd's responses for comparison.

use std::fs::{self, File};
use std::io::Cursor;
use std::path::Path;

use mokv::backup::{BackupError, BackupFormat, EtcdHashCheck, RestoreTarget, VerifiedBackup};
use mokv::storage::SnapshotPart;
use mokv_client::etcdserverpb::WatchCreateRequest;
use mokv_test_support::backup::first_watched_write;
use mokv_test_support::binary::mokv;
use mokv_test_support::cli::{self, CommandResult, at, command};
use mokv_test_support::cluster::Cluster;
use mokv_test_support::fixtures::{fixture, start_from, start_with};
use mokv_test_support::skip;
use serde_json::{Value, json};

const PAGE_BYTES: usize = 4096;
const HASH_BYTES: usize = 32;

#[tokio::test]
async fn a_snapshot_of_each_etcd_version_keeps_its_responses_passwords_and_permissions() {
    for name in ["users-3.4", "users-3.5", "users-3.6", "users-3.7", "disabled"] {
        compare(name, &start_from(name, "").await);
    }
}

#[tokio::test]
async fn the_status_names_what_would_be_imported() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    fs::write(dir.path().join("db"), fixture("users-3.4.db")).expect("it is writable");
    let plain = snapshot(dir.path(), "status db").await.ok();
    assert!(plain.starts_with("revision 17, 143 versions"), "{plain}");
    assert!(
        plain.ends_with("from etcd: 117 keys, 3 leases, 3 users, 4 roles, auth on\n"),
        "{plain}"
    );
    let json = snapshot(dir.path(), "status db -o json").await.ok();
    let json: Value = serde_json::from_str(&json).expect("it is JSON");
    assert_eq!((&json["revision"], &json["etcd"]["auth_enabled"]), (&json!(17), &json!(true)));
}

#[tokio::test]
async fn a_file_may_be_gzipped_or_piped_and_is_restored_for_the_owner_of_the_directory() {
    use std::os::unix::fs::{MetadataExt, chown};

    let dir = tempfile::tempdir().expect("a temporary directory");
    let gzipped = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/import/users-3.4.db.gz");
    let status = snapshot(dir.path(), &format!("status {gzipped}")).await.ok();
    let packed = fs::read(gzipped).expect("it exists");
    for (input, why) in
        [(fixture("users-3.4.db"), "-: "), (packed, "-: the gzipped file is incomplete")]
    {
        for command in ["snapshot status -", "snapshot status /dev/stdin"] {
            assert_eq!(cli::run(&mut cli::command(command), &input).await.ok(), status);
        }
        let cut = cli::run(&mut cli::command("snapshot status -"), &input[..input.len() / 2]).await;
        cut.says(1, why);
    }
    let mut homeless = cli::command(&format!("snapshot status {gzipped}"));
    cli::run(homeless.env("TMPDIR", dir.path().join("missing")), b"").await.says(1, "(TMPDIR)");
    // Ignore a failure, because only root can change the directory's owner.
    let _ = chown(dir.path(), Some(65532), None);
    snapshot(dir.path(), &format!("restore {gzipped} --data-dir data")).await.ok();
    let owner = |path: &Path| path.metadata().expect("it exists").uid();
    for file in fs::read_dir(dir.path().join("data")).expect("it exists").flatten() {
        assert_eq!(owner(&file.path()), owner(dir.path()), "{file:?}");
    }
}

#[tokio::test]
async fn the_revision_is_kept_without_a_key_that_has_it() {
    for name in ["deleted", "compacted", "empty"] {
        compare(name, &start_from(name, "").await);
    }
}

#[tokio::test]
async fn a_snapshot_of_a_restored_etcd_has_its_revision_and_its_leases() {
    for name in ["marked", "restored"] {
        compare(name, &start_from(name, "").await);
    }
    let dir = tempfile::tempdir().expect("a temporary directory");
    fs::write(dir.path().join("db"), fixture("restored.db")).expect("it is writable");
    let status = snapshot(dir.path(), "status db").await;
    status.says(0, r#"key "orphan" has a lease that does not exist"#);
}

#[tokio::test]
async fn a_key_that_the_last_revision_changed_twice_is_watched_and_outlasts_a_compaction() {
    let cluster = start_from("repeated", "").await;
    let status = snapshot(cluster.directory(), "status db").await.ok();
    assert!(status.starts_with("revision 7, 15 versions"), "{status}");
    for (key, range_end, expected) in
        [("a", "z", "-a -b -c -e +a +b +d +e -d -e"), ("a", "", "-a +a"), ("e", "", "-e +e -e")]
    {
        let key = key.into();
        let range_end = range_end.into();
        let request =
            WatchCreateRequest { key, range_end, start_revision: 7, ..Default::default() };
        let mut watch = cluster.client().watch(request).await.expect("the server serves");
        let events = watch.next().await.expect("the revision is kept");
        let changes = events.into_iter().map(|event| {
            let key = event.kv.expect("it has a key").key;
            format!("{}{}", ["+", "-"][event.r#type as usize], key.escape_ascii())
        });
        assert_eq!(changes.collect::<Vec<_>>().join(" "), expected);
    }
    let history = at(&cluster.nodes[0].rpc_addr, "history e").await.ok();
    let last = history.lines().filter_map(|line| line.strip_prefix("7\t")?.split('\t').next());
    assert_eq!(Vec::from_iter(last), ["DELETE", "PUT", "DELETE"], "{history}");
    compare("repeated", &cluster);
}

#[test]
fn a_corrupt_meta_page_gives_the_commit_of_the_other_and_a_warning() {
    let mut file = fixture("users-3.7.db");
    file.truncate(file.len() - HASH_BYTES);
    // In a snapshot, both bbolt meta pages describe the same commit, so either one suffices.
    let intact = convert(&file, usize::MAX).expect("it is intact");
    for page in [0, 1] {
        let mut file = file.clone();
        file[page * PAGE_BYTES..][..PAGE_BYTES].fill(0);
        assert!(convert(&file, usize::MAX).expect("one page is enough") == intact);
        let import = VerifiedBackup::open(
            Cursor::new(file),
            EtcdHashCheck::WarnOnly,
            1 << 20,
            &|_, _, _| {},
        );
        assert!(import.expect("it was converted").warnings.concat().contains("the last commit"));
    }
}

#[tokio::test]
async fn the_db_of_a_member_needs_a_flag_and_a_stopped_etcd() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    fs::write(dir.path().join("db"), fixture("member.db")).expect("it is writable");
    assert_rejected(dir.path(), "", "add --skip-hash-check").await;
    let status = snapshot(dir.path(), "status db --skip-hash-check").await;
    status.says(0, "may also lack the last writes");
    assert!(status.stdout.contains("from etcd: 117 keys, 3 leases"), "{status:?}");
    let held = File::open(dir.path().join("db")).expect("it was written");
    held.lock().expect("no other process has it");
    assert_rejected(dir.path(), " --skip-hash-check", "etcd is using this file").await;
    snapshot(dir.path(), "status .").await.says(1, "not a regular file");
    compare("member", &start_from("member", " --skip-hash-check").await);
}

#[tokio::test]
async fn a_watch_gets_the_history_that_etcd_has_not_compacted() {
    let cluster = start_from("member", " --skip-hash-check").await;
    let addr = &cluster.nodes[0].rpc_addr;
    let request = |start_revision| WatchCreateRequest {
        key: "app/".into(),
        range_end: "app0".into(),
        start_revision,
        ..Default::default()
    };
    let mut watch = cluster.client().watch(request(17)).await.expect("the server serves");
    let events = watch.next().await.expect("the revision is kept");
    let changes = events.iter().map(|it| (it.r#type, it.kv.clone().expect("it has a key").key));
    assert_eq!(changes.collect::<Vec<_>>(), [(0, "app/txn".into()), (1, "app/last".into())]);
    let mut watch = cluster.client().watch(request(16)).await.expect("the server serves");
    let events = watch.next().await.expect("the revision is kept");
    assert_eq!(events[0].kv.as_ref().map(|kv| kv.mod_revision), Some(16));
    at(addr, "watch app/txn --revision 2").await.says(1, "were compacted");
}

#[tokio::test]
async fn a_bump_raises_the_revision_and_keeps_the_keys() {
    let cluster = start_with("deleted", " --bump-revision 1000 --mark-compacted").await;
    let addr = &cluster.nodes[0].rpc_addr;
    let all = call(addr, &Value::Null, "kv/range", &json!({"key": "AA==", "range_end": "AA=="}));
    assert_eq!(all["kvs"], recorded("deleted")[0].3["kvs"]);
    let first: u64 = all["header"]["revision"].as_str().unwrap().parse().unwrap();
    assert!(first >= 1005, "{first}");
    at(addr, &format!("get kept --revision {}", first - 2)).await.says(1, "compacted");
    at(addr, &format!("watch kept --revision {}", first - 1)).await.says(1, "were compacted");
    assert_eq!(first_watched_write(&cluster, first).await, first + 1);
}

#[tokio::test]
async fn a_watch_starts_at_the_revision_to_which_etcd_was_bumped() {
    let cluster = start_from("marked", "").await;
    assert_eq!(first_watched_write(&cluster, 1017).await, 1018);
}

#[tokio::test]
async fn a_bad_file_is_rejected_with_its_cause_and_leaves_nothing() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let whole = fixture("users-3.7.db");
    let bare = &whole[..whole.len() - HASH_BYTES];
    let flipped = |file: &[u8], at: usize| [&file[..at], &[!file[at]], &file[at + 1..]].concat();
    let zeroed = [&bare[..2 * PAGE_BYTES], &vec![0; bare.len() - 2 * PAGE_BYTES]].concat();
    // Replaces the last byte of each occurrence of `text`, both on used pages and on free ones.
    let replaced = |text: &[u8], last: u8| {
        let mut file = bare.to_vec();
        let found = bare.windows(text.len()).enumerate().filter(|(_, it)| *it == text);
        found.for_each(|(at, _)| file[at + text.len() - 1] = last);
        file
    };
    let renamed = |name: &[u8]| replaced(name, b'z');
    let skip = " --skip-hash-check";
    for (file, flags, cause) in [
        (flipped(&whole, whole.len() / 2), "", "does not match the SHA-256"),
        (flipped(&whole, whole.len() - 1), "", "does not match the SHA-256"),
        (flipped(&whole, 16), "", "does not match the SHA-256"),
        (flipped(&flipped(bare, 40), PAGE_BYTES + 40), skip, "page 0 has a wrong checksum"),
        (zeroed, skip, "has an invalid header"),
        (whole[..100].to_vec(), "", "truncated"),
        (whole[..whole.len() - 1].to_vec(), skip, "truncated"),
        (bare[..bare.len() - PAGE_BYTES].to_vec(), skip, "truncated"),
        (whole[..whole.len() - PAGE_BYTES].to_vec(), "", "truncated"),
        (renamed(b"authEnabled"), skip, "bucket `auth` has an invalid record"),
        (renamed(b"authUsers"), skip, "no bucket `authUsers`"),
        (replaced(b"storageVersion3.7", b'8'), skip, "from etcd 3.8"),
    ] {
        fs::write(dir.path().join("db"), file).expect("the directory is writable");
        assert_rejected(dir.path(), flags, cause).await;
    }
}

#[tokio::test]
async fn an_oversized_key_stops_only_a_restore_for_mokv() {
    for (file, cause) in [
        (fixture("long-key.db"), r#"key "x\x1b[2Jkkk"#),
        (fixture("long-key.db"), "it has 4097 bytes, and the limit is 4096"),
        (fixture("large-value.db"), r#"the value of "x-large" is too large"#),
    ] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let run = async |line| snapshot(dir.path(), line).await;
        fs::write(dir.path().join("db"), file).expect("the directory is writable");
        run("restore db --data-dir data").await.says(1, cause);
        run("convert db new.mokv").await.says(1, cause);
        assert_eq!(fs::read_dir(dir.path()).expect("it exists").count(), 1, "{cause}");
        run("convert db new.db --to etcd").await.ok();
        run("status new.db").await.says(0, cause);
        run("convert db new.mokv --skip-oversized-keys").await.says(0, cause);
        run("restore db --data-dir data --skip-oversized-keys").await.says(0, "are skipped");
    }
}

#[tokio::test]
async fn a_restore_keeps_other_files_and_replaces_only_an_unfinished_one() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = |name| dir.path().join(name);
    fs::create_dir_all(path("member/snap")).expect("the directory is writable");
    fs::write(path("member/snap/db"), fixture("member.db")).expect("the directory is writable");
    let unfinished = mokv::storage::FileName::SnapshotTemp(
        mokv::storage::SnapshotSource::Received,
        mokv::types::Index(1),
    );
    fs::write(dir.path().join(unfinished.to_string()), vec![1; 1 << 20]).expect("it is writable");
    let line = "restore member/snap/db --skip-hash-check --bump-revision=0 --data-dir .";
    snapshot(dir.path(), line).await.ok();
    snapshot(dir.path(), line).await.says(1, "has data");
    snapshot(dir.path(), "status member/snap/db --skip-hash-check").await.says(0, "is outdated");
    snapshot(dir.path(), "status .").await.says(1, "are outdated");
    let saved = snapshot(dir.path(), "save copy.mokv --data-dir .").await.ok();
    assert!(saved.starts_with("revision 17, 144 versions"), "{saved}");
    assert!(fs::read(path("member/snap/db")).expect("it stays") == fixture("member.db"));
}

#[tokio::test]
async fn a_restore_on_a_full_disk_leaves_nothing() {
    skip::unless!(skip::mounts());
    let dir = tempfile::tempdir().expect("a temporary directory");
    fs::write(dir.path().join("db"), fixture("users-3.7.db")).expect("it is writable");
    let script = "mkdir small && mount -t tmpfs -o size=16k none small && \
                  \"$0\" snapshot restore db --data-dir small/new/data; code=$?; ls -A small; exit $code";
    let mut unshare = tokio::process::Command::new("unshare");
    unshare.args(["--map-root-user", "--mount", "sh", "-c", script]).arg(mokv());
    let ran = cli::run(unshare.current_dir(dir.path()), b"").await;
    ran.says(1, "No space left");
    assert_eq!(ran.stdout, "");
}

#[test]
fn keys_beyond_the_memory_are_rejected() {
    let error = convert(&fixture("member.db"), 10 << 10).expect_err("there are 117 keys");
    assert!(error.to_string().contains("the file is too large"), "{error}");
    let file = fixture("member.db");
    let import =
        VerifiedBackup::open(Cursor::new(file), EtcdHashCheck::WarnOnly, 1 << 20, &|_, _, _| {});
    let mut import = import.expect("it is intact");
    let target = |memory_bytes| RestoreTarget {
        memory_bytes,
        ..RestoreTarget::unlimited(BackupFormat::Mokv)
    };
    let error = import.plan(&target(16 << 10)).expect_err("one value and its key have 13 KB");
    assert!(error.to_string().contains("raise --max-memory-bytes"), "{error}");
    import.plan(&target(32 << 10)).expect("the keys fit");
}

#[test]
fn no_corruption_to_the_start_of_a_page_panics_or_loses_a_key_silently() {
    let mut file = fixture("users-3.7.db");
    file.truncate(file.len() - HASH_BYTES);
    let count = |parts: &[SnapshotPart]| {
        let items = |part: &_| if let SnapshotPart::Items(items) = part { items.len() } else { 0 };
        parts.iter().map(items).sum::<usize>()
    };
    let intact = count(&convert(&file, usize::MAX).expect("it is intact"));
    let mut rejection_count = 0;
    for at in (0..file.len()).filter(|at| at % PAGE_BYTES < 32) {
        file[at] ^= 0x81;
        match convert(&file, usize::MAX) {
            Ok(parts) => assert_eq!(count(&parts), intact, "byte {at}"),
            Err(_) => rejection_count += 1,
        }
        file[at] ^= 0x81;
    }
    assert!(rejection_count > 100, "{rejection_count}");
}

fn convert(file: &[u8], max_memory_bytes: usize) -> Result<Vec<SnapshotPart>, BackupError> {
    let backup = VerifiedBackup::open(
        Cursor::new(file.to_vec()),
        EtcdHashCheck::WarnOnly,
        max_memory_bytes,
        &|_, _, _| {},
    )?;
    backup.restore(&RestoreTarget::unlimited(BackupFormat::Mokv), |_, _, _| {})?.1.collect()
}

async fn snapshot(dir: &Path, line: &str) -> CommandResult {
    cli::run(command(&format!("snapshot {line}")).current_dir(dir), b"").await
}

/// Asserts that both snapshot commands reject the file `db`, with `cause` in their error.
async fn assert_rejected(dir: &Path, flags: &str, cause: &str) {
    for line in ["status db", "restore db --data-dir new/data"] {
        snapshot(dir, &format!("{line}{flags}")).await.says(1, cause);
    }
    assert_eq!(fs::read_dir(dir).expect("it exists").count(), 1, "{cause}");
}

/// Returns the login, path and body of each recorded call, and etcd's response.
fn recorded(name: &str) -> Vec<(Value, String, Value, Value)> {
    serde_json::from_slice(&fixture(&format!("{name}.json"))).expect("it is a list of calls")
}

fn compare(name: &str, cluster: &Cluster) {
    let comparable = |mut response: Value| {
        response["header"] = response["header"]["revision"].take();
        // Only the gateways of etcd before 3.6 repeat the message in the field `error`, so ignore
        // that field.
        response["error"].take();
        response["TTL"] =
            response["TTL"].as_str().map(|ttl| ttl.parse::<i64>().is_ok_and(|it| it > 3000)).into();
        if let Some(keys) = response["keys"].as_array_mut() {
            keys.sort_by_key(Value::to_string);
        }
        response
    };
    let calls = recorded(name);
    // The recording script compacted etcd before it made the calls, so do the same here.
    if name != "repeated" {
        let compaction = json!({ "revision": calls[0].2["revision"] });
        call(&cluster.nodes[0].rpc_addr, &calls[0].0, "kv/compaction", &compaction);
    }
    for (login, path, body, expected) in calls {
        let response = call(&cluster.nodes[0].rpc_addr, &login, &path, &body);
        assert_eq!(comparable(response), comparable(expected), "{name}: {login} {path} {body}");
    }
}

fn call(addr: &str, login: &Value, path: &str, body: &Value) -> Value {
    let config = ureq::Agent::config_builder().proxy(None).http_status_as_error(false).build();
    let mut request = config.new_agent().post(format!("http://{addr}/v3/{path}"));
    if !login.is_null() {
        let response = call(addr, &Value::Null, "auth/authenticate", login);
        let token = response["token"].as_str().unwrap_or_else(|| panic!("{login}: {response}"));
        request = request.header("Authorization", token);
    }
    request.send_json(body).expect("the server serves").body_mut().read_json().expect("it is JSON")
}
