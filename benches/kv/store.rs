//! A running cluster under test, with the same interface for mökv and etcd.

use std::env;
use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use ::mokv::rpc::tls::certificates;
use mokv_test_support::grpc::{self, RawGrpcRequest, RawGrpcResponse};
use mokv_test_support::process::Process;
use nix::time::ClockId;
use nix::unistd::Pid;
use prost::Message;
use rustix::process::Signal;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use tokio_rustls::TlsConnector;

use crate::http2::BenchEndpoint;
use crate::{Result, etcd, floor, keys, mokv};

/// The time limit for a member to start, including loading all its keys.
const START_LIMIT: Duration = Duration::from_mins(2);
/// The longest wait for servers to become idle.
const SETTLE_LIMIT: Duration = Duration::from_secs(3);
/// The interval between two checks of a condition.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Selects whether a cluster encrypts its connections.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TlsMode {
    Off,
    On,
}

/// A cluster under test: three servers, their leader, and the store-specific functions that call
/// them. Dropping it kills the servers.
pub(crate) struct BenchStore {
    pub(crate) name: &'static str,
    pub(crate) servers: Vec<BenchServer>,
    /// The addresses for clients, in the order of `servers`.
    pub(crate) members: Vec<String>,
    pub(crate) data: PathBuf,
    /// The leader's address for clients.
    pub(crate) leader: String,
    /// The client addresses with TLS, in the order of `servers`. `None` if the load uses plaintext.
    pub(crate) encrypted: Option<Vec<String>>,
    pub(crate) get_path: &'static str,
    /// Asks a member for the address of the leader.
    pub(crate) ask_leader: fn(&str) -> Result<Option<String>>,
    /// Returns the value in the response to a read.
    pub(crate) value: fn(&RawGrpcResponse) -> Result<Vec<u8>>,
}

/// A server that can be killed and started again.
pub(crate) struct BenchServer {
    pub(crate) command: Command,
    log: PathBuf,
    pub(crate) process: Process,
}

impl BenchServer {
    pub(crate) fn spawn(mut command: Command, log: PathBuf) -> Result<BenchServer> {
        let process = Process::spawn(&mut command, &log)?;
        Ok(BenchServer { command, log, process })
    }

