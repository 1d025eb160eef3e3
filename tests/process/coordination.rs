//! Tests `mokv watch`, `lease`, `lock` and `elect`, also while members fail.

use std::fs;
use std::process::Stdio;
use std::time::Duration;

use mokv_client::{PutRequest, TxnRequest};
use mokv_test_support::binary::mokv;
use mokv_test_support::cli::{self, at, command};
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::coordination::{RunningCommand, create, until_queued};
use mokv_test_support::poll;
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;

const LOST: Option<i32> = Some(75);
/// A shell script that ignores SIGTERM. So does its child process, which keeps stdout open.
const IGNORES_SIGTERM: &str =
    "trap '' TERM; sleep 60 & trap 'echo term' TERM; echo $MOKV_LOCK_KEY; wait; wait";

#[tokio::test]
async fn a_watch_has_each_change_once_when_its_member_is_killed_or_frozen() {
    let mut cluster = Cluster::start(3).await;
    cluster.options.discover = false;
    for (prefix, signal) in [("killed", Signal::KILL), ("frozen", Signal::STOP)] {
        let leader = cluster.leader().await;
        let mut client = cluster.client();
        let mut failed = None;
        let mut watch = RunningCommand::start(
            &cluster,
            leader,
            &format!("watch {prefix} --prefix --revision 1 --limit 40"),
            "",
        );
        let mut unread = Vec::new();
        for number in 0..40 {
            unread.push(create(&client, &format!("{prefix}{number}")).await);
            if number < 20 {
                assert_eq!(watch.line().await, unread.remove(0));
            } else if failed.is_none() {
                failed.insert(cluster.take_process(leader)).signal(signal);
                client = cluster.client();
            }
        }
        for line in unread {
            assert_eq!(watch.line().await, line);
        }
        assert_eq!(watch.code().await, Some(0));
        drop(failed);
        cluster.start_node(leader);
        cluster.wait_until_ready().await;
    }
}

#[tokio::test]
async fn no_process_of_a_command_outlives_its_lock() {
    let mut cluster = Cluster::start(1).await;
    let addr = &cluster.nodes[0].rpc_addr.clone();
    fs::write(cluster.directory().join("text"), "").expect("writable");
    for (program, code) in [("./missing", 127), ("./text", 126)] {
        let mut lock = command(&format!("lock l --endpoints {addr} -- {program}"));
        cli::run(lock.current_dir(cluster.directory()), b"").await.says(code, "cannot run");
    }
    for name in 0..20 {
        let early =
            RunningCommand::start(&cluster, 0, &format!("lock {name}"), "kill -9 $PPID; sleep 60");
        assert_eq!(early.code().await, None);
    }
    let [mut killed, mut removed, mut cut_off] = ["a", "b", "c"].map(|name| {
        RunningCommand::start(
            &cluster,
            0,
            &format!("lock {name} --ttl 3 --timeout 1s"),
            IGNORES_SIGTERM,
        )
    });
    killed.line().await;
    killed.signal(Signal::KILL);
    assert_eq!(killed.code().await, None);

    cluster.client().delete(removed.line().await).await.expect("the server serves");
    assert_eq!(removed.line().await, "term");
    assert_eq!(removed.code().await, LOST);

    cut_off.line().await;
    cluster.signal(0, Signal::STOP);
    let notice = timeout(Duration::from_secs(3), cut_off.line()).await;
    assert_eq!(notice.expect("it comes within the TTL"), "term");
    assert_eq!(cut_off.code().await, LOST);
}

