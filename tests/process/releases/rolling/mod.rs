//! Upgrades running clusters of the previous release under load. `make upgrade` runs these tests.

mod downgrade;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use mokv::proto::etcdserverpb::AuthUserAddRequest;
use mokv::service::Method;
use mokv::storage::snapshot_format;
use mokv::types::StoreFormat;
use mokv_client::etcdserverpb::WatchCreateRequest;
use mokv_client::{Client, Credentials, Error, KeepAlive, prefix_end};
use mokv_test_support::binary::mokv;
use mokv_test_support::cluster::{Cluster, READY_LIMIT, client_of};
use mokv_test_support::files::count_snapshots;
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::workload::{WriteLedger, Writers, verify};
use mokv_test_support::{auth, wire};
use rustix::process::Signal;

use super::contents::{fill_log, write_leases};
use super::{PREVIOUS, executable, locks};

const WRITERS: usize = 4;
/// The number of acknowledged writes to wait for between two steps.
const ACKS: usize = 100;
/// The TTL of the leases that are renewed. The test lasts longer, so they would expire if renewals
/// stopped working.
const SHORT_TTL: Duration = Duration::from_secs(15);
const LONG_TTL: Duration = Duration::from_hours(1);
/// The time limit for acquiring a lock. It is long because the holder may be waiting for its member
/// to restart.
const ACQUIRE_LIMIT: Duration = Duration::from_mins(2);
/// The prefix of the keys of leases and locks.
const LEASED: &str = "app/leased/";
/// The lock that one client holds during the whole upgrade, while others wait.
const HELD: &str = "app/leased/held";
/// The lock that clients repeatedly acquire and release.
const CONTENDED: &str = "app/leased/contended";

#[tokio::test]
#[ignore = "needs a released executable; run `make upgrade`"]
async fn members_are_upgraded_one_at_a_time() {
    for signal in [Signal::TERM, Signal::KILL] {
        let mut cluster = Cluster::empty();
        cluster.binary = released();
        let mut cluster = cluster.grow(3).await;
        let ledger = Arc::new(Mutex::new(WriteLedger::default()));
        let fill = async |cluster: &Cluster| {
            fill_log(&cluster.client(), false).await;
            ledger.lock().expect("no writer panics").other_revisions += 2;
        };
        // Write through each member, so that each release forwards writes to the other.
        let writers = [0, 1, 2].map(|number| {
            Writers::start(&ledger, &client_of(&cluster, number), &format!("at-{number}"), WRITERS)
        });
        while cluster.nodes.iter().any(|node| count_snapshots(&node.data_dir) == 0) {
            fill(&cluster).await;
        }
        cluster.binary = mokv();
        for number in 0..3 {
            let admin = cluster.client();
            restart(&mut cluster, number, signal, &admin, &writers[0]).await;
        }
        for writers in writers {
            writers.stop().await;
        }
        verify(&ledger, &cluster).await;
        cluster.kill_all();
        (0..3).for_each(|number| cluster.start_node(number));
        cluster.wait_until_ready().await;
        verify(&ledger, &cluster).await;
        let written = cluster.client().set_if_revision("new", "v", 0).await;
        assert!(written.expect("the cluster takes transactions").is_some());
        write_leases(&cluster, 0).await;
        let addr = &cluster.nodes[0].rpc_addr.clone();
        auth::add_users(addr).await;
        auth::enable(addr).await;
        let alice = auth::login(addr, "alice").await;
        for number in 0..3 {
            cluster.stop(number, signal).await;
            cluster.start_node(number);
            cluster.wait_until_ready().await;
            auth::assert_auth_enforced(&cluster.nodes[number].rpc_addr, &alice).await;
        }
    }
}

