//! Injects faults, heals them, and records whether each took effect.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mokv::prng::Prng;
use mokv_client::{Client, Options, Status};
use mokv_test_support::cluster::{Cluster, READY_LIMIT, STOP_LIMIT};
use mokv_test_support::poll;
use rustix::process::Signal;

use super::clients::{FaultEvent, RunRecorder};
use super::network::{self, LinkFaults};
use super::security::{Endpoint, administrator};

/// The time limit for all members to be serving voters again. A fault that waits longer for that is
/// skipped.
const ALL_VOTERS_LIMIT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const STATUS_TIMEOUT: Duration = Duration::from_millis(300);
const CORRUPTION_BYTES: usize = 64;
/// A page of zeros. The unused tail of a log segment consists of such pages.
const ZEROS: [u8; 4096] = [0; 4096];
/// The time limit for a member's log to run out of space after its volume is filled.
const FULL_LIMIT: Duration = Duration::from_secs(15);
/// Servers log this when they need disk space and there is none.
const FULL: &str = "disk full";
/// An upper bound on the size of one write to the log under this workload. The last write is never
/// corrupted: recovery would take that for a torn write (src/storage/wal/replay.rs), and the server
/// would lose acknowledged entries.
const LAST_WRITE_BYTES: usize = 1 << 20;

/// A kind of fault. The order of the variants matters. Those that remove a voter come first, and
/// are injected only while no other voter is missing, because no cluster survives the loss of a
/// majority. `Pause` and all later ones last until they are healed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Fault {
    /// A member restarts with an empty disk.
    LoseDisk,
    /// Random bytes overwrite a part of a member's log or snapshot. The member heals by itself.
    Corruption,
    /// A member leaves, and a new one joins in its place.
    Replace,
    /// SIGTERM and a restart, as in a rollout.
    Restart,
    /// Leadership is transferred to another member.
    Transfer,
    /// SIGSTOP of some members.
    Pause,
    /// Some members receive no packets from others.
    Partition,
    /// A member loses a share of the packets that are sent to it.
    Loss,
    /// The link of a member is slow, and its packets are delayed.
    Slow,
    /// The volume of a member is full.
    FillDisk,
    /// `kill -9` of some members, or of all.
    Kill,
}

impl Fault {
    pub(super) const ALL: [Fault; 11] = [
        Fault::LoseDisk,
        Fault::Corruption,
        Fault::Replace,
        Fault::Restart,
        Fault::Transfer,
        Fault::Pause,
        Fault::Partition,
        Fault::Loss,
        Fault::Slow,
        Fault::FillDisk,
        Fault::Kill,
    ];
}

/// Injects faults into a cluster.
pub(super) struct Nemesis {
    cluster: Cluster,
    endpoints: Vec<Endpoint>,
    recording: Arc<RunRecorder>,
    /// The state of each member's link.
    links: Vec<LinkFaults>,
}

impl Nemesis {
    pub(super) fn new(
        cluster: Cluster,
        endpoints: Vec<Endpoint>,
        recording: Arc<RunRecorder>,
    ) -> Nemesis {
        let links = vec![LinkFaults::default(); cluster.nodes.len()];
        Nemesis { cluster, endpoints, recording, links }
    }

    /// Begins a fault and records its effect.
    pub(super) async fn begin(&mut self, fault: Fault, prng: &mut Prng) {
        self.check_no_member_exited();
        let began_us = self.recording.now().0;
        let effect = match fault {
            Fault::LoseDisk | Fault::Corruption | Fault::Replace => {
                match self.wait_for_all_voters().await {
                    Ok(()) => self.remove_voter(fault, prng).await,
                    Err(missing) => Err(missing),
                }
            }
            Fault::Restart => self.restart(prng).await,
            Fault::Transfer => self.transfer(prng).await,
            Fault::Kill => self.kill(prng).await,
            Fault::Pause => self.pause(prng).await,
            Fault::Partition => self.cut(prng).await,
            Fault::Loss => self.lose_packets(prng),
            Fault::Slow => self.slow_down(prng),
            Fault::FillDisk => self.fill_disk(prng).await,
        };
        println!("{:>6.1} s {fault:?}: {effect:?}", began_us as f64 / 1e6);
        let (now_us, mut recorded) = self.recording.now();
        let ended_us = (fault <= Fault::Transfer).then_some(now_us);
        recorded.faults.push(FaultEvent { fault, began_us, ended_us, effect });
    }

    /// Heals everything and waits until every member is a voter that serves.
    pub(super) async fn heal(&mut self) {
        let packets = self.packets();
        for number in 0..self.cluster.nodes.len() {
            self.links[number] = LinkFaults::default();
            self.apply_link(number);
            // The file exists only if the disk was filled.
            let _ = fs::remove_file(self.ballast(number));
            if self.is_running(number) {
                self.cluster.signal(number, Signal::CONT);
            } else {
                drop(self.cluster.take_process(number));
                self.cluster.start_node(number);
            }
        }
        self.end_events(&packets);
        self.cluster.wait_until_ready().await;
        self.cluster.wait_for_voters(&self.all()).await;
    }