#[tokio::test]
async fn a_job_that_is_ended_leaves_no_descendant_in_any_group_or_session() {
    let cluster = Cluster::start(1).await;
    // All descendants keep stdout open, so it closes only when all have exited. The one under
    // `setsid` is an orphan and ignores SIGTERM.
    let job = r#"(setsid sh -c 'trap "" TERM; echo $MOKV_LOCK_KEY; exec sleep 600' &)
        timeout 600 env -i /bin/sh -c 'echo $0; exec sleep 600' $MOKV_LOCK_KEY; exit 1"#;
    for (name, signal, code) in [
        ("stopped", Some(Signal::TERM), Some(128 + 15)),
        ("hung-up", Some(Signal::HUP), Some(128 + 1)),
        ("killed", Some(Signal::KILL), None),
        ("removed", None, LOST),
    ] {
        let mut lock = RunningCommand::start(&cluster, 0, &format!("lock {name}"), job);
        let key = lock.line().await;
        assert_eq!(lock.line().await, key);
        match signal {
            Some(signal) => lock.signal(signal),
            None => drop(cluster.client().delete(key).await.expect("the server serves")),
        }
        assert_eq!(lock.code().await, code, "{name}");
    }
}

#[tokio::test]
async fn a_descendant_can_clean_up_before_the_lock_is_released() {
    let cluster = Cluster::start(1).await;
    let job = r#"trap 'exit 0' TERM; exec 3<&0
        setsid sh -c 'trap "echo term; read line <&3; exit" TERM; echo ready; while :; do sleep 0.1; done' & wait"#;
    let mut lock = RunningCommand::start(&cluster, 0, "lock l --ttl 1h", job);
    assert_eq!(lock.line().await, "ready");
    lock.signal(Signal::TERM);
    assert_eq!(lock.line().await, "term");
    at(&cluster.nodes[0].rpc_addr, "lock l --wait 0").await.says(73, "holds");

    drop(lock.child.stdin.take());
    assert_eq!(lock.code().await, Some(0));
}

#[tokio::test]
async fn a_lock_kills_neither_the_daemon_of_a_finished_job_nor_the_children_of_its_caller() {
    let cluster = Cluster::start(1).await;
    let lock = format!("exec \"$MOKV\" lock l --endpoints {} -- sh -c", cluster.nodes[0].rpc_addr);
    let daemon = "rm -f up; mkfifo up; setsid sh -c \": >up; exec cat <&3\" & : <up";
    // `cat` receives its input only after `mokv lock` has exited, so its output proves that it
    // survived.
    for (script, code) in [
        (format!("{lock} '{daemon}'"), 0),
        (format!("{lock} '{daemon}; bash -o pipefail -c \"yes | head -c0\"; exit $?'"), 128 + 13),
        (format!("cat <&3 & {lock} 'kill $$'"), 128 + 15),
    ] {
        let mut shell =
            cli::command_of("/bin/sh".as_ref(), ["-c", &format!("exec 3<&0; {script}")].iter());
        shell.env("MOKV", mokv()).current_dir(cluster.directory());
        let shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = shell.spawn().expect("a shell can be started");
        let mut input = child.stdin.take().expect("it is a pipe");
        assert_eq!(child.wait().await.expect("it is a child").code(), Some(code));

        input.write_all(b"alive").await.expect("cat runs");
        drop(input);
        assert_eq!(child.wait_with_output().await.expect("it is a child").stdout, b"alive");
    }
}

#[tokio::test]
async fn a_lock_ends_the_daemon_of_a_job_that_a_closed_pipe_has_killed() {
    let cluster = Cluster::start(1).await;
    let job = "mkfifo up; setsid sh -c \": >up; exec cat <&3\" & : <up; kill -PIPE $$";
    let addr = &cluster.nodes[0].rpc_addr;
    let script = format!("exec 3<&0; exec \"$MOKV\" lock l --endpoints {addr} -- sh -c '{job}'");
    let mut shell = cli::command_of("/bin/sh".as_ref(), ["-c", &script].iter());
    shell.env("MOKV", mokv()).current_dir(cluster.directory());

    let mut child = shell.stdin(Stdio::piped()).spawn().expect("a shell can be started");
    let mut input = child.stdin.take().expect("it is a pipe");
    assert_eq!(child.wait().await.expect("it is a child").code(), Some(128 + 13));
    // A killed process may keep its pipe open briefly, so poll.
    let has_ended = async || poll::ensure(input.write_all(b"alive").await.is_err(), ());
    poll::until("cat has ended", READY_LIMIT, has_ended).await;
}

