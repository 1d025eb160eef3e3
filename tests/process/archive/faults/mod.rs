//! Tests that an archive stays correct under faults. While a client writes at random, the test
//! kills two archivers, the leader and the bucket. It then restores random revisions, and compares
//! each with the keys that the source cluster returned at that revision.
//!
//! The source is mökv, etcd 3.7 or etcd 3.4, and the bucket is reached over HTTP or HTTPS. Restores
//! at 100 random revisions must equal the source, and etcd must be able to serve ten of them.
//! `make archive` runs the tests that need MinIO and etcd. `make test-all` uses a local directory
//! in place of MinIO.

mod azurite;
mod recipes;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use mokv::prng::Prng;
use mokv::storage::{BLOCK_BYTES, SnapshotDecoder, SnapshotPart};
use mokv_client::{Client, Compare, DeleteRangeRequest, KeyValue, Keys, PutRequest, TxnRequest};
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::ports::free_ports;
use mokv_test_support::process::Process;

use super::{Archive, state, stop};

const RESTORES: usize = 100;
const SECRET: &str = "the-secret-of-the-bucket";

/// A program that can be killed and started again.
struct ExternalProgram {
    command: Command,
    log: PathBuf,
    process: Option<Process>,
}

impl ExternalProgram {
    /// Prepares the program whose path is in the environment variable `variable`, which
    /// `make archive` sets.
    fn new(variable: &str, line: &str, dir: &Path, log: &str) -> ExternalProgram {
        let mut command = Command::new(std::env::var_os(variable).expect("`make archive` sets it"));
        command.args(line.split(' ')).env_clear().env("HOME", dir).current_dir(dir);
        ExternalProgram { command, log: dir.join(log), process: None }
    }

    fn set_running(&mut self, runs: bool) {
        self.process =
            runs.then(|| Process::spawn(&mut self.command, &self.log).expect("it starts"));
    }
}

/// Prepares member `number` of an etcd cluster. `ports` has the client and peer ports of all
/// members.
fn etcd(variable: &str, dir: &Path, name: &str, ports: &[u16], number: usize) -> ExternalProgram {
    let url = |at: usize| format!("http://127.0.0.1:{}", ports[at]);
    let members = (0..ports.len() / 2).map(|it| format!("{name}{it}={}", url(2 * it + 1)));
    let client = url(2 * number);
    let peer = url(2 * number + 1);
    let line = format!(
        "--name {name}{number} --data-dir {name}{number} --listen-client-urls {client} \
         --advertise-client-urls {client} --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} \
         --initial-cluster {}",
        Vec::from_iter(members).join(",")
    );
    ExternalProgram::new(variable, &line, dir, &format!("{name}{number}.log"))
}

/// Creates a self-signed certificate for MinIO, like one from `openssl req -x509`. Returns its
/// path.
fn create_certificate(minio_dir: &Path) -> String {
    let dir = minio_dir.join(".minio/certs");
    let key = rcgen::KeyPair::generate().expect("a key");
    let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).expect("a name");
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let certificate = params.self_signed(&key).expect("it is valid");
    fs::create_dir_all(&dir).expect("it is writable");
    fs::write(dir.join("private.key"), key.serialize_pem()).expect("it is writable");
    fs::write(dir.join("public.crt"), certificate.pem()).expect("it is writable");
    dir.join("public.crt").display().to_string()
}

/// The processes of one test: the source cluster, the bucket and the archivers.
struct ArchiveSetup {
    /// Provides the test's temporary directory. It is also the source cluster if `etcd` is empty.
    cluster: Cluster,
    etcd: Vec<ExternalProgram>,
    endpoints: Vec<String>,
    minio: Option<ExternalProgram>,
    archive: Archive,
    archivers: [Option<Process>; 2],
}

