//! Opens each state in which release 0.3.0 can leave a data directory.
//!
//! `states.tar.gz` has a folder for each state, with the directories of the servers `a`, `b` and
//! `c`. The key `kept` has the value `v` in all of them.

use std::fs;
use std::process::Command;

use mokv_test_support::cluster::READY_LIMIT;
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::site::{EtcdFlagsSite, url};
use serde_json::json;

use super::reports::doctor;
use super::{V0_3, fixtures, run};

const FORCE: &str = "--force-new-cluster";

/// For each state: its name, its servers, their flags, and what `mokv doctor` reports about the
/// server `a`.
const STATES: [(&str, &str, &str, &str); 7] = [
    ("restored", "a", "", "restored, and in no cluster yet"),
    ("forced", "a", FORCE, "member of the forced cluster"),
    ("forcing", "a", FORCE, "interrupted while it replaced its data"),
    ("beside-etcd", "a", "", "member of cluster"),
    ("taken-over", "abc", "", "member of cluster"),
    ("healing", "abc", "", "healing"),
    ("left", "abc", "", "former member"),
];

#[tokio::test]
async fn each_state_of_a_released_directory_is_named_and_opens() {
    for (state, names, flags, named) in STATES {
        let mut site = unpack(state);
        let said = doctor(&site).await;
        assert!(said.contains(&format!("life cycle: {named}")), "{state}: {said}");
        names.chars().for_each(|name| site.start(name, names, flags));
        site.until_voters(names).await;
        assert_eq!(site.get('a', "kept", 0), "v", "{state}");
        let is_moved = site.dir('a').join("member/mokv").exists();
        assert_eq!(is_moved, state == "restored", "{state}");
        poll::until("no damaged files are left", READY_LIMIT, async || {
            ensure(site.quarantine('a', "damaged-").is_none(), state.to_owned())
        })
        .await;
    }
}

#[tokio::test]
async fn a_released_member_that_a_tool_has_removed_returns_once_it_is_emptied() {
    let mut site = unpack("removed");
    "abc".chars().for_each(|name| site.start(name, "abc", ""));
    let (code, log) = site.until_exit('a').await;
    assert!(code == Some(1) && log.contains("permanently removed"), "{log}");
    fs::remove_dir_all(site.dir('a').join("member")).expect("it exists");
    site.until_ready("bc").await;
    site.ok('b', "cluster/member/add", &json!({ "peerURLs": [url('a')] }));
    site.start('a', "abc", "--initial-cluster-state existing");
    site.until_voters("abc").await;
}

#[tokio::test]
async fn a_member_that_has_not_finished_healing_is_not_forced() {
    let mut site = unpack("healing");
    site.start('a', "a", FORCE);
    let (code, log) = site.until_exit('a').await;
    let quarantine = site.quarantine('a', "damaged-").expect("the quarantine stays");
    let salvage = format!("--salvage --data-dir a.etcd/{quarantine}");
    assert!(code == Some(1) && log.contains(&salvage), "{log}");
    site.run(&format!("snapshot save rescued.mokv {salvage}")).await.ok();
}

#[tokio::test]
async fn a_restore_replaces_a_released_member_whatever_the_times_of_the_files() {
    let mut site = unpack("taken-over");
    "abc".chars().for_each(|name| site.start(name, "abc", ""));
    site.until_ready("abc").await;
    site.put('a', "kept", "changed");
    site.servers.clear();
    for name in "abc".chars() {
        fs::remove_dir_all(site.dir(name).join("member")).expect("it exists");
    }
    site.unpack_etcdutl();
    "abc".chars().for_each(|name| site.start(name, "abc", ""));
    site.until_ready("abc").await;
    assert_eq!(site.get('c', "kept", 0), "v");
    let top = fs::read_dir(site.dir('a')).expect("it exists").flatten().map(|it| it.file_name());
    assert_eq!(Vec::from_iter(top.filter(|name| name != "LOCK")), ["member"]);
    assert!(site.quarantine('a', "left-").is_some(), "the earlier data stays");
}

#[tokio::test]
async fn a_restore_beside_an_upgraded_member_is_rejected_in_a_copy_without_times() {
    let mut site = unpack("taken-over");
    "abc".chars().for_each(|name| site.start(name, "abc", ""));
    let dir = site.dir('a');
    let original = site.machine.path().join("original");
    poll::until("the end of the log is marked", READY_LIMIT, async || {
        ensure(dir.join("log-end").exists(), String::new())
    })
    .await;
    site.servers.clear();
    fs::remove_dir_all(dir.join("member")).expect("it exists");
    site.unpack_etcdutl();
    fs::rename(&dir, &original).expect("it exists");
    for (flag, next) in [("-r", "cannot tell whether"), ("-a", "takes the restored data over")] {
        run(Command::new("cp").arg(flag).args([&original, &dir]));
        let said = doctor(&site).await;
        assert!(said.contains(next), "cp {flag}: {said}");
        fs::remove_dir_all(&dir).expect("it exists");
    }
}

#[tokio::test]
async fn a_write_of_etcd_beside_a_released_import_is_noticed_by_its_content() {
    let mut site = unpack("beside-etcd");
    let database = site.dir('a').join("member/snap/db");
    for (content, is_rejected) in [("data", false), ("data", false), ("later", true)] {
        fs::write(&database, content).expect("it is writable");
        site.start('a', "a", "");
        match is_rejected {
            true => assert!(site.until_exit('a').await.1.contains("since the import")),
            false => site.until_ready("a").await,
        }
    }
}

pub(super) fn unpack(state: &str) -> EtcdFlagsSite {
    let site = EtcdFlagsSite::new();
    let mut tar = Command::new("tar");
    tar.args(["--strip-components=1", "-xzf"]).arg(fixtures().join(V0_3).join("states.tar.gz"));
    run(tar.arg(state).current_dir(site.machine.path()));
    site
}
