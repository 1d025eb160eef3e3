//! Other users of the machine cannot read a member's files, and `mokv doctor` names those that its own user cannot use.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use mokv_test_support::cli::within;
use mokv_test_support::cluster::Cluster;
use mokv_test_support::skip;

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o777
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    dir.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect()
}

#[tokio::test]
async fn a_restore_is_private_and_a_start_closes_only_its_own_files_and_only_to_others() {
    let mut cluster = Cluster::empty().patient().grow(1).await;
    let (top, dir) = (cluster.directory().to_owned(), cluster.nodes[0].data_dir.clone());
    cluster.client().set("k", "secret").await.unwrap();
    within(&top, &format!("snapshot save backup --endpoints {}", cluster.nodes[0].rpc_addr))
        .await
        .ok();
    cluster.kill(0);
    fs::remove_dir_all(&dir).unwrap();

    within(&top, "snapshot restore backup --config-file node-0.yaml").await.ok();
    assert_eq!(mode(&dir), 0o700);
    let own = entries(&dir);
    for file in &own {
        assert_eq!(mode(file), 0o600, "{file:?}");
    }

    let notes = dir.join("notes");
    fs::write(&notes, "").unwrap();
    symlink(&notes, dir.join("quota-enforced")).unwrap();
    for file in entries(&dir) {
        fs::set_permissions(file, Permissions::from_mode(0o664)).unwrap();
    }
    cluster.start_node(0);
    cluster.wait_until_ready().await;
    cluster.kill(0);
    for file in own.iter().filter(|file| file.exists()) {
        assert_eq!(mode(file) & 0o007, 0, "{file:?}");
    }
    assert!(own.iter().any(|file| file.exists() && mode(file) == 0o660));
    assert_eq!(mode(&notes), 0o664);
}

#[tokio::test]
async fn doctor_as_root_names_the_files_that_the_owner_of_the_directory_cannot_use() {
    const OWNER: u32 = 54_321;
    skip::unless!(skip::root());
    let mut cluster = Cluster::start(1).await;
    cluster.kill(0);
    let (node, top) = (&cluster.nodes[0], cluster.directory());
    fs::create_dir(top.join("keys")).unwrap();
    for name in ["tls.crt", "keys/tls.key", "secret", "audit.log", "node-0/notes"] {
        fs::write(top.join(name), "").unwrap();
    }
    // The paths are relative, because only root may be able to reach the checkout.
    let line = "doctor --config-file node-0.yaml --data-dir node-0 --audit-log audit.log \
        --tls-cert-file tls.crt --tls-key-file keys/tls.key --tls-trusted-ca-file tls.crt \
        --tls-gossip-key-file tls.crt --auth-token jwt,sign-method=HS256,priv-key=secret";
    let finding = async || {
        let report = within(top, line).await.stdout;
        report.lines().find(|line| line.contains("file access")).map(str::to_owned)
    };
    assert_eq!(finding().await, None, "root owns the directory");

    let give = |path: &Path, uid| chown(path, Some(uid), Some(uid)).unwrap();
    let all =
        [vec![top.to_owned()], entries(top), entries(&top.join("keys")), entries(&node.data_dir)];
    all.concat().iter().for_each(|path| give(path, OWNER));
    // The server leaves this file alone.
    give(&top.join("node-0/notes"), 0);
    let who = format!("file access: the user {OWNER}, who owns node-0,");
    assert_eq!(finding().await, Some(format!("ok    {who} can use the server's files")));

    for (name, mode, expected) in [
        ("node-0.yaml", 0o600, "read node-0.yaml"),
        ("tls.crt", 0o640, "read tls.crt"),
        ("keys", 0o700, "read keys/tls.key"),
        ("secret", 0o600, "read secret"),
        ("audit.log", 0o644, "write audit.log"),
        ("node-0/identity", 0o644, "write node-0/identity"),
    ] {
        let path = top.join(name);
        give(&path, 0);
        fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
        assert_eq!(finding().await, Some(format!("warn  {who} cannot {expected}")));
        give(&path, OWNER);
    }
}