impl ArchiveSetup {
    /// Starts the source and the bucket. The source is the etcd that the environment variable
    /// `program` names, or mökv if it is `None`. The bucket is MinIO with the URL scheme `scheme`,
    /// or a local directory if that is `None`.
    async fn start(program: Option<&str>, scheme: Option<&str>) -> ArchiveSetup {
        let has_etcd = program.is_some();
        let cluster = if has_etcd { Cluster::empty() } else { Cluster::start(3).await };
        let dir = cluster.directory().to_owned();
        let ports = free_ports(7);
        let members = (0..3).filter_map(|it| Some(etcd(program?, &dir, "m", &ports[..6], it)));
        let mut etcd = Vec::from_iter(members);
        etcd.iter_mut().for_each(|member| member.set_running(true));
        let endpoint = |at: usize| match has_etcd {
            true => format!("127.0.0.1:{}", ports[2 * at]),
            false => cluster.nodes[at].rpc_addr.clone(),
        };
        let endpoints = (0..3).map(endpoint).collect();
        fs::create_dir_all(dir.join("volume/bucket")).expect("it is writable");
        let mut archive = Archive::at(&dir.join("mount/bucket"), &dir);
        let minio = scheme.map(|scheme| {
            let addr = format!("127.0.0.1:{}", ports[6]);
            let mut minio = ExternalProgram::new(
                "MINIO",
                &format!("server volume --address {addr}"),
                &dir,
                "minio.log",
            );
            minio.command.envs([("MINIO_ROOT_USER", "user"), ("MINIO_ROOT_PASSWORD", SECRET)]);
            minio.command.envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off")]);
            archive.url = "s3://bucket/some/path".to_owned();
            archive.env = vec![("AWS_ENDPOINT_URL", format!("{scheme}://{addr}"))];
            minio.command.env("MINIO_KMS_SECRET_KEY", format!("archive-key:{}=", "A".repeat(43)));
            archive
                .env
                .extend((scheme == "https").then(|| ("AWS_CA_BUNDLE", create_certificate(&dir))));
            archive.env.extend([
                ("AWS_ACCESS_KEY_ID", "user".into()),
                ("AWS_SECRET_ACCESS_KEY", format!("{SECRET}\n")),
            ]);
            minio
        });
        let mut setup =
            ArchiveSetup { cluster, etcd, endpoints, minio, archive, archivers: [None, None] };
        setup.set_bucket(true).await;
        setup.start_archivers();
        setup
    }

    fn client(&self) -> Client {
        Client::new(&self.endpoints, self.cluster.options.clone()).expect("they are well formed")
    }

    fn start_archivers(&mut self) {
        let flags = format!("--endpoints {}", self.endpoints.join(","));
        for (number, archiver) in self.archivers.iter_mut().enumerate() {
            archiver.get_or_insert_with(|| {
                self.archive.start(&format!("archiver-{number}.log"), &flags)
            });
        }
    }

    /// Makes the bucket available or unavailable: starts or kills MinIO, or, for a local directory,
    /// restores or removes the symlink to it.
    async fn set_bucket(&mut self, is_up: bool) {
        let link = self.cluster.directory().join("mount");
        match &mut self.minio {
            Some(minio) => minio.set_running(is_up),
            None if is_up => return symlink("volume", link).expect("it is writable"),
            None => return fs::remove_file(link).expect("it exists"),
        }
        poll::until("MinIO serves", READY_LIMIT, async || {
            let ran = self.archive.run("archive status URL").await;
            ensure(!is_up || ran.code == Some(0) || ran.stderr.contains("there is no archive"), ran)
        })
        .await;
    }

    async fn leader(&self) -> usize {
        if self.etcd.is_empty() {
            return self.cluster.leader().await;
        }
        let agent = ureq::Agent::config_builder().proxy(None).build().new_agent();
        let leads = |addr: &String| {
            let metrics = agent.get(format!("http://{addr}/metrics")).call();
            let metrics = metrics.and_then(|mut it| it.body_mut().read_to_string());
            metrics.is_ok_and(|text| text.contains("\netcd_server_is_leader 1"))
        };
        let find = async || self.endpoints.iter().position(leads).ok_or("none");
        poll::until("etcd has a leader", READY_LIMIT, find).await
    }

    fn set_member(&mut self, number: usize, runs: bool) {
        match self.etcd.get_mut(number) {
            Some(member) => member.set_running(runs),
            None if runs => self.cluster.start_node(number),
            None => self.cluster.kill(number),
        }
    }
}

/// The states of the source cluster that the writing client has recorded, for comparison with
/// restores.
#[derive(Default)]
struct ObservedStates {
    /// All keys of the source cluster at randomly chosen revisions.
    states: RefCell<BTreeMap<u64, Vec<KeyValue>>>,
    /// A revision that is already archived. Compacting the source up to it leaves no hole in the
    /// archive.
    archived: Cell<u64>,
}

impl ObservedStates {
    /// Waits until `count` more states are recorded, and returns the revision of the latest one.
    async fn wait_for_states(&self, count: usize) -> u64 {
        let wanted = self.states.borrow().len() + count;
        let has_them = async || ensure(self.states.borrow().len() >= wanted, "too few");
        poll::until("the source takes writes", READY_LIMIT, has_them).await;
        *self.states.borrow().keys().next_back().expect("there are some")
    }

