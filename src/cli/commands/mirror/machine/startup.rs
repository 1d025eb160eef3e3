//! Takes over the keys that the target already has, and then claims the checkpoint.
//!
//! The ledger is only in memory, so a new run decides by the first row that fits:
//!
//! | the key in the target | it is |
//! |---|---|
//! | has another client's lease | that client's; if it differs, a put is left out unless kept |
//! | has the source's value and version | adopted by the mirror |
//! | has a lease of this mirror, and a revision that also put the checkpoint | the mirror's |
//! | is not in the source | decided by `--further` |
//! | differs from the source's | decided by `--differing` |
//! | is missing, though an earlier run has copied it without a lease | decided by `--differing` |
//!
//! The mirror's lease alone proves nothing, because a put or an increment can keep a key's lease.
//!
//! The claim comes last, so a start that is refused writes nothing, and stops no running mirror. If
//! the claim shows that an earlier mirror has written meanwhile, the keys are read once more.

use std::collections::BTreeSet;

use mokv_client::KeyValue;

use super::change::MirroredChange;
use super::checkpoint::{MirrorCheckpoint, checkpoint_in};
use super::ledger::ExistingKeyKind;
use super::messages::{
    ClusterPosition, MirrorCall, MirrorInput, MirrorOutbox, MirrorStream, PrintedKeys,
};
use super::settings::{ExtraKeysAction, MirrorSettings, is_checkpoint};
use super::writer::TargetWriter;
use crate::cli::exit::{CliError, failed};

