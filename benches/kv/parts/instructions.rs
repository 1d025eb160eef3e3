//! Counts the instructions of a call with valgrind, for differences that are too small to time.

use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nix::libc;
use seccompiler::{SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompRule};

use super::{BASELINE, Bench, ETCD, Part};
use crate::keys::{self, Workload};
use crate::ports::free_ports;
use crate::process::Process;
use crate::report::{Target, cell};
use crate::{Result, binary, http2, load, seccomp, store};

pub(super) const PART: Part = Part { name: NAME, rows: || vec![NAME.into()], run };

const NAME: &str = "instructions";
const ROWS: [(&str, Workload); 2] =
    [("instructions-put", Workload::Put), ("instructions-get", Workload::Get)];
const KEYS: usize = 2_000;
const CALLS: usize = 20_000;
const CALLERS: usize = 200;
const LIMIT: Duration = Duration::from_secs(300);
const PR_GET_AUXV: u64 = 0x4155_5856;

fn run(bench: &mut Bench<'_>, _: &[String]) -> Result<()> {
    let stores = Vec::from_iter(bench.measured().into_iter().filter(|name| *name != ETCD));
    for name in bench.turns(&stores) {
        let baseline = bench.options.baseline.clone().filter(|_| name == BASELINE);
        store::empty_directory(&bench.data)?;
        let (server, addr) = start(&baseline.map_or_else(binary::mokv, Into::into), &bench.data)?;
        call(&addr, Workload::Put, KEYS)?;
        count(&server, &bench.data)?;
        for (row, workload) in ROWS {
            call(&addr, workload, CALLS)?;
            bench.report.record(row, name, &[(NAME, count(&server, &bench.data)? / CALLS as f64)]);
        }
    }
    let lines = ROWS.map(|(row, workload)| {
        let [own, baseline, _] = bench.medians(row, NAME);
        let ratio = own / baseline;
        let verdict = Target::AtMost(1.02).judge(ratio);
        vec![format!("{workload:?}"), cell([own, baseline]), format!("{ratio:.3}"), verdict]
    });
    let title = format!("One member on epoll, outside the kernel, {}:", stores.join(" / "));
    bench.report.table(&title, "call | instructions | ratio | target", &lines);
    Ok(())
}

/// Starts a cluster of one under valgrind, which does not know io_uring. Returns it with its address.
fn start(binary: &OsStr, data: &Path) -> Result<(Process, String)> {
    let ports = free_ports(3);
    let mut command = Command::new("valgrind");
    command
        .args(["--quiet", "--tool=callgrind"])
        .arg(format!("--callgrind-out-file={}", data.join("counts").display()))
        .arg(binary)
        .args(["serve", "--bootstrap", "--io=epoll", "--shards=1", "--data-dir"])
        .arg(data.join("member"))
        .arg(format!("--rpc-port={}", ports[0]))
        .arg(format!("--bind-addr=127.0.0.1:{}", ports[1]))
        .arg(format!("--metrics-port={}", ports[2]));
    // From this call rustix would learn the address of the vDSO, which valgrind has unmapped.
    let option = SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, PR_GET_AUXV)?;
    let denied = [(libc::SYS_prctl, vec![SeccompRule::new(vec![option])?])].into();
    let spawn = || Process::spawn(&mut command, &data.join("member.log"));
    let server = seccomp::without(denied, spawn).map_err(|error| format!("valgrind: {error}"))?;
    let addr = format!("127.0.0.1:{}", ports[0]);
    store::retry(|| {
        let answer = store::call(&addr, keys::RANGE, &store::request(&["any"]))?;
        store::decode::<::mokv::proto::etcdserverpb::RangeResponse>(&answer)
    })?;
    Ok((server, addr))
}

fn call(addr: &str, workload: Workload, calls: usize) -> Result<u64> {
    let mut keys = (0..KEYS).cycle().take(calls);
    let next = |_, _: Option<&[u8]>| {
        let mut message = Vec::new();
        workload.request(keys.next()?, &[], &mut message);
        Some(message)
    };
    load::block_on(LIMIT, http2::call(addr, workload.path(), CALLERS, next))
}

/// Returns the instructions since the last count.
fn count(server: &Process, data: &Path) -> Result<f64> {
    let dumped =
        Command::new("callgrind_control").arg("--dump").arg(server.id().to_string()).output()?;
    let mut names = (1..=ROWS.len() + 1).map(|number| data.join(format!("counts.{number}")));
    let path = names.find(|path| path.exists()).ok_or_else(|| format!("no counts: {dumped:?}"))?;
    let text = fs::read_to_string(&path)?;
    fs::remove_file(path)?;
    let total = text.lines().find_map(|line| line.strip_prefix("totals: "));
    Ok(total.ok_or("the counts have no total")?.trim().parse()?)
}
