//! Connects the service and its replica to real I/O: passes inputs to them, and executes their
//! actions on the disk and the peer links.
//!
//! The *replica* is the state machine of Raft, gossip and the store. The *service* owns it, and
//! handles client calls. Both run on the first *executor*, a single-threaded event loop. Any other
//! executors are *workers*, which serve client connections, and the *mesh* carries the messages
//! between executors.
//!
//! To *heal*, a server restarts, moves its corrupt files to a *quarantine* directory, and copies
//! the data from its peers. A server is *fenced*, and must not run, once a forced recovery has
//! replaced its cluster.

use std::cell::{Cell, OnceCell, Ref, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::io::{self, ErrorKind};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures_lite::future::{or, yield_now};

use super::context::ExecutorContext;
use super::first_contact::FirstContact;
use super::garbage::free_garbage;
use super::mesh::ExecutorMesh;
use crate::raft;
use crate::replica::lifecycle::startup::{self, AfterRemoval, MemberDir, ShutdownReason};
use crate::replica::{
    DiskQueue, FileRead, PeerMessage, Replica, ReplicaAction, ReplicaInput, ResolvedSeeds,
};
use crate::rpc::client_port::OutputRouter;
use crate::rpc::lookup;
use crate::rpc::peer::{PeerConfig, PeerTransport};
use crate::runtime::wait::WakeSignal;
use crate::runtime::{self, AsyncTimer, TaskHandle};
use crate::server::data_dir::quota::QuotaStateTracker;
use crate::server::data_dir::{
    DetectedCorruption, RecoveryAnnouncer, StdFiles, describe_quarantine, restart,
};
use crate::server::disk::{AsyncDisk, may_retry};
use crate::server::error::{ServeError, cannot_open};
use crate::server::host::memory::ResidentMemoryMonitor;
use crate::server::metrics::{CapacityRejections, PeerTrafficCounters};
use crate::server::plan::ServerPlan;
use crate::server::shared::ServerPhase;
use crate::server::{event_log, fail_stop, logging, names, progress};
use crate::service::{self, AuthJob, CallId, ClientService};
use crate::storage::{DiskOp, SEGMENT_BYTES};
use crate::types::{Entry, NodeId};

/// The pause before a write at startup is retried after the disk was full.
const DISK_FULL_RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The shortest time between two warnings about a full disk.
const DISK_FULL_LOG_INTERVAL: Duration = Duration::from_mins(1);
/// The pause between two checks whether the replica is drained.
const DRAIN_INTERVAL: Duration = Duration::from_millis(5);

/// The pause between two checks whether the files of this server still exist.
const FILE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The number of reads that are kept in flight while a snapshot is loaded.
const READS_AHEAD: usize = 3;

/// Owns the service with its replica, and the I/O resources that execute their actions.
pub(super) struct ReplicaDriver {
    pub(super) service: RefCell<ClientService>,
    /// The instant from which the replica's clock (`now_ms`) counts.
    started: Instant,
    /// Raised when the replica has new inputs.
    pub(super) has_input: WakeSignal,
    /// Raised when the service has a runnable call.
    pub(super) has_work: WakeSignal,
    /// Delivers the output of each call to its client connection on this executor.
    pub(super) router: OutputRouter,
    /// The password jobs that are not yet submitted to the bcrypt threads.
    pub(super) jobs: RefCell<Vec<(CallId, AuthJob)>>,
    /// Executes the replica's reads and writes of the log and the snapshots, asynchronously.
    disk: AsyncDisk,
    /// Blocking access to the same data directory, for rare work such as writing marker files.
    files: StdFiles,
    member_dir: MemberDir,
    /// The reads in flight for the next chunks of the file that the replica reads sequentially.
    read_ahead: Cell<VecDeque<TaskHandle<io::Result<Bytes>>>>,
    memory_monitor: ResidentMemoryMonitor,
    quota: QuotaStateTracker,
    /// The time of the last warning about a full disk, to limit the rate of these warnings.
    warned_full_at: Cell<Option<Instant>>,
    /// The peer links. They are opened once, after the store is loaded and before the replica sends
    /// any message.
    transport: OnceCell<PeerTransport>,
    pub(super) peer_counters: PeerTrafficCounters,
    pub(super) rejections: CapacityRejections,
    pub(super) contact: RefCell<FirstContact>,
    pub(super) context: ExecutorContext,
    pub(super) mesh: Rc<ExecutorMesh>,
    /// `host:port` of the configured seeds.
    seeds: Vec<String>,
    /// The seed host names that the last DNS lookup could not resolve. They are kept so that a name
    /// is not logged again while it keeps failing.
    unresolved: RefCell<BTreeSet<String>>,
    /// True while a lookup of the seeds is in progress.
    is_resolving: Cell<bool>,
    /// The peer address that this server advertises. It is removed from the seeds before they are
    /// resolved, so that the server does not contact itself.
    advertised_addr: String,
}

impl ReplicaDriver {
    /// Opens the data directory, and executes the disk ops that must be durable before any message
    /// is sent. The replica has not loaded its store yet.
    pub(super) async fn open(
        plan: ServerPlan,
        context: &ExecutorContext,
        mesh: &Rc<ExecutorMesh>,
    ) -> Result<Rc<ReplicaDriver>, ServeError> {
        let disk = AsyncDisk::open(&plan.files.path(plan.member_dir.relative_path()))
            .map_err(cannot_open)?;
        let advertised_addr = plan.config.gossip.identity.peer_addr.clone();
        let is_healing = plan.config.start.is_healing;
        let replica = Replica::new(plan.config, plan.storage, plan.recovered, 0);
        let limits = context.limits;
        let jwt = context.port.jwt.clone();
        let config = service::ServiceConfig { limits, layout: mesh.layout(), jwt };

        let mut driver = ReplicaDriver {
            quota: QuotaStateTracker::new(replica.quota_state()),
            service: RefCell::new(ClientService::new(replica, config)),
            has_work: WakeSignal::default(),
            router: OutputRouter::new(mesh.local),
            jobs: RefCell::default(),
            started: Instant::now(),
            has_input: WakeSignal::default(),
            disk,
            files: plan.files,
            member_dir: plan.member_dir,
            read_ahead: Cell::default(),
            memory_monitor: ResidentMemoryMonitor::open(),
            warned_full_at: Cell::new(None),
            transport: OnceCell::new(),
            peer_counters: PeerTrafficCounters::default(),
            rejections: CapacityRejections::new(&context.metrics),
            contact: RefCell::default(),
            context: context.clone(),
            mesh: Rc::clone(mesh),
            seeds: plan.seeds,
            unresolved: RefCell::default(),
            is_resolving: Cell::new(false),
            advertised_addr,
        };

        for op in &plan.first_ops {
            while let Err(error) = driver.disk.execute(op).await {
                if !may_retry(op, &error) {
                    fail_stop::disk_failed(&error);
                } else if is_healing {
                    fail_stop::no_space_to_heal();
                }
                driver.warn_full(&error);
                AsyncTimer::new(DISK_FULL_RETRY_PAUSE).await;
            }
        }

        // Make `now_ms` count from here. The replica measures on that clock how long it has
        // searched for a cluster, and the time that the writes above have waited for disk space
        // must not count towards that.
        driver.started = Instant::now();
        Ok(Rc::new(driver))
    }

    /// Loads the key-value store from the disk, and only then opens the connections to the peers.
    /// `announcer` is the thread, if any, that answers on the peer port until then.
    pub(super) async fn recover(
        self: &Rc<Self>,
        config: PeerConfig,
        announcer: Option<RecoveryAnnouncer>,
    ) -> Result<(), ServeError> {
        while self.replica().is_loading() {
            self.memory_monitor.report(&mut self.service.borrow_mut(), self.now_ms());
            self.execute_actions();
            self.execute_service_actions();
            progress::log_stage(self.replica().catch_up());
            self.mesh.wait_for_capacity().await;
            self.has_input.wait().await;
        }

        let cluster = self.replica().status().cluster;
        // The announcer must release the peer port before the transport binds it.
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
        let mut deadline_timer = None;
        loop {
            self.mesh.wait_for_capacity().await;
            if self.advance() {
                // The replica has more work. Yield, so that other tasks also run during a long log
                // replay.
                yield_now().await;
            } else {
                self.wait(&mut deadline_timer).await;
            }
            self.yield_to_workers().await;
            self.service.borrow_mut().tick(self.now_ms());
        }
    }

    /// Lets client calls from the other executors (event-loop threads) run while the store applies
    /// a large command in several steps. Each such call passes through three tasks on this
    /// executor. Without these yields, each of the three tasks would have to wait for one more step
    /// of the command.
    async fn yield_to_workers(&self) {
        if self.replica().store().is_paused() && !self.mesh.layout().workers().is_empty() {
            // The first yield lets this thread receive the messages from the other executors. The
            // second lets the tasks that those messages have woken run, for one scheduler time
            // slice at most.
            runtime::yield_to_io().await;
            runtime::yield_to_io().await;
        }
    }

    /// Periodically checks the data files, and ends the process if one is gone. Writes to a deleted
    /// file succeed, so the server would otherwise acknowledge data that no restart finds. Also
    /// passes the disk usage to the replica, and logs the progress of a catch-up.
    pub(super) async fn monitor_files(self: Rc<Self>) {
        loop {
            AsyncTimer::lazy(FILE_CHECK_INTERVAL).await;
            let used =
                self.disk.inspect().await.unwrap_or_else(|error| fail_stop::disk_failed(&error));
            self.service.borrow_mut().replica_input(ReplicaInput::DiskUse(used), self.now_ms());
            progress::log_stage(self.replica().catch_up());
        }
    }

    /// Waits for an input or the replica's next deadline. `deadline_timer` caches a deadline in
    /// milliseconds with its timer, because the deadline usually stays the same across many inputs.
    async fn wait(&self, deadline_timer: &mut Option<(u64, AsyncTimer)>) {
        let deadline_ms = self.service.borrow().next_deadline_ms();
        let wait_ms = deadline_ms.saturating_sub(self.now_ms());
        if wait_ms == 0 {
            // An expired timer completes without yielding, which would starve the other tasks.
            return yield_now().await;
        }

        deadline_timer.take_if(|(at_ms, _)| *at_ms != deadline_ms);
        let (_, timer) = deadline_timer
            .get_or_insert_with(|| (deadline_ms, AsyncTimer::new(Duration::from_millis(wait_ms))));
        or(self.has_input.wait(), timer).await;
    }

    /// Stops the replica gracefully, and waits until it has no pending requests and has given up
    /// any leadership.
    ///
    /// The shutdown cancels waiting `Lock` and `Campaign` calls, which must then delete their keys,
    /// or these would block other clients. The replica is stopped only after those deletes.
    pub(super) async fn stop(&self) {
        while self.service.borrow().is_withdrawing(self.now_ms()) {
            AsyncTimer::new(DRAIN_INTERVAL).await;
        }
        self.send_input(ReplicaInput::Stop);
        while !self.replica().is_drained() {
            AsyncTimer::new(DRAIN_INTERVAL).await;
        }
    }

    /// Passes an input to the replica, and wakes the task that advances it in the current
    /// event-loop iteration.
    pub(super) fn send_input(&self, input: ReplicaInput) {
        self.service.borrow_mut().replica_input(input, self.now_ms());
        self.has_input.raise();
    }

    pub(super) fn replica(&self) -> Ref<'_, Replica<CallId>> {
        Ref::map(self.service.borrow(), ClientService::replica)
    }

    pub(super) fn now_ms(&self) -> u64 {
        let elapsed_ms = self.started.elapsed().as_millis();
        u64::try_from(elapsed_ms).expect("a process runs for less than 2^64 ms")
    }

    /// Lets the replica process its pending inputs, and executes the resulting disk writes, peer
    /// messages and client responses. Also updates the flags that the health probes read. Returns
    /// true if work remains, so that the caller must call it again without waiting for an input.
    fn advance(self: &Rc<Self>) -> bool {
        self.memory_monitor.report(&mut self.service.borrow_mut(), self.now_ms());
        let count = |response: &_, _: &_| self.context.metrics.count_response(response);
        let has_more = self.service.borrow_mut().advance(self.now_ms(), count);
        self.execute_actions();
        self.execute_service_actions();
        self.start_jobs();

        let service = self.service.borrow();
        self.context.shared.serving.store(service.is_ready(), Ordering::Relaxed);
        self.context.shared.corrupt.store(service.replica().is_corrupt(), Ordering::Relaxed);
        if self.context.port.startup_gate.is_holding() && service.replica().is_startup_complete() {
            self.context.port.startup_gate.release();
        }
        self.quota.update(service.replica(), &self.files, self.member_dir);
        has_more
    }

    fn execute_actions(self: &Rc<Self>) {
        loop {
            let action = self.service.borrow_mut().poll_replica();
            let Some(action) = action else { return };
            self.context.metrics.count(&action);
            self.execute(action);
        }
    }

    fn execute(self: &Rc<Self>, action: ReplicaAction) {
        match action {
            ReplicaAction::Send { to, message } => self.send_to(to, &message),
            ReplicaAction::Write { queue, op } => self.write(queue, op),
            ReplicaAction::Read(read) => self.read(read),
            ReplicaAction::Free(garbage) => free_garbage(*garbage),
            ReplicaAction::SendPacket { to, bytes } => self.transport().send_packet(to, bytes),
            ReplicaAction::PushPull { to, bytes } => self.transport().push_pull(to, bytes),
            ReplicaAction::SetPeer { id, addr } => self.transport().set_peer(id, addr),
            ReplicaAction::RemovePeer { id } => self.transport().remove_peer(id),
            ReplicaAction::ResolveSeeds { members } => self.resolve_seeds(members),
            ReplicaAction::LookUp(addrs) => runtime::spawn(Rc::clone(self).look_up(addrs)).detach(),
            ReplicaAction::EnterCluster { cluster } => {
                tracing::info!(%cluster, "entered a cluster");
                self.transport().set_cluster(cluster);
            }
            ReplicaAction::Shutdown(shutdown_reason) => self.shut_down(shutdown_reason),
            ReplicaAction::DuplicateIdentity { at } => fail_stop::duplicate_identity(&at),
            ReplicaAction::Fail(error) if error.is_corruption() => {
                self.heal(&DetectedCorruption::from_file_error(&error))
            }
            ReplicaAction::Fail(error) => fail_stop::disk_failed(&error),
            ReplicaAction::StoreDiverged(index) => {
                let finding = format!("the store differs from a majority's at entry {index}");
                self.heal(&DetectedCorruption::in_memory(finding))
            }
            ReplicaAction::LostEntries { commit, last } => {
                let finding = format!("the log ends at entry {last}, but it had entry {commit}");
                self.heal(&DetectedCorruption::on_disk(finding))
            }
            ReplicaAction::WriteEtcdGuard => {
                startup::write_etcd_guard(&mut self.files.clone(), self.member_dir)
                    .unwrap_or_else(|error| fail_stop::disk_failed(&error))
            }
            ReplicaAction::Healed => self.delete_corrupt_files(),
            ReplicaAction::Rejoined(quarantines) => self.delete_outdated_files(quarantines),
            ReplicaAction::UnknownFormat(format) => fail_stop::unknown_format(format),
            ReplicaAction::NoSpaceToHeal => fail_stop::no_space_to_heal(),
            ReplicaAction::Event(event) => event_log::log_event(&event, &self.context.flag_names),
            ReplicaAction::Trace(_) => unreachable!("only the simulator has steps traced"),
        }
    }

    /// Sends a message to a peer. The message is dropped if the link is down or its queue is full;
    /// Raft retries.
    fn send_to(&self, to: NodeId, message: &PeerMessage) {
        let write = |out: &mut BytesMut| {
            let start = out.len();
            let entries = message.encode_head(out);
            let len_bytes = out.len() - start + entries.iter().map(Entry::len_bytes).sum::<usize>();
            self.peer_counters.count(to, |counts| counts.sent_bytes += len_bytes as u64);
            entries
        };
        let is_queued = match message.is_urgent() {
            true => self.transport().send_urgent(to, write),
            false => self.transport().send(to, write),
        };
        if !is_queued {
            self.peer_counters.count(to, |counts| counts.failures += 1);
        }

        if let PeerMessage::Raft(raft::RaftMessage::Heartbeat { term, .. }) = message
            && self.context.metrics.has_etcd_series()
        {
            let interval_ms = self.replica().timing().heartbeat_ms();
            self.peer_counters
                .count(to, |counts| counts.record_heartbeat(*term, interval_ms, self.now_ms()));
        }
    }

    /// Handles detected corruption: restarts the process at once to heal. Exits instead if healing
    /// is turned off or the server is already stopping.
    fn heal(&self, corruption: &DetectedCorruption) -> ! {
        let is_stopping = self.context.shared.has_reached(ServerPhase::Draining);
        if self.context.may_heal && !is_stopping {
            tracing::error!(error = corruption.text, "the data is damaged; restarting to heal");
            restart(Some(corruption));
        }
        corruption.stop()
    }

    /// Ends or restarts the process at the replica's request:
    ///
    /// - A server that was removed from its cluster first finishes its open client calls.
    /// - A server whose cluster was replaced by a forced recovery exits at once.
    /// - A server that must enter another cluster, or start empty, restarts at once.
    fn shut_down(&self, shutdown_reason: ShutdownReason) {
        let shared = &self.context.shared;
        if let ShutdownReason::Removed(after) = &shutdown_reason {
            if !matches!(after, AfterRemoval::Rejoin(_)) {
                // Start scripts written for etcd wait for exactly this message.
                let error = "the member has been permanently removed from the cluster";
                tracing::warn!(error, "this server was removed from its cluster");
            }
            shared.shutdown_reason.get_or_init(|| shutdown_reason);
            return shared.enter(ServerPhase::Draining);
        }

        let node = self.replica().storage().identity().node;
        let recorded = startup::record_shutdown(
            &mut self.files.clone(),
            self.member_dir,
            node,
            &shutdown_reason,
            SEGMENT_BYTES,
        );
        match (&shutdown_reason, recorded) {
            (ShutdownReason::Fenced(text), _) => fail_stop::fenced(text),
            (_, Err(error)) => fail_stop::disk_failed(&error),
            _ if shared.has_reached(ServerPhase::Draining) => logging::exit(0),
            _ => {
                tracing::info!("this server's cluster has changed; restarting");
                restart(None);
                logging::exit(1)
            }
        }
    }

    /// Deletes, in the background, the corrupt files that the server has moved aside. They are no
    /// longer needed, because it has now caught up with a copy of the data from the other members.
    fn delete_corrupt_files(self: &Rc<Self>) {
        let driver = Rc::clone(self);
        let identity = self.replica().storage().identity();
        runtime::spawn(async move {
            let files = driver.files.clone();
            let member_dir = driver.member_dir;
            let quarantines = runtime::unblock(move || {
                let names = startup::awaited_quarantines(&files, member_dir, Some(identity));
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

    /// Deletes, in the background, the directories `quarantines`, to which the server moved its old
    /// data when it was removed from its cluster. They are no longer needed, because it has joined
    /// again and caught up.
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

    /// Executes a disk op in a task, and reports its completion or a full disk to the replica. Any
    /// other error ends the process.
    fn write(self: &Rc<Self>, queue: DiskQueue, op: DiskOp) {
        let driver = Rc::clone(self);
        runtime::spawn(async move {
            let started = Instant::now();
            match driver.disk.execute(&op).await {
                Ok(()) => {
                    driver.context.metrics.count_write(&op, started.elapsed());
                    driver.send_input(ReplicaInput::DiskDone(queue));
                }
                Err(error) if may_retry(&op, &error) => {
                    if matches!(op, DiskOp::Create { .. }) {
                        driver.warn_full(&error);
                    }
                    driver.send_input(ReplicaInput::DiskFull(queue, op));
                }
                Err(error) => fail_stop::disk_failed(&error),
            }
        })
        .detach();
    }

    /// Logs that the disk is full, at most once per [`DISK_FULL_LOG_INTERVAL`], because the failing
    /// op is retried frequently.
    fn warn_full(&self, error: &io::Error) {
        let is_recent = |at: Instant| at.elapsed() < DISK_FULL_LOG_INTERVAL;
        if !self.warned_full_at.get().is_some_and(is_recent) {
            self.warned_full_at.set(Some(Instant::now()));

            let files = self.files.clone();
            let member_dir = self.member_dir;
            let error = error.to_string();
            runtime::spawn(async move {
                let copies = runtime::unblock(move || describe_quarantine(&files, member_dir)).await;
                tracing::warn!(%error, copies, "waiting for disk space; free some, or enlarge the volume");
            })
            .detach();
        }
    }

    /// Executes a file read in a task, and passes the result to the replica.
    fn read(self: &Rc<Self>, read: FileRead) {
        let driver = Rc::clone(self);
        runtime::spawn(async move {
            let result = match read.is_sequential() {
                true => driver.read_in_sequence(&read).await,
                false if read.log_reader() == Some(driver.replica().storage().identity().node) => {
                    driver.disk.read_cached(read.file, read.offset, read.max_bytes).await
                }
                false if read.may_change() => {
                    driver.disk.read_once(read.file, read.offset, read.max_bytes).await
                }
                false => driver.disk.read_at(read.file, read.offset, read.max_bytes).await,
            };
            // Do not log `NotFound`, which is expected: an old snapshot may be deleted while it is
            // still being read to send it to a follower.
            if let Err(error) = &result
                && error.kind() != ErrorKind::NotFound
            {
                tracing::warn!(%error, "cannot read a file");
            }
            driver.send_input(ReplicaInput::FileRead(Box::new(read), result));
        })
        .detach();
    }

    /// Returns the requested chunk of a file, and starts reading the following chunks while the
    /// replica processes this one.
    async fn read_in_sequence(self: &Rc<Self>, read: &FileRead) -> io::Result<Bytes> {
        let FileRead { file, offset, max_bytes, .. } = *read;
        let mut reads = self.read_ahead.take();
        reads.extend((reads.len()..READS_AHEAD).map(|number| {
            let driver = Rc::clone(self);
            let offset = offset + (number * max_bytes) as u64;
            runtime::spawn(async move { driver.disk.read_once(file, offset, max_bytes).await })
        }));
        yield_now().await;
        let chunk = reads.pop_front().expect("a read has begun").await?;
        if chunk.len() == max_bytes {
            self.read_ahead.set(reads);
        }
        Ok(chunk)
    }

    /// Resolves the configured seed addresses and `members` through DNS, and passes the result to
    /// the replica. Uses a separate thread, because a lookup may block for seconds. Does nothing
    /// while an earlier lookup is in progress, because the replica asks again later.
    fn resolve_seeds(self: &Rc<Self>, members: Vec<String>) {
        if self.is_resolving.replace(true) {
            return;
        }

        let driver = Rc::clone(self);
        let mut seeds = self.seeds.clone();
        seeds.extend(members);
        seeds.retain(|name| *name != self.advertised_addr);
        let reported = self.unresolved.take();

        runtime::spawn(async move {
            // This is the result if no thread can be started for the DNS lookup. It marks every
            // seed address as unresolved, because the replica would take an empty result to mean
            // that no seeds are configured.
            let all_unresolved = (
                ResolvedSeeds { unresolved: seeds.clone(), ..ResolvedSeeds::default() },
                BTreeSet::new(),
            );
            let resolved =
                lookup::on_a_thread(move || names::resolve_seeds(&seeds, &reported)).await;
            let (seeds, unresolved) = resolved.unwrap_or(all_unresolved);
            driver.unresolved.replace(unresolved);
            driver.is_resolving.set(false);
            driver.send_input(ReplicaInput::Seeds(seeds));
        })
        .detach();
    }

    /// Resolves addresses for the replica on a separate thread. If no thread can be started, the
    /// replica gets an empty result and repeats its request.
    async fn look_up(self: Rc<Self>, addrs: Vec<String>) {
        let found = lookup::on_a_thread(move || names::look_up(addrs)).await;
        self.send_input(ReplicaInput::Addresses(found.unwrap_or_default()));
    }

    pub(super) fn transport(&self) -> &PeerTransport {
        self.transport.get().expect("nothing is sent before the links are open")
    }
}