pub(super) struct MirrorStartup {
    step: MirrorStartupStep,
    is_claimed: bool,
    is_source_empty: bool,
    /// The source's revision up to which an earlier run has copied all changes, or 0.
    copied_revision: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum MirrorStartupStep {
    New,
    ListingTarget,
    ListingSource,
    FindingOwnRevisions { source_revision: u64 },
    CheckingSource { queried_count: usize },
    Claiming,
    Done,
}

impl MirrorStartup {
    pub(super) fn new(writer: &TargetWriter) -> MirrorStartup {
        MirrorStartup {
            step: MirrorStartupStep::New,
            is_claimed: false,
            is_source_empty: true,
            copied_revision: writer.checkpoint.current.source_revision,
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.step == MirrorStartupStep::Done
    }

    pub(super) fn receive(
        &mut self,
        input: MirrorInput,
        settings: &MirrorSettings,
        writer: &mut TargetWriter,
        out: &mut MirrorOutbox,
    ) -> Result<(), CliError> {
        use MirrorStartupStep::{
            CheckingSource, Claiming, FindingOwnRevisions, ListingSource, ListingTarget, New,
        };

        match (self.step, input) {
            (New, _) | (_, MirrorInput::StreamLost) => self.list_target(writer, out),
            (ListingTarget, MirrorInput::Page { pairs, .. }) => {
                let data = pairs.iter().filter(|pair| !is_checkpoint(&pair.key));
                data.for_each(|pair| writer.ledger.adopt(pair));
            }
            (ListingTarget, MirrorInput::StreamEnded(_))
                if writer.ledger.key_count() == 0 && self.copied_revision == 0 =>
            {
                self.claim(writer, out);
            }
            (ListingTarget, MirrorInput::StreamEnded(_)) => {
                self.step = ListingSource;
                out.read(Some(MirrorStream::SourceKeys { revision: 0 }));
            }
            (ListingSource, MirrorInput::Page { pairs, .. }) => {
                pairs.into_iter().for_each(|pair| self.compare(pair, settings, writer));
            }
            // The source has gone back, so its revisions do not tell which puts were copied.
            (ListingSource, MirrorInput::StreamEnded(revision))
                if revision < self.copied_revision =>
            {
                self.copied_revision = 0;
                self.list_target(writer, out);
            }
            (ListingSource, MirrorInput::StreamEnded(source_revision)) => {
                self.step = FindingOwnRevisions { source_revision };
                out.call(MirrorCall::FindOwnRevisions(writer.ledger.doubtful_revisions()));
            }
            (
                FindingOwnRevisions { source_revision },
                MirrorInput::OwnRevisionsFound(revisions),
            ) => {
                self.apply_choices(&revisions, settings, writer, out)?;
                self.check_source(source_revision, settings, writer, out);
            }
            (CheckingSource { queried_count }, MirrorInput::SourceChecked { lost_count, .. }) => {
                settings.check_loss(lost_count, queried_count)?;
                self.claim(writer, out);
            }
            (Claiming, MirrorInput::CheckpointWritten(response)) => {
                // The driver repeats the claim, so an earlier attempt may have been applied.
                let found = checkpoint_in(&response);
                if !response.succeeded {
                    writer.checkpoint.check(found)?;
                }
                self.is_claimed = true;

                // A conflicting mirror may have started at the same time.
                out.call(MirrorCall::CheckOtherMirrors);
                if found == settings.previous.as_ref() {
                    self.step = MirrorStartupStep::Done;
                } else {
                    self.list_target(writer, out);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn list_target(&mut self, writer: &mut TargetWriter, out: &mut MirrorOutbox) {
        writer.ledger.clear();
        self.is_source_empty = true;
        self.step = MirrorStartupStep::ListingTarget;
        out.read(Some(MirrorStream::TargetKeys { with_values: true }));
    }

    fn compare(&mut self, pair: KeyValue, settings: &MirrorSettings, writer: &mut TargetWriter) {
        let was_copied = pair.lease == 0 && pair.revision() <= self.copied_revision;
        if let Some(put) = MirroredChange::of_pair(pair, 0, &settings.prefixes) {
            self.is_source_empty = false;
            writer.ledger.compare_adopted(&put, was_copied);
        }
    }

    /// Prints the keys that are not the mirror's. Fails if the operator has not decided on them.
    fn apply_choices(
        &self,
        own_revisions: &BTreeSet<u64>,
        settings: &MirrorSettings,
        writer: &mut TargetWriter,
        out: &mut MirrorOutbox,
    ) -> Result<(), CliError> {
        let [mut extra_keys, mut differing_keys, mut missing_keys, mut leased_keys] =
            <[PrintedKeys; 4]>::default();
        writer.ledger.apply_choices(settings.choices, own_revisions, |kind, key| match kind {
            ExistingKeyKind::Extra => extra_keys.add(key),
            ExistingKeyKind::Differing => differing_keys.add(key),
            ExistingKeyKind::Missing => missing_keys.add(key),
            ExistingKeyKind::ForeignLease => leased_keys.add(key),
        });
        out.name_keys("only in the target", &extra_keys);
        out.name_keys("different in the target", &differing_keys);
        out.name_keys("deleted in the target", &missing_keys);
        out.name_keys("left alone until its lease in the target ends", &leased_keys);

        let differing_count = differing_keys.count + missing_keys.count;
        let mut flags = Vec::new();
        if extra_keys.count > 0 && settings.choices.further.is_none() {
            flags.push("--further keep or delete");
        }
        if differing_count > 0 && settings.choices.differing.is_none() {
            flags.push("--differing keep or overwrite");
        }
        if !flags.is_empty() {
            return Err(failed!(
                "the target has {} further and {differing_count} differing keys, which a program may have written there; \
                 no key was written; give {}",
                extra_keys.count,
                flags.join(", and ")
            ));
        }

        // Without a checkpoint, nothing shows that the keys have come from this source.
        let deletes = settings.choices.further == Some(ExtraKeysAction::Delete);
        let is_new = MirrorCheckpoint::previous(settings).is_none();
        if deletes && extra_keys.count > 0 && self.is_source_empty && is_new {
            return Err(settings.with_delete_advice(failed!(
                "the source has no key with this prefix, so --further delete would empty the target; \
                 no key was written; check --from and the prefix"
            )));
        }
        Ok(())
    }

    /// Applies the client's rule if the source is not where the previous checkpoint left it. The
    /// source's history alone proves nothing here, because an extra key may never have been there.
    fn check_source(
        &mut self,
        revision: u64,
        settings: &MirrorSettings,
        writer: &TargetWriter,
        out: &mut MirrorOutbox,
    ) {
        let reached = MirrorCheckpoint::previous(settings)
            .map(|previous| ClusterPosition {
                id: previous.source_id,
                revision: previous.source_revision,
            })
            .filter(|reached| reached.id != settings.source_id || reached.revision > revision);
        let Some(reached) = reached else { return self.claim(writer, out) };

        let keys = writer.ledger.sample().map(|(key, _)| (key, reached.revision));
        let query = settings.rollback_query(reached, keys);
        self.step = MirrorStartupStep::CheckingSource { queried_count: query.keys.len() };
        out.call(MirrorCall::CheckSource(query));
    }

    fn claim(&mut self, writer: &TargetWriter, out: &mut MirrorOutbox) {
        if self.is_claimed {
            self.step = MirrorStartupStep::Done;
        } else {
            self.step = MirrorStartupStep::Claiming;
            out.call(MirrorCall::WriteCheckpoint(writer.checkpoint.claim()));
        }
    }
}
