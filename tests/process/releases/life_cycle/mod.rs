//! Upgrades a data directory in each state of src/replica/lifecycle/startup/table.rs. This build
//! must either keep the data or fail to start.
//!
//! `make upgrade` uses the previous release to produce each [`DirectoryState`] from each
//! [`ClusterOrigin`], and also tests the downgrade. `make test-all` opens the states that are
//! recorded in `life-cycle.tar.gz`.

mod produce;

use std::env;
use std::process::Command;

use mokv_test_support::binary::mokv;
use mokv_test_support::cluster::READY_LIMIT;
use mokv_test_support::poll;
use mokv_test_support::site::{EtcdFlagsSite, base64, url};
use serde_json::{Value, json};
use strum::VariantArray;

use super::reports::doctor;
use super::{
    PREVIOUS, V0_3, V0_4, V0_5, V0_6, V0_7, V0_8, V0_9, V0_10, V0_11, V0_12, executable, fixtures,
    run,
};

const FILE: &str = "life-cycle.tar.gz";
const FORCE: &str = "--force-new-cluster";
/// The value that the release has written to the key `kept`. After a restore by `etcdutl`, the
/// value is `v` instead.
const VALUE: &str = "released";

/// The way in which a three-member cluster with etcd's flags was created. The variants' names are
/// part of the fixtures' paths.
#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray)]
enum ClusterOrigin {
    Empty,
    /// The cluster has adopted a restore by `etcdutl`.
    Adopted,
    /// The cluster was imported from a snapshot, next to the files of an etcd that had run.
    Imported,
    /// Release 0.3.0 has ignored a restore by `etcdutl` next to its own data.
    Ignored,
    /// Release 0.3.0 has adopted a restore, and the upgrade from it is not finalized.
    Upgraded,
    /// The cluster has replaced a frozen etcd in place.
    Migrated,
}

/// The state of the data directory of the server `a`. The variants' names are part of the fixtures'
/// paths, so they cannot be renamed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray)]
enum DirectoryState {
    /// The server has no cluster yet.
    Searching,
    /// The server is bootstrapping a cluster, and has stored a Paxos promise or a first log entry.
    Founding,
    /// The server has the id of a cluster, but no data.
    Blank,
    Member,
    Healing,
    Left,
    Removed,
    Forced,
    /// A forced recovery was interrupted before it replaced the server's files.
    Interrupted,
    /// A forced recovery of another member has fenced the server.
    Superseded,
    Restored,
    RestoredByEtcdutl,
    UsedByEtcd,
}

/// Returns the states that a release can have after this origin.
fn states(release: &str, origin: ClusterOrigin) -> Vec<DirectoryState> {
    let is_known = |state: &DirectoryState| match (origin, state) {
        (ClusterOrigin::Migrated, _) if [V0_3, V0_4].contains(&release) => false,
        (ClusterOrigin::Upgraded, _) | (_, DirectoryState::Superseded) if release == V0_3 => false,
        (_, DirectoryState::Searching | DirectoryState::Founding | DirectoryState::Blank) => {
            origin == ClusterOrigin::Empty
        }
        // Once a member's own data is gone, every release adopts the restore, so it cannot stay
        // ignored.
        (ClusterOrigin::Ignored, DirectoryState::Left | DirectoryState::Removed) => false,
        (ClusterOrigin::Ignored, _) => release == V0_3,
        _ => true,
    };
    DirectoryState::VARIANTS.iter().copied().filter(is_known).collect()
}

/// Returns the states that have a fixture. `states.tar.gz` has more states of release 0.3.0.
fn recorded(release: &str, origin: ClusterOrigin) -> Vec<DirectoryState> {
    match (release, origin) {
        (V0_3, ClusterOrigin::Empty) => {
            vec![DirectoryState::Founding, DirectoryState::RestoredByEtcdutl]
        }
        (V0_3, ClusterOrigin::Imported) => vec![DirectoryState::UsedByEtcd],
        (V0_3, ClusterOrigin::Ignored) => vec![DirectoryState::Member],
        (V0_3, _) | (V0_4, ClusterOrigin::Migrated) | (_, ClusterOrigin::Ignored) => Vec::new(),
        (_, ClusterOrigin::Empty) => states(release, origin),
        (_, ClusterOrigin::Adopted | ClusterOrigin::Imported | ClusterOrigin::Migrated) => {
            vec![DirectoryState::Member]
        }
        (_, ClusterOrigin::Upgraded) => vec![DirectoryState::Forced],
    }
}

#[tokio::test]
async fn recorded_states_of_the_latest_release_keep_their_data() {
    upgrade_recorded(V0_12).await;
}

