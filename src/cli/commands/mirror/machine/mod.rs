//! The state machine of `mokv mirror`. It takes an input and the time, and returns actions. It does
//! no I/O, so the seeded tests run it against a model.
//!
//! ```text
//!                    ┌── a compaction, an ended lease, or a full quota ──┐
//!                    v                                                   │
//!   startup ──> comparison ──> catching up ──> following ────────────────┤
//!                                                                        │ a signal
//!   exit <── ending <── renewing <── final comparison <── catching up <──┘
//! ```
//!
//! Exit code 0 means an exact copy, because the mirror relies on three facts:
//!
//! | question | fact | module |
//! |---|---|---|
//! | Has a write arrived, and is it still there? | the checkpoint | `checkpoint`, `writer` |
//! | Whose key is it? | the revision that the mirror wrote | `ledger`, `leases`, `startup` |
//! | Has the watch reported everything? | the lists of both clusters | `comparison` |

mod backlog;
mod change;
pub(super) mod checkpoint;
mod comparison;
mod leases;
mod ledger;
pub(super) mod messages;
mod probes;
pub(super) mod settings;
mod startup;
mod writer;

use mokv_client::Event;

use crate::cli::bulk::quota_phase::QuotaPhase;
use crate::cli::exit::{CliError, failed};
use change::MirroredChange;
use comparison::{ComparisonPlan, MirrorComparison};
use messages::{MirrorAction, MirrorInput, MirrorOutbox, MirrorStream, PrintedKeys};
use probes::MirrorProbes;
use settings::MirrorSettings;
use startup::MirrorStartup;
use writer::TargetWriter;

/// The mirror catches up in rounds, each of which copies the history up to the source's current
/// revision. Once a round takes at most this long, it switches to a watch.
const CAUGHT_UP_MS: u64 = 1_000;

pub(super) struct MirrorMachine {
    settings: MirrorSettings,
    stage: MirrorStage,
    writer: TargetWriter,
    probes: MirrorProbes,
    /// The source's revision up to which all changes are written or in the backlog. It is 0 until
    /// the first copy is complete.
    position: u64,
    is_stopping: bool,
    /// The earliest time for a comparison that ended leases cause. The mirror follows the source
    /// for at least as long as the last comparison took, so that it never only compares.
    repair_at_ms: u64,
    /// The time at which the mirror last learned of a put in the source, after the first copy.
    put_at_ms: Option<u64>,
    /// The same for a delete. It is separate, because the leases of stopped programs still expire.
    deleted_at_ms: Option<u64>,
    has_caught_up: bool,
}

enum MirrorStage {
    Starting(MirrorStartup),
    Comparing(Box<MirrorComparison>),
    /// Reads the history. `is_final` is true if the read began after the signal.
    CatchingUp {
        began_ms: u64,
        is_final: bool,
        is_read: bool,
    },
    Following,
    /// Renews all leases. That reveals any that has expired, and gives the others their full TTL.
    Renewing,
    /// Marks the checkpoint as ended, which also proves that the target has lost no write.
    Ending,
}

impl MirrorMachine {
    /// Creates a mirror, which starts with its first [`MirrorInput::Tick`].
    pub(super) fn new(settings: MirrorSettings) -> MirrorMachine {
        let writer = TargetWriter::new(&settings);
        MirrorMachine {
            settings,
            stage: MirrorStage::Starting(MirrorStartup::new(&writer)),
            writer,
            probes: MirrorProbes::default(),
            position: 0,
            is_stopping: false,
            repair_at_ms: 0,
            put_at_ms: None,
            deleted_at_ms: None,
            has_caught_up: false,
        }
    }