#[tokio::test]
async fn the_key_of_a_lock_names_its_holder_and_an_empty_command_takes_no_lock() {
    let cluster = Cluster::start(1).await;
    let addr = &cluster.nodes[0].rpc_addr;
    let client = cluster.client();
    for start in ["lock l", "elect l v"] {
        let rejected = cli::run(&mut command(&format!("{start} --endpoints {addr} --")), b"").await;
        rejected.says(2, &format!("`mokv {start} --endpoints={addr}`"));
    }

    let mut lock =
        RunningCommand::start(&cluster, 0, "lock l", "echo $MOKV_LOCK_KEY $(uname -n); read line");
    let line = lock.line().await;
    let (key, host) = line.split_once(' ').expect("it has both");
    let holder = format!("{host}, process {}", lock.child.id().expect("it runs"));
    assert_eq!(client.get(key).await.expect("it is held").value, holder);
}

#[tokio::test]
async fn an_observer_sees_the_candidates_lead_in_their_order() {
    let cluster = Cluster::start(1).await;
    let addr = &cluster.nodes[0].rpc_addr;
    let mut observer = RunningCommand::start(&cluster, 0, "elect l --listen", "");
    assert_eq!(observer.line().await, "");
    let ann = cluster.client().lock("l", Duration::from_mins(1)).await.expect("it is free");
    let line = format!("{}\t{}\t", ann.key(), ann.revision());
    assert_eq!(observer.line().await, line);
    let bob = RunningCommand::start(&cluster, 0, "elect l bob --ttl 60", "");
    until_queued(addr, 2).await;
    let mut eve = RunningCommand::start(&cluster, 0, "elect l eve --ttl 60", "");
    until_queued(addr, 3).await;
    bob.signal(Signal::INT);
    assert_eq!(bob.code().await, Some(128 + 2));
    ann.proclaim("ann").await.expect("she leads");
    assert_eq!(observer.line().await, line + "ann");
    assert!(timeout(Duration::ZERO, eve.next()).await.is_err(), "eve still waits");
    ann.release().await.expect("the server serves");
    let elected = eve.line().await;
    assert!(elected.ends_with("\teve") && observer.line().await == elected, "{elected}");
    eve.signal(Signal::INT);
    assert_eq!(eve.code().await, Some(0));
    assert_eq!(observer.line().await, "");
}

#[tokio::test]
async fn a_candidate_gives_up_after_its_wait_and_names_the_key_ahead() {
    let cluster = Cluster::start(1).await;
    let addr = &cluster.nodes[0].rpc_addr;
    let client = cluster.client();
    assert_eq!(
        RunningCommand::start(&cluster, 0, "lock l --wait 0", "exit 7").code().await,
        Some(7)
    );
    let holder = client.lock("l", Duration::from_mins(1)).await.expect("it is free");
    for line in ["lock l --wait 0", "elect l v --wait 50ms"] {
        at(addr, line).await.says(73, &format!("{} holds", holder.key()));
    }
    assert_eq!(client.leases().await, Ok(vec![holder.lease().id]));
    for line in ["lock l --wait soon", "lock l --wait=-1", "elect l --listen --wait 1"] {
        at(addr, line).await.says(2, "--wait");
    }
    let long_waiter = RunningCommand::start(&cluster, 0, "lock l --wait 1h", "exit 7");
    until_queued(addr, 2).await;

    client.set("l/port\n", "80").await.expect("the server serves");
    let named = r#"l/port\n blocks "l", and has no lease"#;
    at(addr, "lock l --wait 0").await.says(73, named);
    let mut blocked = command(&format!("lock l --endpoints {addr} -- /bin/true"));
    let mut blocked = blocked.stderr(Stdio::piped()).spawn().expect("mokv can be started");
    let mut stderr = BufReader::new(blocked.stderr.take().expect("it is a pipe")).lines();
    let warning = timeout(READY_LIMIT, stderr.next_line()).await.expect("it warns");
    assert!(warning.expect("it is text").is_some_and(|it| it.contains(named)));
    holder.release().await.expect("the server serves");
    assert_eq!(long_waiter.code().await, Some(7));
    client.delete("l/port\n").await.expect("the server serves");
    assert!(blocked.wait().await.expect("it is a child").success());
}

