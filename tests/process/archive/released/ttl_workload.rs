//! A workload of counters and keys with a TTL, which runs while a cluster changes its release.
//!
//! `mokv incr`, `mokv set --ttl` and `?ttl` are older than store format 6, and use its operations
//! once the upgrade is finalized. So they must work in every state of the upgrade.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::io;
use std::time::{Duration, Instant};

use mokv_client::{
    AddRequest, Client, Compare, Error, Event, Keys, PutRequest, RenewRequest, TxnRequest,
    WatchCreateRequest,
};
use mokv_test_support::cli;
use mokv_test_support::cluster::{Cluster, READY_LIMIT, STOP_LIMIT, client_of};
use mokv_test_support::poll::{self, ensure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The prefix of all keys of the workload.
const PREFIX: &str = "ttl/";
const COUNTER: &str = "ttl/counter";
/// A key that the previous release gives [`LONG_TTL`], and that is not written again.
const OLD_IDLE: &str = "ttl/old-idle";
/// A key that the previous release gives [`SHORT_TTL`], and that renewals keep alive.
const OLD_RENEWED: &str = "ttl/old-renewed";
const LONG_TTL: Duration = Duration::from_hours(1);
const SHORT_TTL: Duration = Duration::from_secs(15);
/// The pause between two rounds of a client, which limits the rate of processes and connections.
const ROUND_PAUSE: Duration = Duration::from_millis(20);

/// Five clients: one sends HTTP requests to each member, and one runs the commands of each release.
pub(super) struct TtlWorkload {
    client: Client,
    /// The address of each member, and a client that calls only that member.
    members: Vec<(String, Client)>,
    /// The executables of the previous release and of this build.
    binaries: [OsString; 2],
    /// The sums that `mokv incr` has printed.
    sums: RefCell<Vec<u64>>,
    /// The number of rounds that each client has completed.
    rounds: [Cell<usize>; 5],
    is_stopping: Cell<bool>,
}

impl TtlWorkload {
    /// Writes the keys that get their TTL from the previous release, which `cluster` must run.
    pub(super) async fn start(cluster: &Cluster, binaries: [OsString; 2]) -> TtlWorkload {
        let addr = &cluster.nodes[0].rpc_addr;
        put_with_ttl(addr, OLD_IDLE, LONG_TTL).await;
        put_with_ttl(addr, OLD_RENEWED, SHORT_TTL).await;

        let member =
            |number: usize| (cluster.nodes[number].rpc_addr.clone(), client_of(cluster, number));
        TtlWorkload {
            client: cluster.client(),
            members: (0..3).map(member).collect(),
            binaries,
            sums: RefCell::default(),
            rounds: Default::default(),
            is_stopping: Cell::new(false),
        }
    }

    /// Runs the clients until `steps` is done, and then checks the counter. The steps must stop
    /// members gracefully, because every command must succeed.
    pub(super) async fn run_during(&self, steps: impl Future<Output = ()>) {
        let steps = async {
            steps.await;
            self.is_stopping.set(true);
        };
        let [old, new] = &self.binaries;
        tokio::join!(
            steps,
            self.repeat(0, async || self.send_requests(0).await),
            self.repeat(1, async || self.send_requests(1).await),
            self.repeat(2, async || self.send_requests(2).await),
            self.repeat(3, async || self.run_commands(old, "ttl/set-by-old").await),
            self.repeat(4, async || self.run_commands(new, "ttl/set-by-new").await),
        );

        let mut sums = self.sums.take();
        sums.sort_unstable();
        let count = sums.len() as u64;
        assert_eq!(sums, Vec::from_iter(1..=count), "each increment has its own sum");
        let counter = self.client.get(COUNTER).await.expect("the counter exists");
        assert_eq!(counter.value, count.to_string());
        println!("rounds with a TTL, by client: {:?}", self.rounds.each_ref().map(Cell::get));
    }

    async fn repeat(&self, client: usize, round: impl AsyncFn()) {
        while !self.is_stopping.get() {
            round().await;
            self.rounds[client].update(|rounds| rounds + 1);
            tokio::time::sleep(ROUND_PAUSE).await;
        }
    }

    async fn send_requests(&self, member: usize) {
        let (addr, _) = &self.members[member];
        let key = format!("{PREFIX}put-at-{member}");
        put_with_ttl(addr, &key, LONG_TTL).await;
        self.assert_has_long_ttl(&key).await;
        send(addr, &format!("POST /kv/{OLD_RENEWED}?renew")).await;
    }

    async fn run_commands(&self, binary: &OsStr, key: &str) {
        let endpoints = Vec::from_iter(self.members.iter().map(|(addr, _)| addr.as_str()));
        let flags =
            format!("--timeout={}s --endpoints={}", READY_LIMIT.as_secs(), endpoints.join(","));

        let incr = format!("incr {COUNTER} {flags}");
        let printed = cli::run(&mut cli::command_of(binary, incr.split(' ')), b"").await.ok();
        self.sums.borrow_mut().push(printed.trim_end().parse().expect("it prints the sum"));

        let set = format!("set {key} v --ttl={}s {flags}", LONG_TTL.as_secs());
        cli::run(&mut cli::command_of(binary, set.split(' ')), b"").await.ok();
        self.assert_has_long_ttl(key).await;
    }

    /// Asserts that a key which was just written has nearly all of [`LONG_TTL`] left.
    async fn assert_has_long_ttl(&self, key: &str) {
        let read = async || self.client.ttl(key).await;
        let left = poll::until("the key can be read", READY_LIMIT, read).await;
        assert!(left.is_some_and(|left| left.abs_diff(LONG_TTL) < READY_LIMIT), "{key}: {left:?}");
    }

    /// Waits until each client has begun and completed a round.
    pub(super) async fn wait_for_rounds(&self) {
        for (client, rounds) in self.rounds.iter().enumerate() {
            let target = rounds.get() + 2;
            let has_completed = async || ensure(rounds.get() >= target, client);
            poll::until("the client completes a round", READY_LIMIT, has_completed).await;
        }
    }

    /// Asserts that no member accepts an operation of store format 6.
    pub(super) async fn assert_extensions_are_rejected(&self) {
        for (addr, member) in &self.members {
            for request in extended_txns("ttl/rejected") {
                let result = member.txn(request.clone()).await;
                let is_rejected = result.as_ref().is_err_and(Error::is_unsupported);
                assert!(is_rejected, "{request:?} at {addr}: {result:?}");
            }
        }
        assert_eq!(self.client.get("ttl/rejected").await, Err(Error::NotFound));
    }

    /// Asserts that each member executes the operations of store format 6.
    pub(super) async fn assert_extensions_work(&self) {
        for (number, (_, member)) in self.members.iter().enumerate() {
            let key = format!("{PREFIX}extended-at-{number}");
            let mut responses = Vec::new();
            for request in extended_txns(&key) {
                responses.push(member.txn(request).await.expect("the upgrade is finalized"));
            }

            let [_, _, added, compared, renewed] = &responses[..] else { panic!("five were sent") };
            assert_eq!(Vec::from_iter(added.sums()), [42]);
            assert!(compared.succeeded);
            let ttls_s = Vec::from_iter(renewed.renewals().map(|renewal| renewal.ttl));
            assert_eq!(ttls_s, [LONG_TTL.as_secs().cast_signed()]);
            assert_eq!(member.get_prefix(&key).await.expect("it serves")[0].version, 9);
        }
    }

    /// Checks that a key with a lease of the previous release is renewed by its name, and then
    /// expires. The clients must have stopped, because they also renew that key.
    pub(super) async fn renew_old_key_and_let_it_expire(&self) {
        // Without this wait, the key would expire on time even if the renewal had no effect.
        poll::until("a part of the TTL has passed", READY_LIMIT, async || {
            let left = self.client.ttl(OLD_RENEWED).await.expect("it was renewed until now");
            ensure(left.expect("it has a TTL") < SHORT_TTL * 4 / 5, left)
        })
        .await;

        let renewed_at = Instant::now();
        assert_eq!(self.client.renew_key(OLD_RENEWED).await, Ok(Some(SHORT_TTL)));
        poll::until("the key expires", SHORT_TTL + READY_LIMIT, async || {
            let found = self.client.get(OLD_RENEWED).await;
            ensure(found == Err(Error::NotFound), found)
        })
        .await;
        assert!(renewed_at.elapsed() >= SHORT_TTL, "it expired after {:?}", renewed_at.elapsed());
    }

    /// Deletes all keys of the workload. Returns the number of revisions that it has created.
    pub(super) async fn finish(self) -> u64 {
        self.client.delete_prefix(PREFIX).await.expect("the cluster serves");

        let all = WatchCreateRequest::new(Keys::prefix(PREFIX)).start_revision(1);
        let mut history = self.client.history(all).await.expect("the cluster serves");
        let mut revisions = BTreeSet::new();
        while let Some(events) = history.next().await.expect("the history is kept") {
            revisions.extend(events.iter().map(Event::revision));
        }
        revisions.len() as u64
    }
}

/// Asserts that each key of a finished upgrade has [`LONG_TTL`], with the right kind of lease. Only
/// the previous release, as a server or as a command, grants ordinary leases for a TTL.
pub(super) async fn assert_lease_kinds(client: &Client) {
    let mut ordinary = Vec::new();
    let mut own = Vec::new();
    let pairs = client.get_prefix(PREFIX).await.expect("the cluster serves");
    for pair in pairs.iter().filter(|pair| pair.lease != 0) {
        let found = client.lease_ttls(&[pair.lease]).await.expect("the cluster serves");
        let times = found[0].as_ref().expect("the lease exists");
        assert_eq!(times.granted, LONG_TTL, "{pair:?}");

        let names = if times.belongs_to_key { &mut own } else { &mut ordinary };
        names.push(pair.key[PREFIX.len()..].escape_ascii().to_string());
    }

    assert_eq!(ordinary, ["old-idle", "set-by-old"]);
    let expected =
        "extended-at-0 extended-at-1 extended-at-2 put-at-0 put-at-1 put-at-2 set-by-new";
    assert_eq!(own.join(" "), expected);
}

/// Returns one transaction for each extension. Together they leave 42 in `key`, at version 9.
fn extended_txns(key: &str) -> [TxnRequest; 5] {
    [
        TxnRequest::new().then(PutRequest::new(key, "0").with_version(7)),
        TxnRequest::new().then(PutRequest::new(key, "40").with_ttl(LONG_TTL)),
        TxnRequest::new().then(AddRequest::new(key, 2)),
        TxnRequest::new().when(Compare::number(key).greater_than(5)),
        TxnRequest::new().then(RenewRequest::new(key)),
    ]
}

async fn put_with_ttl(addr: &str, key: &str, ttl: Duration) {
    send(addr, &format!("PUT /kv/{key}?ttl={}s", ttl.as_secs())).await;
}

/// Sends a request such as `POST /kv/a?renew`, which must get the status 204. Repeats it while the
/// member restarts or cannot serve.
async fn send(addr: &str, request: &str) {
    poll::until(request, STOP_LIMIT + READY_LIMIT, async || {
        let response = exchange(addr, request).await.map_err(|error| error.to_string())?;
        let is_done = response.starts_with("HTTP/1.1 204");
        let is_outage = response.is_empty() || response.starts_with("HTTP/1.1 5");
        assert!(is_done || is_outage, "{request} at {addr}: {response}");
        ensure(is_done, response)
    })
    .await;
}

/// Sends one HTTP request without a body, and returns the whole response. A blocking HTTP client
/// would stall the test, which runs in one thread.
async fn exchange(addr: &str, request: &str) -> io::Result<String> {
    let head = format!(
        "{request} HTTP/1.1\r\nHost: {addr}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
    );
    let mut socket = TcpStream::connect(addr).await?;
    socket.write_all(head.as_bytes()).await?;

    let mut response = String::new();
    tokio::time::timeout(READY_LIMIT, socket.read_to_string(&mut response)).await??;
    Ok(response)
}
