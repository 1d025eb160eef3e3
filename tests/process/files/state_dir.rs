//! Tests the directories that `mokv pull` writes: the paths, modes and groups of their files, and
//! the removal of earlier states.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};

use mokv_client::PutRequest;
use mokv_test_support::cli::FAILED;
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::process::Process;
use mokv_test_support::skip;

use super::{WorkDir, set_leased};

#[tokio::test]
async fn a_pull_writes_private_files_and_none_outside_its_directory() {
    let cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    let client = cluster.client();
    let absolute = work_dir.path("escaped").display().to_string();
    let long = "n".repeat(256);
    let deep = "d/".repeat(2000) + "f";
    let skipped = [
        "../../escaped",
        "a/../../../escaped",
        &absolute,
        "..",
        "./b",
        "a//b",
        "\0",
        &long,
        &deep,
        "a",
    ];
    for path in skipped.iter().chain(&["a/b", "a.b", "folder/", ""]) {
        client.send_put(PutRequest::new(format!("app/{path}"), "1")).await.unwrap();
    }
    set_leased(&client, "app/a.b/lock").await;

    fs::create_dir(work_dir.path("out")).unwrap();
    let ran = work_dir.run("pull app out").await;
    ran.says(FAILED, "out lacks the skipped keys (10)");
    assert_eq!(ran.stderr.matches("skipping the key").count(), skipped.len(), "{ran:?}");
    assert_eq!(
        ["", ".out.mokv", "out", "out/a"].map(|name| work_dir.list(name)),
        [".out.mokv out", "1 cluster last", "a a.b", "b"]
    );

    let modes = || {
        [".out.mokv", "out/a", "out/a/b"]
            .map(|name| work_dir.path(name).metadata().unwrap().mode() & 0o777)
    };
    assert_eq!(modes(), [0o700, 0o700, 0o600]);
    work_dir.run("pull app out --mode 0640 --allow-skipped").await.ok();
    assert_eq!(modes(), [0o750, 0o750, 0o640]);

    // Simulate a local edit, and the leftovers of a pull that was killed at each step of switching
    // to a new state.
    for name in ["out/a/b", ".out.mokv/3/half", ".out.mokv/old/half", ".out.mokv/link"] {
        work_dir.write(name, "2");
    }
    work_dir.run("pull app out --mode 640 --allow-skipped").await.says(0, "switched");
    assert_eq!(
        [work_dir.list(".out.mokv"), work_dir.list("out"), work_dir.read("out/a/b")],
        ["2 3 cluster last", "a a.b", "1"]
    );
}

#[tokio::test]
async fn the_files_get_the_group_of_the_directory_that_they_replace() {
    skip::unless!(skip::root());
    let cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    let client = cluster.client();
    let assert_group = |group| {
        for name in ["etc/.out.mokv", "etc/out", "etc/out/a", "etc/out/a/first"] {
            assert_eq!(work_dir.path(name).metadata().unwrap().gid(), group, "{name}");
        }
    };
    client.set("app/a/first", "1").await.unwrap();

    for (preparation, group) in [
        ("install -d -g 1234 etc/out", 1234),
        ("mokv set app/a/second 1", 1234),
        ("rm etc/out; install -d etc/out", 0),
        ("rm etc/out; install -d -g 1235 etc/out", 1235),
        ("chgrp -R 0 etc/out/; mokv set app/a/second 2", 0),
        ("install -d -g 1236 etc/out", 1236),
    ] {
        let ran =
            work_dir.run_shell(&format!("{preparation}; mokv pull app etc/out --mode 640")).await;
        assert!(ran.code == Some(0) && !ran.stderr.contains("warning"), "{ran:?}");
        assert_group(group);
    }

    let mut pull = work_dir.spawn("pull app etc/out --mode 640 --watch");
    work_dir.until_has("log", "up to date").await;
    fs::remove_dir_all(work_dir.path("etc")).unwrap();
    client.set("app/a/first", "2").await.unwrap();
    work_dir.until_has("etc/out/a/first", "2").await;
    assert_group(1236);
    pull.kill();

    // If the target directory was not given a group, the files get the group of the process.
    let pull = "mokv pull app own --mode 640";
    let script =
        format!("{pull}; mokv set app/a/first 3; setpriv --regid 1237 --clear-groups {pull}");
    work_dir.run_shell(&script).await.ok();
    assert_eq!(work_dir.path("own/a/first").metadata().unwrap().gid(), 1237);

    // Without CAP_CHOWN, `chown` fails. Without CAP_FSETID, `chmod` silently drops the setgid bit.
    for capability in ["chown", "fsetid"] {
        fs::create_dir(work_dir.path(capability)).unwrap();
        chown(work_dir.path(capability), None, Some(1234)).unwrap();
        let pull =
            format!("setpriv --bounding-set=-{capability} mokv pull app {capability} --mode 640");
        work_dir.run_shell(&pull).await.says(0, "cannot get the directory's group 1234");
        work_dir.run_shell(&pull).await.says(0, "up to date");
    }
}

