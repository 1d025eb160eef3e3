//! Tests `mokv push` and `mokv pull`. `make recipes` also runs them against etcd.

mod concurrent_pushes;
mod prune;
mod rollback;
mod state_dir;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::time::Duration;

use mokv_client::{Client, RangeRequest};
use mokv_test_support::binary::mokv;
use mokv_test_support::cli::{self, CommandResult, FAILED};
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::process::Process;
use mokv_test_support::{auth, skip};
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::process::Command;

const HOUR: Duration = Duration::from_hours(1);

/// A working directory in which the test runs commands, with the endpoints and the user for their
/// environment.
struct WorkDir {
    dir: TempDir,
    endpoints: String,
    user: String,
}

impl WorkDir {
    fn new(cluster: &Cluster) -> WorkDir {
        let endpoints = Vec::from_iter(cluster.nodes.iter().map(|node| &*node.rpc_addr)).join(",");
        WorkDir { dir: TempDir::new().unwrap(), endpoints, user: String::new() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), content).unwrap();
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    fn list(&self, name: &str) -> String {
        let entries = fs::read_dir(self.path(name)).unwrap();
        let mut names =
            Vec::from_iter(entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()));
        names.sort();
        names.join(" ")
    }

    fn command(&self, line: &str) -> Command {
        self.prepare(cli::command(&format!("--timeout=30s {line}")))
    }

    /// Returns a script for bash, which finds `mokv` in its `PATH`.
    fn shell(&self, script: &str) -> Command {
        let mut command = cli::command_of("/bin/bash".as_ref(), ["-ec", script].into_iter());
        let _exists = fs::create_dir(self.path("bin"));
        let _exists = symlink(mokv(), self.path("bin/mokv"));
        command.env("PATH", format!("{}:/usr/bin:/bin", self.path("bin").display()));
        self.prepare(command)
    }

    fn prepare(&self, mut command: Command) -> Command {
        command
            .current_dir(&self.dir)
            .env("MOKV_ENDPOINTS", &self.endpoints)
            .env("MOKV_USER", &self.user);
        command
    }

    async fn run(&self, line: &str) -> CommandResult {
        cli::run(&mut self.command(line), b"").await
    }

    async fn run_shell(&self, script: &str) -> CommandResult {
        cli::run(&mut self.shell(script), b"").await
    }

    fn spawn(&self, line: &str) -> Process {
        Process::spawn(self.command(line).as_std_mut(), &self.path("log")).unwrap()
    }

    async fn until_has(&self, name: &str, text: &str) {
        let seen = || [self.read(name), self.read("log")];
        poll::until(text, 2 * READY_LIMIT, async || ensure(self.read(name).contains(text), seen()))
            .await;
    }
}

async fn revision(client: &Client) -> u64 {
    client.range(RangeRequest::new("any")).await.unwrap().revision()
}

/// Starts a server that commands in the returned working directory reach only through the returned
/// listener. The caller must relay the listener's connections to the server.
async fn start_behind_relay() -> (Cluster, WorkDir, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoints = listener.local_addr().unwrap().to_string();
    let mut cluster = Cluster::empty();
    cluster.settings = format!("advertise-rpc-addr: {endpoints}\n");
    cluster.options.discover = false;
    let cluster = cluster.grow(1).await;

    let work_dir = WorkDir { endpoints, ..WorkDir::new(&cluster) };
    (cluster, work_dir, listener)
}

async fn set_leased(client: &Client, key: &str) {
    client.set_with_lease(key, "held", client.grant(HOUR).await.unwrap().id).await.unwrap();
}