    /// Sends random requests in an endless loop, and tolerates failures.
    async fn write(&self, client: Client, mut prng: Prng) {
        let mut leases = [0; 4];
        let mut pace = tokio::time::interval(Duration::from_millis(4));
        loop {
            pace.tick().await;
            let [key, other] = [(); 2].map(|()| format!("{}/{}", prng.below(8), prng.below(16)));
            let value = prng.next_u64().to_le_bytes();
            let slot = prng.below(4) as usize;
            let put = PutRequest::new(&key, value.repeat(prng.below(40) as usize));
            let txn = match prng.below(40) {
                0 => TxnRequest::new().then(DeleteRangeRequest::new(Keys::prefix(&key[..2]))),
                1..=8 => TxnRequest::new().then(put.lease(leases[slot])),
                9..=16 => TxnRequest::new()
                    .when(Compare::exists(&other))
                    .then(DeleteRangeRequest::new(&other))
                    .then(PutRequest::new(format!("{key}+"), value.to_vec()))
                    .otherwise(put),
                17 => {
                    let granted = client.grant(Duration::from_mins(10)).await.map_or(0, |it| it.id);
                    // The leases of slot 0 are never revoked, so some leased keys last until the
                    // end of the test.
                    let old = std::mem::replace(&mut leases[slot], granted);
                    let _ = client.revoke(if slot > 0 { old } else { -1 }).await;
                    continue;
                }
                18 => {
                    let _ = client.compact(self.archived.get().saturating_sub(prng.below(3))).await;
                    continue;
                }
                19..=26 => {
                    let state = state(&client).await;
                    self.states.borrow_mut().extend(state);
                    continue;
                }
                _ => TxnRequest::new().then(put),
            };
            let _ = client.txn(txn).await;
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Archiver(usize),
    BothArchivers,
    Leader,
    Bucket,
    /// Both archivers are down while the source is compacted.
    Hole,
}

/// Injects each fault once per round. Returns the archive's restorable ranges of revisions.
async fn inject_faults(
    setup: &mut ArchiveSetup,
    observed: &ObservedStates,
    rounds: usize,
    prng: &mut Prng,
) -> Vec<(u64, u64)> {
    use Fault::{Archiver, BothArchivers, Bucket, Hole, Leader};
    let mut faults = [Archiver(0), Archiver(1), BothArchivers, Leader, Bucket, Hole].repeat(rounds);
    prng.shuffle(&mut faults);
    for fault in faults {
        let leader = setup.leader().await;
        let last = observed.wait_for_states(1 + prng.below(20) as usize).await;
        println!("{fault:?} after revision {last}");
        match fault {
            Archiver(number) => setup.archivers[number] = None,
            BothArchivers | Hole => setup.archivers = [None, None],
            Leader => setup.set_member(leader, false),
            Bucket => setup.set_bucket(false).await,
        }
        let last = observed.wait_for_states(if matches!(fault, Bucket) { 70 } else { 20 }).await;
        match fault {
            Archiver(_) | BothArchivers => {}
            Leader => setup.set_member(leader, true),
            Bucket => setup.set_bucket(true).await,
            Hole => setup.client().compact(last).await.expect("it serves"),
        }
        setup.start_archivers();
        setup.archive.until_has(1, last).await;
        observed.archived.set(last);
    }
    let spans = setup.archive.until_has(1, observed.wait_for_states(20).await).await;
    assert_eq!(spans.len(), 1 + rounds, "each hole was made on purpose: {spans:?}");
    spans
}

/// Returns the revision and the keys in a backup. Asserts that the backup contains the lease of
/// each leased key.
fn read_backup(path: &Path) -> (u64, Vec<KeyValue>) {
    let bytes = fs::read(path).expect("it exists");
    let mut decoder = SnapshotDecoder::new();
    decoder.feed(bytes[..bytes.len() / BLOCK_BYTES * BLOCK_BYTES].to_vec());
    let mut keys = BTreeMap::new();
    let mut leases = vec![0];
    while let Some(part) = decoder.next_part().expect("it is intact") {
        match part {
            SnapshotPart::Leases(part) => leases.extend(part.iter().map(|lease| lease.id)),
            SnapshotPart::Items(items) => {
                keys.extend(items.into_iter().map(|it| (it.key.clone(), it)))
            }
            _ => {}
        }
    }
    let present = keys.into_values().filter(|it| it.version > 0).map(|it| {
        assert!(leases.contains(&it.lease), "{it:?} has no lease");
        prost::Message::decode(&prost::Message::encode_to_vec(&it)[..])
            .expect("it is the same message")
    });
    (decoder.finish().expect("it is whole").meta.revision.0, present.collect())
}

/// Converts the archive's state at `revision` to an etcd snapshot, restores that in etcd, and
/// returns the revision and keys that etcd serves.
async fn served_by_etcd(setup: &ArchiveSetup, revision: u64) -> (u64, Vec<KeyValue>) {
    let dir = setup.cluster.directory();
    let ports = free_ports(2);
    setup
        .archive
        .run(&format!("snapshot convert URL etcd.db --to etcd --at {revision}"))
        .await
        .ok();
    let peer = format!("http://127.0.0.1:{}", ports[1]);
    let line =
        format!("snapshot restore etcd.db --name r0 --data-dir r0 --initial-cluster r0={peer}");
    let mut etcdutl = ExternalProgram::new("ETCDUTL", &line, dir, "etcdutl.log").command;
    let restored =
        etcdutl.args(["--initial-advertise-peer-urls", &peer]).output().expect("it starts");
    assert!(restored.status.success(), "{restored:?}");
    let mut server = etcd("ETCD", dir, "r", &ports, 0);
    server.set_running(true);
    let client = Client::new([format!("127.0.0.1:{}", ports[0])], setup.cluster.options.clone());
    let client = client.expect("it is well formed");
    let served = poll::until("etcd serves", READY_LIMIT, async || state(&client).await).await;
    server.set_running(false);
    fs::remove_dir_all(dir.join("r0")).expect("it exists");
    served
}

/// Injects the faults, and then checks restores at random revisions. Each is checked as a converted
/// backup file, and some also in a running mökv and a running etcd.
async fn check(mut setup: ArchiveSetup, rounds: usize, served: usize) -> ArchiveSetup {
    let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().expect("a number"));
    let observed = ObservedStates::default();
    let mut prng = Prng::new(seed);
    let client = setup.client();
    setup.archive.until_has(1, 1).await;
    let spans = tokio::select! {
        spans = inject_faults(&mut setup, &observed, rounds, &mut prng) => spans,
        () = observed.write(client, Prng::new(!seed)) => unreachable!("it has no end"),
    };
    for archiver in setup.archivers.iter_mut().flatten() {
        stop(archiver).await;
        assert!(!archiver.output().contains(SECRET), "{}", archiver.output());
    }
    setup.archive.run("archive verify URL").await.ok();
    setup.etcd.clear();
    if setup.cluster.nodes.is_empty() {
        setup.cluster.add_node();
    }
    let mut states = Vec::from_iter(observed.states.take());
    states.retain(|(revision, _)| spans.iter().any(|span| (span.0..=span.1).contains(revision)));
    prng.shuffle(&mut states);
    let archive = &setup.archive;
    archive
        .run(&format!("snapshot status URL --at {}", spans[1].0 - 1))
        .await
        .says(1, "is in a hole");
    for (number, expected) in states[..RESTORES].iter().enumerate() {
        let at = format!("--at {}", expected.0);
        archive.run(&format!("snapshot convert URL moment.mokv --to mokv {at}")).await.ok();
        assert!(read_backup(&archive.scratch.join("moment.mokv")) == *expected, "{at} differs");
        if number < served {
            archive.restore(&mut setup.cluster, &at).await;
            assert!(state(&setup.cluster.client()).await.as_ref() == Ok(expected), "{at} differs");
        }
        if number < served && setup.minio.is_some() {
            assert!(served_by_etcd(&setup, expected.0).await == *expected, "{at} differs in etcd");
        }
    }
    setup
}

#[tokio::test]
async fn restores_from_a_directory_equal_the_source() {
    check(ArchiveSetup::start(None, None).await, 1, 2).await;
}

#[tokio::test]
#[ignore = "needs MinIO and etcd; `make archive` runs it"]
async fn restores_from_a_bucket_equal_mokv() {
    check(ArchiveSetup::start(None, Some("https")).await, 3, 10).await;
}

#[tokio::test]
#[ignore = "needs MinIO and etcd; `make archive` runs it"]
async fn restores_from_a_bucket_equal_etcd() {
    check(ArchiveSetup::start(Some("ETCD"), Some("http")).await, 3, 10).await;
}

#[tokio::test]
#[ignore = "needs MinIO and etcd; `make archive` runs it"]
async fn restores_from_a_bucket_equal_etcd_3_4() {
    check(ArchiveSetup::start(Some("ETCD_3_4"), Some("https")).await, 3, 10).await;
}