    /// Returns the data directory, whose path is that of the log file without its extension.
    pub(crate) fn directory(&self) -> PathBuf {
        self.log.with_extension("")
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

impl BenchStore {
    /// Waits for a leader among servers that were started with etcd's flags, and that listen at the
    /// addresses in `clients`.
    pub(crate) fn with_etcd_flags(
        name: &'static str,
        mut servers: Vec<BenchServer>,
        clients: &[String],
        data: PathBuf,
    ) -> Result<BenchStore> {
        let ask_leader = if name == etcd::NAME { etcd::leader } else { mokv::leader };
        Ok(BenchStore {
            name,
            leader: wait_for_leader(&mut servers, clients, ask_leader)?,
            servers,
            members: clients.to_vec(),
            data,
            encrypted: None,
            get_path: keys::RANGE,
            ask_leader,
            value: etcd::value,
        })
    }

    /// Returns the endpoints to which a load connects, the leader first.
    pub(crate) fn endpoints(&self) -> Result<Vec<BenchEndpoint>> {
        let tls = self.encrypted.is_some().then(|| connector(&self.data)).transpose()?;
        let addrs = self.encrypted.as_ref().unwrap_or(&self.members).iter().cloned();
        let mut all: Vec<_> =
            addrs.map(|addr| BenchEndpoint { addr, tls: tls.clone(), token: None }).collect();
        all.rotate_left(self.leader_index()?);
        Ok(all)
    }

    /// Waits until the servers are idle, so that background work from earlier calls, such as a
    /// snapshot, has finished. Gives up after `SETTLE_LIMIT`.
    pub(crate) fn settle(&self) -> Result<()> {
        let end = Instant::now() + SETTLE_LIMIT;
        loop {
            let before = self.cpu()?;
            thread::sleep(POLL_INTERVAL);
            if self.cpu()? - before < POLL_INTERVAL / 4 || Instant::now() > end {
                return Ok(());
            }
        }
    }

    fn signal(&mut self, signal: Signal) {
        self.servers.iter_mut().for_each(|server| server.process.signal(signal));
    }

    /// Pauses all servers with SIGSTOP until [`BenchStore::resume`], so that they do not disturb
    /// the measurement of another store.
    pub(crate) fn pause(&mut self) {
        self.signal(Signal::STOP);
    }

    /// Resumes all servers, and waits until each serves. They may elect another leader.
    pub(crate) fn resume(&mut self) -> Result<()> {
        self.signal(Signal::CONT);
        self.settle()?;
        for member in self.members.iter().filter(|_| self.name != floor::NAME) {
            retry(|| call(member, keys::RANGE, &request(&["any"])))?;
        }
        self.leader = self.wait_for_leader()?;
        Ok(())
    }

    /// Returns the file name of each member's newest complete snapshot. Newer snapshots have
    /// greater names.
    pub(crate) fn newest_snapshots(&self) -> Result<Vec<Option<String>>> {
        let newest = |server: &BenchServer| {
            let directory = server.directory();
            let of_etcd = directory.join("member/snap");
            let files = fs::read_dir(if of_etcd.exists() { of_etcd } else { directory })?;
            let names = files.filter_map(|file| file.ok()?.file_name().into_string().ok());
            let is_complete = |name: &String| {
                name.ends_with(".snap") || (name.starts_with("snapshot-") && !name.contains('.'))
            };
            Ok(names.filter(is_complete).max())
        };
        self.servers.iter().map(newest).collect()
    }

    /// Returns the CPU time that the servers have used so far.
    pub(crate) fn cpu(&self) -> Result<Duration> {
        self.servers.iter().map(|server| cpu_of(server.process.id())).sum()
    }

    /// Returns the resident memory of all servers.
    pub(crate) fn memory(&self) -> Result<usize> {
        self.servers.iter().map(|server| memory_of(server.process.id(), "VmRSS")).sum()
    }

    /// Returns the bytes that the servers have written to their disks so far.
    pub(crate) fn written_bytes(&self) -> Result<u64> {
        let written = |server: &BenchServer| -> Result<u64> {
            let counters = fs::read_to_string(format!("/proc/{}/io", server.process.id()))?;
            let bytes = counters.lines().find_map(|line| line.strip_prefix("write_bytes: "));
            Ok(bytes.ok_or("no written bytes in /proc")?.parse()?)
        };
        self.servers.iter().map(written).sum()
    }

    /// Returns the process id of the leader.
    pub(crate) fn leader_process(&self) -> Result<u32> {
        Ok(self.servers[self.leader_index()?].process.id())
    }

    /// Returns the `/proc` directory of the thread of the leader's executor `number`.
    pub(crate) fn leader_executor(&self, number: usize) -> Result<PathBuf> {
        let name = format!("mokv-{number}");
        // Take the first match. Threads are listed oldest first, and threads that an executor
        // starts may inherit its name.
        for thread in fs::read_dir(format!("/proc/{}/task", self.leader_process()?))? {
            let thread = thread?.path();
            if fs::read_to_string(thread.join("comm")).unwrap_or_default().trim_end() == name {
                return Ok(thread);
            }
        }
        Err(format!("the leader has no thread {name}").into())
    }

    pub(crate) fn leader_index(&self) -> Result<usize> {
        let leader = self.members.iter().position(|member| *member == self.leader);
        Ok(leader.ok_or("the leader is no member")?)
    }

    /// Waits until a member reports a leader, and returns the leader's address.
    pub(crate) fn wait_for_leader(&mut self) -> Result<String> {
        wait_for_leader(&mut self.servers, &self.members, self.ask_leader)
    }

    /// Reads a key at one member. Retries while the member starts.
    pub(crate) fn wait_for_value(&self, member: &str, key: &str) -> Result<String> {
        let response = retry(|| call(member, self.get_path, &request(&[key])))?;
        Ok(String::from_utf8((self.value)(&response)?)?)
    }
}

impl Drop for BenchStore {
    fn drop(&mut self) {
        // A build instrumented for PGO writes its profile only on a clean exit, so resume the
        // servers and stop them gracefully.
        if env::var_os("LLVM_PROFILE_FILE").is_some() {
            self.signal(Signal::CONT);
            self.signal(Signal::TERM);
            let end = Instant::now() + START_LIMIT;
            while self.servers.iter_mut().any(|server| server.process.exit_status().is_none())
                && Instant::now() < end
            {
                thread::sleep(POLL_INTERVAL);
            }
        }
        for mut server in self.servers.drain(..) {
            server.kill();
            // Keep the logs. Ignore a failure, because the next start empties the whole directory.
            let _ = fs::remove_dir_all(server.directory());
        }
    }
}

/// Repeats `attempt` until it succeeds, for as long as a server may take to start.
pub(crate) fn retry<T>(attempt: impl Fn() -> Result<T>) -> Result<T> {
    let end = Instant::now() + START_LIMIT;
    loop {
        match attempt() {
            Err(_) if Instant::now() < end => thread::sleep(POLL_INTERVAL),
            result => return result,
        }
    }
}

/// Connects to a server that is starting.
pub(crate) fn wait_for_port(addr: &str) -> Result<TcpStream> {
    retry(|| Ok(TcpStream::connect(addr)?))
}

/// Returns a TLS connector that trusts the CA of the servers in `data`.
fn connector(data: &Path) -> Result<TlsConnector> {
    let mut roots = RootCertStore::empty();
    let authority = certificates::local(&data.join("tls"))?.trusted_ca.path;
    roots.add(CertificateDer::from_pem_file(authority)?)?;
    let mut config =
        ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()
            .expect("the provider has them")
            .with_root_certificates(roots)
            .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config).into())
}

