//! Tests servers and archivers in the environment that systemd gives them: read-only and private
//! directories, a system call filter, and the journal. The tests set these up themselves, so they
//! need no systemd.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use mokv_client::{Client, Options};
use mokv_test_support::binary::mokv;
use mokv_test_support::cluster::{Cluster, Node, READY_LIMIT, STOP_LIMIT};
use mokv_test_support::environment::root;
use mokv_test_support::machine::until_logged;
use mokv_test_support::process::Process;
use mokv_test_support::{auth, cli, poll, seccomp, skip};
use nix::libc;
use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
use nix::unistd::Pid;
use rustix::process::Signal;

/// Calls that `SystemCallFilter=@system-service ~@privileged ~@resources` forbids: all of
/// `@resources`, and those of `@privileged` that change owners and users.
const HARDENED: [i64; 17] = [
    libc::SYS_ioprio_set,
    libc::SYS_mbind,
    libc::SYS_migrate_pages,
    libc::SYS_move_pages,
    libc::SYS_sched_setaffinity,
    libc::SYS_sched_setattr,
    libc::SYS_sched_setparam,
    libc::SYS_sched_setscheduler,
    libc::SYS_set_mempolicy,
    libc::SYS_setpriority,
    SETRLIMIT,
    libc::SYS_capset,
    libc::SYS_fchown,
    libc::SYS_fchownat,
    libc::SYS_setgroups,
    libc::SYS_setresuid,
    libc::SYS_setuid,
];
/// The system call number of `setrlimit`. The crate `libc` has no constant for it on arm64.
const SETRLIMIT: i64 = if cfg!(target_arch = "aarch64") { 164 } else { 160 };
const READ_ONLY: &str = r#"mount --bind "$DIR" "$DIR"; mount -o remount,bind,ro "$DIR""#;

fn one_node(settings: &str) -> Cluster {
    let mut cluster = Cluster::empty().with_long_timeouts();
    cluster.settings = settings.to_owned();
    cluster.add_node();
    cluster
}

/// Returns the command with the words of `line` and the config file of `node`.
fn command(line: &str, node: &Node) -> Command {
    let mut command = Command::new(mokv());
    command.args(line.split(' ')).env("MOKV_CONFIG_FILE", &node.config);
    command
}

/// Like `command`, but first runs the shell script `mounts`, in which `$DIR` is `dir`.
fn command_after(mounts: &str, dir: &Path, line: &str, node: &Node) -> Command {
    fs::create_dir_all(dir).expect("the test's directory is writable");
    let mut command = Command::new("unshare");
    command.args([
        "--map-root-user",
        "--mount",
        "sh",
        "-ec",
        &format!("{mounts}; exec \"$@\""),
        "sh",
    ]);
    command.arg(mokv()).args(line.split(' ')).env("DIR", dir).env("MOKV_CONFIG_FILE", &node.config);
    command
}

/// Starts a command with an empty `log`.
fn start(command: &mut Command, log: &Path) -> Process {
    File::create(log).expect("the test's directory is writable");
    Process::spawn(command, log).expect("mokv can be started")
}

/// Starts a command under a seccomp filter that kills it at a `forbidden` call, like a unit without
/// `SystemCallErrorNumber`.
fn start_filtered(forbidden: &[i64], command: &mut Command, log: &Path) -> Process {
    seccomp::killing(forbidden, || start(command.env("INVOCATION_ID", "1"), log))
}

/// Sets the environment so that the command takes `file` for the systemd journal.
fn with_journal<'a>(command: &'a mut Command, file: &Path) -> &'a mut Command {
    let stream = File::create(file).and_then(|it| it.metadata()).expect("it can be created");
    command.env("JOURNAL_STREAM", format!("{}:{}", stream.dev(), stream.ino()))
}

/// Returns the output of a process that must end with `code`.
async fn ends_with(code: i32, mut process: Process) -> String {
    let status = poll::until_exit(&mut process, STOP_LIMIT).await;
    assert_eq!(status.code(), Some(code), "{status}: {}", process.output());
    process.output()
}

async fn stop(mut process: Process) -> String {
    process.signal(Signal::TERM);
    ends_with(0, process).await
}

async fn put(node: &Node) {
    let client = Client::new([&node.rpc_addr], Options::default()).expect("it is well formed");
    poll::until("it takes a write", READY_LIMIT, async || client.set("key", "value").await).await;
}

#[test]
fn the_packaged_units_have_a_read_only_tmp_and_make_forbidden_calls_return_errors() {
    for name in ["mokv.service", "mokv-archive.service"] {
        let unit = fs::read_to_string(root().join("packaging").join(name)).expect("it is packaged");
        let value = |key| unit.lines().find_map(|it| it.strip_prefix(key)?.strip_prefix('='));

        // Each of the last three options would make `/tmp` writable, so none may be set.
        let keys = ["ProtectSystem", "PrivateTmp", "DynamicUser", "ReadWritePaths"];
        assert_eq!(keys.map(value), [Some("strict"), None, None, None], "{name}");
        assert_eq!(value("SystemCallErrorNumber"), Some("EPERM"), "{name}");
    }
}