#[tokio::test]
async fn a_push_writes_only_differences_and_prunes_only_what_a_push_can_write() {
    let cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    let client = cluster.client();
    let kept = ["app", "app/", "app/.env", "app//x", "app/folder/", "apple"];
    for key in kept.iter().chain(&["app/old", "app/equal", "app/db/host"]) {
        client.set(*key, "").await.unwrap();
    }
    set_leased(&client, "app/lock/1").await;

    let content = b"\xef\xbb\xbfa\r\n\0\xff";
    for name in ["real/db/host", "real/.git/config", "real/db/.swp", "real/\x1b \u{f6}"] {
        work_dir.write(name, content);
    }
    work_dir.write("real/equal", "");
    symlink("db", work_dir.path("real/alias")).unwrap();
    symlink("real", work_dir.path("in")).unwrap();

    // Kubernetes lays out the volume of a ConfigMap like this.
    fs::rename(work_dir.path("real/equal"), work_dir.path("real/..data")).unwrap();
    symlink("..data", work_dir.path("real/equal")).unwrap();

    let before = revision(&client).await;
    let puts = "create\tapp/\\x1b ö\ncreate\tapp/alias/host\nupdate\tapp/db/host\n";
    assert_eq!(work_dir.run("push in app --dry-run").await.ok(), puts);
    assert_eq!(
        work_dir.run("push in/ app/ --prune").await.ok(),
        format!("{puts}delete\tapp/old\n")
    );
    work_dir.run("push in app --prune").await.says(0, "nothing to change");
    assert_eq!(revision(&client).await, before + 1);

    work_dir.run("pull app out/ --allow-skipped").await.ok();
    assert_eq!(fs::read(work_dir.path("out/alias/host")).unwrap(), content);
    work_dir.run("push out app --prune").await.says(0, "nothing to change");
}

#[tokio::test]
async fn a_bad_file_or_argument_is_named_before_any_write() {
    let cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    let client = cluster.client();
    set_leased(&client, "app/lock").await;
    for name in
        ["in/a", "in/.git/config", "in/.env", "secret", "bare/.gitkeep", "leased/a", "leased/lock"]
    {
        work_dir.write(name, "x");
    }
    let before = revision(&client).await;

    for (target, fault) in [
        ("../secret", "outside"),
        (".git/config", "hidden"),
        (".env", "hidden"),
        (".", "contains it"),
        ("none", "cannot follow"),
    ] {
        symlink(target, work_dir.path("in/z")).unwrap();
        let ran = work_dir.run("push in app").await;
        ran.says(FAILED, "in/z: ");
        ran.says(FAILED, fault);
        fs::remove_file(work_dir.path("in/z")).unwrap();
    }

    work_dir.write("in/z", vec![0; 3 << 20]);
    symlink("bare", work_dir.path("foreign")).unwrap();
    symlink("bare", work_dir.path(".planted.mokv")).unwrap();
    for (line, code, text) in [
        ("push in app --split", FAILED, "in/z: it has 3145728 bytes"),
        ("push leased app", FAILED, "leased/lock: its key app/lock has a lease"),
        ("push bare app --prune", FAILED, "bare: it has no files"),
        ("push none app", FAILED, "none: No such file"),
        ("push secret app", FAILED, "secret: it is no directory"),
        ("push in ", 2, "the prefix has no name"),
        ("push in //", 2, "the prefix has no name"),
        ("push in app//", 2, "two slashes"),
        ("pull / out", 2, "the prefix has no name"),
        ("pull app out --mode 4755", 2, "octal mode"),
        ("pull app out --", 2, "the command after the two dashes is empty"),
        ("pull app out -- ", 2, "the command after the two dashes is empty"),
        ("pull app in", FAILED, "pull into in/current"),
        ("pull app .", FAILED, "pull into ./current"),
        ("pull app secret", FAILED, "secret: it is a file"),
        ("pull app foreign/", FAILED, "foreign: it is a link"),
        ("pull app planted", FAILED, "no directory of this user"),
        ("pull app out", FAILED, "no key below app/"),
    ] {
        work_dir.run(line).await.says(code, text);
    }
    assert_eq!(revision(&client).await, before);
    assert_eq!(work_dir.list(""), ".planted.mokv bare foreign in leased secret");
}

#[tokio::test]
async fn a_hung_command_gets_a_warning_and_the_changes_follow_its_end() {
    let cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    let client = cluster.client();
    client.set("app/a", "1").await.unwrap();

    // The script loops while its marker file exists, so it also ends when a failed test's directory
    // is removed.
    work_dir.write("reload", "echo >started; while [ -e started ]; do /bin/sleep 0.1; done");
    let _pull = work_dir.spawn("pull app out --watch -- /bin/sh reload");
    work_dir.until_has("started", "\n").await;
    client.set("app/a", "2").await.unwrap();

    work_dir.until_has("log", "\"/bin/sh\" has run for 30 s").await;
    assert_eq!(work_dir.read("out/a"), "1");
    fs::remove_file(work_dir.path("started")).unwrap();
    work_dir.until_has("out/a", "2").await;
}

