//! Tests that unusual conditions on a machine, such as resource limits or odd file systems, neither
//! crash a member nor make it lose data.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::process::Stdio;

use bytes::Bytes;
use mokv_test_support::binary::mokv;
use mokv_test_support::cluster::{Cluster, Node, READY_LIMIT, STOP_LIMIT};
use mokv_test_support::full_cluster::{fill, wait_for_space};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::{cli, skip};
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// Runs `script` in a shell, with a server's command line as its arguments and the data directory
/// as `$DATA`. Waits until the server has taken a write.
async fn start(node: &Node, shell: &[&str], script: &str, log: Stdio) -> Child {
    fs::create_dir_all(&node.data_dir).expect("the test's directory is writable");
    let mut command = Command::new(shell[0]);
    command.args(&shell[1..]).args(["-ec", script, "sh"]).arg(mokv());
    command.env("MOKV_CONFIG_FILE", &node.config).env("DATA", &node.data_dir);
    let child = command.stdout(Stdio::null()).stderr(log).kill_on_drop(true).spawn();
    let child = child.expect("the shell can be started");
    let client = client_of(node);
    let write = async || client.set("key", Bytes::from_static(b"value")).await;
    poll::until("the server takes a write", READY_LIMIT, write).await;
    child
}

fn client_of(node: &Node) -> mokv_client::Client {
    mokv_client::Client::new([&node.rpc_addr], Default::default()).expect("a valid address")
}

fn log_of(node: &Node) -> Stdio {
    File::create(&node.log).expect("the test's directory is writable").into()
}

fn one_node() -> Cluster {
    let mut cluster = Cluster::empty();
    cluster.add_node();
    cluster
}

async fn metric(node: &Node, name: &str) -> u64 {
    let mut socket = tokio::net::TcpStream::connect(&node.metrics_addr).await.expect("it listens");
    socket.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await.expect("it reads");
    let mut text = String::new();
    socket.read_to_string(&mut text).await.expect("it answers");
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    value.unwrap_or_else(|| panic!("{name} is missing"))
}

async fn stop(mut server: Child) {
    let id = server.id().and_then(|id| Pid::from_raw(id.cast_signed())).expect("it runs");
    kill_process(id, Signal::TERM).expect("it is a child");
    let status = timeout(STOP_LIMIT, server.wait()).await.expect("it stops");
    assert_eq!(status.expect("it is a child").code(), Some(0));
}

#[tokio::test]
async fn a_closed_full_or_stuck_log_neither_ends_nor_blocks_a_server() {
    let (_, closed) = io::pipe().expect("a pipe");
    let (_reader, mut stuck) = io::pipe().expect("a pipe");
    fcntl_setfl(&stuck, OFlags::NONBLOCK).expect("a pipe takes flags");
    while stuck.write(&[0; 4096]).is_ok() {}
    fcntl_setfl(&stuck, OFlags::empty()).expect("a pipe takes flags");
    let full = File::create("/dev/full").expect("Linux has this device");
    for log in [closed.into(), stuck.into(), full.into()] {
        let cluster = one_node();
        let node = &cluster.nodes[0];
        let server = start(node, &["sh"], "exec \"$@\" --log-level=debug", log).await;
        poll::until("dropped lines are counted", READY_LIMIT, async || {
            // The server logs each of these connections, which fills the log.
            for _ in 0..500 {
                drop(std::net::TcpStream::connect(&node.gossip_addr).expect("it listens"));
            }
            ensure(metric(node, "mokv_log_lines_dropped_total").await > 0, "none")
        })
        .await;
        client_of(node).set("key", Bytes::new()).await.expect("it serves on");
        stop(server).await;
    }
}

#[tokio::test]
async fn a_member_whose_files_are_gone_stops_and_says_why() {
    let mut cluster = Cluster::start(3).await;
    let losses: [fn(&Path) -> io::Result<()>; 3] = [
        |dir| fs::remove_dir_all(dir),
        |dir| fs::rename(dir, dir.with_extension("moved")),
        |dir| fs::remove_file(dir.join("identity")),
    ];
    for (number, lose) in losses.into_iter().enumerate() {
        let lose = async || lose(&cluster.nodes[number].data_dir);
        poll::until("the files are gone", READY_LIMIT, lose).await;
        let status = poll::until_exit(&mut cluster.take_process(number), STOP_LIMIT).await;
        assert_eq!(status.code(), Some(74));
        let output = cluster.nodes[number].output();
        // The second message appears if the member was just creating a file.
        let causes = ["was deleted, moved or replaced", "No such file or directory"];
        assert!(causes.iter().any(|cause| output.contains(cause)), "{output}");
        assert!(output.contains("may have lost writes that it acknowledged"), "{output}");
    }
}