#[tokio::test]
async fn the_advice_for_a_private_tmp_keeps_the_data() {
    skip::unless!(skip::mounts());
    let mut cluster = one_node("");
    let node = &cluster.nodes[0];
    let top = cluster.directory().to_owned();
    let (tmp, private) = (top.join("tmp"), top.join("tmp/systemd-private-1-kv.service-a"));
    fs::create_dir_all(&private).expect("the test's directory is writable");
    let mounts = r#"mount --bind "$DIR"/systemd-private-* "$DIR""#;
    let mut serve = command_after(mounts, &tmp, "serve", node);
    let server = start(serve.arg("--data-dir").arg(tmp.join("kv")), &node.log);
    put(node).await;

    let advice = "before this server stops, pause all writes and run `mokv snapshot save FILE`";
    until_logged(&server, &format!("at each stop, because of PrivateTmp=; {advice}")).await;
    cli::within(&top, &format!("snapshot save backup --endpoints {}", node.rpc_addr)).await.ok();
    stop(server).await;
    fs::remove_dir_all(private).expect("systemd does this");
    cli::within(&top, "snapshot restore backup --config-file node-0.yaml").await.ok();

    cluster.start_node(0);
    cluster.wait_until_ready().await;
    assert_eq!(cluster.client().get("key").await.expect("it was restored").value, "value");
}

#[tokio::test]
async fn a_read_only_directory_is_named_with_the_option_of_the_unit() {
    skip::unless!(skip::mounts());
    let cluster = one_node("");
    let node = &cluster.nodes[0];
    let logs = cluster.directory().join("logs");
    let audited = format!("serve --audit-log {}/audit.log", logs.display());

    // The start with the audit log leaves a lock file, so the last start covers opening an existing
    // one.
    let data = &node.data_dir;
    for (dir, line) in [(data, "serve"), (data, "doctor"), (&logs, &*audited), (data, "serve")] {
        let mut command = command_after(READ_ONLY, dir, line, node);
        let log = ends_with(1, start(&mut command, &node.log)).await;
        assert!(log.contains("Read-only file system") && log.contains("ReadWritePaths="), "{log}");
        assert!(!log.contains("permission") && !log.contains("choose another"), "{log}");
    }
}

#[tokio::test]
async fn servers_logins_and_an_archiver_work_under_the_usual_filter() {
    for shards in [1, 4, 0] {
        let cluster = one_node(auth::SETTINGS);
        let node = &cluster.nodes[0];
        let top = cluster.directory();
        let mut serve = command(&format!("serve --shards={shards}"), node);
        let server = start_filtered(&HARDENED, &mut serve, &node.log);
        put(node).await;
        auth::add_users(&node.rpc_addr).await;
        auth::enable(&node.rpc_addr).await;

        fs::write(top.join("password"), auth::PASSWORD).expect("the test's directory is writable");
        let mut archive = command("archive run archive --user root --password-file password", node);
        archive.env("MOKV_ENDPOINTS", &node.rpc_addr).current_dir(top);
        let archiver = start_filtered(&HARDENED, &mut archive, &top.join("archiver.log"));
        until_logged(&archiver, "is current").await;

        stop(archiver).await;
        stop(server).await;
    }
}

#[tokio::test]
async fn a_filter_disables_only_the_features_whose_calls_it_forbids() {
    skip::unless!(skip::io_uring());
    let cluster = one_node("");
    let node = &cluster.nodes[0];
    // Under a CPU quota, a server pins its threads only if it may use few cores. Restrict this
    // thread to one core, which the server inherits.
    let mut one_core = CpuSet::new();
    one_core.set(sched_getcpu().expect("it runs on one")).expect("it exists");
    sched_setaffinity(Pid::from_raw(0), &one_core).expect("it may use that core");

    for (forbidden, losses) in [
        (libc::SYS_setpriority, [false, false]),
        (libc::SYS_io_uring_setup, [true, false]),
        (libc::SYS_io_uring_register, [true, false]),
        (libc::SYS_sched_setaffinity, [false, true]),
    ] {
        let mut serve = command("serve --shards=0 --io=auto", node);
        let server = start_filtered(&[forbidden], &mut serve, &node.log);
        put(node).await;

        let log = stop(server).await;
        let found =
            ["SystemCallFilter= forbids it; using epoll", "cannot pin"].map(|it| log.contains(it));
        assert_eq!(found, losses, "{forbidden}: {log}");
    }
}

