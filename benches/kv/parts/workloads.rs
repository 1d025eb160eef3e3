//! Measures workloads other than plain puts and gets, such as leases, watches and locks, with
//! etcd's Go client.
//!
//! The Go program in `benches/workloads` generates the load, and its `main.go` describes how it
//! synchronizes with this module. Each row has new servers, so it can be repeated alone. Both
//! stores start with etcd's flags.
//!
//! A row performs a fixed amount of work, so `--seconds` has no effect. Its CPU time and disk
//! writes are those of all three servers, from the first request until they are idle again. Some
//! rows have a low rate, so the CPU time that the servers use while idle is subtracted.
//!
//! The rows with a fixed rate of lease renewals measure a steady state: 12 s, after a warm-up of 6
//! s at the same rate. At 100 renewals per second, idle work is over a third of the CPU time, so a
//! shorter run would mostly measure the error of that subtraction. Even so, single rounds vary by a
//! quarter, because a server mostly wakes and sleeps, and the cost of that depends on the machine.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use mokv_test_support::environment::root;
use mokv_test_support::ports::free_ports;

use super::{BenchPart, BenchSession, ETCD};
use crate::Result;
use crate::load::micros_each;
use crate::report::{cell, number};
use crate::store::{self, BenchServer, BenchStore};

pub(super) const PART: BenchPart =
    BenchPart { name: "workloads", rows: || ROWS.map(|row| row.name()).into(), run };

#[rustfmt::skip]
const ROWS: [WorkloadRow; 33] = [
    WorkloadRow::new("renew-100", "300 clients renew 100 leases per second", "renewal").at_rate(),
    WorkloadRow::new("renew-500", "300 clients renew 500 leases per second", "renewal").at_rate(),
    WorkloadRow::new("renew-leader", "the same, all at the leader", "renewal").at_rate(),
    WorkloadRow::new("renew-proxy", "300 clients with one address renew 100 per second", "renewal").at_rate(),
    WorkloadRow::new("renew-once", "`KeepAliveOnce`, one at a time", "renewal"),
    WorkloadRow::new("renew-bursts", "bursts of 3,000 renewals on one stream", "renewal"),
    WorkloadRow::new("time-to-live", "`TimeToLive` at the leader, one at a time", "request"),
    WorkloadRow::new("revoke", "grant, put and revoke, 64 at once", "lease"),
    WorkloadRow::new("expiry", "grant, put and expiry, 64 at once", "lease"),
    WorkloadRow::new("watch-one", "1,000 watchers of one key", "event"),
    WorkloadRow::new("watch-keys", "10,000 watchers of a key each, 64 puts at once", "put"),
    WorkloadRow::new("watch-prefixes", "10,000 watchers of a prefix each, transactions of 128 puts", "put"),
    WorkloadRow::new("watch-delete", "the same watchers, one delete of all keys", "key"),
    WorkloadRow::new("watch-resume", "the same watchers resume, 20,000 events behind", "watcher"),
    WorkloadRow::new("lock", "a lock with 100 contenders", "handover"),
    WorkloadRow::new("stm", "transfers in the client's STM, 16 at once", "attempt"),
    WorkloadRow::new("get", "get, 64 at once", "request"),
    WorkloadRow::new("last-keys", "the last ten of 20,000 keys", "request"),
    WorkloadRow::new("sorted", "20,000 keys, sorted by revision", "key"),
    WorkloadRow::new("past-pages", "pages of 500 keys at a past revision", "page"),
    WorkloadRow::new("txn", "transactions of 128 compares and puts, with `prev_kv`", "put"),
    WorkloadRow::new("delete", "delete and compact 20,000 keys", "key"),
    WorkloadRow::new("json", "get as JSON, one at a time", "request"),
    WorkloadRow::new("list-values", "list of 2,000 values of 8 KiB", "key"),
    WorkloadRow::new("snapshot", "`Snapshot` of the same values", "key"),
    WorkloadRow::new("login", "a user's first login", "login"),
    WorkloadRow::new("token", "get with a token, 64 at once", "request"),
    WorkloadRow::new("jwt", "the same with a JWT", "request").with(WorkloadSecurity::Jwt),
    WorkloadRow::new("role", "a new role beside 30,000 watchers", "request"),
    WorkloadRow::new("connect-ecdsa", "new TLS connection, ECDSA", "connection").with(WorkloadSecurity::Tls("ecdsa")),
    WorkloadRow::new("connect-rsa", "new TLS connection, RSA", "connection").with(WorkloadSecurity::Tls("rsa")),
    WorkloadRow::new("connect-resumed", "the same, offering to resume a session", "connection").with(WorkloadSecurity::Tls("rsa")),
    WorkloadRow::new("metrics", "`/metrics` beside 3,000 connections", "scrape"),
];