#[tokio::test]
async fn members_of_both_back_ends_form_one_cluster() {
    skip::unless!(skip::io_uring());
    let mut cluster = Cluster::empty();
    let mut servers = Vec::new();
    for io in ["epoll", "uring", "epoll"] {
        let number = cluster.add_node();
        let node = &cluster.nodes[number];
        let server = start(node, &["sh"], &format!("exec \"$@\" --io={io}"), log_of(node)).await;
        let maps = fs::read_to_string(format!("/proc/{}/maps", server.id().expect("it runs")));
        assert_eq!(maps.expect("it is a child").contains("[io_uring]"), io == "uring");
        servers.push(server);
    }
    cluster.wait_for_voters(&[0, 1, 2]).await;
    stop(servers.remove(0)).await;
    client_of(&cluster.nodes[1]).set("key", Bytes::new()).await.expect("the others commit");
}

#[tokio::test]
async fn too_little_locked_memory_falls_back_to_epoll() {
    let cluster = one_node();
    let node = &cluster.nodes[0];
    let script = "ulimit -l 64; exec \"$@\" --io=auto --shards=2";
    stop(start(node, &["sh"], script, log_of(node)).await).await;
    assert_eq!(node.output().matches("using epoll").count(), 1, "{}", node.output());
}

#[tokio::test]
async fn executors_share_the_connections_that_1024_descriptors_allow() {
    const CONNECTIONS: usize = 850;
    skip::unless!(skip::open_files(2 * CONNECTIONS as u64));
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("up to the maximum");
    let cluster = one_node();
    let node = &cluster.nodes[0];
    let server = start(node, &["sh"], "ulimit -n 1024; exec \"$@\" --shards=8", log_of(node)).await;
    let ask = async |socket: &mut tokio::net::TcpStream| {
        socket.write_all(b"GET /version HTTP/1.1\r\nhost: localhost\r\n\r\n").await?;
        while socket.read_u8().await? != b'}' {}
        io::Result::Ok(())
    };
    let mut sockets = Vec::new();
    for _ in 0..CONNECTIONS {
        let mut socket = tokio::net::TcpStream::connect(&node.rpc_addr).await.expect("it listens");
        ask(&mut socket).await.expect("the connection is accepted");
        sockets.push(socket);
    }
    client_of(node).set("key", Bytes::new()).await.expect("a write beside them");
    for mut socket in sockets {
        ask(&mut socket).await.expect("the connection is still open");
    }
    stop(server).await;
}

#[tokio::test]
async fn a_server_stays_on_the_cores_that_it_may_use() {
    let allowed = |task: &Path| {
        let status = fs::read_to_string(task.join("status")).ok()?;
        status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:\t")).map(str::to_owned)
    };
    let own = allowed("/proc/self".as_ref()).expect("Linux lists them");
    let last = own.rsplit([',', '-']).next().expect("there is a core");
    let cluster = one_node();
    let node = &cluster.nodes[0];
    let shell = ["taskset", "-c", last, "sh"];
    let server = start(node, &shell, "exec \"$@\" --shards=0", log_of(node)).await;
    let tasks = fs::read_dir(format!("/proc/{}/task", server.id().expect("it runs")));
    let mut cores: Vec<_> =
        tasks.expect("it is a child").flatten().filter_map(|task| allowed(&task.path())).collect();
    cores.dedup();
    assert_eq!(cores, [last]);
}

#[tokio::test]
async fn a_filesystem_without_a_size_or_direct_io_takes_writes() {
    skip::unless!(skip::mounts());
    let cluster = one_node();
    let node = &cluster.nodes[0];
    let script = "mount -t ramfs ramfs \"$DATA\"; \"$@\" doctor >&2; exec \"$@\"";
    let shell = ["unshare", "--map-root-user", "--mount", "sh"];
    stop(start(node, &shell, script, log_of(node)).await).await;
    assert!(node.output().contains("ok    disk io"), "{}", node.output());
}