    /// Handles an input, and returns the actions to execute in order. `now_ms` counts from the
    /// start. After [`MirrorAction::Exit`], the caller must pass no further input.
    pub(super) fn handle(&mut self, input: MirrorInput, now_ms: u64) -> Vec<MirrorAction> {
        let mut out = MirrorOutbox { now_ms, actions: Vec::new() };
        if let Err(error) = self.receive(input, &mut out).and_then(|()| self.advance(&mut out)) {
            out.actions.push(MirrorAction::Exit(Err(error)));
        }
        out.actions
    }

    /// Returns whether the driver may pass the next input of the open stream.
    pub(super) fn wants_stream(&self) -> bool {
        !self.writer.backlog.is_full()
    }

    /// Returns whether the mirror may have written keys, and has not finished.
    pub(super) fn is_under_way(&self) -> bool {
        !matches!(self.stage, MirrorStage::Starting(_) | MirrorStage::Ending)
    }

    /// Returns the line that shows the operator what the mirror is doing.
    pub(super) fn status(&self, now_ms: u64) -> String {
        let key_count = self.writer.ledger.key_count();
        let lag_ms = self.probes.lag_ms(&self.writer, now_ms);
        match &self.stage {
            MirrorStage::Starting(_) => format!("starting: the target has {key_count} keys"),
            _ if self.probes.is_source_unreachable(now_ms) => {
                format!("{key_count} keys; the source does not answer")
            }
            MirrorStage::Comparing(comparison) => {
                let verb = if self.position == 0 { "copying" } else { "comparing" };
                let (listed_count, total) = comparison.progress;
                format!("{verb}: {listed_count} of {total} keys")
            }
            MirrorStage::CatchingUp { .. } => {
                format!("catching up: {key_count} keys, lag {lag_ms} ms")
            }
            MirrorStage::Following => format!("following: {key_count} keys, lag {lag_ms} ms"),
            MirrorStage::Renewing | MirrorStage::Ending => format!("ending: {key_count} keys"),
        }
    }

    fn receive(&mut self, input: MirrorInput, out: &mut MirrorOutbox) -> Result<(), CliError> {
        let MirrorMachine { settings, writer, probes, .. } = self;
        match (&mut self.stage, input) {
            (_, MirrorInput::Stop) => self.is_stopping = true,
            (_, MirrorInput::Granted(ttls)) => writer.ledger.leases.on_granted(ttls),
            (_, MirrorInput::LeasesChecked(ttls)) => {
                let ended = writer.ledger.leases.on_checked(ttls);
                writer.ledger.record_ended_leases(&ended);
            }
            (MirrorStage::Starting(startup), input) => {
                startup.receive(input, settings, writer, out)?
            }

            (_, MirrorInput::Written { batch, result }) => writer.on_written(batch, result, out)?,
            (_, MirrorInput::CheckpointWritten(response)) => writer.on_fenced(&response, out)?,
            (_, MirrorInput::Inspected { batch, keys, ended_leases }) => {
                writer.on_inspected(batch, &keys, &ended_leases);
            }
            (_, MirrorInput::CheckpointRead(found)) => {
                probes.on_checkpoint_read(found.as_ref(), writer)?
            }
            (stage, MirrorInput::SourceProbed(source)) => {
                settings.check_source_id(source)?;
                let has_gone_back = probes.on_source_probed(source.revision, out.now_ms);
                if has_gone_back && matches!(stage, MirrorStage::Following) {
                    out.note("the source was rolled back to an earlier revision; listing it again");
                    self.compare(None, QuotaPhase::Unordered, out);
                }
            }

            (_, MirrorInput::StreamLost) => {
                out.note(
                    "a cluster no longer has the revision that was being read; listing it again",
                );
                self.compare(None, QuotaPhase::Unordered, out);
            }
            (MirrorStage::Comparing(comparison), input) => {
                comparison.receive(input, settings, writer, out)?
            }
            (_, MirrorInput::Changes { events, revision }) => {
                self.queue(events, revision, out.now_ms)
            }
            (MirrorStage::CatchingUp { is_read, .. }, MirrorInput::StreamEnded(revision)) => {
                *is_read = true;
                self.position = self.position.max(revision);
            }
            (_, MirrorInput::HistoryDenied) if self.is_stopping => {
                self.compare(None, QuotaPhase::Unordered, out);
            }
            (_, MirrorInput::HistoryDenied) => self.follow(out),
            _ => {}
        }
        Ok(())
    }

