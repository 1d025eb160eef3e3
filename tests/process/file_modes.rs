//! Other users of the machine cannot read a member's files.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use mokv_test_support::cli::within;
use mokv_test_support::cluster::Cluster;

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