#[tokio::test]
async fn a_login_that_is_rejected_after_an_outage_is_reported() {
    let (mut cluster, addr) = auth::start(1, "").await;
    auth::enable(&addr).await;
    let work_dir = WorkDir { user: format!("root:{}", auth::PASSWORD), ..WorkDir::new(&cluster) };
    work_dir.run("set app/a 1").await.ok();
    work_dir.write("password", auth::PASSWORD);
    let mut pull =
        work_dir.shell("exec mokv pull app out --watch --user=alice --password-file=password");
    let mut pull = Process::spawn(pull.as_std_mut(), &work_dir.path("log")).unwrap();
    work_dir.until_has("out/a", "1").await;

    cluster.kill(0);
    work_dir.until_has("log", "stays as it is meanwhile").await;
    pull.signal(Signal::STOP);
    cluster.start_node(0);
    work_dir.run("user passwd alice --new-user-password=another-horse").await.ok();
    work_dir.run("set app/a 2").await.ok();
    pull.signal(Signal::CONT);
    work_dir.until_has("log", "UNAUTHENTICATED").await;

    work_dir.write("password", "another-horse");
    work_dir.until_has("out/a", "2").await;
    work_dir.until_has("log", "following the cluster again").await;
}

#[tokio::test]
async fn the_command_runs_until_it_has_succeeded_for_the_present_state() {
    let cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    let client = cluster.client();
    client.set("app/a", "1").await.unwrap();

    for (end, code, runs) in [
        ("exit 9", Some(9), "1"),
        ("kill -9 $PPID", None, "11"),
        ("", Some(0), "111"),
        ("", Some(0), "111"),
    ] {
        work_dir.write("reload", format!("cat out/a >>runs; {end}"));
        assert_eq!(work_dir.run("pull app out -- /bin/sh reload").await.code, code);
        assert_eq!(work_dir.read("runs"), runs);
    }

    work_dir.write("reload", "cat out/a >>runs; ! mkdir failed-once");
    let _pull = work_dir.spawn("pull app out --watch -- /bin/sh reload");
    work_dir.until_has("log", "up to date").await;
    work_dir.run("pull app out").await.says(FAILED, "another `mokv pull`");
    client.set("app/a", "2").await.unwrap();
    work_dir.until_has("runs", "22").await;

    set_leased(&client, "app/lock").await;
    client.set("app/a", "2").await.unwrap();
    client.delete("app/a").await.unwrap();
    work_dir.until_has("log", "no key below").await;
    assert_eq!([work_dir.read("out/a"), work_dir.read("runs")], ["2", "11122"]);
}

#[tokio::test]
async fn a_command_has_succeeded_even_if_that_cannot_be_recorded() {
    let cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    cluster.client().set("app/a", "1").await.unwrap();

    // A dangling symlink in place of the `.done` marker keeps the pull from recording the command's
    // success.
    work_dir.write("reload", "/bin/ln -s nowhere \"$(cd -P out && pwd).done\"");
    work_dir.run("pull app out -- /bin/sh reload").await.says(0, "the command may run again");
}

#[tokio::test]
async fn a_watch_survives_the_removal_of_its_files_and_drops_none_silently() {
    let cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    let client = cluster.client();
    client.set("app/a", "1").await.unwrap();
    let _pull = work_dir.spawn("pull app work/out --watch");
    work_dir.until_has("log", "switched").await;
    work_dir
        .run("pull app work/out/inner")
        .await
        .says(FAILED, "inside the directory of another pull");

    fs::remove_dir_all(work_dir.path("work")).unwrap();
    client.set("app/b", "2").await.unwrap();
    work_dir.until_has("work/out/b", "2").await;

    set_leased(&client, "app/a").await;
    work_dir.until_has("log", "app/a: it now has a lease").await;
}

#[tokio::test]
async fn a_full_disk_leaves_the_last_state_until_there_is_space() {
    skip::unless!(skip::mounts());
    let cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    let volume = skip::Volume::new(512 << 10);
    symlink(volume.path(""), work_dir.path("volume")).unwrap();
    work_dir.write("volume/ballast", vec![0; 300 << 10]);
    work_dir.write("in/a", "old");
    work_dir.run("push in app").await.ok();

    let _pull = work_dir.spawn("pull app volume/out --watch");
    work_dir.until_has("volume/out/a", "old").await;
    work_dir.write("in/a", "new");
    work_dir.write("in/b", vec![0; 300 << 10]);
    work_dir.run("push in app").await.ok();
    work_dir.until_has("log", "volume/out/b: No space left").await;
    assert_eq!([work_dir.list("volume/out"), work_dir.read("volume/out/a")], ["a", "old"]);

    fs::remove_file(work_dir.path("volume/ballast")).unwrap();
    work_dir.until_has("volume/out/a", "new").await;
}