#[tokio::test]
#[ignore = "needs a released executable; run `make upgrade`"]
async fn snapshots_are_transferred_to_and_from_a_release() {
    for (sender, receiver) in [(mokv(), released()), (released(), mokv())] {
        let mut cluster = Cluster::empty();
        // Bootstrap with the previous release, which could not read the format of a cluster that
        // this build creates.
        cluster.binary = released();
        let mut cluster = cluster.grow(1).await;
        cluster.stop(0, Signal::TERM).await;
        cluster.binary = sender;
        cluster.start_node(0);
        cluster.wait_until_ready().await;
        let client = cluster.client();
        let mut keys = 0u8;
        while count_snapshots(&cluster.nodes[0].data_dir) < 2 {
            client.set(keys.to_string(), vec![keys; 1 << 20]).await.expect("the put succeeds");
            keys += 1;
        }
        cluster.binary = receiver;
        let new = cluster.add_node();
        cluster.start_node(new);
        cluster.wait_for_voters(&[0, new]).await;
        let items = wire::list(&cluster.nodes[new].rpc_addr).await.expect("a voter lists");
        assert!((0..keys).all(|key| items[&key.to_string()].0 == vec![key; 1 << 20]));
        let log = cluster.take_process(new).output();
        assert_eq!(log.matches("installed a snapshot from the leader").count(), 1, "{log}");
    }
}

#[tokio::test]
#[ignore = "needs a released executable; run `make upgrade`"]
async fn leases_locks_and_users_outlast_an_upgrade() {
    for signal in [Signal::TERM, Signal::KILL] {
        let steps = async |load: &_, cluster: &mut _, writers: &_| {
            upgrade(load, cluster, signal, writers).await
        };
        let (mut cluster, ledger) = under_load(steps).await;
        downgrade::go_back_through_etcd_format(&mut cluster).await;
        verify(&ledger, &cluster).await;
    }
}

/// Runs `steps` on a cluster of the previous release, with writers, leases, locks and users. The
/// steps must add a user for each member. Afterwards, checks that nothing was lost, and disables
/// access control.
async fn under_load(
    steps: impl AsyncFnOnce(&LockWorkload, &mut Cluster, &Writers),
) -> (Cluster, Arc<Mutex<WriteLedger>>) {
    let mut cluster = Cluster::empty();
    cluster.binary = released();
    cluster.settings = "bcrypt-cost: 4\n".into();
    let mut cluster = cluster.grow(3).await;

    let load = LockWorkload::start(&cluster).await;
    let ledger = Arc::new(Mutex::new(WriteLedger::default()));
    let writers = [0, 1, 2].map(|number| {
        let client = as_user(&client_of(&cluster, number), "alice");
        Writers::start(&ledger, &client, &format!("app/at-{number}"), WRITERS)
    });
    let on_member = async |at| tokio::join!(load.wait_for_held(at), load.contend_for_lock(at));
    let steps = async {
        load.check().await;
        steps(&load, &mut cluster, &writers[0]).await;
        load.end().await;
    };
    tokio::join!(steps, on_member(0), on_member(1), on_member(2));
    for writers in writers {
        writers.stop().await;
    }
    for (number, addr) in load.addrs.iter().enumerate() {
        auth::login(addr, &format!("user-{number}")).await;
    }
    let revisions = load.finish().await;
    ledger.lock().expect("no writer panics").other_revisions = revisions;
    verify(&ledger, &cluster).await;
    (cluster, ledger)
}

/// Upgrades each member, and restarts one again.
async fn upgrade(load: &LockWorkload, cluster: &mut Cluster, signal: Signal, writers: &Writers) {
    while cluster.nodes.iter().any(|node| count_snapshots(&node.data_dir) == 0) {
        fill_log(&load.root, true).await;
    }
    cluster.binary = mokv();
    for number in 0..3 {
        load.add_user(number).await;
        restart(cluster, number, signal, &load.root, writers).await;
        load.check().await;
    }
    assert_eq!(load.root.finish_upgrade().await, Ok(StoreFormat::LATEST.0.into()));
    restart(cluster, 0, signal, &load.root, writers).await;
}

/// Restarts a member with the cluster's executable, and then transfers leadership to it and to the
/// next member.
async fn restart(
    cluster: &mut Cluster,
    number: usize,
    signal: Signal,
    admin: &Client,
    writers: &Writers,
) {
    cluster.stop(number, signal).await;
    writers.wait_for_acks(ACKS).await;
    cluster.start_node(number);
    cluster.wait_until_ready().await;
    for leader in [number, (number + 1) % 3] {
        let transfer = async || admin.transfer_leadership(&cluster.nodes[leader].name).await;
        poll::until("each release leads", READY_LIMIT, transfer).await;
        writers.wait_for_acks(ACKS).await;
    }
}

