//! Tests adding, promoting, updating and removing members through etcd's member API, as etcd's
//! tools do.

use std::fs;

use mokv_test_support::cli;
use mokv_test_support::cluster::READY_LIMIT;
use mokv_test_support::machine::until_logged;
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::scrape::http_get;
use mokv_test_support::site::{EtcdFlagsSite, url};
use serde_json::{Value, json};

const EXISTING: &str = "--initial-cluster-state existing";

fn add(site: &EtcdFlagsSite, name: char, is_learner: bool) -> Value {
    let request = json!({ "peerURLs": [url(name)], "isLearner": is_learner });
    site.ok('a', "cluster/member/add", &request)["member"]["ID"].take()
}

fn change_error(site: &EtcdFlagsSite, change: &str, request: &Value) -> Value {
    site.call('a', &format!("cluster/member/{change}"), request)["message"].take()
}

#[tokio::test]
async fn a_cluster_grows_by_a_learner_and_a_voter_and_keeps_its_quorum() {
    let mut site = EtcdFlagsSite::bootstrap("a", "").await;
    let learner = json!({ "ID": add(&site, 'b', true) });
    let voter = add(&site, 'c', false);
    site.put('a', "quorum", "kept");
    assert_eq!(
        site.member('a', 'b'),
        json!({ "ID": learner["ID"], "peerURLs": [url('b')], "isLearner": true })
    );
    for (change, request, expected) in [
        ("promote", &learner, "can only promote a learner member which is in sync with leader"),
        ("promote", &json!({ "ID": voter }), "can only promote a learner member"),
        ("promote", &json!({ "ID": 1 }), "member not found"),
        ("add", &json!({ "peerURLs": [url('a')] }), "Peer URLs already exists"),
        ("add", &json!({ "peerURLs": ["b:2380"] }), "given member URLs are invalid"),
        ("update", &json!({ "ID": voter, "peerURLs": [url('b')] }), "Peer URLs already exists"),
    ] {
        assert_eq!(change_error(&site, change, request), format!("etcdserver: {expected}"));
    }

    site.start('b', "ab", EXISTING);
    site.start('c', "abc", EXISTING);
    site.until_ready("bc").await;
    let status = |name| site.ok(name, "maintenance/status", &json!({}));
    poll::until("c votes", READY_LIMIT, async || {
        ensure(status('c')["isLearner"].is_null(), status('c'))
    })
    .await;
    assert_eq!(
        (&status('c')["header"]["member_id"], &status('b')["isLearner"]),
        (&voter, &json!(true))
    );
    assert_eq!(
        (&site.member('c', 'b')["ID"], &site.member('c', 'b')["name"]),
        (&learner["ID"], &json!("b"))
    );
    site.ok('c', "cluster/member/promote", &learner);
    site.until_voters("abc").await;
    site.call('a', "maintenance/transfer-leadership", &json!({ "targetID": voter }));
    assert_eq!(status('a')["leader"], voter);
}

#[tokio::test]
async fn a_majority_bootstraps_a_cluster_and_the_absent_member_keeps_its_id() {
    let mut site = EtcdFlagsSite::new();
    "ab".chars().for_each(|name| site.start(name, "abc", ""));
    site.until_ready("ab").await;
    let absent = site.member('a', 'c');
    assert!(absent["name"] == "c" && absent["clientURLs"].is_null(), "{absent}");
    site.start('c', "abc", "");
    site.until_voters("abc").await;
    assert_eq!(site.member('b', 'c')["ID"], absent["ID"]);
}

#[tokio::test]
async fn running_members_are_removed_down_to_one_and_stay_out_until_they_are_added() {
    let mut site = EtcdFlagsSite::bootstrap("abc", "").await;
    let [a, b, c] = ['a', 'b', 'c'].map(|name| json!({ "ID": site.member('a', name)["ID"] }));
    let to_c = json!({ "targetID": c["ID"] });
    assert!("abc".chars().any(|name| {
        site.call(name, "maintenance/transfer-leadership", &to_c)["message"].is_null()
    }));
    // Remove the leader through a follower, and then remove the next member through itself.
    for (name, via, member) in [('c', 'a', &c), ('b', 'b', &b)] {
        site.ok(via, "cluster/member/remove", member);
        assert_eq!(site.until_exit(name).await.0, Some(0));
    }
    site.put('a', "alone", "serves");
    assert_eq!(change_error(&site, "remove", &b), "etcdserver: member not found");
    assert!(change_error(&site, "remove", &a).to_string().contains("not enough started members"));

    site.start('b', "abc", "");
    let (code, log) = site.until_exit('b').await;
    assert!(code == Some(1) && log.contains("permanently removed"), "{log}");
    fs::remove_dir_all(site.dir('b')).expect("it exists");
    site.start('b', "ab", EXISTING);
    until_logged(&site.servers[&'a'], "wants to join at the URL of a removed member").await;
    assert_eq!(site.members('a').len(), 1);
    let id = add(&site, 'b', false);
    site.until_voters("ab").await;
    assert_eq!(
        (site.member('b', 'b')["ID"].take(), site.get('b', "alone", 0)),
        (id, "serves".into())
    );
}