#[tokio::test]
async fn the_filter_is_blamed_only_if_it_ends_the_probe() {
    skip::unless!(skip::io_uring());
    let cluster = one_node("");
    let node = &cluster.nodes[0];
    let doctor = |signals| {
        let mut command = Command::new("env");
        command.arg(signals).arg(mokv()).args(["doctor", "--io=auto"]);
        command.env("MOKV_CONFIG_FILE", &node.config).env("INVOCATION_ID", "1");
        command
    };

    for (forbidden, finding) in [
        (libc::SYS_setpriority, "io_uring: usable"),
        (libc::SYS_io_uring_setup, "SystemCallFilter= forbids it"),
    ] {
        let mut command = doctor("--ignore-signal=CHLD");
        let report = ends_with(0, start_filtered(&[forbidden], &mut command, &node.log)).await;
        assert!(report.contains(finding), "{report}");
    }

    let mut command = doctor("--default-signal=CHLD");
    let process = seccomp::failing(&[libc::SYS_wait4], || start(&mut command, &node.log));
    let report = ends_with(0, process).await;
    assert!(report.contains("cannot tell") && report.contains("using epoll"), "{report}");
    assert!(report.contains("EPERM") && !report.contains("forbids"), "{report}");
}

#[tokio::test]
async fn each_line_for_the_journal_has_its_level() {
    let cluster = one_node("log-level: debug\n");
    let node = &cluster.nodes[0];
    let levels = [("<3>", "ERROR"), ("<4>", "WARN"), ("<6>", "INFO"), ("<7>", "DEBUG")];

    for format in ["text", "json"] {
        let mut serve = command(&format!("serve --log-format={format}"), node);
        let server = start(with_journal(&mut serve, &node.log).env("MOKV_DATADIR", "d"), &node.log);
        put(node).await;

        let log = stop(server).await;
        for line in log.lines() {
            let has =
                |(prefix, name): &(&str, &str)| line.starts_with(prefix) && line.contains(name);
            assert!(levels.iter().any(has), "{line}");
        }
        assert!(log.starts_with("<4>") && log.contains("\n<6>"), "{log}");
    }
}

#[tokio::test]
async fn the_cause_of_a_failure_is_an_error_only_in_the_journal() {
    let cluster = one_node("log-level: error\n");
    let node = &cluster.nodes[0];
    let top = cluster.directory();
    let _port = std::net::TcpListener::bind(&node.rpc_addr).expect("the port was free");
    fs::write(top.join("file"), "").expect("the test's directory is writable");

    for (line, code, least_lines) in [
        ("serve --no-such-flag", 2, 2),
        ("serve --config-file=missing", 2, 1),
        ("etcd --no-such-flag", 2, 1),
        ("serve --data-dir=file/data", 1, 2),
        ("archive run archive --retention=soon", 2, 2),
    ] {
        let run = async |journal: &Path| {
            let mut command = command(line, node);
            ends_with(code, start(with_journal(&mut command, journal).current_dir(top), &node.log))
                .await
        };
        let plain = run(&top.join("elsewhere")).await;
        let marked = run(&node.log).await;

        assert!(plain.lines().count() >= least_lines && !plain.contains("<3>"), "{line}: {plain}");
        assert_eq!(marked, String::from_iter(plain.lines().map(|it| format!("<3>{it}\n"))));
    }
}

#[tokio::test]
async fn a_log_that_the_server_redirects_gets_no_prefix() {
    let cluster = one_node("");
    let node = &cluster.nodes[0];
    let top = cluster.directory();
    let _port = std::net::TcpListener::bind(&node.rpc_addr).expect("the port was free");
    let clients = &node.rpc_addr;
    let peers = &node.gossip_addr;
    let mut etcd = Command::new(mokv());
    etcd.args(["etcd", "--log-outputs=file", &format!("--listen-client-urls=http://{clients}")]);
    etcd.arg(format!("--listen-peer-urls=http://{peers}")).current_dir(top);

    assert_eq!(ends_with(1, start(with_journal(&mut etcd, &node.log), &node.log)).await, "");

    let log = fs::read_to_string(top.join("file")).expect("it was written");
    assert!(log.contains("in use") && log.lines().all(|line| !line.starts_with('<')), "{log}");
}

#[tokio::test]
async fn the_warnings_of_an_archiver_are_warnings_in_the_journal() {
    let mut cluster = one_node("");
    let top = cluster.directory().to_owned();
    let addr = cluster.nodes[0].rpc_addr.clone();
    let log = top.join("archiver.log");
    let mut archive =
        command(&format!("archive run archive --endpoints {addr}"), &cluster.nodes[0]);
    cluster.start_node(0);
    cluster.wait_until_ready().await;
    let archiver = start(with_journal(&mut archive, &log).current_dir(&top), &log);
    until_logged(&archiver, "is current").await;

    cluster.kill(0);
    until_logged(&archiver, "\n<4>mokv: warning: cannot ").await;

    let output = archiver.output();
    assert!(
        output.lines().any(|it| it.starts_with("<6>") && it.contains("is current")),
        "{output}"
    );
}