    fn queue(&mut self, events: Vec<Event>, revision: u64, now_ms: u64) {
        let convert = |event| MirroredChange::of_event(event, now_ms, &self.settings.prefixes);
        let changes = Vec::from_iter(events.into_iter().filter_map(convert));
        for change in &changes {
            match change.value {
                Some(_) => self.put_at_ms = Some(now_ms),
                None => self.deleted_at_ms = Some(now_ms),
            }
        }
        self.writer.backlog.push_events(&changes);
        self.position = self.position.max(revision);
    }

    fn advance(&mut self, out: &mut MirrorOutbox) -> Result<(), CliError> {
        loop {
            self.writer.advance(out)?;
            if let Some(error) = self.writer.take_quota_error() {
                let phase = match &self.stage {
                    MirrorStage::Comparing(comparison) => comparison.plan.phase,
                    _ => QuotaPhase::Unordered,
                };
                self.compare(None, phase.after_rejection().ok_or(error)?, out);
                out.note("a quota of the target is full; writing deletes and smaller values first");
            }
            if !self.advance_stage(out)? {
                break;
            }
        }

        if self.is_under_way() {
            self.probes.advance(self.position, &self.writer, out);
        }
        Ok(())
    }

    /// Takes the next step that needs no input. Returns whether there was one.
    fn advance_stage(&mut self, out: &mut MirrorOutbox) -> Result<bool, CliError> {
        let is_idle = self.writer.is_idle();
        let has_expired_keys = self.writer.ledger.has_expired_keys;
        let needs_repair = has_expired_keys && !self.is_stopping && out.now_ms >= self.repair_at_ms;

        match &mut self.stage {
            MirrorStage::Starting(startup) if startup.is_done() => {
                self.compare(None, QuotaPhase::Unordered, out);
            }
            MirrorStage::Comparing(comparison) if comparison.is_done() => self.end_comparison(out),
            MirrorStage::Comparing(comparison) => {
                return Ok(is_idle && comparison.advance(&self.settings, &mut self.writer, out));
            }
            MirrorStage::CatchingUp { .. } | MirrorStage::Following if needs_repair => {
                self.repair(out)
            }
            MirrorStage::CatchingUp { is_final: true, is_read: true, .. } => {
                self.compare(Some(self.position), QuotaPhase::Unordered, out);
            }
            MirrorStage::CatchingUp { is_final: false, .. } | MirrorStage::Following
                if self.is_stopping =>
            {
                self.catch_up(out);
            }
            MirrorStage::CatchingUp { began_ms, is_read: true, .. } if is_idle => {
                if out.now_ms - *began_ms <= CAUGHT_UP_MS {
                    self.follow(out)
                } else {
                    self.catch_up(out)
                }
            }
            MirrorStage::Renewing | MirrorStage::Ending if has_expired_keys && is_idle => {
                self.repair(out)
            }
            MirrorStage::Renewing if self.writer.ledger.leases.are_all_checked() => {
                self.writer.fence(self.position, true, out);
                self.stage = MirrorStage::Ending;
            }
            MirrorStage::Ending if is_idle => return self.exit(out).map(|()| false),
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Starts a comparison at `revision`, or at the source's latest one.
    fn compare(&mut self, revision: Option<u64>, phase: QuotaPhase, out: &mut MirrorOutbox) {
        let is_final = match (&self.stage, revision) {
            (MirrorStage::Comparing(comparison), Some(_)) => comparison.plan.is_final,
            _ => self.is_stopping,
        };
        let plan = ComparisonPlan { revision, position: self.position, phase, is_final };
        self.stage = MirrorStage::Comparing(Box::new(MirrorComparison::new(plan, out.now_ms)));
        out.read(None);
    }

    fn repair(&mut self, out: &mut MirrorOutbox) {
        out.note("leases have expired in the target; listing the source to write their keys again");
        self.compare(None, QuotaPhase::Unordered, out);
    }

    fn end_comparison(&mut self, out: &mut MirrorOutbox) {
        let MirrorStage::Comparing(comparison) = &self.stage else {
            unreachable!("it is comparing")
        };
        let MirrorComparison { plan, revision, began_ms, .. } = **comparison;
        if comparison.has_found_puts && self.position > 0 {
            self.put_at_ms = Some(out.now_ms);
        }
        if comparison.has_found_deletes && self.position > 0 {
            self.deleted_at_ms = Some(out.now_ms);
        }
        if let Some(phase) = plan.phase.after_completion() {
            return self.compare(Some(revision), phase, out);
        }

        self.position = revision;
        self.repair_at_ms = out.now_ms + (out.now_ms - began_ms);
        if plan.is_final {
            self.writer.ledger.leases.check_all();
            self.stage = MirrorStage::Renewing;
        } else {
            self.writer.fence(revision, false, out);
            self.catch_up(out);
        }
    }

    fn catch_up(&mut self, out: &mut MirrorOutbox) {
        let is_final = self.is_stopping;
        self.stage = MirrorStage::CatchingUp { began_ms: out.now_ms, is_final, is_read: false };
        out.read(Some(MirrorStream::History { after: self.position }));
    }

    fn follow(&mut self, out: &mut MirrorOutbox) {
        if !std::mem::replace(&mut self.has_caught_up, true) {
            self.warn_of_lower_revision(out);
        }

        let key_count = self.writer.ledger.key_count();
        let revision = self.position;
        out.note(format!(
            "caught up: {key_count} keys at revision {revision}; following the source"
        ));
        self.stage = MirrorStage::Following;
        out.read(Some(MirrorStream::Watch { after: revision }));
    }

    fn warn_of_lower_revision(&self, out: &mut MirrorOutbox) {
        let source = self.position;
        let target = self.writer.target_revision;
        if (1..source).contains(&target) {
            out.warn(format!(
                "the target's revision {target} is below the source's {source}, so fencing tokens will fall; \
                 reset the stored ones, as in \"Move an application\" in docs/migrate.md"
            ));
        }
    }

    /// Reports the result of the final comparison.
    fn exit(&self, out: &mut MirrorOutbox) -> Result<(), CliError> {
        let ledger = &self.writer.ledger;
        self.warn_of_lower_revision(out);

        for (write, at_ms) in [("put", self.put_at_ms), ("delete", self.deleted_at_ms)] {
            let seconds = (out.now_ms - at_ms.unwrap_or(0)) as f64 / 1000.0;
            out.note(match at_ms {
                Some(_) => format!("the last {write} in the source was seen {seconds:.1} s ago"),
                None => format!("no {write} in the source was seen in {seconds:.1} s of mirroring"),
            });
        }

        let left_out_keys = PrintedKeys::of(ledger.left_out_keys());
        out.name_keys("a put was left out", &left_out_keys);
        out.name_keys(
            "deleted or expired in the target",
            &PrintedKeys::of(ledger.unexplained_keys()),
        );
        if let count @ 1.. = ledger.foreign_key_count() {
            out.note(format!("{count} keys stay as other clients have left them in the target"));
        }
        out.note(format!(
            "stopped: {} keys at revision {} of the source",
            ledger.key_count(),
            self.position
        ));

        if let count @ 1.. = left_out_keys.count {
            return Err(failed!(
                "the puts of {count} keys were left out, because other clients had changed those keys in the \
                 target; compare them with the source"
            ));
        }
        out.actions.push(MirrorAction::Exit(Ok(())));
        Ok(())
    }
}
