//! A running store, with the same interface for mökv and etcd.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use nix::time::ClockId;
use nix::unistd::Pid;
use prost::Message;

use crate::Result;
use crate::grpc::{self, Answer, Call};
use crate::process::Process;

/// The time limit for the election of the first leader.
const START_LIMIT: Duration = Duration::from_secs(30);
/// The interval between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The measured operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    /// A durable write.
    Put,
    /// A linearizable read.
    Get,
}

/// Three servers, their leader, and the functions that call them. Dropping it ends the servers.
pub(crate) struct Store {
    pub(crate) name: &'static str,
    pub(crate) servers: Vec<Server>,
    /// The addresses for clients, in the order of `servers`.
    pub(crate) members: Vec<String>,
    pub(crate) data: PathBuf,
    /// The leader's address for clients.
    pub(crate) leader: String,
    /// The addresses for clients with TLS, in the order of `servers`. `None` if the load is
    /// plaintext.
    pub(crate) encrypted: Option<Vec<String>>,
    pub(crate) put_path: &'static str,
    pub(crate) get_path: &'static str,
    /// Returns the number of writes that the store has applied, from the member at an address.
    pub(crate) revision: fn(&str) -> Result<u64>,
    /// Asks a member for the address of the leader.
    pub(crate) ask_leader: fn(&str) -> Result<Option<String>>,
    /// Returns the value in the response to a read.
    pub(crate) value: fn(&Answer) -> Result<Vec<u8>>,
}

/// A server that can be killed and started again.
pub(crate) struct Server {
    command: Command,
    log: PathBuf,
    process: Process,
}

impl Server {
    pub(crate) fn spawn(mut command: Command, log: PathBuf) -> Result<Server> {
        let process = Process::spawn(&mut command, &log)?;
        Ok(Server { command, log, process })
    }

    /// Starts the server again after `kill`.
    pub(crate) fn start(&mut self) -> Result<()> {
        self.process = Process::spawn(&mut self.command, &self.log)?;
        Ok(())
    }

    pub(crate) fn kill(&mut self) {
        self.process.kill();
    }
}

/// `api.SetRequest` of mökv and `etcdserverpb.PutRequest` of etcd, field for field.
#[derive(Clone, PartialEq, Message)]
struct PutRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

/// `api.GetRequest` of mökv and `etcdserverpb.RangeRequest` of etcd, only the fields that are set.
#[derive(Clone, PartialEq, Message)]
struct GetRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
}

impl Store {
    /// Returns the gRPC path of an operation.
    pub(crate) fn path(&self, operation: Operation) -> &'static str {
        match operation {
            Operation::Put => self.put_path,
            Operation::Get => self.get_path,
        }
    }

    /// Returns the URL of an operation, for the load.
    pub(crate) fn url(&self, operation: Operation) -> String {
        let path = self.path(operation);
        let leader = self.members.iter().position(|member| *member == self.leader);
        match (&self.encrypted, leader) {
            (Some(encrypted), Some(leader)) => format!("https://{}{path}", encrypted[leader]),
            _ => format!("http://{}{path}", self.leader),
        }
    }

    /// Makes one call to the leader and returns the response.
    pub(crate) fn call_once(&self, operation: Operation) -> Result<Answer> {
        call(&self.leader, self.path(operation), &request(operation))
    }

    /// Returns the CPU time that the servers have used so far.
    pub(crate) fn cpu(&self) -> Result<Duration> {
        // The ticks in `/proc` are too coarse for a phase of some milliseconds.
        let ids =
            self.servers.iter().map(|server| Pid::from_raw(server.process.id().cast_signed()));
        ids.map(|id| Ok(Duration::from(ClockId::pid_cpu_clock_id(id)?.now()?))).sum()
    }

    /// Returns the resident memory of all servers.
    pub(crate) fn memory(&self) -> Result<usize> {
        self.servers.iter().map(|server| memory_of(server.process.id())).sum()
    }

    /// Returns the process id of the leader.
    pub(crate) fn leader_process(&self) -> Result<u32> {
        let leader = self.members.iter().position(|member| *member == self.leader);
        Ok(self.servers[leader.ok_or("the leader is no member")?].process.id())
    }

    /// Waits until a member knows the leader, and returns the leader's address.
    pub(crate) fn wait_for_leader(&mut self) -> Result<String> {
        wait_for_leader(&mut self.servers, &self.members, self.ask_leader)
    }

    /// Reads a key at one member. Retries while the member starts.
    pub(crate) fn wait_for_value(&self, member: &str, key: &str) -> Result<String> {
        let request = get_request(key);
        let end = Instant::now() + START_LIMIT;
        loop {
            match call(member, self.get_path, &request) {
                Ok(answer) => return Ok(String::from_utf8((self.value)(&answer)?)?),
                Err(error) if Instant::now() > end => return Err(error),
                Err(_) => thread::sleep(POLL_INTERVAL),
            }
        }
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.servers.clear();
        // The next start removes what remains, so a failure here does not matter.
        let _ = fs::remove_dir_all(&self.data);
    }
}