#[tokio::test]
async fn the_log_the_status_and_doctor_name_exhausted_inodes() {
    skip::unless!(skip::mounts());
    let cluster = one_node();
    let node = &cluster.nodes[0];
    let script =
        "mount -t tmpfs -o size=300m,nr_inodes=100 tmpfs \"$DATA\"; cd \"$DATA\"; exec \"$@\"";
    let shell = ["unshare", "--map-root-user", "--mount", "sh"];
    let server = start(node, &shell, script, log_of(node)).await;
    let volume = format!("/proc/{}/cwd", server.id().expect("it runs"));
    let doctor = async || {
        let mut doctor = cli::command(&format!("doctor --data-dir {volume} --config-file"));
        cli::run(doctor.arg(&node.config), b"").await.stdout
    };
    assert!(!doctor().await.contains("inodes"));

    let others = Path::new(&volume).join("others");
    fs::create_dir(&others).expect("inodes are left");
    assert!((0..100).any(|number| File::create(others.join(number.to_string())).is_err()));
    fill(&client_of(node), 0, "disk full").await;

    poll::until("the log and the status name the cause", READY_LIMIT, async || {
        let log = node.output();
        let status = cli::at(&node.rpc_addr, "status").await.stderr;
        ensure(
            log.contains("to free inodes") && log.contains("out of inodes: cannot create"),
            log,
        )?;
        let texts =
            ["the disk of node-0 is out of inodes", "NOSPACE on node-0: a disk is out of inodes"];
        ensure(texts.iter().all(|text| status.contains(text)), status)
    })
    .await;
    assert!(doctor().await.contains("warn  inodes: 0 inodes are free"));

    fs::remove_dir_all(others).expect("they can be deleted");
    wait_for_space(&client_of(node)).await;
}

#[tokio::test]
async fn the_start_logs_the_memory_limit_and_its_source() {
    let cluster = one_node();
    let node = &cluster.nodes[0];
    for (script, expected) in [
        (
            "ulimit -d 1048576; exec \"$@\" --shards=1",
            "is 768 MiB max_memory_bytes=805306368 source=\"3/4 of RLIMIT_DATA (1024 MiB)\"",
        ),
        (
            "exec \"$@\" --max-memory-bytes=128Mi",
            "is 128 MiB max_memory_bytes=134217728 source=\"the setting max-memory-bytes\"",
        ),
    ] {
        stop(start(node, &["sh"], script, log_of(node)).await).await;
        assert!(node.output().contains(expected), "{}", node.output());
    }
}

#[tokio::test]
async fn doctor_fails_on_a_filesystem_that_takes_no_data() {
    let cluster = one_node();
    let mut command = Command::new("sh");
    command.args(["-c", "trap '' XFSZ; ulimit -f 0; exec \"$0\" doctor \"--config-file=$1\""]);
    let output = command.arg(mokv()).arg(&cluster.nodes[0].config).output().await.expect("it runs");
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("fail  disk io") && !output.status.success(), "{report}");
}

#[tokio::test]
async fn a_leader_on_large_sectors_of_an_odd_device_sends_its_snapshot() {
    skip::unless!(skip::root(), skip::succeeds("loop devices", "losetup --find; mkfs.ext4 -V"));
    // Unmounting detaches the loop device. In the mock of sysfs, minor device 0 has no `queue`
    // directory, like a partition.
    let script = r#"
        truncate --size=400M "$DATA.img"
        mkfs.ext4 -q -b 4096 "$DATA.img"
        device=$(losetup --sector-size=4096 --find --show "$DATA.img")
        mount "$device" "$DATA" || failed=1
        losetup --detach "$device"
        test -z "$failed"
        mount -t tmpfs tmpfs /sys/dev/block
        mkdir /sys/dev/block/7:0
        "$@" doctor >&2
        exec "$@" --max-memory-bytes=134217728"#;
    let mut cluster = one_node();
    let node = &cluster.nodes[0];
    let _leader = start(node, &["unshare", "--mount", "sh"], script, log_of(node)).await;
    let client = client_of(node);
    for number in 0..100 {
        let value = Bytes::from(vec![7; 1_000_003]);
        client.set(format!("key-{}", number % 5), value).await.expect("a write");
    }
    let joiner = cluster.add_node();
    cluster.start_node(joiner);
    cluster.wait_until_ready().await;
    assert!(metric(&cluster.nodes[joiner], "mokv_snapshot_installs_total").await > 0);
    assert_eq!(cluster.status(joiner).await.expect("it serves").keys, 6);
}
