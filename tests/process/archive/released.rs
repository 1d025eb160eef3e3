//! Continues an archive of 0.4.0, beside its archiver. `make upgrade` runs this.

use std::process::Command;

use rustix::process::Signal;

use super::{Archive, state, stop};
use crate::cluster::{Cluster, READY_LIMIT};
use crate::poll::{self, ensure};
use crate::process::Process;

async fn continue_beside(released: &str, is_paused: bool) {
    let mut cluster = Cluster::start(1).await;
    let (client, dir) = (cluster.client(), cluster.directory().to_owned());
    let archive = Archive::at(&dir.join("archive"), &dir);
    let endpoints = format!("--endpoints={}", cluster.nodes[0].rpc_addr);
    let mut command = Command::new(released);
    command.args(["archive", "run", &archive.url, &endpoints]);
    let mut old = Process::spawn(&mut command, &dir.join("old.log")).expect("it starts");
    archive.until_has(1, 1).await;
    let mut states = Vec::new();
    let mut write = async |count: usize| {
        for key in 0..count {
            archive.until_has(1, client.set(key.to_string(), "v").await.expect("it serves")).await;
        }
        states.push(state(&client).await.expect("it serves"));
    };
    write(3).await;
    if is_paused {
        old.signal(Signal::STOP);
    }
    let (mut new, logs) = (archive.start("new.log", &endpoints), archive.objects("log"));
    write(75).await;
    let is_merged = async || ensure(logs.iter().all(|it| !it.exists()), new.output());
    poll::until("the old segments are merged", 4 * READY_LIMIT, is_merged).await;
    old.signal(Signal::CONT);
    assert!(!poll::until_exit(&mut old, READY_LIMIT).await.success());
    assert!(old.output().contains("has format 2"), "{}", old.output());
    write(1).await;
    stop(&mut new).await;
    assert!(new.output().contains("stores no retention"), "{}", new.output());
    assert_eq!(archive.until_has(1, 1).await, [(1, 80)]);
    archive.run("archive verify URL").await.ok();
    for expected in states {
        archive.restore(&mut cluster, &format!("--at {}", expected.0)).await;
        assert_eq!(state(&cluster.client()).await, Ok(expected));
    }
}

#[tokio::test]
#[ignore = "needs a released executable; `make upgrade` runs it"]
async fn a_running_or_paused_archiver_of_format_1_stops_and_costs_no_moment() {
    let released = std::env::var("RELEASED_BINARY").expect("`make upgrade` sets it");
    let version = Command::new(&released).arg("--version").output().expect("it starts").stdout;
    // Only this release writes format 1.
    if String::from_utf8_lossy(&version).contains(" 0.4.0") {
        continue_beside(&released, false).await;
        continue_beside(&released, true).await;
    }
}