/// The duration of one sample of the idle servers' CPU time. It spans whole heartbeat intervals of
/// both stores.
const IDLE_SAMPLE: Duration = Duration::from_millis(200);
/// The duration of an idle sample for a row with a fixed rate, where idle work is up to half of the
/// CPU time. The minimum of short samples would miss the servers' periodic work.
const LONG_IDLE_SAMPLE: Duration = Duration::from_secs(2);
/// The number of idle samples. Only the lowest counts, because the others may include work left
/// over from the preparation.
const IDLE_SAMPLES: usize = 3;

#[derive(Clone, Copy)]
struct WorkloadRow {
    /// The name of the row's function in the Go program.
    suffix: &'static str,
    title: &'static str,
    /// The operation per which the row's figures are given.
    unit: &'static str,
    security: WorkloadSecurity,
    idle_sample: Duration,
}

/// The cryptographic keys that the servers of a row need.
#[derive(Clone, Copy)]
enum WorkloadSecurity {
    None,
    Jwt,
    /// An extra client port requires certificates with this kind of key.
    Tls(&'static str),
}

/// The built program of `benches/workloads`, and the directory with its keys.
struct GoDriver {
    program: PathBuf,
    keys: PathBuf,
}

impl WorkloadRow {
    const fn new(suffix: &'static str, title: &'static str, unit: &'static str) -> WorkloadRow {
        WorkloadRow {
            suffix,
            title,
            unit,
            security: WorkloadSecurity::None,
            idle_sample: IDLE_SAMPLE,
        }
    }

    const fn at_rate(self) -> WorkloadRow {
        WorkloadRow { idle_sample: LONG_IDLE_SAMPLE, ..self }
    }

    const fn with(self, security: WorkloadSecurity) -> WorkloadRow {
        WorkloadRow { security, ..self }
    }

    fn name(self) -> String {
        format!("workloads-{}", self.suffix)
    }
}

impl WorkloadSecurity {
    fn flags(self, keys: &Path) -> Vec<String> {
        let keys = keys.display();
        match self {
            WorkloadSecurity::None => Vec::new(),
            WorkloadSecurity::Jwt => {
                vec![format!("--auth-token=jwt,priv-key={keys}/rsa.key,sign-method=RS256,ttl=1h")]
            }
            WorkloadSecurity::Tls(kind) => vec![
                format!("--cert-file={keys}/{kind}.crt"),
                format!("--key-file={keys}/{kind}.key"),
                format!("--trusted-ca-file={keys}/{kind}-ca.crt"),
                "--client-cert-auth".to_owned(),
            ],
        }
    }
}

fn run(bench: &mut BenchSession<'_>, names: &[String]) -> Result<()> {
    let rows = Vec::from_iter(ROWS.into_iter().filter(|row| names.contains(&row.name())));
    let driver = GoDriver::build(&bench.data)?;
    for row in &rows {
        for store_name in bench.round_order(&bench.measured()) {
            let figures = driver
                .measure(*row, store_name, bench)
                .map_err(|error| format!("{} on {store_name}: {error}", row.name()))?;
            bench.report.record(&row.name(), store_name, &figures);
        }
    }

    let line = |row: &WorkloadRow| {
        let [cpu, written] =
            ["cpu_us", "written_bytes"].map(|figure| bench.medians(&row.name(), figure));
        vec![
            row.title.to_owned(),
            row.unit.to_owned(),
            cell(cpu),
            number(cpu[0] / cpu[1]),
            number(cpu[2] / cpu[0]),
            cell(written),
        ]
    };
    let lines = Vec::from_iter(rows.iter().map(line));
    let header = "workload | per | CPU, µs | of the baseline | etcd's ratio | bytes to disk";
    bench.report.table(
        &format!("Requests of etcd's Go client, {}:", bench.legend()),
        header,
        &lines,
    );
    Ok(())
}

impl GoDriver {
    fn build(directory: &Path) -> Result<GoDriver> {
        let program = directory.join("workloads");
        let keys = directory.to_owned();
        let mut build = Command::new("go");
        build.current_dir(root().join("benches/workloads")).args(["build", "-o"]).arg(&program);
        let built = build.status().map_err(|error| format!("cannot run go: {error}"))?;
        if !built.success() || !Command::new(&program).arg("keys").arg(&keys).status()?.success() {
            return Err("cannot prepare the program in benches/workloads".into());
        }
        Ok(GoDriver { program, keys })
    }