/// The index of the lock holder's lease in `LockWorkload::renewed`. The leases of the three
/// waiters, one per member, come first.
const HOLDER: usize = 3;

/// A workload of leases and locks, run as a user while access control is on.
struct LockWorkload {
    addrs: Vec<String>,
    root: Client,
    alice: Client,
    /// The token that the previous release issued to alice.
    token: String,
    /// The leases in the queue of [`HELD`].
    renewed: Vec<KeepAlive>,
    /// A long lease that is never renewed.
    idle: i64,
    /// The number of times that [`CONTENDED`] was acquired through each member.
    acquisitions: [Cell<usize>; 3],
    is_taken: Cell<bool>,
    is_stopping: Cell<bool>,
}

impl LockWorkload {
    async fn start(cluster: &Cluster) -> LockWorkload {
        let addrs: Vec<_> = cluster.nodes.iter().map(|node| node.rpc_addr.clone()).collect();
        auth::add_users(&addrs[0]).await;
        auth::enable(&addrs[0]).await;
        let [root, alice] = ["root", "alice"].map(|name| as_user(&cluster.client(), name));
        let grant = async |ttl, name: &str| {
            let lease = alice.grant(ttl).await.expect("the cluster serves");
            let key = format!("{LEASED}{name}");
            alice.set_with_lease(key, "", lease.id).await.expect("the lease exists");
            lease
        };
        let idle = grant(LONG_TTL, "idle").await.id;
        let mut renewed = Vec::new();
        for number in 0..=HOLDER {
            renewed.push(alice.keep_alive(grant(SHORT_TTL, &number.to_string()).await));
        }
        grant(SHORT_TTL, "expiring").await;
        let token = auth::login(&addrs[0], "alice").await;
        let (acquisitions, is_taken, is_stopping) = Default::default();
        let load = LockWorkload {
            addrs,
            root,
            alice,
            token,
            renewed,
            idle,
            acquisitions,
            is_taken,
            is_stopping,
        };
        load.acquire(0, HELD, load.renewed[HOLDER].lease().id).await;
        load
    }

    /// Calls Lock on a member until it succeeds, and checks that `lease` is first in the lock's
    /// queue.
    async fn acquire(&self, number: usize, name: &str, lease: i64) -> Bytes {
        let limit = if name == HELD { LONG_TTL } else { ACQUIRE_LIMIT };
        let lock = async || locks::lock(&self.addrs[number], &self.token, name, lease).await;
        let key = poll::until(&format!("node-{number} grants {name}"), limit, lock).await;
        assert_eq!(locks::queue(&self.alice, name).await.0.first(), Some(&lease), "{name}");
        key
    }

    async fn wait_for_held(&self, number: usize) {
        let key = self.acquire(number, HELD, self.renewed[number].lease().id).await;
        assert!(self.is_stopping.get(), "the holder has lost its lock");
        locks::unlock(&self.addrs[number], &self.token, key).await;
    }

    /// Acquires and releases the contended lock in a loop. Each acquisition uses a new lease, so
    /// that a late retry cannot affect another acquisition.
    async fn contend_for_lock(&self, number: usize) {
        while !self.is_stopping.get() {
            let grant = async || self.alice.grant(LONG_TTL).await;
            let lease = poll::until("a lease is granted", READY_LIMIT, grant).await.id;
            self.acquire(number, CONTENDED, lease).await;
            assert!(!self.is_taken.replace(true), "two clients hold the lock");
            assert_eq!(locks::queue(&self.alice, CONTENDED).await.0.first(), Some(&lease));
            self.is_taken.set(false);
            self.revoke(lease).await;
            self.acquisitions[number].update(|acquisitions| acquisitions + 1);
        }
    }

    async fn revoke(&self, lease: i64) {
        poll::until("the lease is gone", READY_LIMIT, async || {
            let revoked = self.alice.revoke(lease).await;
            ensure(matches!(revoked, Ok(()) | Err(Error::NotFound)), revoked)
        })
        .await;
    }

