//! Executes the actions of the replica in a simulated server process, and reports them to the
//! invariant checker.

use bytes::{Bytes, BytesMut};

use super::corruption::CorruptionSite;
use super::trace_lines::{event_line, message_line};
use super::{DeliveryKind, ExitReason, IterationContext, ProcessAction, ProcessInput, SimServer};
use crate::disk::SubmitOutcome;
use crate::invariants::CoveragePoint;
use crate::violation::CheckedProperty;
use mokv::replica::lifecycle::startup::{self, ShutdownReason};
use mokv::replica::{self, DiskQueue, FileRead, PeerMessage, ReplicaEvent, TraceStep};
use mokv::storage::{DiskOp, FileName, SnapshotSource};
use mokv::types::NodeId;

/// The simulated time to load one KiB of a snapshot into the store, in µs. It is large, so that a
/// few keys load as slowly as millions.
const LOAD_KIB_US: u64 = 20_000;

impl SimServer {
    pub(super) fn execute(
        &mut self,
        action: replica::ReplicaAction,
        ctx: &mut IterationContext<'_>,
    ) {
        use replica::ReplicaAction as Do;
        match action {
            Do::Send { to, message } => self.send(to, &message, ctx),
            Do::Write { queue, op } => ctx.write(self.id, queue, op),
            Do::Read(read) => self.read(read, ctx),
            Do::Free(garbage) => drop(garbage),
            Do::SendPacket { to, bytes } => ctx.actions.push(ProcessAction::Packet { to, bytes }),
            Do::PushPull { to, bytes } => ctx.actions.push(ProcessAction::PushPull { to, bytes }),
            Do::SetPeer { id, addr } => ctx.actions.push(ProcessAction::SetPeer { id, addr }),
            Do::RemovePeer { id } => ctx.actions.push(ProcessAction::RemovePeer { id }),
            Do::ResolveSeeds { members } => ctx.actions.push(ProcessAction::Resolve { members }),
            Do::LookUp(addrs) => ctx.actions.push(ProcessAction::LookUp(addrs)),
            Do::EnterCluster { cluster } => self.on_cluster_entered(cluster, ctx),
            Do::Shutdown(reason) => self.shut_down(reason, ctx),
            Do::DuplicateIdentity { at } => {
                let detail = format!("{} finds another server with its id at {at}", self.id);
                ctx.invariants.report(CheckedProperty::Membership, detail);
            }
            Do::Fail(error) if error.is_corruption() => {
                self.stop_to_heal(CorruptionSite::Disk, ctx)
            }
            Do::StoreDiverged(_) => self.stop_to_heal(CorruptionSite::Memory, ctx),
            Do::LostEntries { .. } => self.stop_to_heal(CorruptionSite::Disk, ctx),
            Do::WriteEtcdGuard => self.write_etcd_guard(ctx),
            Do::Healed => ctx.actions.push(ProcessAction::Healed),
            Do::Rejoined(quarantines) => ctx.actions.push(ProcessAction::Rejoined(quarantines)),
            Do::UnknownFormat(format) => self.fail_stop(format!("too old for {format:?}"), ctx),
            Do::NoSpaceToHeal => self.fail_stop("no room to heal".to_owned(), ctx),
            Do::Fail(error) => self.fail_stop(error.to_string(), ctx),
            Do::Event(event) => self.on_event(&event, ctx),
            Do::Trace(step) => self.on_trace_step(&step, ctx),
        }
    }

    fn send(&self, to: NodeId, message: &PeerMessage, ctx: &mut IterationContext<'_>) {
        ctx.invariants.on_send(self.id, to, message, self.service.replica());
        let kind = match message {
            _ if message.is_urgent() => DeliveryKind::Urgent,
            PeerMessage::Raft(_) => DeliveryKind::Consensus,
            PeerMessage::Propose(_) => DeliveryKind::Proposal,
            _ => DeliveryKind::Ordered,
        };

        ctx.log(|| format!("to {to}: {}", message_line(message)), self.id);
        let mut bytes = BytesMut::new();
        message.encode(&mut bytes);
        ctx.actions.push(ProcessAction::Send { to, bytes: bytes.freeze(), kind });
    }

    fn read(&self, read: FileRead, ctx: &mut IterationContext<'_>) {
        let result = ctx.disk.read(read.file, read.offset, read.max_bytes);
        match read.log_reader() {
            Some(reader) if reader == self.id => {
                ctx.invariants.counts.add(CoveragePoint::ReplayFromDisk)
            }
            Some(_) => ctx.invariants.counts.add(CoveragePoint::FollowerFromDisk),
            None => {}
        }

        let mut after_us = ctx.disk.read_delay_us();
        if self.service.replica().is_loading() {
            let len_bytes = result.as_ref().map_or(0, Bytes::len) as u64;
            after_us += LOAD_KIB_US * len_bytes / 1024;
        }

        ctx.actions.push(ProcessAction::Schedule {
            after_us,
            input: ProcessInput::Replica(replica::ReplicaInput::FileRead(Box::new(read), result)),
        });
    }