#[tokio::test]
async fn a_leftover_that_cannot_be_removed_gets_one_warning_and_stops_nothing() {
    skip::unless!(skip::mounts());
    let cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    let client = cluster.client();
    client.set("app/a", "0").await.unwrap();
    work_dir.run("pull app out").await.ok();

    // Two leftover directories that cannot be removed. The second has the number that the next
    // state would get.
    let stuck = [".out.mokv/old/stuck", ".out.mokv/2/stuck"];
    let set_modes = |mode| {
        for folder in stuck {
            fs::set_permissions(work_dir.path(folder), fs::Permissions::from_mode(mode)).unwrap();
        }
    };
    for folder in stuck {
        work_dir.write(&format!("{folder}/file"), "");
    }
    set_modes(0o500);

    // In a user namespace without a uid mapping, file modes apply even to root.
    let mut pull =
        work_dir.shell("exec unshare --user mokv pull app out --watch -- cp out/a loaded");
    let _pull = Process::spawn(pull.as_std_mut(), &work_dir.path("log")).unwrap();
    work_dir.until_has("loaded", "0").await;
    let until_state_dir_has = async |names: &str| {
        let list = || work_dir.list(".out.mokv");
        poll::until(names, READY_LIMIT, async || ensure(list() == names, list())).await;
    };

    for (value, names) in
        [("1", "1 2 3 3.done cluster last old"), ("2", "2 3 4 4.done cluster last old")]
    {
        client.set("app/a", value).await.unwrap();
        work_dir.until_has("loaded", value).await;
        until_state_dir_has(names).await;
    }
    let log = work_dir.read("log");
    assert_eq!(log.matches("warning: cannot remove").count(), stuck.len(), "{log}");

    set_modes(0o700);
    client.set("app/a", "3").await.unwrap();
    until_state_dir_has("4 5 5.done cluster last").await;
}

#[tokio::test]
async fn a_pull_removes_the_state_that_an_image_has_brought() {
    let in_container = |script: &str| {
        format!(
            "unshare --map-root-user --mount sh -ec 'mount -t tmpfs none layers; mkdir layers/a layers/b
            mount -t overlay none -o userxattr,lowerdir=image,upperdir=layers/a,workdir=layers/b root; {script}'"
        )
    };
    let cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    work_dir.run_shell("mkdir layers root; mokv set app/a 0; mokv pull app image/out").await.ok();
    let probe = format!("cd '{}'; {}", work_dir.path("").display(), in_container(""));
    skip::unless!(skip::succeeds("an overlay in a user namespace", &probe));

    let pulls = "for value in 1 2 3; do mokv set app/a $value >&2; mokv pull app root/out -- cat root/out/a; done";
    let ran = work_dir.run_shell(&in_container(&format!("{pulls}; echo; ls root/.out.mokv"))).await;
    assert_eq!(ran.ok(), "123\n3\n4\n4.done\ncluster\nlast\n");
}