#[tokio::test]
async fn a_watch_runs_its_command_for_each_change_until_that_fails() {
    let cluster = Cluster::start(1).await;
    let addr = &cluster.nodes[0].rpc_addr;
    let client = cluster.client();
    for (key, value) in [(&b"-$(k)"[..], &b"a\0b"[..]), (b"\0", b""), (b"\xff", b"$HOME")] {
        client.send_put(PutRequest::new(key, value)).await.expect("the server serves");
    }
    client.delete("-$(k)").await.expect("the server serves");
    client.set("large", vec![0; 1 << 20]).await.expect("the server serves");
    let script = "echo $MOKV_WATCH_REVISION $MOKV_WATCH_EVENT_TYPE $MOKV_WATCH_KEY_ENCODING \
                  $MOKV_WATCH_KEY =$(tr '\\0' 0)";
    let mut all =
        RunningCommand::start(&cluster, 0, "watch  --prefix --revision 1 --limit 4", script);
    for line in [
        "2 PUT utf8 -$(k) =a0b",
        "3 PUT base64 AA== =",
        "4 PUT base64 /w== =$HOME",
        "5 DELETE utf8 -$(k) =",
    ] {
        assert_eq!(all.line().await, line);
    }
    assert_eq!(all.code().await, Some(0));

    let watch = async |rest: &str| {
        let line = format!("watch --endpoints {addr} --revision 5 --limit 1 {rest}");
        cli::run(&mut command(&line), b"").await
    };
    assert_eq!(watch("-- -$(k)").await.ok(), "5\tDELETE\t-$(k)\t\n");
    assert!(watch("-o json -- -$(k) -- /bin/echo a").await.ok().ends_with("}\na\n"));
    assert_eq!(watch("large -- /bin/echo $MOKV_WATCH_KEY;").await.ok(), "$MOKV_WATCH_KEY;\n");
    let mode = watch("large -- /usr/bin/stat --dereference --format=%a /dev/stdin").await;
    assert_eq!(mode.ok(), "600\n");
    watch("large -- /bin/false").await.says(1, "resume with --revision 6");
    watch("large -- /missing").await.says(127, "cannot run");
    watch("large -- /").await.says(126, "cannot run");
    watch("-- /bin/echo a").await.says(2, "the key is missing");
    watch("-- /bin/echo").await.says(2, "the key is missing before the command");
    for unset in ["large --", "large -- ", "-- large --"] {
        watch(unset).await.says(2, "the command after the two dashes is empty");
    }
    watch("large /bin/echo").await.says(2, "unexpected argument");
    for script in ["echo ready", "echo ready; exec sleep 60"] {
        let mut running = RunningCommand::start(&cluster, 0, "watch large --revision 1", script);
        running.line().await;
        running.signal(Signal::TERM);
        assert_eq!(running.code().await, Some(128 + 15));
    }
}

