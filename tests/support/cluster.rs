//! A cluster of server processes that a test can start, kill, restart and call.

use std::cell::RefCell;
use std::ffi::OsString;
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::rc::{Rc, Weak};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use mokv_client::{Client, Options, Server, Status};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::binary::mokv;
use crate::environment::temporary_directory;
use crate::poll::{self, ensure};
use crate::ports::free_ports;
use crate::process::Process;

/// The time limit for a server to start, join, catch up on a small log and serve.
pub const READY_LIMIT: Duration = Duration::from_secs(30);
/// The time limit for a server to stop. Up to ten seconds of it are the server's drain timeout.
pub const STOP_LIMIT: Duration = Duration::from_secs(15);
/// The number of lines at the end of each server's log that a failed test prints.
const LOG_TAIL_LINES: usize = 60;

/// The process-wide lock that lets one test at a time run servers. All clusters of that test share
/// the guard.
type ClusterLockGuard = MutexGuard<'static, ()>;

/// Waits until no other thread has a cluster. A thread that already holds the lock shares its
/// guard, because it would otherwise deadlock.
fn acquire_cluster_lock() -> Rc<ClusterLockGuard> {
    static ONE_TEST_AT_A_TIME: Mutex<()> = Mutex::new(());
    thread_local!(static HELD_LOCK: RefCell<Weak<ClusterLockGuard>> = const { RefCell::new(Weak::new()) });

    HELD_LOCK.with_borrow(Weak::upgrade).unwrap_or_else(|| {
        let cluster_lock =
            Rc::new(ONE_TEST_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner));
        HELD_LOCK.set(Rc::downgrade(&cluster_lock));
        cluster_lock
    })
}

/// A member: its addresses and files, and its process while it runs.
#[derive(Debug)]
pub struct Node {
    pub name: String,
    /// `host:port` for clients.
    pub rpc_addr: String,
    /// `host:port` for gossip and peers.
    pub gossip_addr: String,
    pub metrics_addr: String,
    pub data_dir: PathBuf,
    pub config: PathBuf,
    pub log: PathBuf,
    /// The network namespace in which the member runs, or `None` for that of the test.
    pub namespace: Option<String>,
    process: Option<Process>,
}

/// A cluster of server processes, with all their files in one temporary directory.
#[derive(Debug)]
pub struct Cluster {
    pub nodes: Vec<Node>,
    /// The size of the tmpfs that each data directory is on, or `None` without a tmpfs.
    volume_mib: Option<u64>,
    /// Extra lines for the config files of new members.
    pub settings: String,
    /// The executable of the members that start next.
    pub binary: OsString,
    /// The options of all clients.
    pub options: Options,
    // Dropped after the nodes, because the servers use the directory.
    directory: Option<TempDir>,
    _cluster_lock: Option<Rc<ClusterLockGuard>>,
}

impl Cluster {
    /// Starts `size` members and waits until all of them serve and vote.
    pub async fn start(size: usize) -> Cluster {
        Cluster::start_on(size, None).await
    }

    /// Starts `size` members like [`Cluster::start`], each with its own volume of `volume_mib`.
    pub async fn start_on(size: usize, volume_mib: Option<u64>) -> Cluster {
        let mut cluster = Cluster::empty();
        cluster.volume_mib = volume_mib;
        cluster.grow(size).await
    }

    /// Starts `size` members and waits until all of them serve and vote.
    pub async fn grow(mut self, size: usize) -> Cluster {
        for _ in 0..size {
            let node = self.add_node();
            self.start_node(node);
        }
        self.wait_until_ready().await;
        self.wait_for_voters(&(0..size).collect::<Vec<_>>()).await;
        self
    }

    /// Returns a cluster without members. Waits until no other test has one, unless
    /// `CONCURRENT_CLUSTERS` is set.
    pub fn empty() -> Cluster {
        let cluster_lock =
            std::env::var_os("CONCURRENT_CLUSTERS").is_none().then(acquire_cluster_lock);
        let directory = TempDir::with_prefix_in("cluster-", temporary_directory())
            .expect("the target directory is writable");
        Cluster {
            nodes: Vec::new(),
            volume_mib: None,
            settings: String::new(),
            binary: mokv(),
            options: Options::default(),
            directory: Some(directory),
            _cluster_lock: cluster_lock,
        }
    }