#[tokio::test]
async fn each_start_logs_the_line_that_the_script_of_bitnami_waits_for() {
    const MEMBER: &str = "established TCP streaming connection with remote peer";
    const REMOVED: &str = "the member has been permanently removed from the cluster";
    let mut site = EtcdFlagsSite::bootstrap("abc", "").await;
    site.until_voters("abc").await;
    let c = json!({ "ID": site.member('a', 'c')["ID"] });
    site.start('c', "abc", "");
    until_logged(&site.servers[&'c'], MEMBER).await;
    site.servers.remove(&'c');
    site.put('a', "leader", "elected");
    site.ok('a', "cluster/member/remove", &c);
    for line in [REMOVED, r#""level":"fatal""#] {
        site.start('c', "abc", "");
        let (_, log) = site.until_exit('c').await;
        assert!(log.contains(REMOVED) && log.contains(line) && !log.contains(MEMBER), "{log}");
    }
}

#[tokio::test]
async fn commands_follow_the_variables_of_etcd_and_name_a_lost_majority() {
    let mut site = EtcdFlagsSite::bootstrap("ab", "").await;
    site.until_voters("ab").await;
    let addr = site.addr('a');
    let remedy = "--force-new-cluster";
    let with = async |name: &str, line: &str| {
        cli::run(cli::command(line).env(name, format!("http://{addr}")), b"").await
    };
    with("ETCDCTL_ENDPOINTS", "servers").await.says(0, "from ETCDCTL_ENDPOINTS");
    with("ETCD_LISTEN_CLIENT_URLS", "status").await.says(0, "from the ETCD_* variables");
    let own = format!("servers --endpoints {}", site.addr('b'));
    assert_eq!(with("ETCDCTL_ENDPOINTS", &own).await.stderr, "");

    site.servers.remove(&'b');
    poll::until("the status names the remedy", READY_LIMIT, async || {
        let ran = cli::at(&addr, "status").await;
        ensure(ran.code == Some(1) && ran.stderr.contains(remedy), ran.stderr)
    })
    .await;
    for line in ["check --timeout 200ms", "set k v --timeout 200ms"] {
        cli::at(&addr, line).await.says(4, remedy);
    }
    // Released clients print the server's error text. Check it in both APIs, once the member
    // rejects calls instead of queueing them.
    for line in ["get k --timeout 500ms", "lease grant 10s --timeout 500ms"] {
        poll::until("the member sends calls away", READY_LIMIT, async || {
            let ran = cli::at(&addr, line).await;
            let text = "reaches no majority of the voters; nothing was done";
            ensure(ran.code == Some(4) && ran.stderr.contains(text), ran.stderr)
        })
        .await;
    }
    until_logged(&site.servers[&'a'], remedy).await;
    let ready = http_get(&addr, "/readyz").await;
    assert!(ready.contains("etcdserver: no leader") && ready.contains(remedy), "{ready}");
}

#[tokio::test]
async fn a_member_moves_to_its_updated_url_whatever_its_first_flags_say() {
    let mut site = EtcdFlagsSite::bootstrap("abc", "").await;
    let id = site.member('a', 'c')["ID"].take();
    for (moved, advertised) in [("unix://moved", url('c')), ("unix://again", "unix://again".into())]
    {
        site.ok('c', "cluster/member/update", &json!({ "ID": id, "peerURLs": [moved] }));
        site.put('c', "before", "the restart");
        site.start(
            'c',
            "abc",
            &format!("--listen-peer-urls {moved} --initial-advertise-peer-urls {advertised}"),
        );
        site.until_ready("c").await;
        site.put('c', "after", "the restart");
        assert!(
            site.members('b').iter().any(|it| it["ID"] == id && it["peerURLs"] == json!([moved]))
        );
    }
}
