//! Uses a released executable to bring the server `a` into each state of
//! src/replica/lifecycle/startup/table.rs.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Instant;

use mokv::storage::{DiskReader, DurableStorage, FileName, SEGMENT_BYTES, read_identity};
use mokv_test_support::cluster::READY_LIMIT;
use mokv_test_support::files::flip;
use mokv_test_support::fixtures::unpack_frozen;
use mokv_test_support::machine::until_logged;
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::site::EtcdFlagsSite;
use serde_json::json;

use super::{ClusterOrigin, DirectoryState, FORCE, VALUE, shell, start, write};
use crate::releases::{executable, states};

/// The maximum number of attempts to kill a server in a state that lasts only milliseconds.
const MAX_TRIES: usize = 20;

/// Returns the stopped members `a`, `b` and `c` of a release.
pub(super) async fn cluster(release: &str, origin: ClusterOrigin) -> EtcdFlagsSite {
    let mut site = if origin == ClusterOrigin::Upgraded {
        states::unpack("taken-over")
    } else {
        EtcdFlagsSite::new()
    };
    site.install(&executable(release));
    if matches!(origin, ClusterOrigin::Adopted | ClusterOrigin::Imported) {
        site.unpack_etcdutl();
    }
    if origin == ClusterOrigin::Imported {
        // A second WAL file marks the directory as one that etcd has run on.
        shell(&site, "for it in ?.etcd; do echo used >$it/member/wal/1.wal; done");
        let mut source = EtcdFlagsSite::new();
        source.install(&executable(release));
        start(&mut source, "a", "").await;
        source.save('a', &site.machine.path().join("etcd.db").to_string_lossy());
        shell(
            &site,
            "for it in a b c; do ./mokv snapshot restore etcd.db --data-dir $it.etcd --node-name $it; done",
        );
    }
    if origin == ClusterOrigin::Migrated {
        // In this fixture `a` has missed the freeze, so it can join only once the other members
        // serve.
        unpack_frozen(&site, "frozen");
        "bc".chars().for_each(|name| site.start(name, "abc", ""));
        site.until_ready("bc").await;
        site.start('a', "abc", "");
    } else {
        start(&mut site, "abc", "").await;
    }
    site.until_voters("abc").await;
    site.servers.clear();
    if origin == ClusterOrigin::Ignored {
        site.unpack_etcdutl();
    }
    start(&mut site, "abc", "").await;
    write(&site, VALUE).await;
    "abc".chars().for_each(|name| assert_eq!(site.get(name, "kept", 0), VALUE));

    // Some states keep the data of only one member, so each member must have all entries on disk.
    for name in "abc".chars() {
        until_stored(&site, name).await;
    }
    site.servers.clear();
    site
}

/// Waits until the log files of a running member have all entries that it has applied.
async fn until_stored(site: &EtcdFlagsSite, name: char) {
    let status = site.ok(name, "maintenance/status", &json!({}));
    let applied = status["raftAppliedIndex"].as_str().expect("it has applied entries");
    let applied: u64 = applied.parse().expect("it is a number");

    poll::until("the applied entries are stored", READY_LIMIT, async || {
        let found = DurableStorage::open(&Folder(site.member_dir(name)), SEGMENT_BYTES);
        let last = found.map(|found| found.map_or(0, |log| log.storage.last_index().0));
        ensure(last.as_ref().is_ok_and(|last| *last >= applied), last)
    })
    .await;
}

/// Returns a stopped copy of `cluster` in which `a` has this state.
pub(super) async fn state(
    release: &str,
    cluster: &EtcdFlagsSite,
    state: DirectoryState,
) -> EtcdFlagsSite {
    for _ in 0..MAX_TRIES {
        let mut site = EtcdFlagsSite::new();
        site.install(&executable(release));
        shell(
            &site,
            &format!("cp -a --sparse=always '{}'/?.etcd .", cluster.machine.path().display()),
        );
        if enter(&mut site, state).await {
            site.servers.clear();
            return site;
        }
    }
    panic!("{release} always leaves the state {state:?} too soon");
}

