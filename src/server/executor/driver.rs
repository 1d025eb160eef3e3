//! Runs the service and its replica: passes inputs to them and executes their actions.

use std::cell::{Cell, OnceCell, Ref, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::io::{self, ErrorKind};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures_lite::future::{or, yield_now};

use super::common::Common;
use super::contact::Contact;
use super::garbage::free;
use super::mesh::Mesh;
use crate::raft;
use crate::replica::startup::{self, AfterRemoval, Ending, Home};
use crate::replica::{Action, DiskQueue, FileRead, Input, PeerMessage, Replica, Seeds};
use crate::rpc::client::Router;
use crate::rpc::lookup;
use crate::rpc::peer::{PeerConfig, PeerEvents, PeerTransport};
use crate::runtime::wait::Signal;
use crate::runtime::{self, Task, Timer};
use crate::server::data_dir::quota::QuotaRecord;
use crate::server::data_dir::{Announcer, Damage, StdFiles, describe_quarantine, restart};
use crate::server::disk::{DataDir, may_retry};
use crate::server::error::{ServeError, cannot_open};
use crate::server::host::memory::Resident;
use crate::server::metrics::{PeerTally, Refusals};
use crate::server::plan::Plan;
use crate::server::shared::Phase;
use crate::server::{event_log, fail_stop, logging, names, progress};
use crate::service::{self, CallId, Job, Service};
use crate::storage::{DiskOp, SEGMENT_BYTES};
use crate::types::{ClusterId, Entry, ForeignDial, Format, NodeId, Predecessor, Successor};

/// The pause before a write at startup is retried after the disk was full.
const FULL_PAUSE: Duration = Duration::from_millis(500);
/// The shortest time between two warnings about a full disk.
const FULL_LOG_INTERVAL: Duration = Duration::from_mins(1);
/// The pause between two checks whether the replica is drained.
const DRAIN_INTERVAL: Duration = Duration::from_millis(5);

/// The pause between two checks whether the files of this server still exist.
const VERIFY_INTERVAL: Duration = Duration::from_millis(500);

/// The reads of a snapshot that are in flight while it is loaded.
const READS_AHEAD: usize = 3;

/// The replica, and everything that executes its actions.
pub(super) struct Driver {
    pub(super) service: RefCell<Service>,
    /// The zero of the replica's clock.
    started: Instant,
    /// Raised when the replica has new inputs.
    pub(super) has_input: Signal,
    /// Raised when a call is ready for its turn.
    pub(super) has_work: Signal,
    pub(super) router: Router,
    /// The jobs of calls that have not started.
    pub(super) jobs: RefCell<Vec<(CallId, Job)>>,
    disk: DataDir,
    files: StdFiles,
    home: Home,
    /// The next pieces of the file that the replica reads sequentially.
    read_ahead: Cell<VecDeque<Task<io::Result<Bytes>>>>,
    resident: Resident,
    quota: QuotaRecord,
    warned_full_at: Cell<Option<Instant>>,
    /// Set once, before the replica sends a message.
    transport: OnceCell<PeerTransport>,
    pub(super) peer_tally: PeerTally,
    pub(super) refusals: Refusals,
    pub(super) contact: RefCell<Contact>,
    pub(super) common: Common,
    pub(super) mesh: Rc<Mesh>,
    /// `host:port` of the configured seeds.
    seeds: Vec<String>,
    /// The names that the last lookup could not resolve.
    unresolved: RefCell<BTreeSet<String>>,
    /// A lookup of the seeds is under way.
    is_resolving: Cell<bool>,
    /// The address that this server advertises. It is never looked up.
    addr: String,
}

impl Driver {
    /// Opens the disk and executes the first ops. The replica has not loaded its store yet.
    pub(super) async fn open(
        plan: Plan,
        common: &Common,
        mesh: &Rc<Mesh>,
    ) -> Result<Rc<Driver>, ServeError> {
        let disk = DataDir::open(&plan.files.path(plan.home.dir())).map_err(cannot_open)?;
        let addr = plan.config.gossip.identity.peer_addr.clone();
        let is_healing = plan.config.start.is_healing;
        let replica = Replica::new(plan.config, plan.storage, plan.recovered, 0);
        let limits = common.limits;
        let jwt = common.port.jwt.clone();
        let config = service::Config { limits, layout: mesh.layout(), jwt };
        let mut driver = Driver {
            quota: QuotaRecord::new(replica.quota_state()),
            service: RefCell::new(Service::new(replica, config)),
            has_work: Signal::default(),
            router: Router::new(mesh.local),
            jobs: RefCell::default(),
            started: Instant::now(),
            has_input: Signal::default(),
            disk,
            files: plan.files,
            home: plan.home,
            read_ahead: Cell::default(),
            resident: Resident::open(),
            warned_full_at: Cell::new(None),
            transport: OnceCell::new(),
            peer_tally: PeerTally::default(),
            refusals: Refusals::new(&common.metrics),
            contact: RefCell::default(),
            common: common.clone(),
            mesh: Rc::clone(mesh),
            seeds: plan.seeds,
            unresolved: RefCell::default(),
            is_resolving: Cell::new(false),
            addr,
        };
        for op in &plan.first_ops {
            while let Err(error) = driver.disk.execute(op).await {
                if !may_retry(op, &error) {
                    fail_stop::disk_failed(&error);
                } else if is_healing {
                    fail_stop::no_room_to_heal();
                }
                driver.warn_full(&error);
                Timer::new(FULL_PAUSE).await;
            }
        }
        // The replica measures how long it has looked for a cluster, and could not look until now.
        driver.started = Instant::now();
        Ok(Rc::new(driver))
    }

    /// Loads the store from the disk, then opens the peer links.
    pub(super) async fn recover(
        self: &Rc<Self>,
        config: PeerConfig,
        announcer: Option<Announcer>,
    ) -> Result<(), ServeError> {
        while self.replica().is_loading() {
            self.resident.report(&mut self.service.borrow_mut(), self.now_ms());
            self.execute_actions();
            self.execute_service_actions();
            progress::record(self.replica().catch_up());
            self.mesh.has_room().await;
            self.has_input.wait().await;
        }
        let cluster = self.replica().status().cluster;
        drop(announcer);
        let transport = PeerTransport::start(config, Rc::clone(self) as _)?;
        transport.set_timing(self.replica().timing());
        if let Some(cluster) = cluster {
            transport.set_cluster(cluster);
        }
        assert!(self.transport.set(transport).is_ok(), "a driver recovers once");
        Ok(())
    }

    /// Runs the replica until the process ends.
    pub(super) async fn run(self: Rc<Self>) {
        let mut alarm = None;
        loop {
            self.mesh.has_room().await;
            if self.advance() {
                // Other tasks run during a long replay, too.
                yield_now().await;
            } else {
                self.wait(&mut alarm).await;
            }
            self.yield_to_workers().await;
            self.service.borrow_mut().tick(self.now_ms());
        }
    }

    /// Answers the workers between two steps of a large command. Their calls pass three tasks here, each of
    /// which would otherwise wait for a step of its own.
    async fn yield_to_workers(&self) {
        if self.replica().store().is_paused() && !self.mesh.layout().workers().is_empty() {
            // The first pause notices their messages. The second lasts until the tasks have run, or for a time slice.
            runtime::yield_to_io().await;
            runtime::yield_to_io().await;
        }
    }

    /// Ends the process once one of its files is gone. Writes to a deleted file succeed, so the
    /// server would acknowledge data that no restart finds. Also reports the use of the disk, and a recovery.
    pub(super) async fn guard_files(self: Rc<Self>) {
        loop {
            Timer::lazy(VERIFY_INTERVAL).await;
            let used = self.disk.inspect().await.unwrap_or_else(|it| fail_stop::disk_failed(&it));
            self.service.borrow_mut().tell(Input::DiskUse(used), self.now_ms());
            progress::record(self.replica().catch_up());
        }
    }

    /// Waits for an input or the replica's next deadline. `alarm` keeps the timer of that deadline,
    /// which outlasts many inputs.
    async fn wait(&self, alarm: &mut Option<(u64, Timer)>) {
        let deadline_ms = self.service.borrow().next_deadline_ms();
        let wait_ms = deadline_ms.saturating_sub(self.now_ms());
        if wait_ms == 0 {
            // A timer that is due would let no other task run.
            return yield_now().await;
        }
        alarm.take_if(|(at_ms, _)| *at_ms != deadline_ms);
        let (_, timer) =
            alarm.get_or_insert_with(|| (deadline_ms, Timer::new(Duration::from_millis(wait_ms))));
        or(self.has_input.wait(), timer).await;
    }

    /// Stops the replica, and waits until it has no requests and does not lead.
    pub(super) async fn stop(&self) {
        while self.service.borrow().is_withdrawing(self.now_ms()) {
            Timer::new(DRAIN_INTERVAL).await;
        }
        self.tell(Input::Stop);
        while !self.replica().is_drained() {
            Timer::new(DRAIN_INTERVAL).await;
        }
    }

    /// Passes an input to the replica, which processes it before this turn of the executor ends.
    pub(super) fn tell(&self, input: Input) {
        self.service.borrow_mut().tell(input, self.now_ms());
        self.has_input.raise();
    }

    pub(super) fn replica(&self) -> Ref<'_, Replica<CallId>> {
        Ref::map(self.service.borrow(), Service::replica)
    }

    pub(super) fn now_ms(&self) -> u64 {
        let elapsed_ms = self.started.elapsed().as_millis();
        u64::try_from(elapsed_ms).expect("a process runs for less than 2^64 ms")
    }

    /// Advances the replica and executes its actions. Returns whether it has more to do.
    fn advance(self: &Rc<Self>) -> bool {
        self.resident.report(&mut self.service.borrow_mut(), self.now_ms());
        let count = |answer: &_, _: &_| self.common.metrics.count_answer(answer);
        let has_more = self.service.borrow_mut().advance(self.now_ms(), count);
        self.execute_actions();
        self.execute_service_actions();
        self.start_jobs();
        let service = self.service.borrow();
        self.common.shared.serving.store(service.is_ready(), Ordering::Relaxed);
        self.common.shared.corrupt.store(service.replica().is_corrupt(), Ordering::Relaxed);
        if self.common.port.lobby.is_holding() && service.replica().has_arrived() {
            self.common.port.lobby.release();
        }
        self.quota.update(service.replica(), &self.files, self.home);
        has_more
    }

    fn execute_actions(self: &Rc<Self>) {
        loop {
            let action = self.service.borrow_mut().poll_replica();
            let Some(action) = action else { return };
            self.common.metrics.count(&action);
            self.execute(action);
        }
    }

    fn execute(self: &Rc<Self>, action: Action) {
        match action {
            Action::Send { to, message } => self.send_to(to, &message),
            Action::Write { queue, op } => self.write(queue, op),
            Action::Read(read) => self.read(read),
            Action::Free(garbage) => free(*garbage),
            Action::SendPacket { to, bytes } => self.transport().send_packet(to, bytes),
            Action::PushPull { to, bytes } => self.transport().push_pull(to, bytes),
            Action::SetPeer { id, addr } => self.transport().set_peer(id, addr),
            Action::RemovePeer { id } => self.transport().remove_peer(id),
            Action::ResolveSeeds { members } => self.resolve_seeds(members),
            Action::LookUp(addrs) => runtime::spawn(Rc::clone(self).look_up(addrs)).detach(),
            Action::EnterCluster { cluster } => {
                tracing::info!(%cluster, "entered a cluster");
                self.transport().set_cluster(cluster);
            }
            Action::End(ending) => self.end(ending),
            Action::Duplicate { at } => fail_stop::duplicate(&at),
            Action::Fail(error) if error.is_damage() => self.heal(&Damage::of_file(&error)),
            Action::Fail(error) => fail_stop::disk_failed(&error),
            Action::Differs(index) => {
                let finding = format!("the store differs from a majority's at entry {index}");
                self.heal(&Damage::new(false, finding))
            }
            Action::LostEntries { commit, last } => {
                let finding = format!("the log ends at entry {last}, but it had entry {commit}");
                self.heal(&Damage::new(true, finding))
            }
            Action::Guard => startup::guard(&mut self.files.clone(), self.home)
                .unwrap_or_else(|error| fail_stop::disk_failed(&error)),
            Action::Healed => self.delete_damaged_files(),
            Action::Rejoined(quarantines) => self.delete_outdated_files(quarantines),
            Action::UnknownFormat(format) => fail_stop::unknown_format(format),
            Action::NoRoomToHeal => fail_stop::no_room_to_heal(),
            Action::Event(event) => event_log::record(&event, &self.common.flag_names),
            Action::Trace(_) => unreachable!("only the simulator has steps traced"),
        }
    }

    /// Sends a message, unless the link is down or full. Raft sends it again.
    fn send_to(&self, to: NodeId, message: &PeerMessage) {
        let write = |out: &mut BytesMut| {
            let start = out.len();
            let entries = message.encode_head(out);
            let len_bytes = out.len() - start + entries.iter().map(Entry::len_bytes).sum::<usize>();
            self.peer_tally.count(to, |counts| counts.sent_bytes += len_bytes as u64);
            entries
        };
        let is_queued = match message.is_urgent() {
            true => self.transport().send_urgent(to, write),
            false => self.transport().send(to, write),
        };
        if !is_queued {
            self.peer_tally.count(to, |counts| counts.failures += 1);
        }

        if let PeerMessage::Raft(raft::Message::Heartbeat { term, .. }) = message
            && self.common.metrics.has_etcd_series()
        {
            let interval_ms = self.replica().timing().heartbeat_ms();
            self.peer_tally.count(to, |counts| counts.heartbeat(*term, interval_ms, self.now_ms()));
        }
    }

    /// Stops at once. Starts again to heal, unless that is turned off or the server is stopping.
    fn heal(&self, damage: &Damage) -> ! {
        let is_stopping = self.common.shared.has_reached(Phase::Draining);
        if self.common.may_heal && !is_stopping {
            tracing::error!(error = damage.text, "the data is damaged; restarting to heal");
            restart(Some(damage));
        }
        damage.stop()
    }

    /// Drains a removed server. Any other ends at once, and starts again unless it is superseded.
    fn end(&self, ending: Ending) {
        let shared = &self.common.shared;
        if let Ending::Removed(after) = &ending {
            if !matches!(after, AfterRemoval::Rejoin(_)) {
                // Start scripts wait for these words of etcd.
                let error = "the member has been permanently removed from the cluster";
                tracing::warn!(error, "this server was removed from its cluster");
            }
            shared.ending.get_or_init(|| ending);
            return shared.enter(Phase::Draining);
        }
        let node = self.replica().storage().identity().node;
        let recorded =
            startup::end(&mut self.files.clone(), self.home, node, &ending, SEGMENT_BYTES);
        match (&ending, recorded) {
            (Ending::Superseded(text), _) => fail_stop::superseded(text),
            (_, Err(error)) => fail_stop::disk_failed(&error),
            _ if shared.has_reached(Phase::Draining) => logging::exit(0),
            _ => {
                tracing::info!("this server's cluster has changed; restarting");
                restart(None);
                logging::exit(1)
            }
        }
    }

    fn delete_damaged_files(self: &Rc<Self>) {
        let driver = Rc::clone(self);
        let identity = self.replica().storage().identity();
        runtime::spawn(async move {
            let files = driver.files.clone();
            let home = driver.home;
            let quarantines = runtime::unblock(move || {
                let names = startup::awaited_quarantines(&files, home, Some(identity));
                names.map(|names| names.iter().map(|name| files.path(name)).collect())
            });
            let quarantines = quarantines.await;
            match async { driver.disk.remove_dirs(quarantines?).await }.await {
                Ok(()) => tracing::info!("healed: caught up, and deleted the damaged files"),
                Err(error) => tracing::warn!(%error, "healed, but cannot delete the damaged files"),
            }
        })
        .detach();
    }

    fn delete_outdated_files(self: &Rc<Self>, quarantines: Vec<String>) {
        let driver = Rc::clone(self);
        runtime::spawn(async move {
            for quarantine in quarantines {
                match driver.disk.remove_dirs(vec![driver.files.path(&quarantine)]).await {
                    Ok(()) => {
                        tracing::info!(archive = quarantine, "rejoined: caught up, and deleted the old files")
                    }
                    Err(error) => {
                        tracing::warn!(archive = quarantine, %error, "rejoined, but cannot delete the old files")
                    }
                }
            }
        })
        .detach();
    }

    fn write(self: &Rc<Self>, queue: DiskQueue, op: DiskOp) {
        let driver = Rc::clone(self);
        runtime::spawn(async move {
            let started = Instant::now();
            match driver.disk.execute(&op).await {
                Ok(()) => {
                    driver.common.metrics.count_write(&op, started.elapsed());
                    driver.tell(Input::DiskDone(queue));
                }
                Err(error) if may_retry(&op, &error) => {
                    if matches!(op, DiskOp::Create { .. }) {
                        driver.warn_full(&error);
                    }
                    driver.tell(Input::DiskFull(queue, op));
                }
                Err(error) => fail_stop::disk_failed(&error),
            }
        })
        .detach();
    }

    /// Logs that the disk is full, at most once per [`FULL_LOG_INTERVAL`]: retries are frequent.
    fn warn_full(&self, error: &io::Error) {
        let is_known = |at: Instant| at.elapsed() < FULL_LOG_INTERVAL;
        if !self.warned_full_at.get().is_some_and(is_known) {
            self.warned_full_at.set(Some(Instant::now()));

            let files = self.files.clone();
            let home = self.home;
            let error = error.to_string();
            runtime::spawn(async move {
                let copies = runtime::unblock(move || describe_quarantine(&files, home)).await;
                tracing::warn!(%error, copies, "waiting for disk space; free some, or enlarge the volume");
            })
            .detach();
        }
    }

    fn read(self: &Rc<Self>, read: FileRead) {
        let driver = Rc::clone(self);
        runtime::spawn(async move {
            let result = match read.is_sequential() {
                true => driver.read_in_sequence(&read).await,
                false if read.log_reader() == Some(driver.replica().storage().identity().node) => {
                    driver.disk.load(read.file, read.offset, read.max_bytes).await
                }
                false if read.may_change() => {
                    driver.disk.read_once(read.file, read.offset, read.max_bytes).await
                }
                false => driver.disk.read_at(read.file, read.offset, read.max_bytes).await,
            };
            // A snapshot may be removed while a follower reads it.
            if let Err(error) = &result
                && error.kind() != ErrorKind::NotFound
            {
                tracing::warn!(%error, "cannot read a file");
            }
            driver.tell(Input::FileRead(Box::new(read), result));
        })
        .detach();
    }

    /// Returns a piece of a file, and reads the next ones while the replica works on this one.
    async fn read_in_sequence(self: &Rc<Self>, read: &FileRead) -> io::Result<Bytes> {
        let FileRead { file, offset, max_bytes, .. } = *read;
        let mut pieces = self.read_ahead.take();
        pieces.extend((pieces.len()..READS_AHEAD).map(|number| {
            let driver = Rc::clone(self);
            let offset = offset + (number * max_bytes) as u64;
            runtime::spawn(async move { driver.disk.read_once(file, offset, max_bytes).await })
        }));
        yield_now().await;
        let piece = pieces.pop_front().expect("a read has begun").await?;
        if piece.len() == max_bytes {
            self.read_ahead.set(pieces);
        }
        Ok(piece)
    }

    /// Resolves the seeds on a separate thread, because a lookup may block for seconds. Does
    /// nothing during another lookup: the replica asks again.
    fn resolve_seeds(self: &Rc<Self>, members: Vec<String>) {
        if self.is_resolving.replace(true) {
            return;
        }
        let driver = Rc::clone(self);
        let mut seeds = self.seeds.clone();
        seeds.extend(members);
        seeds.retain(|name| *name != self.addr);
        let reported = self.unresolved.take();
        runtime::spawn(async move {
            // Without a thread, all seeds count as unresolved. Otherwise there would seem to be
            // none.
            let none = (Seeds { unresolved: seeds.clone(), ..Seeds::default() }, BTreeSet::new());
            let resolved =
                lookup::on_a_thread(move || names::resolve_seeds(&seeds, &reported)).await;
            let (seeds, unresolved) = resolved.unwrap_or(none);
            driver.unresolved.replace(unresolved);
            driver.is_resolving.set(false);
            driver.tell(Input::Seeds(seeds));
        })
        .detach();
    }

    /// Resolves addresses for the replica. Without a thread it gets none, and asks again.
    async fn look_up(self: Rc<Self>, addrs: Vec<String>) {
        let found = lookup::on_a_thread(move || names::look_up(addrs)).await;
        self.tell(Input::Addresses(found.unwrap_or_default()));
    }

    pub(super) fn transport(&self) -> &PeerTransport {
        self.transport.get().expect("nothing is sent before the links are open")
    }
}

