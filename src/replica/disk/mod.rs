//! Runs the log writer, and acts on what has become durable.

pub(super) mod log_reader;
pub(super) mod marking;
pub(super) mod queues;
pub(super) mod scrub;
pub(super) mod snapshot_reader;
pub(super) mod snapshot_schedule;
pub(super) mod snapshot_writer;

use crate::raft::ReadyNumber;
use crate::replica::log::LogStep;
use crate::replica::{Action, DiskQueue, Event, Replica, Step};
use crate::types::SnapshotMeta;

/// The pause after a snapshot from the leader was rejected. A disk without room for it would soon
/// refuse it again.
const REJECTED_PAUSE_MS: u64 = 5_000;

impl<R> Replica<R> {
    /// Runs the log writer until it must wait. Returns whether Raft may have new output.
    pub(crate) fn continue_log(&mut self, now_ms: u64) -> bool {
        let mut has_news = false;
        while self.snapshot_reader.is_none()
            && !self.disk.is_busy[DiskQueue::Log as usize]
            && !self.awaits_mark()
            && let Some(step) = self.log.next(&mut self.storage)
        {
            has_news |= !matches!(step, LogStep::Write(_) | LogStep::PrepareSpare(_));
            match step {
                LogStep::Write(ops) => self.write(DiskQueue::Log, ops),
                LogStep::PrepareSpare(ops) => self.write(DiskQueue::Spare, ops),
                LogStep::Check(meta) => self.check_snapshot(meta),
                LogStep::Load(index) => self.load_snapshot(index),
                LogStep::Persisted(number) => self.persisted(number, now_ms),
                LogStep::SnapshotRejected(index, rejection) => {
                    self.event(Event::SnapshotRejected(rejection));
                    self.raft.snapshot_rejected(index, now_ms + REJECTED_PAUSE_MS);
                }
                LogStep::SnapshotInstalled(meta) => self.snapshot_installed(meta, now_ms),
                LogStep::BallotStored => self.membership.stored(now_ms),
                LogStep::Entered(cluster, first) => self.cluster_entered(cluster, first, now_ms),
            }
        }
        has_news
    }

    /// Notes that all Persists up to `number` are durable, and sends the messages that waited.
    fn persisted(&mut self, number: ReadyNumber, now_ms: u64) {
        self.trace(|_| Step::Persisted(number));
        let is_durable = |(waiting, _): &mut (ReadyNumber, _)| *waiting <= number;
        while let Some((_, messages)) = self.after_persist.pop_front_if(is_durable) {
            self.send_all(messages);
        }
        self.raft.persisted(number, now_ms);
    }

    /// Notes that a snapshot from the leader is durable and loaded into the store.
    fn snapshot_installed(&mut self, meta: SnapshotMeta, now_ms: u64) {
        assert!(meta.index >= self.applied.index, "a snapshot never takes the store back");
        // The snapshot may include the entries that this server's clients wait for.
        self.give_up_writes();
        self.applied = meta.clone();
        self.snapshots.installed();
        self.actions.push_back(Action::Event(Event::SnapshotInstalled(meta.clone())));
        self.trace_hash();
        self.raft.snapshot_installed(meta, now_ms);
    }
}