#[tokio::test]
async fn recorded_states_of_release_0_11_keep_their_data() {
    upgrade_recorded(V0_11).await;
}

#[tokio::test]
async fn recorded_states_of_release_0_10_keep_their_data() {
    upgrade_recorded(V0_10).await;
}

#[tokio::test]
async fn recorded_states_of_release_0_9_keep_their_data() {
    upgrade_recorded(V0_9).await;
}

#[tokio::test]
async fn recorded_states_of_release_0_8_keep_their_data() {
    upgrade_recorded(V0_8).await;
}

#[tokio::test]
async fn recorded_states_of_release_0_7_keep_their_data() {
    upgrade_recorded(V0_7).await;
}

#[tokio::test]
async fn recorded_states_of_release_0_6_keep_their_data() {
    upgrade_recorded(V0_6).await;
}

#[tokio::test]
async fn recorded_states_of_release_0_5_keep_their_data() {
    upgrade_recorded(V0_5).await;
}

#[tokio::test]
async fn recorded_states_of_release_0_4_keep_their_data() {
    upgrade_recorded(V0_4).await;
}

#[tokio::test]
async fn recorded_states_of_release_0_3_keep_their_data() {
    upgrade_recorded(V0_3).await;
}

#[tokio::test]
#[ignore = "needs a released executable; run `make upgrade`"]
async fn each_state_of_a_release_is_upgraded_and_downgraded() {
    let release = PREVIOUS;
    let only = env::var("ONLY").unwrap_or_default();
    let is_selected =
        |origin| DirectoryState::VARIANTS.iter().any(|it| name(origin, *it).contains(&only));
    assert!(
        ClusterOrigin::VARIANTS.iter().copied().any(is_selected),
        "ONLY={only} matches no state"
    );

    for &origin in ClusterOrigin::VARIANTS {
        let mut states = states(release, origin);
        states.retain(|state| name(origin, *state).contains(&only));
        if states.is_empty() {
            continue;
        }
        let cluster = produce::cluster(release, origin).await;
        for state in states {
            println!("{} of {release}", name(origin, state));
            let mut site = produce::state(release, &cluster, state).await;
            let names = upgrade(&mut site, release, state).await;
            // Skip the downgrade: a cluster that this build creates, or adopts from etcd, starts
            // with the new format.
            if matches!(state, DirectoryState::Founding | DirectoryState::RestoredByEtcdutl) {
                continue;
            }
            downgrade(&mut site, release, names).await;
            if state == DirectoryState::Member {
                // Simulate a copy of the directory, which changes the modification times of etcd's
                // files.
                site.servers.remove(&'a');
                shell(&site, "touch -c a.etcd/member/wal/*");
                site.start('a', names, "");
                downgrade(&mut site, release, names).await;
                site.servers.clear();
                start(&mut site, "a", FORCE).await;
                downgrade(&mut site, release, "a").await;
            }
        }
    }
}

#[tokio::test]
#[ignore = "writes the states of the commit RELEASE, whose executable is in RELEASES_DIR"]
async fn record_states() {
    let release = &env::var("RELEASE").expect("RELEASE names a commit");
    let all = EtcdFlagsSite::new();
    for &origin in ClusterOrigin::VARIANTS.iter().filter(|it| !recorded(release, **it).is_empty()) {
        let cluster = produce::cluster(release, origin).await;
        for state in recorded(release, origin) {
            let site = produce::state(release, &cluster, state).await;
            let from = site.machine.path().display();
            let to = name(origin, state);
            shell(&all, &format!("mkdir {to}; cp -a --sparse=always '{from}'/?.etcd {to}"));
        }
    }
    // Other tar formats would round the modification times to seconds.
    let file = fixtures().join(release).join(FILE);
    shell(&all, &format!("tar --format=posix -Sczf '{}' *-*", file.display()));
}

async fn upgrade_recorded(release: &str) {
    for &origin in ClusterOrigin::VARIANTS {
        for state in recorded(release, origin) {
            upgrade(&mut unpack(release, origin, state), release, state).await;
        }
    }
}

