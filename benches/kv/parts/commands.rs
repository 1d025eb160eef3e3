//! Counts the sequential round trips that the bulk commands make, over a delayed link to a single
//! member.
//!
//! The link has a round trip of 30 ms, and counts the longest chain of dependent messages. So calls
//! that are in flight together count once, and TCP's handshake does not count. The row `trips-dev`
//! counts large disk writes instead, with strace.

use std::fs;
use std::num::NonZeroUsize;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use mokv::proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest, PutRequest,
};
use prost::Message;
use serde_json::json;

use super::{BenchPart, BenchSession, ETCD, single_member};
use crate::link::{self, RoundTripCounter};
use crate::report::cell;
use crate::{Result, http2, keys, load, store};

pub(super) const PART: BenchPart =
    BenchPart { name: "commands", rows: || ROWS.map(|(name, _)| name.into()).into(), run };

/// Prepares the member and the files of a row, and returns the arguments of its command.
type PrepareRowFn = fn(&CommandFixture<'_>) -> Result<String>;

/// The rows. `trips-auth-apply` must be the last, because it enables access control.
const ROWS: [(&str, PrepareRowFn); 9] = [
    (DISK_ROW, |_| Ok("dev -- true".into())),
    ("trips-import", |fixture| fixture.import(KeyLeases::None)),
    ("trips-undo", |fixture| fixture.undo(KeyLeases::None)),
    ("trips-push", push),
    ("trips-du", |fixture| fixture.fill(KeyLeases::None).map(|()| "du --separator=:".into())),
    ("trips-export-leases", |fixture| fixture.fill(KeyLeases::OnePerKey).map(|()| "export".into())),
    ("trips-import-leases", |fixture| fixture.import(KeyLeases::OnePerKey)),
    ("trips-undo-leases", |fixture| fixture.undo(KeyLeases::OnePerKey)),
    ("trips-auth-apply", apply),
];
/// The row that counts the large writes to the disk instead.
const DISK_ROW: &str = "trips-dev";
const LARGE_WRITE_BYTES: usize = 64 << 10;

const DEFAULT_KEYS: usize = 30_000;
/// The rows with leases have this many times fewer keys, each with its own lease.
const KEYS_PER_LEASE: usize = 30;
const USERS: usize = 20;

/// Selects whether the keys of a row have leases.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyLeases {
    None,
    OnePerKey,
}

struct CommandFixture<'a> {
    addr: &'a str,
    dir: &'a Path,
    keys: usize,
}

fn run(bench: &mut BenchSession<'_>, names: &[String]) -> Result<()> {
    let keys = bench.options.keys.map_or(DEFAULT_KEYS, NonZeroUsize::get);
    let rows = Vec::from_iter(
        ROWS.into_iter().filter(|(row, _)| names.iter().any(|selected| selected == row)),
    );
    let mut programs = bench.measured();
    programs.retain(|name| *name != ETCD);

    for name in bench.round_order(&programs) {
        let (_server, addr) =
            single_member::start(bench, name, &["--shards=1"], &bench.data.join("member"))?;
        let fixture = CommandFixture { addr: &addr, dir: &bench.data.join("files"), keys };
        fixture.grant()?;

        for (row, prepare) in &rows {
            store::empty_directory(fixture.dir)?;
            fixture.clear()?;
            let mut command = Command::new(bench.program(name));
            command.args(prepare(&fixture)?.split(' ')).current_dir(fixture.dir);

            let count = if *row == DISK_ROW {
                disk_writes(&command, fixture.dir)?
            } else {
                trips(command, &addr)?
            };
            bench.report.record(row, name, &[("trips", count as f64)]);
        }
    }

    let lines = Vec::from_iter(
        rows.iter().map(|(row, _)| vec![(*row).to_owned(), cell(bench.medians(row, "trips"))]),
    );
    let leases = keys / KEYS_PER_LEASE;
    let legend = programs.join(" / ");
    let title = format!("Round trips in sequence, with {keys} keys or {leases} leases, {legend}:");
    bench.report.table(&title, "row | round trips", &lines);
    Ok(())
}

fn trips(mut command: Command, addr: &str) -> Result<u64> {
    let trips = RoundTripCounter::default();
    let endpoint = link::counted(addr.to_owned(), trips.clone())?;
    succeed(command.args(["--timeout=2m", "--endpoints", &endpoint]))?;
    Ok(trips.count())
}