impl PeerEvents for Driver {
    fn message(&self, from: NodeId, body: Bytes) {
        self.peer_tally.count(from, |counts| counts.received_bytes += body.len() as u64);
        self.tell(Input::Message(from, body));
    }

    fn receiving(&self, from: NodeId, since: Duration) {
        self.tell(Input::Receiving(from, since.as_millis() as u64));
    }

    fn dial_refused(&self, peer: NodeId) {
        self.tell(Input::DialRefused(peer));
    }

    fn dial_failed(&self, peer: NodeId) {
        self.tell(Input::DialFailed(peer));
    }

    fn superseded(&self, peer: NodeId, successor: Successor) {
        self.tell(Input::Superseded(peer, successor));
    }

    fn foreign_dial(&self, dial: ForeignDial) -> Option<Predecessor> {
        let predecessor = self.replica().predecessor_for(&dial);
        self.tell(Input::ForeignDial(dial));
        predecessor
    }

    fn link_up(&self, peer: NodeId) {
        self.contact.borrow_mut().linked(peer, self.now_ms());
        self.tell(Input::LinkUp(peer));
    }

    fn link_down(&self, peer: NodeId) {
        self.tell(Input::LinkDown(peer));
    }

    fn peer_linked(&self, peer: NodeId, latest: Format) {
        self.contact.borrow_mut().linked(peer, self.now_ms());
        self.tell(Input::PeerLinked(peer, latest));
    }

    fn named_by(&self, cluster: ClusterId) {
        self.tell(Input::NamedBy(cluster));
    }

    fn packet(&self, from: &str, bytes: &[u8]) {
        self.common.metrics.mokv_gossip_packets_received_total.inc();
        self.tell(Input::Packet(from.to_owned(), Bytes::copy_from_slice(bytes)));
    }

    fn push_pull_request(&self, from: &str, body: Bytes) -> Option<Bytes> {
        self.has_input.raise();
        self.service.borrow_mut().push_pull(from.to_owned(), &body, self.now_ms())
    }

    fn push_pull_reply(&self, to: &str, result: Result<Bytes, String>) {
        self.tell(Input::PushPullReply(to.to_owned(), result.ok()));
    }
}