/// Brings `a` into `state`. Returns `false` if the server left the state before it was killed.
async fn enter(site: &mut EtcdFlagsSite, state: DirectoryState) -> bool {
    match state {
        DirectoryState::Member => {}
        DirectoryState::Searching | DirectoryState::Blank => {
            shell(site, "rm -r a.etcd");
            let has_seed = state == DirectoryState::Blank;
            let names = if has_seed { "ab" } else { "a" };
            names.chars().for_each(|name| site.start(name, "abc", ""));
            poll::until("the ids are stored", READY_LIMIT, async || {
                let found = read_identity(&Folder(site.member_dir('a'))).ok().flatten();
                ensure(found.is_some_and(|it| it.cluster.is_some() == has_seed), found)
            })
            .await;
        }
        DirectoryState::Founding => return interrupt_bootstrap(site),
        DirectoryState::Healing => {
            let member_dir = site.member_dir('a');
            flip(&member_dir.join("wal-0000000000000001"), 20);
            "abc".chars().for_each(|name| site.start(name, "abc", ""));
            return kill_when(site, |site| {
                let has_ids = |dir: &Path| dir.join("identity").exists();
                site.quarantine('a', "damaged-").is_some_and(|it| has_ids(&member_dir.join(it)))
                    && has_ids(&member_dir)
            });
        }
        DirectoryState::Left | DirectoryState::Removed => {
            start(site, "abc", "").await;
            let id = site.member('b', 'a')["ID"].take();
            match state {
                DirectoryState::Left => {
                    shell(site, &format!("./mokv leave --yes --endpoints {}", site.addr('a')))
                }
                _ => drop(site.ok('b', "cluster/member/remove", &json!({ "ID": id }))),
            }
            until_logged(&site.servers[&'a'], "set this server's data aside").await;
        }
        DirectoryState::Forced => start(site, "a", FORCE).await,
        DirectoryState::Interrupted => {
            // A directory in place of this marker file makes the forced recovery fail just after
            // its new files are complete.
            let mark = site.member_dir('a').join("former-member");
            shell(site, &format!("rm -f '{0}'; mkdir '{0}'", mark.display()));
            site.start('a', "a", FORCE);
            assert_eq!(site.until_exit('a').await.0, Some(1));
            fs::remove_dir(mark).expect("it is empty");
        }
        DirectoryState::Superseded => {
            start(site, "b", FORCE).await;
            site.start('a', "abc", "");
            site.until_exit('a').await;
        }
        DirectoryState::Restored => shell(
            site,
            "./mokv snapshot save a.mokv --data-dir a.etcd
             rm -rf a.etcd/[!m]* a.etcd/member/mokv
             ./mokv snapshot restore a.mokv --data-dir a.etcd --node-name a",
        ),
        DirectoryState::RestoredByEtcdutl => {
            shell(site, "rm -rf ?.etcd/member");
            site.unpack_etcdutl();
            shell(site, "touch ?.etcd/member/wal/*");
        }
        DirectoryState::UsedByEtcd => {
            shell(site, "mkdir -p a.etcd/member/wal; echo later >a.etcd/member/wal/2.wal")
        }
    }
    true
}

/// Kills two of three initial members once `a` has stored a first log entry.
fn interrupt_bootstrap(site: &mut EtcdFlagsSite) -> bool {
    shell(site, "rm -r ?.etcd");
    "ab".chars().for_each(|name| site.start(name, "abc", ""));
    kill_when(site, |site| site.dir('a').join("member/mokv/founding").exists());
    let found = DurableStorage::open(&Folder(site.member_dir('a')), SEGMENT_BYTES).ok().flatten();
    found.is_some_and(|it| it.storage.acceptor().entry.is_some())
}

/// Kills all servers as soon as the condition `holds` is true. Returns whether it is still true
/// afterwards.
fn kill_when(site: &mut EtcdFlagsSite, holds: impl Fn(&EtcdFlagsSite) -> bool) -> bool {
    let deadline = Instant::now() + READY_LIMIT;
    while !holds(site) && Instant::now() < deadline {}
    site.servers.clear();
    holds(site)
}

struct Folder(PathBuf);

impl DiskReader for Folder {
    fn list(&self) -> io::Result<Vec<String>> {
        self.0.read_dir()?.map(|entry| Ok(entry?.file_name().display().to_string())).collect()
    }

    fn len_bytes(&self, file: FileName) -> io::Result<u64> {
        Ok(self.0.join(file.to_string()).metadata()?.len())
    }

    fn read_at(&self, file: FileName, offset: u64, len_bytes: usize) -> io::Result<Vec<u8>> {
        let mut file = File::open(self.0.join(file.to_string()))?;
        let mut bytes = Vec::new();
        file.seek(SeekFrom::Start(offset))?;
        file.take(len_bytes as u64).read_to_end(&mut bytes).map(|_| bytes)
    }
}
