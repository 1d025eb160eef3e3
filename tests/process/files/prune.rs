//! Tests the limit on how many keys `mokv push --prune` deletes, and the undo command that it
//! prints.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mokv_client::Client;
use mokv_test_support::auth;
use mokv_test_support::cli::{self, CommandResult, FAILED};
use mokv_test_support::cluster::Cluster;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::{WorkDir, revision, set_leased, start_behind_relay};

/// Returns all keys with their values.
async fn contents(client: &Client) -> Vec<String> {
    let pairs = client.get_prefix("").await.unwrap();
    Vec::from_iter(pairs.iter().map(|pair| format!("{:?}={:?}", pair.key, pair.value)))
}

/// Returns the undo command that `mokv push --prune` has printed.
fn undo_command(ran: &CommandResult) -> &str {
    ran.stderr.lines().find_map(|line| Some(line.split_once(", run: ")?.1)).expect(&ran.stderr)
}

#[tokio::test]
async fn a_large_push_is_one_revision_or_needs_split() {
    let cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    let client = cluster.client();
    (0..900).for_each(|number| work_dir.write(&format!("first/a{number}"), "1"));
    (0..200).for_each(|number| work_dir.write(&format!("second/b{number}"), "2"));

    let before = revision(&client).await;
    assert_eq!(work_dir.run("push first app --dry-run").await.ok().lines().count(), 900);
    assert_eq!(work_dir.run("push first app").await.ok().lines().count(), 900);
    let prune = "push second app --prune --max-delete 900";
    for line in [prune, &format!("{prune} --dry-run")] {
        work_dir.run(line).await.says(FAILED, "give --split");
    }
    assert_eq!(revision(&client).await, before + 1);

    let mut watch = client.watch_prefix("app/").await.unwrap();
    let pushed = work_dir.run(&format!("{prune} --split")).await;
    let mut events = Vec::new();
    while events.len() < 1100 {
        events.extend(watch.next().await.unwrap());
    }
    assert_eq!(events.iter().position(|event| event.is_delete()), Some(200));

    pushed.says(0, "and any other write below the prefix");
    work_dir.run_shell(&format!("{} --yes", undo_command(&pushed))).await.ok();
    work_dir.run("push first app --prune").await.says(0, "nothing to change");
}

#[tokio::test]
async fn a_prune_of_most_keys_needs_the_printed_command_and_its_undo_is_one_revision() {
    let cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    let client = cluster.client();
    (0..900).for_each(|number| work_dir.write(&format!("whole/routes/{number}"), "1"));
    for name in ["whole/main", "clone/main", "clone/routes/.git"] {
        work_dir.write(name, "1");
    }
    work_dir.run("push whole app/prod").await.ok();
    let before = revision(&client).await;
    let keys = contents(&client).await;

    work_dir.run("push clone app/ --prune").await.says(FAILED, "more than half of the 901");
    work_dir.run("push clone app/prod --prune --dry-run").await.says(FAILED, "900 --dry-run");
    let rejected = work_dir.run("push clone app/prod --prune").await;
    rejected.says(FAILED, "the folder clone/routes is empty");
    assert_eq!(revision(&client).await, before);

    let advice = rejected.stderr.split('`').nth(1).unwrap();
    let pushed = work_dir.run_shell(&format!("cd /; unset MOKV_ENDPOINTS; {advice}")).await;
    assert_eq!(contents(&client).await.len(), 1);
    work_dir.run_shell(&format!("{} --yes", undo_command(&pushed))).await.ok();
    assert_eq!((revision(&client).await, contents(&client).await), (before + 2, keys));
}

#[tokio::test]
async fn a_folder_with_a_hidden_file_is_empty_on_purpose() {
    let cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    let client = cluster.client();
    for name in ["a", "b", "c", "flags/x", "flags/y"] {
        work_dir.write(&format!("whole/{name}"), "1");
    }

    for (entry, is_kept) in
        [(".gitkeep", true), (".keep", true), ("inner/.gitignore", true), ("inner/.git", false)]
    {
        work_dir.run("push whole app").await.ok();
        let copy = "rm -rf pruned; cp -r whole pruned; rm pruned/flags/*";
        work_dir.run_shell(copy).await.ok();
        work_dir.run("push pruned app --prune").await.says(FAILED, "pruned/flags is empty");

        work_dir.write(&format!("pruned/flags/{entry}"), "");
        let pushed = work_dir.run("push pruned app --prune").await;
        assert_eq!(contents(&client).await.len(), if is_kept { 3 } else { 5 }, "{pushed:?}");
    }
}

#[tokio::test]
async fn the_printed_undo_keeps_to_low_limits_as_its_push_does() {
    let mut cluster = Cluster::empty();
    cluster.settings = "max-txn-ops: 8\nmax-request-bytes: 2000\n".to_owned();
    let cluster = cluster.grow(1).await;
    let work_dir = WorkDir::new(&cluster);
    let client = cluster.client();
    (0..40).for_each(|number| work_dir.write(&format!("first/{number}"), "1".repeat(20 * number)));
    work_dir.write("second/a", "2");
    work_dir.run("push first app --split").await.ok();

    let before = contents(&client).await;
    let pushed = work_dir.run("push second app --prune --max-delete 40 --split").await;
    work_dir.run_shell(&format!("{} --yes", undo_command(&pushed))).await.ok();
    assert_eq!(contents(&client).await, before);
}