    /// Returns the directory with the files of all members.
    pub fn directory(&self) -> &Path {
        self.directory.as_ref().expect("it is taken only by drop").path()
    }

    /// Writes the config file of a new member, in the format of the earlier Go implementation, and
    /// returns the member's number. The first member bootstraps. Each later one has all earlier
    /// members as its seeds.
    pub fn add_node(&mut self) -> usize {
        let number = self.nodes.len();
        let name = format!("node-{number}");
        let [rpc, gossip, metrics] = free_ports(3)[..] else {
            unreachable!("three were asked for")
        };
        let node = Node {
            rpc_addr: format!("127.0.0.1:{rpc}"),
            gossip_addr: format!("127.0.0.1:{gossip}"),
            metrics_addr: format!("127.0.0.1:{metrics}"),
            data_dir: self.directory().join(&name),
            config: self.directory().join(format!("{name}.yaml")),
            log: self.directory().join(format!("{name}.log")),
            namespace: None,
            process: None,
            name,
        };
        let mut config = format!(
            "data-dir: {}\nnode-name: {}\nbind-addr: {}\nrpc-port: {rpc}\nmetrics-port: {metrics}\n",
            node.data_dir.display(),
            node.name,
            node.gossip_addr,
        );
        match &self.nodes[..] {
            [] => config.push_str("bootstrap: true\n"),
            seeds => {
                config.push_str("start-join-addrs:\n");
                for seed in seeds {
                    writeln!(config, "  - {}", seed.gossip_addr).expect("a string takes all");
                }
            }
        }
        config.push_str(&self.settings);
        fs::write(&node.config, config).expect("the test's directory is writable");
        self.nodes.push(node);
        number
    }

    /// Starts a member that is not running.
    pub fn start_node(&mut self, number: usize) {
        let node = &mut self.nodes[number];
        assert!(node.process.is_none(), "{} runs already", node.name);
        let mut command = match (self.volume_mib, &node.namespace) {
            (Some(volume_mib), _) => on_volume(&node.data_dir, volume_mib),
            (None, Some(namespace)) => {
                let mut command = Command::new("ip");
                command.args(["netns", "exec", namespace]).arg(mokv());
                command
            }
            (None, None) => Command::new(&self.binary),
        };
        command.arg(format!("--config-file={}", node.config.display()));
        node.process = Some(Process::spawn(&mut command, &node.log).expect("mokv can be started"));
    }

    /// Kills a member as `kill -9` does.
    pub fn kill(&mut self, number: usize) {
        self.nodes[number].process.take().expect("it runs").kill();
    }

    /// Kills all members as `kill -9` does, with as little time in between as possible.
    pub fn kill_all(&mut self) {
        for process in self.nodes.iter_mut().filter_map(|node| node.process.as_mut()) {
            process.signal(Signal::KILL);
        }
        for node in &mut self.nodes {
            node.process = None;
        }
    }

    /// Sends a signal to a member that runs.
    pub fn signal(&mut self, number: usize, signal: Signal) {
        self.nodes[number].process.as_mut().expect("it runs").signal(signal);
    }

    /// Sends a signal to a member, and waits until it has ended.
    pub async fn stop(&mut self, number: usize, signal: Signal) {
        self.signal(number, signal);
        poll::until_exit(&mut self.take_process(number), STOP_LIMIT).await;
    }

    /// Takes the process of a member out of the cluster, which then no longer manages or stops it.
    pub fn take_process(&mut self, number: usize) -> Process {
        self.nodes[number].process.take().expect("it runs")
    }

    /// Returns whether a member has a process that has not ended.
    pub fn is_running(&mut self, number: usize) -> bool {
        let process = self.nodes[number].process.as_mut();
        process.is_some_and(|process| process.exit_status().is_none())
    }

    /// Returns the exit status of a member, if it has ended.
    pub fn exit_status(&mut self, number: usize) -> Option<ExitStatus> {
        self.nodes[number].process.as_mut().and_then(Process::exit_status)
    }

