//! Tests `mokv archive`, and restores from an archive, as an operator uses them. The submodule
//! `faults` does so while it kills the processes involved.

mod azure;
mod bucket;
mod export;
mod faults;
mod history;
mod maintenance;
mod mock;
mod outages;
mod proxies;
mod reconnect_points;
mod released;

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mokv::rpc::tls::certificates::CertificateAuthority;
use mokv_client::{Client, Credentials, KeyValue, Keys, PutRequest, RangeRequest, TxnRequest};
use mokv_test_support::auth;
use mokv_test_support::backup::revision_by_clock;
use mokv_test_support::binary::mokv;
use mokv_test_support::cli::{self, CommandResult};
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::ports::free_ports;
use mokv_test_support::process::Process;
use mokv_test_support::scrape::http_get;
use mokv_test_support::tls::{ClusterTlsFiles, trusting};
use rustix::process::Signal;
use serde_json::Value;

/// An archive under test: its URL, the environment variables needed to access it, and the
/// executable that runs commands on it.
#[derive(Clone)]
struct Archive {
    binary: OsString,
    url: String,
    env: Vec<(&'static str, String)>,
    scratch: PathBuf,
}

impl Archive {
    fn at(url: &Path, scratch: &Path) -> Archive {
        Archive {
            binary: mokv(),
            url: url.display().to_string(),
            env: Vec::new(),
            scratch: scratch.to_owned(),
        }
    }

    /// Builds a `mokv` command from `line`, replacing `URL` by the archive's URL. A `~` stands for
    /// a space within an argument.
    fn command(&self, line: &str) -> tokio::process::Command {
        let words = line.split(' ').map(|it| it.replace('~', " ").replace("URL", &self.url));
        let mut command = cli::command_of(&self.binary, words);
        command.envs(self.env.clone()).env("TZ", "XYZ-2");
        command.env("TMPDIR", &self.scratch).current_dir(&self.scratch);
        command
    }

    async fn run(&self, line: &str) -> CommandResult {
        cli::run(&mut self.command(line), b"").await
    }

    /// Starts an archiver, whose output is appended to the file `log`.
    fn start(&self, log: &str, flags: &str) -> Process {
        let mut command = self.command(&format!("archive run URL {flags}"));
        Process::spawn(command.as_std_mut(), &self.scratch.join(log)).expect("mokv can be started")
    }

    /// Waits until the newest timeline has the number `timeline`, and `revision` can be restored
    /// from it. Returns that timeline's restorable ranges of revisions.
    async fn until_has(&self, timeline: u64, revision: u64) -> Vec<(u64, u64)> {
        let what = format!("timeline {timeline} has revision {revision}");
        poll::until(&what, READY_LIMIT, async || {
            let ran = self.run("archive status URL -o json").await;
            let status: Value = ran.stdout.parse().unwrap_or_default();
            let newest = status["timelines"].as_array().and_then(|all| all.last());
            let spans = newest.filter(|it| it["timeline"] == timeline).map(|it| &it["spans"]);
            let spans = spans.and_then(Value::as_array).into_iter().flatten();
            let spans = spans.filter(|span| span["state"] == "restorable");
            let spans = spans.filter_map(|it| it["first"].as_u64().zip(it["last"].as_u64()));
            let spans = Vec::from_iter(spans);
            tokio::time::sleep(Duration::from_millis(50)).await;
            ensure(spans.last().is_some_and(|span| span.1 >= revision), ran).map(|()| spans)
        })
        .await
    }

    /// Replaces the first member of `cluster` by a restore that keeps the revision. Returns the
    /// command's result.
    async fn restore(&self, cluster: &mut Cluster, flags: &str) -> CommandResult {
        self.restore_with(cluster, &format!("--bump-revision=0 {flags}")).await
    }

