//! Tests restores across a reconnect point (a "seam" in the manual), where the archiver reconnected
//! and could not verify that the source still had the same history. Also tests that a healthy
//! source causes no such point.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use mokv_client::{Credentials, PutRequest, TxnRequest};
use mokv_test_support::auth;
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};

use super::{Archive, fixture, stop};

/// Returns a copy of `tests/fixtures/archives/2`, which has a reconnect point before revision 4,
/// and the path of its base backup at revision 5. That backup is renamed so that its file name says
/// that it contains no earlier history.
fn compacted_after_a_reconnect(cluster: &Cluster) -> (Archive, PathBuf) {
    let archive = fixture(cluster, 2);
    let base = archive.objects("base").remove(1);
    let name = base.file_name().expect("a file").to_string_lossy().replace("-0-", "-5-");
    let renamed = base.with_file_name(name);
    fs::rename(base, &renamed).expect("it exists");
    (archive, renamed)
}

#[tokio::test]
async fn a_reconnect_point_is_crossed_if_the_next_base_backup_agrees_or_with_the_flag() {
    let cluster = Cluster::start(1).await;
    let (archive, base) = compacted_after_a_reconnect(&cluster);
    let undo =
        format!("undo --revision 4 --from URL --dry-run --endpoints {}", cluster.nodes[0].rpc_addr);
    let lines = ["snapshot status URL --at 4", &undo];
    assert!(archive.run("archive status URL -o plain").await.ok().contains("\tseam\t4\t4\t"));
    for line in lines {
        archive.run(line).await.says(0, "leads on to the keys of the base at revision 5");
    }

    fs::remove_file(base).expect("it exists");
    for line in lines {
        archive.run(line).await.says(1, "add --cross-seams");
        archive.run(&format!("{line} --cross-seams")).await.says(0, "mixes two histories");
    }
    archive.run("snapshot status URL --at 7 --cross-seams").await.says(1, "is in a hole");

    fs::remove_file(&archive.objects("base")[1]).expect("it exists");
    let latest = archive.run("snapshot status URL").await;
    latest.says(0, "goes on to revision 6, but after a seam");
    assert!(latest.stdout.starts_with("revision 3,"), "{latest:?}");
    assert!(archive.run("snapshot status URL --cross-seams").await.ok().starts_with("revision 6,"));
}

#[tokio::test]
async fn a_reconnect_point_is_not_crossed_if_the_next_base_backup_has_other_keys() {
    let cluster = Cluster::start(1).await;
    let (archive, base) = compacted_after_a_reconnect(&cluster);
    for key in ["k", "a", "b", "a"] {
        cluster.client().set(key, "rebuilt").await.expect("it serves");
    }
    let other = Archive::at(&cluster.directory().join("other"), cluster.directory());
    let _archiver = other.start("a.log", &format!("--endpoints {}", cluster.nodes[0].rpc_addr));
    other.until_has(1, 5).await;
    fs::copy(&other.objects("base")[0], base).expect("it is writable");
    for (line, code) in [("snapshot status URL --at 4 --cross-seams", 1), ("archive verify URL", 0)]
    {
        archive.run(line).await.says(code, "a seam at which the source was replaced");
    }
}

#[tokio::test]
async fn an_expired_token_causes_neither_a_new_watch_nor_a_new_base_backup() {
    let files = Cluster::empty();
    let secret = files.directory().join("secret");
    fs::write(&secret, "0123456789abcdef".repeat(4)).expect("it is writable");
    let token = format!("auth-token: jwt,sign-method=HS256,ttl=2s,priv-key={}\n", secret.display());
    let (cluster, addr) = auth::start(1, &token).await;
    auth::enable(&addr).await;
    let client = cluster.client().with_credentials(Credentials::new("root", auth::PASSWORD));
    let archive = Archive::at(&files.directory().join("archive"), files.directory());
    let mut archiver =
        archive.start("a.log", &format!("--endpoints {addr} --user root:{}", auth::PASSWORD));
    archive.until_has(1, 1).await;
    let later = auth::login(&addr, "root").await;
    let has_expired = async || ensure(auth::put(&addr, &later, "k").await.is_some(), "it is valid");
    poll::until("a later token has expired", READY_LIMIT, has_expired).await;
    let lease = client.grant(Duration::from_mins(15)).await.expect("it serves").id;
    let put = TxnRequest::new().then(PutRequest::new("k", "v").lease(lease));
    archive.until_has(1, client.txn(put).await.expect("it serves").revision()).await;
    stop(&mut archiver).await;
    assert!(!archiver.output().contains("cannot watch"), "{}", archiver.output());
    assert_eq!(archive.objects("base").len(), 1);
}
