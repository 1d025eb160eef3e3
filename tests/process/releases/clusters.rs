//! Tests an upgrade in which all members of an old cluster start together, while clients are
//! already calling them.
//!
//! In old store formats, applying a command for users, leases or locks has no effect. So no such
//! command may enter the log before the format upgrade. `cluster.tar.gz` has the directories of
//! three members that were killed under load, with logs of different lengths. Its `expected.json`
//! has the revision of each acknowledged key.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::process::Command;
use std::{env, fs};

use futures_lite::future::or;
use mokv::proto::etcdserverpb::{
    AuthUserAddRequest, AuthUserGetRequest, LeaseGrantRequest, PutRequest,
};
use mokv::service::Method;
use mokv_test_support::cli::at;
use mokv_test_support::cluster::{Cluster, READY_LIMIT, client_of};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::workload::value_of;
use mokv_test_support::{auth, wire};
use rustix::process::Signal;

use super::contents::{EXPECTED, tar};
use super::locks::{self, call};
use super::{FIRST, FIRST_IMPORT, SECOND, V0_3, run};

const NAME: &str = "cluster";
/// The number of acknowledged writes before a follower is stopped, and again afterwards.
const ACKS: usize = 150;

#[tokio::test]
async fn killed_clusters_of_old_formats_start_together_and_ignore_no_write() {
    for release in [FIRST, SECOND, FIRST_IMPORT, V0_3] {
        println!("{NAME} of {release}");
        let mut cluster = Cluster::empty();
        cluster.settings = "bcrypt-cost: 4\n".into();
        let numbers = [(); 3].map(|()| cluster.add_node());
        run(&mut tar(&cluster, "-xozf", release, NAME));
        let expected = fs::read(cluster.directory().join(EXPECTED)).expect("it was unpacked");
        let acked: BTreeMap<String, u64> =
            serde_json::from_slice(&expected).expect("it was recorded");

        let addrs = numbers.map(|number| cluster.nodes[number].rpc_addr.clone());
        let start = async {
            // Start one member first, so that it receives calls before a leader can exist.
            cluster.start_node(0);
            poll::until("it listens", READY_LIMIT, async || cluster.status(0).await).await;
            (1..3).for_each(|number| cluster.start_node(number));
            cluster.wait_until_ready().await;
        };
        tokio::join!(start, send(&addrs[0], 1), send(&addrs[1], 2), send(&addrs[2], 3));

        for is_restarted in [false, true] {
            if is_restarted {
                cluster.kill_all();
                (0..3).for_each(|number| cluster.start_node(number));
                cluster.wait_until_ready().await;
            }
            for number in numbers {
                check(&cluster, number, &acked).await;
            }
            at(&addrs[0], "check").await.ok();
        }
    }
}

/// Adds a user, grants a lease with a key, and takes a lock. Retries each call until it succeeds.
async fn send(addr: &str, id: i64) {
    let once = |result: Result<(), String>| match result {
        Err(error) if error.contains("already exists") => Ok(()),
        result => result,
    };
    let add_user = async || {
        let name = format!("user-{id}");
        let password = auth::PASSWORD.into();
        let request = AuthUserAddRequest { name, password, ..Default::default() };
        once(call(addr, "", Method::UserAdd, request).await)
    };
    let lease = async || {
        once(call(addr, "", Method::LeaseGrant, LeaseGrantRequest { id, ttl: 3600 }).await)?;
        let put =
            PutRequest { key: format!("leased-{id}").into(), lease: id, ..Default::default() };
        call::<()>(addr, "", Method::Put, put).await.inspect_err(assert_is_outage)?;
        locks::lock(addr, "", &format!("lock-{id}"), id).await.inspect_err(assert_is_outage)
    };
    tokio::join!(
        poll::until("the user is added", READY_LIMIT, add_user),
        poll::until("the lock is granted", READY_LIMIT, lease)
    );
}

#[expect(clippy::ptr_arg, reason = "`inspect_err` passes a string")]
fn assert_is_outage(error: &String) {
    assert!(!error.contains("lease not found"), "an acknowledged grant was ignored");
}

/// Checks that a member has the old keys, and the effects of all three [`send`]s.
async fn check(cluster: &Cluster, number: usize, acked: &BTreeMap<String, u64>) {
    let client = client_of(cluster, number);
    let addr = &cluster.nodes[number].rpc_addr;
    for id in 1..=3 {
        let user = AuthUserGetRequest { name: format!("user-{id}") };
        call::<()>(addr, "", Method::UserGet, user).await.expect("the user exists");
        assert_eq!(locks::queue(&client, &format!("lock-{id}")).await.0, [id]);
        assert_eq!(client.time_to_live(id, true).await.expect("the lease exists").keys.len(), 2);
    }

    let listed = wire::list(addr).await.expect("the member lists");
    for (key, revision) in acked {
        assert_eq!(listed.get(key), Some(&(value_of(key), *revision)), "{key}");
    }
}

#[tokio::test]
#[ignore = "writes the cluster of the commit RELEASE, whose executable is MOKV_BINARY"]
async fn record_cluster() {
    let release = env::var("RELEASE").expect("RELEASE names a commit");
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let acked = RefCell::new(BTreeMap::new());
    let next = Cell::new(0);

    let clients = [leader, (leader + 1) % 3].map(|number| client_of(&cluster, number));
    let write = async |at: usize| loop {
        let key = format!("key-{}", next.replace(next.get() + 1));
        if let Ok(revision) = clients[at].set(key.clone(), value_of(&key)).await {
            acked.borrow_mut().insert(key, revision);
        }
    };
    let load =
        async { _ = tokio::join!(write(0), write(0), write(0), write(1), write(1), write(1)) };
    let until_acked = async |count| {
        poll::until("writes succeed", READY_LIMIT, async || {
            ensure(acked.borrow().len() >= count, ())
        })
        .await
    };
    let faults = async {
        until_acked(ACKS).await;
        cluster.signal((leader + 2) % 3, Signal::STOP);
        let count = acked.borrow().len() + ACKS;
        until_acked(count).await;
        cluster.kill_all();
    };
    or(faults, load).await;

    let json = serde_json::to_vec_pretty(&acked.take()).expect("it is text");
    fs::write(cluster.directory().join(EXPECTED), json).expect("the directory is writable");
    // Segments are mostly zeros, which a sparse archive leaves out.
    let dirs = ["node-0", "node-1", "node-2"];
    let dig = "-type f -exec fallocate --dig-holes {} ;".split(' ');
    run(Command::new("find").args(dirs).args(dig).current_dir(cluster.directory()));
    run(tar(&cluster, "-cSzf", &release, NAME).arg(EXPECTED).args(dirs));
}
