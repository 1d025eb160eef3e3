//! Tests managing users and roles with `mokv`. `make production` does the same against etcd.

use std::fs;

use mokv_test_support::cli::{self, CommandResult};
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::scrape::http_get;

const POLICY: &str = "\
enabled: true
roles:
  app: [{access: readwrite, prefix: app/}]
users:
  root: {password-file: new, previous-password-file: old}
  ann: {password-file: new, roles: [app]}
  bob:
";
const APPLY: &str = "auth apply users.yaml";

async fn start() -> Cluster {
    let mut cluster = Cluster::empty();
    cluster.settings += "bcrypt-cost: 4\n";
    write(&cluster, "new", "\u{feff}one\r\n");
    write(&cluster, "users.yaml", POLICY);
    cluster.with_long_timeouts().grow(1).await
}

fn write(cluster: &Cluster, name: &str, text: &str) {
    fs::write(cluster.directory().join(name), text).unwrap();
}

async fn mokv(cluster: &Cluster, line: &str) -> CommandResult {
    let line = format!("{line} --timeout 30s --endpoints {}", cluster.nodes[0].rpc_addr);
    cli::within(cluster.directory(), &line).await
}

#[tokio::test]
async fn the_verbs_of_etcdctl_set_up_access_control_and_errors_name_their_remedy() {
    let cluster = &start().await;
    mokv(cluster, "auth enable").await.says(1, "mokv user add root");
    let mut add = cli::command(&format!("user add ann --endpoints {}", cluster.nodes[0].rpc_addr));
    assert_eq!(cli::run(&mut add, b"piped\n").await.ok(), "User ann created\n");
    for line in [
        "user add root --new-password-file new",
        "user add system:bob --no-password",
        "role add app",
        "role grant-permission app --prefix readwrite app/",
        "user grant-role ann app",
        "auth enable",
        "set app/k v --user ann:piped",
    ] {
        mokv(cluster, line).await.ok();
    }
    assert_eq!(mokv(cluster, "user list --user root:one").await.ok(), "ann\nroot\nsystem:bob\n");
    let detail = mokv(cluster, "user get ann --detail -o plain --user ann:piped").await;
    assert_eq!(detail.ok(), "app\treadwrite\tprefix app/\n");

    mokv(cluster, "user passwd system:bob --new-password-file new --user root:one")
        .await
        .says(1, "--no-password");
    mokv(cluster, "get k --user ann:piped").await.says(6, "mokv role grant-permission");
    mokv(cluster, "snapshot save b --user ann:piped")
        .await
        .says(6, "mokv user grant-role NAME root");
    cli::at("https://127.0.0.1:1", "get k").await.says(2, "give one (--cacert)");
    let export = mokv(cluster, "export app/ --user root:one").await;
    export.says(1, "--prefix");
    assert!(!export.stderr.contains("exported"), "{export:?}");
}

#[tokio::test]
async fn a_file_is_applied_once_and_again_after_all_passwords_change() {
    let cluster = &start().await;
    mokv(cluster, "user add root --no-password").await.ok();
    mokv(cluster, "user add other:pw").await.ok();
    let planned = mokv(cluster, &format!("{APPLY} --dry-run")).await.ok();
    assert_eq!(mokv(cluster, APPLY).await.ok(), planned);

    let status = mokv(cluster, "auth status --user root:one").await.ok();
    assert!(status.contains("true"), "{status}");
    assert_eq!(mokv(cluster, APPLY).await.ok(), "nothing to change\n");
    write(cluster, "new", "two");
    mokv(cluster, APPLY).await.says(5, "previous-password-file");
    assert_eq!(mokv(cluster, "auth status --user other:pw").await.ok(), status);

    // This apply changes the caller's own password, and must still be able to revoke a permission
    // afterwards.
    write(cluster, "old", "one");
    let changed = POLICY.replace("readwrite", "read").replace("bob:", "bob: {password-file: new}");
    write(cluster, "users.yaml", &changed);
    mokv(cluster, APPLY).await.ok();
    mokv(cluster, "set app/k v --user ann:two").await.says(6, "denied");
    mokv(cluster, "user get bob --user bob:two").await.ok();
    assert_eq!(
        mokv(cluster, &format!("{APPLY} --user root:one")).await.ok(),
        "nothing to change\n"
    );
}

#[tokio::test]
async fn an_error_at_the_end_of_a_file_changes_nothing() {
    let cluster = &start().await;
    write(cluster, "long", &"x".repeat(73));
    let status = mokv(cluster, "auth status").await.ok();
    for (field, error) in [
        ("roles: [ap]", "line 8: users.bob.roles: neither"),
        ("password-file: missing", "line 8: users.bob.password-file: ./missing"),
        ("password-file: long", "73 bytes"),
        ("roles: [", "line 8: unclosed bracket"),
    ] {
        write(cluster, "users.yaml", &format!("{POLICY}    {field}\n"));
        mokv(cluster, APPLY).await.says(2, error);
    }
    assert_eq!(mokv(cluster, "auth status").await.ok(), status);
}

#[tokio::test]
async fn a_run_without_changes_names_the_access_that_the_file_does_not_give() {
    let cluster = &start().await;
    let warns = async |warning: &str| {
        for line in [APPLY, &format!("{APPLY} --dry-run")] {
            let ran = mokv(cluster, line).await;
            ran.says(0, warning);
            assert_eq!(ran.stdout, "nothing to change\n");
        }
    };
    let exports = async |series: &str| {
        poll::until(series, READY_LIMIT, async || {
            let text = http_get(&cluster.nodes[0].metrics_addr, "/metrics").await;
            ensure(text.lines().any(|line| line == series), series)
        })
        .await;
    };

    write(cluster, "users.yaml", "users: {bob: }");
    for line in [APPLY, &format!("{APPLY} --dry-run")] {
        mokv(cluster, line).await.says(2, "add `enabled: true`");
    }
    assert_eq!(mokv(cluster, "user list").await.ok(), "");

    write(cluster, "users.yaml", "enabled: false\nusers: {bob: }");
    mokv(cluster, APPLY).await.says(0, "access control is off");
    warns("access control is off").await;
    exports("mokv_auth_enabled 0").await;

    write(cluster, "users.yaml", POLICY);
    assert_eq!(mokv(cluster, APPLY).await.stderr, "");
    exports("mokv_auth_enabled 1").await;

    write(cluster, "users.yaml", "users: {root: {password-file: new}}");
    warns("users that are not in the file keep their access: ann, bob;").await;
    warns("roles that are not in the file keep their access: app;").await;
    mokv(cluster, "set app/k v --user ann:one").await.ok();
}

#[tokio::test]
async fn a_restore_says_that_it_brings_back_passwords_if_they_are_in_use() {
    let cluster = &start().await;
    let dir = cluster.directory();
    mokv(cluster, "snapshot save open").await.ok();
    mokv(cluster, APPLY).await.ok();
    mokv(cluster, "snapshot save guarded --user root:one").await.ok();
    cli::within(dir, "snapshot convert guarded of-etcd").await.ok();

    for (file, warns) in [("open", false), ("guarded", true), ("of-etcd", true)] {
        let ran =
            cli::within(dir, &format!("snapshot restore {file} --data-dir {file}.data")).await;
        assert_eq!(ran.stderr.contains("replaced passwords work again"), warns, "{ran:?}");
        ran.ok();
    }
}