    /// Checks that no member has exited by itself.
    pub(super) fn check_no_member_exited(&mut self) {
        for number in self.all() {
            self.is_running(number);
        }
    }

    /// Returns whether a member is running. If it has exited, asserts that it was killed.
    fn is_running(&mut self, number: usize) -> bool {
        let Some(status) = self.cluster.exit_status(number) else { return true };
        let was_killed = status.signal() == Some(Signal::KILL.as_raw());
        assert!(was_killed, "{} ended: {status}; see its log", self.cluster.nodes[number].name);
        false
    }

    /// Returns how many packets each network fault has dropped or delayed.
    fn packets(&self) -> BTreeMap<Fault, u64> {
        let mut packets = BTreeMap::new();
        for node in &self.cluster.nodes {
            let [cut, lost] = network::dropped_packets(&node.name);
            *packets.entry(Fault::Partition).or_default() += cut;
            *packets.entry(Fault::Loss).or_default() += lost;
            *packets.entry(Fault::Slow).or_default() += network::delayed_packets(&node.name);
        }
        packets
    }

    /// Records that all faults have ended. A network fault that affected no packet is recorded as
    /// having no effect.
    fn end_events(&self, packets: &BTreeMap<Fault, u64>) {
        let (now_us, mut recorded) = self.recording.now();
        recorded.healed_us = Some(now_us);
        for event in recorded.faults.iter_mut().filter(|event| event.ended_us.is_none()) {
            event.ended_us = Some(now_us);
            if packets.get(&event.fault) == Some(&0) {
                event.effect = Err("it met no packet".to_owned());
            }
        }
    }

    /// Waits until all members answer, and returns their terms.
    pub(super) async fn terms(&self) -> Vec<u64> {
        poll::until("every member tells its term", READY_LIMIT, async || {
            let statuses = self.statuses().await;
            let terms = statuses.iter().map(|status| Some(status.as_ref()?.term));
            terms.collect::<Option<Vec<u64>>>().ok_or(statuses)
        })
        .await
    }