/// Starts this build, follows the advice in its error if it does not start, and checks the data.
/// Returns the names of the running servers.
async fn upgrade(site: &mut EtcdFlagsSite, release: &str, state: DirectoryState) -> &'static str {
    site.install(&mokv());
    let (named, names, flags, value) = match state {
        DirectoryState::Searching => ("in no cluster yet", "abc", "", VALUE),
        DirectoryState::Founding => ("in no cluster yet", "abc", "", ""),
        DirectoryState::Blank => ("", "abc", "", VALUE),
        DirectoryState::Member => ("member of cluster", "abc", "", VALUE),
        DirectoryState::Healing => ("healing", "abc", "", VALUE),
        DirectoryState::Left => ("former member", "abc", "", VALUE),
        DirectoryState::Removed => ("removed", "abc", "", VALUE),
        DirectoryState::Forced => ("member of the forced cluster", "a", FORCE, VALUE),
        DirectoryState::Interrupted => ("interrupted", "a", FORCE, VALUE),
        DirectoryState::Superseded => ("superseded", "ac", "", VALUE),
        DirectoryState::Restored => ("restored, and in no cluster", "a", "", VALUE),
        DirectoryState::RestoredByEtcdutl if release == V0_3 => {
            ("restored by etcdutl", "abc", "", VALUE)
        }
        DirectoryState::RestoredByEtcdutl => ("restored by etcdutl", "abc", "", "v"),
        DirectoryState::UsedByEtcd => ("used by etcd", "abc", "", VALUE),
    };
    let said = doctor(site).await;
    assert!(
        said.contains(&format!("life cycle: {named}"))
            || said.contains("ignores the older restore"),
        "{said}"
    );
    match state {
        DirectoryState::Removed => {
            assert_start_fails(site, "permanently removed", "rm -r a.etcd").await;
            start(site, "bc", "").await;
            site.ok('b', "cluster/member/add", &json!({ "peerURLs": [url('a')] }));
        }
        DirectoryState::Superseded => {
            assert_start_fails(site, "mokv resume", "./mokv resume --data-dir a.etcd").await
        }
        DirectoryState::RestoredByEtcdutl if release == V0_3 => {
            assert_start_fails(site, "to keep the data, move `member` out", "rm -r ?.etcd/member")
                .await
        }
        DirectoryState::UsedByEtcd => {
            assert_start_fails(
                site,
                "since the import",
                "rm -rf a.etcd/member/snap a.etcd/member/wal",
            )
            .await
        }
        _ => {}
    }
    start(site, names, flags).await;
    read(site, value).await;
    names
}

/// Restarts `a` with the release, and then with this build again.
async fn downgrade(site: &mut EtcdFlagsSite, release: &str, names: &str) {
    site.until_ready("a").await;
    site.install(&executable(release));
    shell(
        site,
        &format!("rm -rf old*; ./mokv snapshot save old.mokv --endpoints {}", site.addr('a')),
    );
    shell(site, "./mokv snapshot restore old.mokv --data-dir old");

    write(site, release).await;
    site.start('a', names, "MOKV_HEAL_TIMEOUT=0");
    read(site, release).await;

    site.install(&mokv());
    site.start('a', names, "");
    read(site, release).await;
}

/// Checks that `a` fails to start with `text` in its error, and then runs the script `remedy`.
async fn assert_start_fails(site: &mut EtcdFlagsSite, text: &str, remedy: &str) {
    site.start('a', "abc", "");
    let (code, log) = site.until_exit('a').await;
    assert!(code == Some(1) && log.contains(text), "{log}");
    shell(site, remedy);
}

async fn start(site: &mut EtcdFlagsSite, names: &str, flags: &str) {
    names.chars().for_each(|name| site.start(name, names, flags));
    site.until_ready(names).await;
}

async fn write(site: &EtcdFlagsSite, value: &str) {
    call(site, "kv/put", &json!({ "key": base64("kept"), "value": base64(value) })).await;
}

async fn read(site: &EtcdFlagsSite, value: &str) {
    site.until_ready("a").await;
    let found = call(site, "kv/range", &json!({ "key": base64("kept") })).await;
    assert_eq!(found["kvs"][0]["value"].as_str().unwrap_or_default(), base64(value), "{value}");
}

/// Repeats a call of `a` until it succeeds.
async fn call(site: &EtcdFlagsSite, path: &str, request: &Value) -> Value {
    poll::until(path, READY_LIMIT, async || {
        let response = site.call('a', path, request);
        if response["header"].is_object() { Ok(response) } else { Err(response) }
    })
    .await
}

fn name(origin: ClusterOrigin, state: DirectoryState) -> String {
    format!("{origin:?}-{state:?}")
}

fn unpack(release: &str, origin: ClusterOrigin, state: DirectoryState) -> EtcdFlagsSite {
    let site = EtcdFlagsSite::new();
    let file = fixtures().join(release).join(FILE);
    let name = name(origin, state);
    println!("{name} of {release}");
    shell(&site, &format!("tar --strip-components=1 -xozf '{}' {name}", file.display()));
    site
}

fn shell(site: &EtcdFlagsSite, script: &str) {
    run(Command::new("sh").args(["-ec", script]).current_dir(site.machine.path()));
}