    /// Returns the numbers of the members whose process was not taken or killed.
    pub fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|number| self.nodes[*number].process.is_some()).collect()
    }

    /// Raises the clients' timeouts, for calls whose duration depends on the speed of the machine.
    pub fn with_long_timeouts(mut self) -> Cluster {
        self.options.timeout = Duration::from_mins(2);
        self.options.try_timeout = self.options.timeout;
        self
    }

    /// Returns a client with the addresses of all running members.
    pub fn client(&self) -> Client {
        let endpoints =
            self.running().into_iter().map(|number| self.nodes[number].rpc_addr.clone());
        Client::new(endpoints, self.options.clone()).expect("the addresses are well formed")
    }

    /// Returns the status of a member.
    pub async fn status(&self, number: usize) -> Result<Status, mokv_client::Error> {
        self.client().status(&self.nodes[number].rpc_addr).await
    }

    /// Waits until every running member reports that it serves.
    pub async fn wait_until_ready(&mut self) {
        let client = self.client();
        for number in self.running() {
            let addr = self.nodes[number].rpc_addr.clone();
            let what = format!("node-{number} serves");
            poll::until(&what, READY_LIMIT, async || {
                assert!(self.is_running(number), "node-{number} ended");
                match client.health(&addr, "").await {
                    Ok(true) => Ok(()),
                    other => Err(other),
                }
            })
            .await;
        }
    }

    /// Waits until each of these members reports that exactly they are the voters, and that there
    /// is no learner.
    pub async fn wait_for_voters(&self, numbers: &[usize]) {
        let expected: Vec<&str> =
            numbers.iter().map(|number| self.nodes[*number].name.as_str()).collect();
        let what = format!("the members are {expected:?} and all vote");
        for number in numbers {
            let addr = &self.nodes[*number].rpc_addr;
            poll::until(&what, READY_LIMIT, async || {
                let servers = self.servers_of(addr).await?;
                let mut names: Vec<_> = servers.iter().map(|server| server.id.as_str()).collect();
                names.sort_unstable();
                let all_vote = servers.iter().all(|server| server.is_voter);
                ensure(names == expected && all_vote, format!("{servers:?}"))
            })
            .await;
        }
    }

    /// Returns the members of the cluster, as the member at `addr` reports them.
    pub async fn servers_of(&self, addr: &str) -> Result<Vec<Server>, String> {
        let client = Client::new([addr], self.options.clone()).expect("the address is well formed");
        client.servers().await.map_err(|error| error.to_string())
    }

    /// Waits until a running member is the leader, and returns its number.
    pub async fn leader(&self) -> usize {
        let client = self.client();
        poll::until("there is a leader", READY_LIMIT, async || {
            let mut seen = String::new();
            for number in self.running() {
                let status = client.status(&self.nodes[number].rpc_addr).await;
                if status.as_ref().is_ok_and(|status| status.role == "leader") {
                    return Ok(number);
                }
                write!(seen, "{number}: {status:?} ").expect("a string takes all");
            }
            Err(seen)
        })
        .await
    }
}

/// Returns a command that runs `mokv` in a mount namespace where `directory` is a small tmpfs. A
/// user namespace makes that possible without privileges.
fn on_volume(directory: &Path, volume_mib: u64) -> Command {
    fs::create_dir_all(directory).expect("the test's directory is writable");
    let script =
        format!("mount -t tmpfs -o size={volume_mib}m tmpfs \"$1\" && shift && exec \"$@\"");
    let mut command = Command::new("unshare");
    command
        .args(["--map-root-user", "--mount", "sh", "-c", &script, "sh"])
        .arg(directory)
        .arg(mokv());
    command
}

impl Node {
    /// Returns the process id of a member that runs.
    pub fn id(&self) -> u32 {
        self.process.as_ref().expect("it runs").id()
    }

    /// Returns everything that the member has printed.
    pub fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.kill_all();
        if !thread::panicking() {
            return;
        }
        for node in &self.nodes {
            let output = node.output();
            let lines: Vec<&str> = output.lines().collect();
            let tail = &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..];
            println!("==== {}\n{}", node.log.display(), tail.join("\n"));
        }
        let kept = self.directory.take().expect("it is taken only here").keep();
        println!("==== everything is kept in {}", kept.display());
    }
}

/// Returns a client that calls only this member.
pub fn client_of(cluster: &Cluster, number: usize) -> Client {
    let options = Options { discover: false, ..cluster.options.clone() };
    Client::new([&cluster.nodes[number].rpc_addr], options).expect("the address is well formed")
}
