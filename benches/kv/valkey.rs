//! Runs Valkey for comparison, and loads it with pipelined commands. A cluster is a primary with
//! two replicas.

use std::io::{Read, Write};
use std::mem;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use mokv::prng::Prng;
use mokv_test_support::ports::free_ports;
use mokv_test_support::process::Process;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::TcpStream;

use crate::keys::{self, CallWorkload, KEYS, VALUE};
use crate::store::BenchServer;
use crate::{Result, load, store};

/// The maximum number of commands in flight on a connection.
const DEPTH: u64 = 40;
/// The commands in flight while a [`SnapshotValkey`] server is filled.
const FILL_DEPTH: usize = 1000;
const LIMIT: Duration = Duration::from_mins(1);
/// The settings with which each server syncs every write, and takes no snapshots.
pub(crate) const SYNCED: &[&str] =
    &["--save", "", "--appendonly", "yes", "--appendfsync", "always"];

pub(crate) struct ValkeyCluster {
    servers: Vec<Process>,
    pub(crate) primary: String,
}

impl ValkeyCluster {
    /// Starts servers that sync every write, and waits until all have [`KEYS`] keys.
    pub(crate) fn start(data: &Path) -> Result<ValkeyCluster> {
        let cluster = ValkeyCluster::start_empty(data, SYNCED)?;
        load::block_on(LIMIT, async {
            let mut socket = TcpStream::connect(&cluster.primary).await?;
            send(&mut socket, CallWorkload::Put, (0..KEYS).map(keys::name)).await?;
            exchange(&mut socket, b"WAITAOF 1 2 0\r\n", b"*2\r\n:1\r\n:2\r\n").await
        })?;
        Ok(cluster)
    }

    /// Starts the servers with `settings`, and waits until both replicas have loaded the primary's
    /// snapshot. The primary may hold back later writes from them for another second, so follow the
    /// first writes with `WAIT 2`.
    pub(crate) fn start_empty(data: &Path, settings: &[&str]) -> Result<ValkeyCluster> {
        let ports = free_ports(3);
        let mut servers = Vec::new();
        let primary = format!("127.0.0.1:{}", ports[0]);
        store::empty_directory(data)?;

        for port in ports.iter().map(u16::to_string) {
            let directory = data.join(&port);
            let mut command = Command::new("valkey-server");
            store::empty_directory(&directory)?;
            command.current_dir(&directory).args(["--bind", "127.0.0.1", "--port", &port]);
            command.args(["--repl-diskless-sync-delay", "0"]).args(settings);
            if !servers.is_empty() {
                command.args(["--replicaof", "127.0.0.1", &ports[0].to_string()]);
            }
            let server = Process::spawn(&mut command, &directory.join("log"));
            servers.push(server.map_err(|error| format!("valkey-server: {error}"))?);
            store::wait_for_port(&primary)?;
        }

        load::block_on(LIMIT, async {
            let mut socket = TcpStream::connect(&primary).await?;
            exchange(&mut socket, b"WAIT 2 0\r\n", b":2\r\n").await
        })?;
        Ok(ValkeyCluster { servers, primary })
    }

    /// Connects to the primary.
    pub(crate) async fn connect(&self) -> Result<ValkeyConnection> {
        let socket = TcpStream::connect(&self.primary).await?;
        socket.set_nodelay(true)?;
        Ok(ValkeyConnection {
            lines: BufReader::new(socket).lines(),
            commands: Vec::new(),
            queued: 0,
        })
    }

    /// Returns the CPU time that the servers have used so far, without that of their child
    /// processes.
    pub(crate) fn cpu(&self) -> Result<Duration> {
        self.servers.iter().map(|server| store::cpu_of(server.id())).sum()
    }

    /// Measures a closed loop at the primary, with `calls` commands in flight.
    pub(crate) fn measure(
        &self,
        workload: CallWorkload,
        calls: u64,
        duration: Duration,
    ) -> Result<[(&'static str, f64); 2]> {
        let began = Instant::now();
        let before = self.cpu()?;
        let depth = calls.min(DEPTH);

        let connection = |seed| {
            let addr = self.primary.clone();
            let mut prng = Prng::new(seed);
            let mut count = 0;
            async move {
                let mut socket = TcpStream::connect(addr).await?;
                socket.set_nodelay(true)?;
                while began.elapsed() < duration {
                    send(
                        &mut socket,
                        workload,
                        (0..depth).map(|_| keys::name(prng.below(KEYS as u64) as usize)),
                    )
                    .await?;
                    count += depth as usize;
                }
                Ok(count)
            }
        };

        let counts = load::block_on(duration, load::join((0..calls / depth).map(connection)))?;
        let count: usize = counts.into_iter().sum();
        let per_second = count as f64 / began.elapsed().as_secs_f64();
        Ok([("per_second", per_second), ("cpu_us", load::micros_each(self.cpu()? - before, count))])
    }
}

/// A connection for batches of commands whose replies are not known in advance.
pub(crate) struct ValkeyConnection {
    lines: Lines<BufReader<TcpStream>>,
    /// The encoded commands of the next batch, and their number.
    commands: Vec<u8>,
    queued: usize,
}

impl ValkeyConnection {
    /// Adds a command to the next batch.
    pub(crate) fn queue(&mut self, words: &[&str]) -> Result<()> {
        write!(self.commands, "*{}\r\n", words.len())?;
        for word in words {
            write!(self.commands, "${}\r\n{word}\r\n", word.len())?;
        }
        self.queued += 1;
        Ok(())
    }