    /// Passes an event of the replica to the invariant checker and the trace. A rejected peer
    /// message is a violation, because no simulated server sends invalid messages.
    fn on_event(&mut self, event: &ReplicaEvent, ctx: &mut IterationContext<'_>) {
        match event {
            ReplicaEvent::BadMessage { from, cause } => {
                let detail = format!("{} rejects a message of {from}: {cause}", self.id);
                ctx.invariants.report(CheckedProperty::Messages, detail);
            }
            ReplicaEvent::GossipMemberChanged { id, .. } => {
                if let Some(member) = self.service.replica().gossip().member(*id) {
                    ctx.invariants.on_gossip_update(
                        self.id,
                        member,
                        self.service.replica().status().cluster.is_some(),
                    );
                }
            }
            ReplicaEvent::SnapshotInstalled(meta) => {
                ctx.invariants.on_snapshot_installed(self.id, meta)
            }
            ReplicaEvent::Integrity(event) => self.check_integrity_event(*event, ctx),
            ReplicaEvent::PriorityTransfer { successor } => {
                self.last_priority_transfer =
                    Some((self.service.replica().raft().leadership().0, *successor));
            }
            ReplicaEvent::Removed | ReplicaEvent::RemovedAsDead => self.is_removed_unasked = true,
            _ => {}
        }

        ctx.log(|| event_line(event), self.id);
    }

    /// Reports an internal step of the replica, such as a persisted or applied entry, to the
    /// invariant checker.
    fn on_trace_step(&mut self, step: &TraceStep, ctx: &mut IterationContext<'_>) {
        match step {
            TraceStep::Persist(persist) => {
                ctx.invariants.on_persist_submitted(self.id, persist, self.service.replica())
            }
            TraceStep::Persisted(number) => {
                self.check_segment_marked(ctx);
                ctx.invariants.on_persisted(self.id, *number);
            }
            TraceStep::Applied(entry) => {
                ctx.invariants.on_apply(self.id, entry, self.service.replica(), ctx.now_us)
            }
            TraceStep::Hashed(..) | TraceStep::ViewPageRead(..) if self.has_corrupt_memory() => {}
            TraceStep::ViewOpened => self.snapshot_versions.clear(),
            TraceStep::ViewPageRead(versions, revisions) => {
                self.snapshot_versions.extend_from_slice(versions);
                revisions.inspect(|range| {
                    ctx.invariants.check_snapshot_view(self.id, &self.snapshot_versions, *range)
                });
            }
            TraceStep::Hashed(index, keys, history) => {
                ctx.invariants.check_state_hash(self.id, *index, keys.plus(*history));
                self.is_comparison_due = true;
            }
            TraceStep::Bootstrapping(hard_state, entry) => {
                ctx.invariants.on_bootstrap(self.id, *hard_state, entry.clone());
            }
        }
    }

    /// Begins the exit that the replica has requested. A removed server drains its calls first. For
    /// any other reason, the process exits at once.
    fn shut_down(&mut self, reason: ShutdownReason, ctx: &mut IterationContext<'_>) {
        let drains = matches!(reason, ShutdownReason::Removed(_));
        self.exit_reason = ExitReason::Ended { reason, is_requested: !self.is_removed_unasked };
        self.is_stopping = true;
        self.is_stopped = true;
        self.is_dead = !drains;
        if !drains {
            ctx.actions.push(ProcessAction::ExitReason(self.exit_reason.clone()));
        }
    }

    fn write_etcd_guard(&mut self, ctx: &mut IterationContext<'_>) {
        let member_dir = ctx.disk.member_dir();
        match startup::write_etcd_guard(&mut ctx.disk.dir(), member_dir) {
            Ok(()) => ctx.disk.select_member_dir(member_dir),
            Err(error) => self.fail_stop(error.to_string(), ctx),
        }
    }
}

impl IterationContext<'_> {
    fn write(&mut self, id: NodeId, queue: DiskQueue, op: DiskOp) {
        if let DiskOp::Rename {
            from: FileName::SnapshotTemp(SnapshotSource::Local, index), ..
        } = op
        {
            self.invariants.on_snapshot_saved(id, index);
        }
        if let SubmitOutcome::Done { after_us } = self.disk.submit(&op) {
            self.actions.push(ProcessAction::Schedule {
                after_us,
                input: ProcessInput::Written(queue, op),
            });
        }
    }
}