    /// Starts the servers of a row, runs its workload, and returns the figures per operation.
    fn measure(
        &self,
        row: WorkloadRow,
        store_name: &'static str,
        bench: &BenchSession<'_>,
    ) -> Result<[(&'static str, f64); 2]> {
        let (store, urls) = self.start(row, store_name, bench)?;
        let mut command = Command::new(&self.program);
        command.args(urls).arg("-keys").arg(&self.keys).arg(row.suffix);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;

        let figures = measure_job(&mut child, &store, row.idle_sample);
        // `wait` first closes the Go program's stdin, which makes it exit.
        let status = child.wait()?;
        if status.success() {
            figures
        } else {
            Err(format!("the driver ended with {status}").into())
        }
    }

    /// Starts three empty members. Returns them with the flags that pass their URLs to the Go
    /// program.
    fn start(
        &self,
        row: WorkloadRow,
        name: &'static str,
        bench: &BenchSession<'_>,
    ) -> Result<(BenchStore, [String; 3])> {
        let data = bench.data.join("servers");
        store::empty_directory(&data)?;
        let addrs = Vec::from_iter(free_ports(12).iter().map(|port| format!("127.0.0.1:{port}")));
        let [clients, peers, secure, web] = [0, 3, 6, 9].map(|first| &addrs[first..first + 3]);
        let web = if name == ETCD { web } else { clients };
        let urls = Vec::from_iter(peers.iter().map(|peer| format!("http://{peer}")));

        let mut servers = Vec::new();
        for at in 0..3 {
            let mut command = bench.linked_member(name, at, &clients[at], &peers[at], &urls);
            command.arg("--data-dir").arg(data.join(format!("m{at}")));
            command.args(row.security.flags(&self.keys));

            // A repeated flag replaces its earlier value.
            if name == ETCD {
                command.arg(format!("--listen-client-http-urls=http://{}", web[at]));
            }
            if let WorkloadSecurity::Tls(_) = row.security {
                let plain = &clients[at];
                let secure = &secure[at];
                command.arg(format!("--listen-client-urls=http://{plain},https://{secure}"));
            }
            servers.push(BenchServer::spawn(command, data.join(format!("m{at}.log")))?);
        }

        let store = BenchStore::with_etcd_flags(name, servers, clients, data)?;
        let leader = store.leader_index()?;
        let members = Vec::from_iter(
            store.endpoints()?.iter().map(|endpoint| format!("http://{}", endpoint.addr)),
        );
        let flags = [
            format!("-members={}", members.join(",")),
            format!("-secure=https://{}", secure[leader]),
            format!("-web=http://{}", web[leader]),
        ];
        Ok((store, flags))
    }
}

/// Measures the servers from the start of the Go program's workload until they have finished the
/// background work that it caused.
fn measure_job(
    driver: &mut Child,
    store: &BenchStore,
    idle_sample: Duration,
) -> Result<[(&'static str, f64); 2]> {
    let mut lines = BufReader::new(driver.stdout.take().ok_or("its output is piped")?).lines();
    let mut next_line = || -> Result<String> { Ok(lines.next().ok_or("the driver has ended")??) };
    next_line()?;
    store.settle()?;
    let idle_share = idle_share(store, idle_sample)?;

    let cpu_before = store.cpu()?;
    let bytes_before = store.written_bytes()?;
    let began = Instant::now();
    writeln!(driver.stdin.as_mut().ok_or("its input is piped")?)?;
    let count: usize = next_line()?.parse()?;
    store.settle()?;

    let cpu = (store.cpu()? - cpu_before).saturating_sub(began.elapsed().mul_f64(idle_share));
    let written_bytes = (store.written_bytes()? - bytes_before) as f64 / count as f64;
    Ok([("cpu_us", micros_each(cpu, count)), ("written_bytes", written_bytes)])
}

/// Returns the fraction of a core that the servers use while idle.
fn idle_share(store: &BenchStore, sample: Duration) -> Result<f64> {
    let mut least = f64::INFINITY;
    for _ in 0..IDLE_SAMPLES {
        let before = store.cpu()?;
        let began = Instant::now();
        thread::sleep(sample);
        least = least.min((store.cpu()? - before).div_duration_f64(began.elapsed()));
    }
    Ok(least)
}