    /// Sends the batch, and returns its replies. Each must be a number or one line of text, so an
    /// error or a missing value fails the batch.
    pub(crate) async fn replies(&mut self) -> Result<Vec<String>> {
        self.lines.get_mut().write_all(&self.commands).await?;
        self.commands.clear();

        let mut replies = Vec::new();
        for _ in 0..mem::take(&mut self.queued) {
            let line = self.next_line().await?;
            replies.push(match line.split_at_checked(1) {
                Some(("+" | ":", text)) => text.to_owned(),
                Some(("$", length)) if length != "-1" => self.next_line().await?,
                _ => return Err(format!("Valkey replied {line}").into()),
            });
        }
        Ok(replies)
    }

    async fn next_line(&mut self) -> Result<String> {
        Ok(self.lines.next_line().await?.ok_or("Valkey has closed the connection")?)
    }
}

/// A single Valkey server without replicas, whose keys are all in its snapshot. That is Valkey's
/// fastest way to restart.
pub(crate) struct SnapshotValkey {
    server: BenchServer,
    addr: String,
    /// The name of a stored key, which is read after a restart.
    last: String,
}

impl SnapshotValkey {
    /// Starts the server, and saves a value for each name.
    pub(crate) fn start(
        data: &Path,
        names: impl Iterator<Item = String>,
    ) -> Result<SnapshotValkey> {
        store::empty_directory(data)?;
        let port = free_ports(1)[0].to_string();
        let mut command = Command::new("valkey-server");
        command.current_dir(data).args(["--bind", "127.0.0.1", "--port", &port, "--save", ""]);
        let server = BenchServer::spawn(command, data.join("log"));
        let server = server.map_err(|error| format!("valkey-server: {error}"))?;
        let addr = format!("127.0.0.1:{port}");
        store::wait_for_port(&addr)?;

        let mut names = names.peekable();
        let mut last = String::new();
        load::block_on(LIMIT, async {
            let mut socket = TcpStream::connect(&addr).await?;
            while let Some(name) = names.peek() {
                last.clone_from(name);
                send(&mut socket, CallWorkload::Put, names.by_ref().take(FILL_DEPTH)).await?;
            }
            exchange(&mut socket, b"SAVE\r\n", b"+OK\r\n").await
        })?;
        Ok(SnapshotValkey { server, addr, last })
    }

    /// Kills and restarts the server. Returns it with the seconds until it has served a read.
    pub(crate) fn restart(&mut self) -> Result<(&BenchServer, f64)> {
        self.server.kill();
        let began = Instant::now();
        self.server.start()?;

        // Read only the first byte of the reply. While the server is loading, it replies with an
        // error that is shorter than a value.
        store::retry(|| {
            let mut socket = std::net::TcpStream::connect(&self.addr)?;
            let mut kind = [0];
            socket.write_all(format!("STRLEN {}\r\n", self.last).as_bytes())?;
            socket.read_exact(&mut kind)?;
            if kind == *b":" { Ok(()) } else { Err("Valkey is loading".into()) }
        })?;
        let seconds = began.elapsed().as_secs_f64();

        load::block_on(LIMIT, async {
            let mut socket = TcpStream::connect(&self.addr).await?;
            send(&mut socket, CallWorkload::Get, [self.last.clone()].into_iter()).await
        })?;
        Ok((&self.server, seconds))
    }
}

/// Sends a command for each key, and checks the replies.
async fn send(
    socket: &mut TcpStream,
    workload: CallWorkload,
    names: impl Iterator<Item = String>,
) -> Result<()> {
    let value = format!("${}\r\n{}\r\n", VALUE.len(), str::from_utf8(&VALUE)?);
    let (head, tail, reply) = match workload.writes() {
        true => ("*3\r\n$3\r\nSET", &*value, "+OK\r\n"),
        false => ("*2\r\n$3\r\nGET", "", &*value),
    };
    let mut commands = Vec::new();
    let mut replies = String::new();
    for key in names {
        write!(commands, "{head}\r\n${}\r\n{key}\r\n{tail}", key.len())?;
        replies += reply;
    }
    exchange(socket, &commands, replies.as_bytes()).await
}

async fn exchange(socket: &mut TcpStream, commands: &[u8], expected: &[u8]) -> Result<()> {
    let mut replies = vec![0; expected.len()];
    socket.write_all(commands).await?;
    socket.read_exact(&mut replies).await?;
    let wrong = || format!("Valkey replied {:.100}", String::from_utf8_lossy(&replies)).into();
    (replies == expected).ok_or_else(wrong)
}