/// Counts the large disk writes of a command and its child processes. They are sequential, like
/// round trips.
fn disk_writes(command: &Command, dir: &Path) -> Result<u64> {
    let mut strace = Command::new("strace");
    strace.args(["-f", "--seccomp-bpf", "-o", "writes", "-e", "trace=write,pwrite64,pwritev"]);
    strace.arg(command.get_program()).args(command.get_args());
    succeed(strace.env("MOKV_IO", "epoll").current_dir(dir))?;

    let calls = fs::read_to_string(dir.join("writes"))?;
    let sizes = calls.lines().filter_map(|line| line.rsplit_once("= ")?.1.parse::<usize>().ok());
    Ok(sizes.filter(|bytes| *bytes >= LARGE_WRITE_BYTES).count() as u64)
}

/// Runs a command. Fails with its standard error unless it succeeds.
pub(super) fn succeed(command: &mut Command) -> Result<()> {
    let output = command.output().map_err(|error| format!("{command:?}: {error}"))?;
    if !output.status.success() {
        return Err(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(())
}

impl CommandFixture<'_> {
    fn count(&self, leases: KeyLeases) -> usize {
        if leases == KeyLeases::OnePerKey { self.keys / KEYS_PER_LEASE } else { self.keys }
    }

    fn grant(&self) -> Result<()> {
        let grant = |id| LeaseGrantRequest { id: id as i64, ttl: 3_600 }.encode_to_vec();
        let mut grants = (1..=self.count(KeyLeases::OnePerKey)).map(grant);
        let granted =
            http2::call(self.addr, "/etcdserverpb.Lease/LeaseGrant", 64, |_, _| grants.next());
        load::block_on(Duration::ZERO, granted).map(drop)
    }

    fn fill(&self, leases: KeyLeases) -> Result<()> {
        let put = |key| PutRequest {
            lease: if leases == KeyLeases::OnePerKey { 1 + key as i64 } else { 0 },
            ..keys::put(key)
        };
        keys::put_all(self.addr, (0..self.count(leases)).map(put))
    }

    /// Deletes all keys, and returns the revision of the delete.
    fn clear(&self) -> Result<i64> {
        let all = DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: false };
        let response =
            store::call(self.addr, "/etcdserverpb.KV/DeleteRange", &all.encode_to_vec())?;
        Ok(store::decode::<DeleteRangeResponse>(&response)?.header.unwrap_or_default().revision)
    }

    fn import(&self, leases: KeyLeases) -> Result<String> {
        let line = |key| {
            let mut line =
                json!({"key": keys::name(key), "value": String::from_utf8_lossy(&keys::VALUE)});
            if leases == KeyLeases::OnePerKey {
                line["lease"] = format!("{:x}", 1 + key).into();
                line["ttl"] = 3_600.into();
            }
            format!("{line}\n")
        };
        fs::write(self.dir.join("keys"), String::from_iter((0..self.count(leases)).map(line)))?;
        Ok("import keys".into())
    }

    fn undo(&self, leases: KeyLeases) -> Result<String> {
        self.fill(leases)?;
        Ok(format!("undo --yes --revision={}", self.clear()?))
    }
}

fn push(fixture: &CommandFixture<'_>) -> Result<String> {
    (0..fixture.keys)
        .try_for_each(|key| fs::write(fixture.dir.join(keys::name(key)), keys::VALUE))?;
    Ok("push . new/ --split".into())
}

fn apply(fixture: &CommandFixture<'_>) -> Result<String> {
    let role = |n| {
        format!(
            "  r{n}: [{{access: readwrite, prefix: t{n}/}}, {{access: read, prefix: shared/}}]\n"
        )
    };
    let user = |n| format!("  u{n}: {{password-file: password, roles: [r{n}]}}\n");
    let roles = String::from_iter((0..USERS).map(role));
    let users = String::from_iter((0..USERS).map(user));
    let policy = format!(
        "enabled: true\nroles:\n{roles}users:\n  root: {{password-file: password}}\n{users}"
    );

    fs::write(fixture.dir.join("password"), "secret")?;
    fs::write(fixture.dir.join("users.yaml"), policy)?;
    Ok("auth apply users.yaml".into())
}