/// Returns the request of a write.
pub(crate) fn put_request(key: String, value: String) -> Vec<u8> {
    PutRequest { key: key.into(), value: value.into() }.encode_to_vec()
}

/// Returns the request of a read.
pub(crate) fn get_request(key: &str) -> Vec<u8> {
    GetRequest { key: key.into() }.encode_to_vec()
}

/// Returns the request of an operation: 16 bytes of key, 64 of value.
pub(crate) fn request(operation: Operation) -> Vec<u8> {
    let key = b"bench-key-000001".to_vec();
    match operation {
        Operation::Put => PutRequest { key, value: vec![b'v'; 64] }.encode_to_vec(),
        Operation::Get => GetRequest { key }.encode_to_vec(),
    }
}

/// Makes one call. Returns an error for any status but OK.
pub(crate) fn call(addr: &str, path: &str, message: &[u8]) -> Result<Answer> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let call = Call { path, headers: &[], body: grpc::framed(message) };
    let answer = runtime.block_on(async {
        tokio::time::timeout(Duration::from_secs(5), grpc::call(addr, &call)).await
    })??;
    match answer.status {
        Some(0) => Ok(answer),
        status => Err(format!("{path} on {addr}: status {status:?} {}", answer.message).into()),
    }
}

/// Decodes the one message of a response.
pub(crate) fn decode<M: Message + Default>(answer: &Answer) -> Result<M> {
    let message = answer.body.get(5..).ok_or("a response without a message")?;
    Ok(M::decode(message)?)
}

/// Creates an empty directory at `path`, and removes what was there.
pub(crate) fn empty_directory(path: &Path) -> Result<()> {
    if path.exists() {
        fs::remove_dir_all(path)?;
    }
    Ok(fs::create_dir_all(path)?)
}

/// Asks all members in turn for the leader until one knows it.
pub(crate) fn wait_for_leader(
    servers: &mut [Server],
    members: &[String],
    ask: fn(&str) -> Result<Option<String>>,
) -> Result<String> {
    let end = Instant::now() + START_LIMIT;
    loop {
        let mut last = Ok(None);
        for member in members {
            last = ask(member);
            if let Ok(Some(leader)) = last {
                return Ok(leader);
            }
        }
        for server in &mut *servers {
            if let Some(status) = server.process.exit_status() {
                let output = server.process.output();
                return Err(format!("a server ended, {status}:\n{output}").into());
            }
        }
        if Instant::now() > end {
            return Err(format!("no leader in {START_LIMIT:?}; last answer: {last:?}").into());
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the resident memory of a process.
pub(crate) fn memory_of(process: u32) -> Result<usize> {
    let status = fs::read_to_string(format!("/proc/{process}/status"))?;
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = resident.and_then(|it| it.trim().strip_suffix(" kB")).ok_or("no VmRSS in /proc")?;
    Ok(kib.parse::<usize>()? << 10)
}

/// The position of the user time in `/proc/PID/stat`, after the name. The system time follows it.
pub(crate) const UTIME: usize = 11;
/// The same for the children that have ended and were waited for.
pub(crate) const CHILDREN_UTIME: usize = 13;

/// Returns the user and system time of a process, from the clock ticks in `/proc`.
pub(crate) fn cpu_of(process: &str, utime: usize) -> Result<Duration> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat"))?;
    let after_name = stat.rsplit_once(") ").ok_or("/proc/PID/stat has no name")?.1;
    let fields: Vec<&str> = after_name.split_whitespace().collect();
    let ticks = fields[utime].parse::<u64>()? + fields[utime + 1].parse::<u64>()?;
    let ticks_per_second = rustix::param::clock_ticks_per_second();
    Ok(Duration::from_micros(ticks * 1_000_000 / ticks_per_second))
}