    /// Waits until every member is a voter that serves.
    async fn wait_for_all_voters(&self) -> Result<(), String> {
        let whole = async {
            while self.statuses().await.iter().any(|status| {
                !status.as_ref().is_some_and(|it| it.role == "leader" || it.role == "follower")
            }) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(ALL_VOTERS_LIMIT, whole)
            .await
            .map_err(|_| "skipped: another voter is missing".to_owned())
    }

    async fn remove_voter(&mut self, fault: Fault, prng: &mut Prng) -> Result<String, String> {
        let number = self.random_member(prng);
        let name = self.cluster.nodes[number].name.clone();
        match fault {
            Fault::LoseDisk => {
                self.cluster.kill(number);
                self.wipe(number);
                self.cluster.start_node(number);
                Ok(name)
            }
            Fault::Corruption => {
                let end = Instant::now() + ALL_VOTERS_LIMIT;
                while self.corruptible_files(number).is_empty() {
                    if Instant::now() > end {
                        return Err("its log is too short".to_owned());
                    }
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                self.cluster.kill(number);
                let file = self.corrupt_file(number, prng);
                let logged = self.cluster.nodes[number].output().len();
                self.cluster.start_node(number);
                // Wait before the next fault: a corrupt member exits if a fault leaves it no
                // majority or no disk space to heal with.
                let response = poll::until("the member serves or heals", READY_LIMIT, async || {
                    assert!(self.is_running(number), "{name} was killed");
                    let output = self.cluster.nodes[number].output().split_off(logged);
                    match output.contains("the data is damaged") {
                        true if output.contains("healed: ") => Ok("healed"),
                        false if output.contains("ready to serve") => Ok("served"),
                        _ => Err(output),
                    }
                });
                Ok(format!("{name}: {file}, {}", response.await))
            }
            _ => {
                let addr = self.cluster.nodes[number].rpc_addr.clone();
                administrator(&self.cluster)
                    .leave(&addr, true)
                    .await
                    .map_err(|error| error.to_string())?;
                let mut process = self.cluster.take_process(number);
                let status = poll::until_exit(&mut process, STOP_LIMIT).await;
                assert!(status.success(), "{name} left with {status}; see its log");
                self.cluster.start_node(number);
                Ok(name)
            }
        }
    }

    async fn restart(&mut self, prng: &mut Prng) -> Result<String, String> {
        let number = self.random_member(prng);
        if !self.is_running(number) {
            return Err("it was down".to_owned());
        }
        let mut process = self.cluster.take_process(number);
        poll::until("the server handles signals", STOP_LIMIT, async || {
            handles(process.id(), Signal::TERM).ok_or("not yet")
        })
        .await;
        process.signal(Signal::TERM);
        let status = poll::until_exit(&mut process, STOP_LIMIT).await;
        self.cluster.start_node(number);
        assert!(status.success(), "{} stopped with {status}", self.cluster.nodes[number].name);
        Ok(self.cluster.nodes[number].name.clone())
    }

    async fn transfer(&mut self, prng: &mut Prng) -> Result<String, String> {
        let from = self.leader().await;
        let others: Vec<_> = self.all().into_iter().filter(|it| Some(*it) != from).collect();
        let to = &self.cluster.nodes[others[prng.below(others.len() as u64) as usize]].name;
        let end = Instant::now() + ALL_VOTERS_LIMIT;
        loop {
            match administrator(&self.cluster).transfer_leadership(to).await {
                Ok(()) => return Ok(format!("to {to}")),
                Err(error) if Instant::now() > end => return Err(error.to_string()),
                // There may currently be no leader, so retry.
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn kill(&mut self, prng: &mut Prng) -> Result<String, String> {
        let victims = if prng.below(4) == 0 { self.all() } else { self.random_victims(prng).await };
        self.stop_some(&victims, Signal::KILL)
    }

    async fn pause(&mut self, prng: &mut Prng) -> Result<String, String> {
        let victims = self.random_victims(prng).await;
        self.stop_some(&victims, Signal::STOP)
    }

    fn stop_some(&mut self, victims: &[usize], signal: Signal) -> Result<String, String> {
        let mut names = Vec::new();
        for number in victims {
            if self.is_running(*number) {
                self.cluster.signal(*number, signal);
                names.push(self.cluster.nodes[*number].name.clone());
            }
        }
        if names.is_empty() { Err("they were down".to_owned()) } else { Ok(names.join(", ")) }
    }

    /// Cuts the link between some members and the others, in one direction or in both.
    async fn cut(&mut self, prng: &mut Prng) -> Result<String, String> {
        let side = self.random_victims(prng).await;
        let others: Vec<_> = self.all().into_iter().filter(|it| !side.contains(it)).collect();
        let direction = prng.below(4);
        if direction != 0 {
            side.iter().for_each(|it| self.links[*it].cut.extend(&others));
        }
        if direction != 1 {
            others.iter().for_each(|it| self.links[*it].cut.extend(&side));
        }
        self.all().into_iter().for_each(|number| self.apply_link(number));
        let what = match direction {
            0 => "is not heard",
            1 => "does not hear",
            _ => "is cut off",
        };
        Ok(format!("{side:?} {what}"))
    }

    fn lose_packets(&mut self, prng: &mut Prng) -> Result<String, String> {
        let number = self.random_member(prng);
        self.links[number].loss_percent = 5 + prng.below(25);
        self.apply_link(number);
        Ok(format!(
            "{} loses {} %",
            self.cluster.nodes[number].name, self.links[number].loss_percent
        ))
    }

    fn slow_down(&mut self, prng: &mut Prng) -> Result<String, String> {
        let number = self.random_member(prng);
        let mbits = 5 + prng.below(45);
        self.links[number].mbits = Some(mbits);
        self.apply_link(number);
        Ok(format!("{} sends at most {mbits} Mbit/s", self.cluster.nodes[number].name))
    }

    fn apply_link(&self, number: usize) {
        network::set_link(&self.cluster.nodes[number].name, &self.links[number]);
    }

    /// Restarts a member on a full volume, and waits until its log runs out of space. Removes the
    /// preallocated spare segments first, because the log could use them for minutes.
    async fn fill_disk(&mut self, prng: &mut Prng) -> Result<String, String> {
        let number = self.random_member(prng);
        if !self.is_running(number) {
            return Err("it was down".to_owned());
        }
        self.cluster.kill(number);
        for name in self.files(number).iter().filter(|name| name.starts_with("spare-")) {
            fs::remove_file(self.cluster.nodes[number].data_dir.join(name)).expect("it was listed");
        }
        let mut ballast = File::create(self.ballast(number)).expect("the volume is mounted");
        // Write until the volume is full. The clients keep running meanwhile.
        let fill = move || while ballast.write_all(&[1; 1 << 12]).is_ok() {};
        tokio::task::spawn_blocking(fill).await.expect("it does not panic");
        let logged = self.cluster.nodes[number].output().len();
        self.cluster.start_node(number);
        let node = &self.cluster.nodes[number];
        let full = async {
            while !node.output()[logged..].contains(FULL) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let full = tokio::time::timeout(FULL_LIMIT, full).await;
        full.map(|()| node.name.clone()).map_err(|_| "its log needed no room".to_owned())
    }

    fn ballast(&self, number: usize) -> PathBuf {
        self.cluster.nodes[number].data_dir.join("ballast")
    }

    /// Returns the names of the files of a member, sorted.
    fn files(&self, number: usize) -> Vec<String> {
        let entries = fs::read_dir(&self.cluster.nodes[number].data_dir).expect("it is mounted");
        let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        let mut names: Vec<_> = names.collect();
        names.sort_unstable();
        names
    }

    fn wipe(&self, number: usize) {
        for entry in fs::read_dir(&self.cluster.nodes[number].data_dir).expect("it is mounted") {
            let path = entry.expect("it can be listed").path();
            if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
                .expect("the server does not run");
        }
    }

    /// Returns a member's log segments and snapshots, each with the number of offsets at which it
    /// may be corrupted.
    fn corruptible_files(&self, number: usize) -> Vec<(String, usize)> {
        let mut files = Vec::new();
        for name in self.files(number) {
            let end = match name.split_once('-') {
                Some(("wal", _)) => LAST_WRITE_BYTES,
                Some(("snapshot", _)) => 0,
                _ => continue,
            };
            // A running member may have renamed the file since it was listed.
            let bytes =
                fs::read(self.cluster.nodes[number].data_dir.join(&name)).unwrap_or_default();
            let unused = bytes.rchunks(ZEROS.len()).take_while(|bytes| ZEROS.starts_with(bytes));
            let written = bytes.len().saturating_sub(unused.count() * ZEROS.len());
            files.push((name, written.saturating_sub(end + CORRUPTION_BYTES)));
        }
        files.retain(|(_, places)| *places > 0);
        files
    }

    /// Overwrites a part of a log segment or a snapshot with random bytes, and returns the file's
    /// name.
    fn corrupt_file(&self, number: usize, prng: &mut Prng) -> String {
        let mut files = self.corruptible_files(number);
        assert!(!files.is_empty(), "it had such files before it was killed");
        let (name, places) = files.swap_remove(prng.below(files.len() as u64) as usize);
        let garbage = [(); CORRUPTION_BYTES].map(|()| prng.next_u64() as u8);
        let path = self.cluster.nodes[number].data_dir.join(&name);
        let file = File::options().write(true).open(path).expect("it was listed");
        file.write_all_at(&garbage, prng.below(places as u64)).expect("the bytes exist");
        name
    }

    /// Returns the number of a random member.
    fn random_member(&self, prng: &mut Prng) -> usize {
        prng.below(self.cluster.nodes.len() as u64) as usize
    }

    /// Returns a random member, the leader, or a random minority.
    async fn random_victims(&self, prng: &mut Prng) -> Vec<usize> {
        let mut all = self.all();
        prng.shuffle(&mut all);
        match prng.below(3) {
            0 => all.truncate(1),
            1 => all = self.leader().await.map_or(vec![all[0]], |leader| vec![leader]),
            _ => all.truncate((all.len() - 1) / 2),
        }
        all
    }

    fn all(&self) -> Vec<usize> {
        (0..self.cluster.nodes.len()).collect()
    }

    async fn leader(&self) -> Option<usize> {
        latest_leader(&self.statuses().await)
    }

    /// Returns the status of each member, or `None` for one that does not answer.
    async fn statuses(&self) -> Vec<Option<Status>> {
        statuses(&self.endpoints).await
    }
}

/// Returns the status of the member at each endpoint, or `None` for one that does not answer.
pub(super) async fn statuses(endpoints: &[Endpoint]) -> Vec<Option<Status>> {
    let asked = endpoints.iter().cloned().map(|endpoint| {
        tokio::spawn(async move {
            let options = Options { timeout: STATUS_TIMEOUT, ..endpoint.options() };
            let client =
                Client::new([&endpoint.addr], options).expect("the address is well formed");
            client.status(&endpoint.addr).await.ok()
        })
    });
    let asked: Vec<_> = asked.collect();
    let mut statuses = Vec::new();
    for status in asked {
        statuses.push(status.await.expect("no call panics"));
    }
    statuses
}

/// Returns the leader of the latest term.
pub(super) fn latest_leader(statuses: &[Option<Status>]) -> Option<usize> {
    let leaders = statuses.iter().enumerate().filter_map(|(number, status)| {
        let status = status.as_ref().filter(|status| status.role == "leader")?;
        Some((status.term, number))
    });
    leaders.max().map(|(_, number)| number)
}

/// Returns whether a process has installed a handler for `signal`, or has exited. A SIGTERM that
/// arrives before the handler would kill the process.
fn handles(process: u32, signal: Signal) -> bool {
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:\t"));
    let mask = caught.and_then(|mask| u64::from_str_radix(mask, 16).ok());
    mask.is_none_or(|mask| mask & (1 << (signal.as_raw() - 1)) != 0)
}