    async fn add_user(&self, number: usize) {
        let addr = &self.addrs[0];
        let name = format!("user-{number}");
        let user =
            AuthUserAddRequest { name, password: auth::PASSWORD.into(), ..Default::default() };
        let root = auth::login(addr, "root").await;
        locks::call::<()>(addr, &root, Method::UserAdd, user).await.expect("the name is new");
    }

    /// Checks that each member grants locks and accepts the user, and that no lease or lock was
    /// lost.
    async fn check(&self) {
        for (addr, acquisitions) in self.addrs.iter().zip(&self.acquisitions) {
            auth::assert_auth_enforced(addr, &self.token).await;
            let before = acquisitions.get();
            let has_acquired = async || ensure(acquisitions.get() > before, addr);
            poll::until("the member grants a lock", ACQUIRE_LIMIT, has_acquired).await;
        }
        let leases: Vec<_> = self.renewed.iter().map(|renewed| renewed.lease().id).collect();
        poll::until("all candidates are in the queue", READY_LIMIT, async || {
            let (queue, _) = locks::queue(&self.alice, HELD).await;
            assert_eq!(queue.first(), Some(&leases[HOLDER]), "the holder has lost its lock");
            ensure(BTreeSet::from_iter(&queue) == BTreeSet::from_iter(&leases), queue)
        })
        .await;
        for name in ["0", "1", "2", "3", "idle"] {
            self.alice.get(format!("{LEASED}{name}")).await.expect("its lease lives");
        }
    }

    /// Checks that the upgrade did not reset the TTLs of leases, and then signals the lock clients
    /// to stop.
    async fn end(&self) {
        poll::until("a lease without renewals expires", SHORT_TTL + READY_LIMIT, async || {
            let found = self.alice.get(format!("{LEASED}expiring")).await;
            ensure(found == Err(Error::NotFound), found)
        })
        .await;
        self.check().await;
        let left_s = self.alice.time_to_live(self.idle, false).await.expect("it has time left").ttl;
        assert!(left_s.cast_unsigned() <= (LONG_TTL - SHORT_TTL).as_secs(), "its time began again");
        // The holder's key may date from an earlier store format. Repeating the Lock call must find
        // that key.
        let key = self.acquire(0, HELD, self.renewed[HOLDER].lease().id).await;
        self.is_stopping.set(true);
        locks::unlock(&self.addrs[0], &self.token, key).await;
    }

    /// Revokes all leases and disables access control. Returns the number of revisions that the
    /// workload has created.
    async fn finish(self) -> u64 {
        for lease in self.root.leases().await.expect("the cluster serves") {
            self.revoke(lease).await;
        }
        let key = format!("{LEASED}last");
        self.alice.set(&key, "").await.expect("the cluster serves");
        let last = self.alice.delete(key).await.expect("the cluster serves").revision;
        let key = LEASED.into();
        let range_end = prefix_end(LEASED.as_bytes());
        let all = WatchCreateRequest { key, range_end, start_revision: 1, ..Default::default() };
        let mut watch = self.alice.watch(all).await.expect("the cluster serves");
        let mut revisions = BTreeSet::new();
        while !revisions.contains(&last.cast_signed()) {
            let events = watch.next().await.expect("the history is kept");
            revisions.extend(events.into_iter().filter_map(|it| it.kv).map(|it| it.mod_revision));
        }
        println!("turns at a lock, by member: {:?}", self.acquisitions.map(Cell::into_inner));
        auth::disable(&self.addrs[0]).await;
        revisions.len() as u64
    }
}

fn as_user(client: &Client, name: &str) -> Client {
    client.with_credentials(Credentials::new(name, auth::PASSWORD))
}

/// Returns the format that the header of a backup names.
async fn store_format(root: &Client) -> StoreFormat {
    let mut backup =
        poll::until("a backup begins", READY_LIMIT, async || root.backup().await).await;
    let (header, _) = backup.next().await.expect("the member serves").expect("it has a header");
    snapshot_format(&header).expect("it is intact")
}

fn released() -> OsString {
    executable(PREVIOUS)
}