#[tokio::test]
async fn a_user_of_one_prefix_reloads_whole_pushes_through_kills_and_compactions() {
    let (mut cluster, addr) = auth::start(3, "").await;
    auth::enable(&addr).await;
    let work_dir = WorkDir { user: format!("alice:{}", auth::PASSWORD), ..WorkDir::new(&cluster) };
    work_dir.write("reload", "echo $(cat out/*) >>runs");
    let mut pull = work_dir.spawn("pull app out --watch -- /bin/sh reload");

    for round in 1..=6 {
        let _first = fs::remove_dir_all(work_dir.path("in"));
        for name in ["a", "b", &format!("only-{round}")] {
            work_dir.write(&format!("in/{name}"), format!("{round}\n"));
        }

        // A stopped pull misses changes, which are then compacted.
        pull.signal(if matches!(round, 2..=4) { Signal::STOP } else { Signal::CONT });
        let victim = round % 3;
        let (pushed, ()) =
            tokio::join!(work_dir.run("push in app --prune"), async { cluster.kill(victim) });
        assert!(pushed.ok().contains(&format!("create\tapp/only-{round}")));
        cluster.start_node(victim);
        cluster.wait_until_ready().await;

        let root = cluster
            .client()
            .with_credentials(mokv_client::Credentials::new("root", auth::PASSWORD));
        poll::until("a compaction", READY_LIMIT, async || {
            root.compact(root.set("other", "").await?).await
        })
        .await;
        if matches!(round, 1 | 6) {
            work_dir.until_has("runs", &format!("{round} {round} {round}\n")).await;
        }
    }

    let runs = work_dir.read("runs");
    assert!(runs.lines().all(|line| line == [&line[..1]; 3].join(" ")), "{runs}");
    assert!(runs.lines().is_sorted_by(|earlier, later| earlier < later), "{runs}");
    work_dir.run("pull other denied --watch").await.says(6, "permission denied");
}

#[tokio::test]
async fn an_import_keeps_the_leases_of_equal_values_and_names_those_that_it_removes() {
    let (cluster, addr) = auth::start(1, "").await;
    let mut work_dir = WorkDir::new(&cluster);
    let client = cluster.client();
    client.set("app/mode", "test").await.unwrap();
    set_leased(&client, "app/lock").await;
    assert!(work_dir.run("du").await.ok().contains("(leases of all keys: 1)"));
    assert_eq!(work_dir.run("export --skip-leased").await.ok().lines().count(), 1);
    work_dir.run("export all").await.says(0, "exported 2 keys");

    let before = client.get_prefix("app/lock").await.unwrap();
    work_dir.write("all", work_dir.read("all").replace("test", "live"));
    for _ in 0..2 {
        let ran = work_dir.run("import all").await;
        assert_eq!(
            [ran.stdout, ran.stderr],
            ["2\n", "mokv: 1 keys had their value already, and still expire\n"]
        );
        assert_eq!(client.get_prefix("app/lock").await.unwrap(), before);
        assert_eq!(revision(&client).await, before[0].revision() + 1);
    }
    work_dir.write("all", work_dir.read("all").replace("held", "taken"));
    work_dir
        .run("import all")
        .await
        .says(0, "skipped 1 keys that have a value; a line with a lease");
    assert_eq!(client.get_prefix("app/lock").await.unwrap(), before);
    work_dir.write("all", r#"{"key":"app/lock","value":"mine"}"#);
    work_dir.run("import all").await.says(0, "app/lock has lost its lease, and no longer expires");

    for line in
        ["role add drop", "role grant-permission drop write box", "user grant-role alice drop"]
    {
        work_dir.run(line).await.ok();
    }
    auth::enable(&addr).await;
    work_dir.user = format!("alice:{}", auth::PASSWORD);
    work_dir.write("blind", r#"{"key":"box","value":"1"}"#);
    work_dir.run("import blind").await.says(0, "may not read");
    work_dir.write("blind", r#"{"key":"box","value":"2","lease":"7","ttl":600}"#);
    work_dir
        .run("import blind")
        .await
        .says(0, "skipped 1 keys with a lease, which this user may not");
}