#[tokio::test]
async fn a_prune_beyond_its_bound_is_rejected_before_any_write() {
    let cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    let client = cluster.client();
    for key in ["app/a", "app/b", "app/.kept"] {
        client.set(key, "1").await.unwrap();
    }
    set_leased(&client, "app/lock").await;
    work_dir.write("in/new", "1");

    let before = revision(&client).await;
    for options in ["0", "1", "1 --dry-run", "1 --split"] {
        let ran = work_dir.run(&format!("push in app --prune --max-delete {options}")).await;
        ran.says(FAILED, "would delete 2 keys, such as app/a");
        assert_eq!(ran.stdout, "");
    }
    assert_eq!(revision(&client).await, before);

    // Only a push that has deleted keys prints an undo.
    for (options, lines, has_undo) in [
        ("2 --prune --dry-run", 3, false),
        ("0", 1, false),
        ("2 --prune", 2, true),
        ("0 --prune", 0, false),
    ] {
        let ran = work_dir.run(&format!("push in app --max-delete {options}")).await;
        assert_eq!(ran.stderr.contains("mokv undo"), has_undo, "{ran:?}");
        assert_eq!(ran.ok().lines().count(), lines);
    }
}

#[tokio::test]
async fn the_printed_undo_works_for_any_prefix_and_user_and_shows_no_password() {
    let (cluster, addr) = auth::start(1, "").await;
    auth::enable(&addr).await;
    let work_dir = WorkDir::new(&cluster);
    let password = auth::PASSWORD;
    let root = cluster.client().with_credentials(mokv_client::Credentials::new("root", password));
    work_dir.write("in/changed", "new");
    work_dir.write("in/created", "new");
    work_dir.write("the password", password);

    let variable = format!("MOKV_USER=alice:{password}");
    let flag = format!("--user=alice:{password}");
    let typed = format!("MOKV_PASSWORD={password}");
    for (prefix, [before_push, options, before_undo]) in [
        ("app/it's $HOME `id` \\!*", ["", "--user alice --password-file 'the password'", ""]),
        ("app/\n\x1b'ö", [&*variable, "", &*variable]),
        ("app/plain", ["", &*flag, &*typed]),
        ("app/stdin", ["", "--user alice --password-file /dev/stdin <'the password'", &*typed]),
    ] {
        for name in ["changed", "deleted"] {
            root.set(format!("{prefix}/{name}"), "old").await.unwrap();
        }
        let before = contents(&root).await;

        let mut push =
            work_dir.shell(&format!("{before_push} mokv push in \"$P\" --prune {options}"));
        let pushed = cli::run(push.env("P", prefix), b"").await;
        assert!(!pushed.stderr.contains(password) && !pushed.stderr.contains('\x1b'), "{pushed:?}");
        assert_ne!(contents(&root).await, before);

        let undo = undo_command(&pushed);
        work_dir
            .run_shell(&format!("cd /; unset MOKV_ENDPOINTS; echo y | {before_undo} {undo}"))
            .await
            .ok();
        assert_eq!(contents(&root).await, before);
    }
}

/// Relays a connection to the server. The first request that contains `lost` reaches the server,
/// but its response is dropped.
async fn relay(mut near: TcpStream, addr: String, direct: Client, has_lost: Arc<AtomicBool>) {
    let Ok(mut far) = TcpStream::connect(addr).await else { return };
    let (mut requests, mut to_near) = near.split();
    let (mut responses, mut to_far) = far.split();
    let mut bytes = vec![0; 1 << 16];

    let forward = async {
        loop {
            let count = requests.read(&mut bytes).await.ok().filter(|count| *count > 0)?;
            to_far.write_all(&bytes[..count]).await.ok()?;
            let is_marked = bytes[..count].windows(4).any(|part| part == b"lost");
            if is_marked && !has_lost.swap(true, Ordering::Relaxed) {
                return Some(());
            }
        }
    };
    tokio::select! {
        _ = tokio::io::copy(&mut responses, &mut to_near) => {}
        Some(()) = forward => {
            while direct.get("app/new").await.is_err() {}
            direct.set("other", "1").await.unwrap();
        }
    }
}

#[tokio::test]
async fn the_printed_undo_covers_a_prune_whose_response_was_lost() {
    let (cluster, work_dir, listener) = start_behind_relay().await;

    let client = cluster.client();
    client.set("app/old", "1").await.unwrap();
    work_dir.write("in/new", "lost");

    let addr = cluster.nodes[0].rpc_addr.clone();
    let direct = client.clone();
    let has_lost = Arc::default();
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            tokio::spawn(relay(near, addr.clone(), direct.clone(), Arc::clone(&has_lost)));
        }
    });

    let pushed = work_dir.run("push in app --prune --max-delete 1").await;
    pushed.says(0, "and any other write below the prefix");
    work_dir.run_shell(&format!("{} --yes", undo_command(&pushed))).await.ok();
    assert_eq!(contents(&client).await, [r#"b"app/old"=b"1""#, r#"b"other"=b"1""#]);
}