#[tokio::test]
async fn an_initial_watch_begins_with_the_present_values_or_their_absence() {
    let cluster = Cluster::start(1).await;
    let addr = &cluster.nodes[0].rpc_addr;
    let client = cluster.client();
    for key in ["app/b", "app/a", "other"] {
        client.set(key, "v").await.expect("the server serves");
    }

    for (arguments, lines) in [
        ("app/b --limit 1", "2\tPUT\tapp/b\tv\n"),
        ("app/b --limit 1 --prev-kv", "2\tPUT\tapp/b\tv\t\n"),
        ("app/ --prefix --limit 2", "3\tPUT\tapp/a\tv\n2\tPUT\tapp/b\tv\n"),
        ("app/b --range-end p --limit 2", "2\tPUT\tapp/b\tv\n4\tPUT\tother\tv\n"),
        (" --prefix --limit 1", "3\tPUT\tapp/a\tv\n"),
        ("missing --limit 1", "4\tDELETE\tmissing\t\n"),
        ("none/ --prefix --limit 1", "4\tDELETE\tnone/\t\n"),
    ] {
        assert_eq!(at(addr, &format!("watch --initial {arguments}")).await.ok(), lines);
    }
    for (arguments, problem) in [
        ("--initial --revision 2", "cannot be used with"),
        ("--prefix --range-end z", "cannot be used with"),
        ("--range-end k", "the range is empty"),
        ("--initial -o table", "no table"),
    ] {
        at(addr, &format!("watch k {arguments}")).await.says(2, problem);
    }

    let script = "echo $MOKV_WATCH_INITIAL $MOKV_WATCH_EVENT_TYPE $MOKV_WATCH_KEY $(cat)";
    let mut running =
        RunningCommand::start(&cluster, 0, "watch app/ --range-end b --initial", script);
    let mut json = RunningCommand::start(&cluster, 0, "watch app/a --initial -o json", "");
    assert_eq!(running.line().await, "2 PUT app/a v");
    assert_eq!(running.line().await, "1 PUT app/b v");
    assert!(json.line().await.contains(r#""initial":1"#));

    for key in ["other", "app/a"] {
        client.delete(key).await.expect("the server serves");
    }
    assert_eq!(running.line().await, "0 DELETE app/a");
    let deleted = json.line().await;
    assert!(deleted.contains("DELETE") && !deleted.contains("initial"), "{deleted}");

    let failing = format!("watch app/b --initial --endpoints {addr} -- /bin/false");
    cli::run(&mut command(&failing), b"").await.says(1, "start the watch again");
}

#[tokio::test]
async fn an_initial_watch_of_many_pages_has_each_write_once_and_survives_its_member() {
    const KEYS: usize = 1_000;
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let client = cluster.client();
    let mut expected = Vec::new();
    for hundred in 0..KEYS / 100 {
        let keys = Vec::from_iter((0..100).map(|number| format!("k/{hundred}{number:02}")));
        let puts = keys.iter().map(|key| PutRequest::new(key, "v"));
        let written = client.txn(puts.fold(TxnRequest::new(), TxnRequest::then)).await;
        let revision = written.expect("the cluster serves").revision();
        expected.extend(keys.iter().map(|key| format!("{revision}\tPUT\t{key}\tv")));
    }

    // These keys sort in the order of their creation, so the output is the same whether a key
    // arrives in the initial list or as an event.
    let mut watch = RunningCommand::start(&cluster, leader, "watch k/ --prefix --initial", "");
    for number in 0..100 {
        expected.push(create(&client, &format!("k/new{number:02}")).await);
    }
    for line in expected {
        assert_eq!(watch.line().await, line);
    }

    cluster.kill(leader);
    let line = create(&cluster.client(), "k/0").await;
    assert_eq!(watch.line().await, line);
}

#[tokio::test]
async fn an_initial_watch_reports_the_difference_after_a_compaction() {
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client();
    for key in ["k/changed", "k/deleted", "k/kept"] {
        client.set(key, "old").await.expect("the server serves");
    }
    let script = "echo $MOKV_WATCH_INITIAL $MOKV_WATCH_EVENT_TYPE $MOKV_WATCH_KEY $(cat)";
    let mut watch = RunningCommand::start(&cluster, 0, "watch k/ --prefix --initial", script);
    assert_eq!(watch.line().await, "3 PUT k/changed old");

    // The restart ends the stream, which could otherwise still deliver compacted events.
    watch.signal(Signal::STOP);
    cluster.kill(0);
    cluster.start_node(0);
    cluster.wait_until_ready().await;
    let client = cluster.client();
    client.delete("k/deleted").await.expect("the server serves");
    client.set("k/changed", "skipped").await.expect("the server serves");
    let revision = client.set("k/changed", "new").await.expect("the server serves");
    client.compact(revision).await.expect("the server serves");
    watch.signal(Signal::CONT);

    for line in
        ["2 PUT k/deleted old", "1 PUT k/kept old", "0 PUT k/changed new", "0 DELETE k/deleted"]
    {
        assert_eq!(watch.line().await, line);
    }
    client.set("k/later", "new").await.expect("the server serves");
    assert_eq!(watch.line().await, "0 PUT k/later new");
}