    /// Like `restore`, but passes only `flags` to the restore command.
    async fn restore_with(&self, cluster: &mut Cluster, flags: &str) -> CommandResult {
        cluster.kill_all();
        let _ = fs::remove_dir_all(&cluster.nodes[0].data_dir);
        let config = cluster.nodes[0].config.display();
        let line = format!("snapshot restore URL --config-file={config} {flags}");
        let ran = self.run(line.trim_end()).await;
        assert_eq!(ran.code, Some(0), "{ran:?}");
        cluster.start_node(0);
        cluster.wait_until_ready().await;
        ran
    }

    /// Returns the objects in a folder of the first timeline, in order.
    fn objects(&self, folder: &str) -> Vec<PathBuf> {
        let entries = fs::read_dir(Path::new(&self.url).join("timeline-1").join(folder));
        let mut paths = Vec::from_iter(entries.expect("it exists").flatten().map(|it| it.path()));
        paths.sort_unstable();
        paths
    }
}

/// Returns the revision of a cluster, and all its keys.
async fn state(client: &Client) -> Result<(u64, Vec<KeyValue>), mokv_client::Error> {
    client.range(RangeRequest::new(Keys::all())).await.map(|found| (found.revision(), found.kvs))
}

async fn stop(archiver: &mut Process) {
    archiver.signal(Signal::TERM);
    assert!(poll::until_exit(archiver, READY_LIMIT).await.success(), "{}", archiver.output());
}

#[tokio::test]
async fn each_quota_change_triggers_one_base_backup_and_a_restore_has_the_quotas() {
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client();
    let dir = cluster.directory().to_owned();
    let archive = Archive::at(&dir.join("archive"), &dir);
    client.set_quota("ads/", 1 << 20).await.expect("it serves");
    let mut archiver =
        archive.start("a.log", &format!("--endpoints {}", cluster.nodes[0].rpc_addr));
    archive.until_has(1, 1).await;

    client.set_quota("shop/", 1 << 30).await.expect("it serves");
    let has_second = async || ensure(archive.objects("base").len() >= 2, ());
    poll::until("a base has the new quota", READY_LIMIT, has_second).await;
    archive.until_has(1, client.set("shop/key", "v").await.expect("it serves")).await;
    stop(&mut archiver).await;
    assert_eq!(archive.run("archive verify URL").await.ok(), "intact: 2 bases, 1 revisions\n");

    let quotas = client.quotas("").await.expect("it serves");
    archive.restore(&mut cluster, "").await;
    assert_eq!(cluster.client().quotas("").await, Ok(quotas));
}

#[tokio::test]
async fn an_accidental_delete_shows_in_the_log_and_the_state_before_it_is_restored() {
    let mut cluster = Cluster::start(1).await;
    let archive = Archive::at(&cluster.directory().join("off/site"), cluster.directory());
    let client = cluster.client();
    let port = free_ports(1)[0];
    let endpoints = format!("--endpoints {}", cluster.nodes[0].rpc_addr);
    let mut archiver =
        archive.start("a.log", &format!("{endpoints} --metrics-addr 127.0.0.1:{port}"));
    archive.until_has(1, 1).await;
    let lease = client.grant(Duration::from_mins(15)).await.expect("it serves").id;
    let put = |txn: TxnRequest, n| {
        txn.then(PutRequest::new(format!("app/{n:02}"), "\x1b[2J").lease(lease))
    };
    let filled =
        client.txn((0..40).fold(TxnRequest::new(), put)).await.expect("it serves").revision();
    let before = state(&client).await.expect("it serves");
    archive.until_has(1, filled).await;
    client.delete_prefix("app/").await.expect("it serves");
    let last = client.set("later", "v").await.expect("it serves");
    let metrics = http_get(&format!("127.0.0.1:{port}"), "/metrics").await;
    assert!(metrics.contains("mokv_archive_bases_total 1") && metrics.contains("_lag_seconds "));
    stop(&mut archiver).await;

    let log = archive.run("archive log URL app/ --prefix --since 1h~ago").await.ok();
    let lines = Vec::from_iter(log.lines().map(|line| line.split_once('\t').expect("a time")));
    assert_eq!((lines.len(), lines[0].1), (41, "2\tPUT\tapp/00\t\\x1b[2J"), "{log}");
    assert_eq!(lines[40].1, "3\tDELETE\tapp/00 ... app/39\t40 keys");
    let time = lines[0].0.replace(' ', "~");
    assert!(time.ends_with("+02:00"), "{time}");
    assert_eq!(archive.run("archive verify URL").await.ok(), "intact: 1 bases, 3 revisions\n");
    let mode = |path: &PathBuf| path.metadata().expect("it exists").permissions().mode() & 0o777;
    assert_eq!(["base", "log"].map(|it| mode(&archive.objects(it)[0])), [0o600; 2]);
    let converted = archive.run("snapshot convert URL etcd.db").await.ok();
    assert!(converted.starts_with(&format!("revision {last},")), "{converted}");
    assert!(archive.run("snapshot status etcd.db").await.ok().contains("from etcd: 1 keys"));

    let flags = format!("--at {}", time.trim_end_matches("~+02:00"));
    let earliest = revision_by_clock();
    archive
        .restore_with(&mut cluster, &flags)
        .await
        .says(0, &format!("{} is revision 2,", lines[0].0));
    let client = cluster.client();
    let (revision, keys) = state(&client).await.expect("it serves");
    assert!(revision >= earliest && keys == before.1, "{revision}: {keys:?}");
    assert_eq!(client.time_to_live(lease, false).await.map(|it| it.granted_ttl), Ok(900));

    let archiver = archive.start("a.log", &endpoints);
    archive.until_has(2, client.set("new", "v").await.expect("it serves")).await;
    assert!(archiver.output().contains("is another cluster; leaving timeline 1"));
    let rejected = archive.run("snapshot status URL --at 3").await;
    rejected.says(1, "before the start of the archive");
    rejected.says(1, "timeline 1 has revision 3");
    assert!(
        archive
            .run("snapshot status URL --at 3 --timeline 1")
            .await
            .ok()
            .starts_with("revision 3,")
    );
    archive.run(&format!("snapshot status URL --at {time}")).await.says(0, "2 of timeline 1");
}

#[tokio::test]
async fn a_change_of_users_is_archived_and_old_bases_are_pruned() {
    let (mut cluster, addr) = auth::start(1, "").await;
    let archive = Archive::at(&cluster.directory().join("archive"), cluster.directory());
    let as_user = |name| format!("--endpoints {addr} --user {name}:{}", auth::PASSWORD);
    let mut archiver = archive.start("a.log", &as_user("root"));
    archive.until_has(1, 1).await;
    auth::enable(&addr).await;
    let bases = async || ensure(archive.objects("base").len() == 2, archiver.output());
    poll::until("there is a base with access control", READY_LIMIT, bases).await;
    archive.run(&format!("archive run URL --endpoints {addr}")).await.says(5, "--user");
    archive
        .run(&format!("archive run URL {}", as_user("alice")))
        .await
        .says(6, "permission denied");
    stop(&mut archiver).await;
    assert!(!archiver.output().contains(auth::PASSWORD));

    let old = archive.objects("base");
    let mut archiver = archive.start("a.log", &format!("{} --retention 2s", as_user("root")));
    let root = Credentials::new("root", auth::PASSWORD);
    let last =
        cluster.client().with_credentials(root.clone()).set("k", "v").await.expect("it serves");
    let pruned = async || ensure(old.iter().all(|base| !base.exists()), archiver.output());
    poll::until("the old bases are pruned", READY_LIMIT, pruned).await;
    stop(&mut archiver).await;
    archive.restore(&mut cluster, "").await;
    assert!(state(&cluster.client()).await.is_err_and(|error| error.is_unauthenticated()));
    assert_eq!(state(&cluster.client().with_credentials(root)).await.map(|it| it.0), Ok(last));
}

#[tokio::test]
async fn an_archiver_follows_a_change_of_certificates() {
    let mut cluster = Cluster::empty();
    let [old, new] =
        ["old", "new"].map(|name| CertificateAuthority::new(name).expect("an authority"));
    cluster.settings = ClusterTlsFiles::new(&cluster, &old).settings();
    cluster.options.tls = Some(trusting(&[&old, &new]));
    let mut cluster = cluster.grow(1).await;
    let archive = Archive::at(&cluster.directory().join("archive"), cluster.directory());
    let flags = "--timeout 1s --cacert tls/ca.crt --cert tls/tls.crt --key tls/tls.key --endpoints";
    let _archiver = archive.start("a.log", &format!("{flags} {}", cluster.nodes[0].rpc_addr));
    archive.until_has(1, 1).await;
    cluster.kill(0);
    ClusterTlsFiles::new(&cluster, &new);
    cluster.start_node(0);
    cluster.wait_until_ready().await;
    archive.until_has(1, cluster.client().set("k", "v").await.expect("it serves")).await;
}

/// Returns a copy of `tests/fixtures/archives/1`, an archive of format 1. Its revisions:
///
/// | revision | change |
/// |---|---|
/// | 2 | `a` = 1, before the first base backup |
/// | 3, 4, 5 | `b` = 2 with a lease of 600 s, `a` = 3, and `b` is deleted; a segment each |
/// | 6 to 8 | a hole: `c` = 6, 7 and 8; then the second base backup |
/// | 9 | `d` = 9 |
fn format_1_fixture(cluster: &Cluster) -> Archive {
    fixture(cluster, 1)
}

fn fixture(cluster: &Cluster, format: u32) -> Archive {
    let copy = cluster.directory().join("archive");
    let _ = fs::remove_dir_all(&copy);
    let mut command = std::process::Command::new("cp");
    command
        .arg("-r")
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../fixtures/archives/{format}")))
        .arg(&copy);
    assert!(command.status().expect("cp exists").success());
    Archive::at(&copy, cluster.directory())
}

#[tokio::test]
async fn an_archive_of_format_1_is_restored() {
    let mut cluster = Cluster::empty();
    cluster.add_node();
    let archive = format_1_fixture(&cluster);
    assert_eq!(archive.until_has(1, 9).await, [(2, 5), (8, 9)]);
    for (revision, expected) in [(4, "a=3@2/4/2 b=2@3/3/1"), (9, "a=3@2/4/2 c=8@6/8/3 d=9@9/9/1")] {
        archive.restore(&mut cluster, &format!("--at {revision}")).await;
        let (found, keys) = state(&cluster.client()).await.expect("it serves");
        let show = |KeyValue { key, value, create_revision, mod_revision, version, .. }: &_| {
            let [key, value] = [key, value].map(|it| it.escape_ascii());
            format!("{key}={value}@{create_revision}/{mod_revision}/{version}")
        };
        assert_eq!(
            (found, &*Vec::from_iter(keys.iter().map(show)).join(" ")),
            (revision, expected)
        );
        if revision == 4 {
            let lease = cluster.client().time_to_live(keys[1].lease, false).await;
            assert_eq!(lease.map(|it| it.granted_ttl), Ok(600));
        }
    }
}

#[tokio::test]
async fn an_unrestorable_point_is_rejected_with_the_nearest_restore_points() {
    let cluster = Cluster::empty();
    let rejected = async |archive: &Archive, at: &str, texts: &[&str]| {
        let ran = archive.run(&format!("snapshot restore URL --data-dir new --at {at}")).await;
        texts.iter().for_each(|text| ran.says(1, text));
        assert!(!cluster.directory().join("new").exists());
    };
    let archive = format_1_fixture(&cluster);
    rejected(&archive, "7", &["is in a hole", "is revision 5 (", "or revision 8 ("]).await;
    rejected(&archive, "10", &["after the end", "is revision 9 ("]).await;
    rejected(&archive, "2001-01-01", &["2001-01-01 00:00:00.000 +02:00 is before", "revision 2 ("])
        .await;
    let status: Value = archive.run("archive status URL -o json").await.ok().parse().expect("JSON");
    let hole = &status["timelines"][0]["spans"][1];
    let second = hole["to"].as_str().and_then(|it| it.split_once('.')).expect("a time").0;
    rejected(&archive, &format!("{second}Z"), &["is in a hole"]).await;

    let logs = archive.objects("log");
    let bases = archive.objects("base");
    fs::write(&logs[2], "MOKVARCH\x01\0\0\0 and something else").expect("it is writable");
    let nearest = ["is revision 3 (", "or revision 8 ("];
    rejected(&archive, "5", &[&["0004 is damaged: its checksum"], &nearest[..]].concat()).await;
    fs::remove_file(&logs[2]).expect("it exists");
    rejected(&archive, "4", &[&["0004 is missing"], &nearest[..]].concat()).await;
    fs::write(&bases[1], "").expect("it is writable");
    rejected(&archive, "9", &[".gz is damaged", "is revision"]).await;
    let verified = archive.run("archive verify URL").await;
    verified.says(1, "damaged or missing objects: 2");
    assert!(verified.stdout.ends_with("intact: 1 bases, 3 revisions\n"), "{verified:?}");
    archive.run("snapshot status URL --at 3").await.ok();
    fs::write(&logs[5], "MOKVARCH\x03\0\0\0 of a later release").expect("it is writable");
    archive.run("archive status URL").await.says(1, "has format 3");
}

#[tokio::test]
async fn a_log_that_no_base_precedes_is_reported_and_so_is_a_time_after_the_end() {
    let cluster = Cluster::empty();
    let archive = format_1_fixture(&cluster);
    let now = format!("{:.0}", jiff::Timestamp::now());
    archive
        .run(&format!("snapshot status URL --at {now}"))
        .await
        .says(0, "warning: the archive ends there");
    fs::remove_file(&archive.objects("base")[1]).expect("it exists");
    let verified = archive.run("archive verify URL").await;
    verified.says(1, "damaged or missing objects: 1");
    assert!(verified.stdout.contains("a base for the log up to revision 9"), "{verified:?}");
    assert!(archive.run("archive status URL -o plain").await.ok().contains("\thole\t6\t9\t"));
    archive.run("snapshot status URL").await.says(0, "the log goes on to revision 9");
    archive.run("snapshot status URL --at 9").await.says(1, "after a hole that no base follows");
}

#[tokio::test]
async fn a_wrong_location_or_option_is_named() {
    let cluster = Cluster::empty();
    let mut archive = format_1_fixture(&cluster);
    let closed = format!("http://127.0.0.1:{}", free_ports(1)[0]);
    archive.env =
        vec![("AWS_ACCESS_KEY_ID", "user".into()), ("AWS_SECRET_ACCESS_KEY", "hush".into())];
    archive.env.push(("AWS_ENDPOINT_URL", closed));
    fs::write(cluster.directory().join("file"), "").expect("it is writable");
    for (line, code, text) in [
        ("archive status nowhere", 1, "nowhere: no such directory"),
        ("archive verify .", 1, "there is no archive"),
        ("archive log URL --timeline 2", 1, "there is no timeline 2"),
        ("archive status s3://user:hush@bucket", 2, "belong in the AWS_* variables"),
        ("archive status az://shop/path?sig=hush", 2, "belong in the AZURE_* variables"),
        ("archive status user:hush/hush@bucket", 2, "a user and a password"),
        ("archive status az://shop", 2, "set AZURE_STORAGE_ACCOUNT"),
        ("archive status az:/shop", 2, "lacks a slash"),
        ("archive status s3:/bucket", 2, "lacks a slash"),
        ("snapshot status ftp://user:hush@127.0.0.1", 2, "ftp:// is not supported"),
        ("archive status s3://bucket/path", 1, "s3://bucket/path: the request failed"),
        ("archive run URL --retention 1M --endpoints 127.0.0.1:1", 2, "not a retention time"),
        ("snapshot status URL --at 20m", 2, "20m ago"),
        ("snapshot status file --at 3", 2, "is no archive"),
    ] {
        let ran = archive.run(line).await;
        ran.says(code, text);
        assert!(!ran.stderr.contains("hush"), "{ran:?}");
    }
}