/// Encodes a message whose first fields are `texts`: a key for a read, or a key and a value for a
/// write.
pub(crate) fn request(texts: &[&str]) -> Vec<u8> {
    let mut message = Vec::new();
    keys::fields(&texts.iter().map(|text| text.as_bytes()).collect::<Vec<_>>(), &mut message);
    message
}

/// Makes one call. Returns an error for any status but OK.
pub(crate) fn call(addr: &str, path: &str, message: &[u8]) -> Result<RawGrpcResponse> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let call = RawGrpcRequest { path, headers: &[], body: grpc::framed(message) };
    let response = runtime.block_on(async {
        tokio::time::timeout(Duration::from_secs(5), grpc::call(addr, &call)).await
    })??;
    match response.status {
        Some(0) => Ok(response),
        status => Err(format!("{path} on {addr}: status {status:?} {}", response.message).into()),
    }
}

/// Decodes the one message of a response.
pub(crate) fn decode<M: Message + Default>(response: &RawGrpcResponse) -> Result<M> {
    let message = response.body.get(5..).ok_or("a response without a message")?;
    Ok(M::decode(message)?)
}

/// Creates an empty directory at `path`, and removes what was there.
pub(crate) fn empty_directory(path: &Path) -> Result<()> {
    if path.exists() {
        fs::remove_dir_all(path)?;
    }
    Ok(fs::create_dir_all(path)?)
}

/// Returns the file of the snapshot that mökv is writing in a data directory. The file loses its
/// extension when it is complete.
pub(crate) fn partial_snapshot(directory: &Path) -> Result<Option<PathBuf>> {
    let mut paths = fs::read_dir(directory)?.flatten().map(|entry| entry.path());
    Ok(paths.find(|path| path.extension() == Some("local".as_ref())))
}

/// Asks the members for the leader, one after another, until one reports it.
pub(crate) fn wait_for_leader(
    servers: &mut [BenchServer],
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

/// Returns a memory `field` of `/proc/PID/status` in bytes: `VmRSS` is the resident size, and
/// `VmHWM` its peak.
pub(crate) fn memory_of(process: u32, field: &str) -> Result<usize> {
    let status = fs::read_to_string(format!("/proc/{process}/status"))?;
    let value = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    let kib = value.and_then(|text| text.trim().strip_suffix(" kB")).ok_or("no memory in /proc")?;
    Ok(kib.parse::<usize>()? << 10)
}

/// Returns the CPU time of all threads of a process. Reads the process's CPU clock, because the
/// ticks in `/proc` are too coarse.
pub(crate) fn cpu_of(process: u32) -> Result<Duration> {
    Ok(ClockId::pid_cpu_clock_id(Pid::from_raw(process.cast_signed()))?.now()?.into())
}
