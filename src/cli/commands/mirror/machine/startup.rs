//! Takes over the keys that the target already has, and then claims the checkpoint.
//!
//! The ledger is only in memory, so a new run cannot know which revisions an earlier one wrote. It
//! decides by the lease:
//!
//! | the key in the target has | it is |
//! |---|---|
//! | a lease of this mirror | the mirror's |
//! | any other lease | another client's |
//! | no lease, and the source's value and version | adopted by the mirror |
//! | no lease, and the source lacks it | decided by `--further` |
//! | no lease, and differs from the source's | decided by `--differing` |
//!
//! The claim comes last, so a start that is refused writes nothing, and stops no running mirror. If
//! the claim shows that an earlier mirror has written meanwhile, the keys are read once more.

use super::change::MirroredChange;
use super::checkpoint::{MirrorCheckpoint, checkpoint_in};
use super::messages::{ClusterPosition, MirrorCall, MirrorInput, MirrorOutbox, MirrorStream};
use super::settings::{DifferingKeysAction, ExtraKeysAction, MirrorSettings, is_checkpoint};
use super::writer::TargetWriter;
use crate::cli::exit::{CliError, failed};
use crate::cli::quoting::quote;

/// The maximum number of extra keys, and of differing keys, that are printed.
const MAX_PRINTED_KEYS: usize = 20;

#[derive(Default)]
pub(super) struct MirrorStartup {
    step: MirrorStartupStep,
    is_claimed: bool,
    is_source_empty: bool,
    differing_keys: PrintedKeys,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum MirrorStartupStep {
    #[default]
    New,
    ListingTarget,
    ListingSource,
    CheckingSource {
        queried_count: usize,
    },
    Claiming,
    Done,
}

/// The number of some keys, and the quoted names of the first ones.
#[derive(Default)]
struct PrintedKeys {
    count: usize,
    names: Vec<String>,
}

impl MirrorStartup {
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
        use MirrorStartupStep::{CheckingSource, Claiming, ListingSource, ListingTarget, New};

        match (self.step, input) {
            (New, _) | (_, MirrorInput::StreamLost) => self.list_target(writer, out),
            (ListingTarget, MirrorInput::Page { pairs, .. }) => {
                let data = pairs.iter().filter(|pair| !is_checkpoint(&pair.key));
                data.for_each(|pair| writer.ledger.adopt(pair));
            }
            (ListingTarget, MirrorInput::StreamEnded(_)) if writer.ledger.key_count() == 0 => {
                self.claim(writer, out);
            }
            (ListingTarget, MirrorInput::StreamEnded(_)) => {
                self.step = ListingSource;
                out.read(Some(MirrorStream::SourceKeys { revision: 0 }));
            }
            (ListingSource, MirrorInput::Page { pairs, .. }) => {
                let overwrites = settings.choices.differing == Some(DifferingKeysAction::Overwrite);
                for pair in pairs {
                    let Some(put) = MirroredChange::of_pair(pair, 0, &settings.prefixes) else {
                        continue;
                    };
                    self.is_source_empty = false;
                    if writer.ledger.compare_adopted(&put, overwrites) {
                        self.differing_keys.add(&put.key);
                    }
                }
            }
            (ListingSource, MirrorInput::StreamEnded(revision)) => {
                self.apply_choices(settings, writer, out)?;
                self.check_source(revision, settings, writer, out);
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
        self.differing_keys = PrintedKeys::default();
        self.step = MirrorStartupStep::ListingTarget;
        out.read(Some(MirrorStream::TargetKeys { with_values: true }));
    }

    /// Prints the extra and the differing keys. Fails if the operator has not decided on them.
    fn apply_choices(
        &self,
        settings: &MirrorSettings,
        writer: &mut TargetWriter,
        out: &mut MirrorOutbox,
    ) -> Result<(), CliError> {
        let deletes = settings.choices.further == Some(ExtraKeysAction::Delete);
        let mut extra_keys = PrintedKeys::default();
        writer.ledger.remove_extra_keys(deletes, |key| extra_keys.add(key));
        extra_keys.print("only in the target", out);
        self.differing_keys.print("different in the target", out);

        let mut flags = Vec::new();
        if extra_keys.count > 0 && settings.choices.further.is_none() {
            flags.push("--further keep or delete");
        }
        if self.differing_keys.count > 0 && settings.choices.differing.is_none() {
            flags.push("--differing keep or overwrite");
        }
        if !flags.is_empty() {
            return Err(failed!(
                "the target has {} further and {} differing keys, which a program may have written there; \
                 no key was written; give {}",
                extra_keys.count,
                self.differing_keys.count,
                flags.join(", and ")
            ));
        }

        // Without a checkpoint, nothing shows that the keys have come from this source.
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

impl PrintedKeys {
    fn add(&mut self, key: &[u8]) {
        self.count += 1;
        if self.count <= MAX_PRINTED_KEYS {
            self.names.push(quote(key));
        }
    }

    fn print(&self, kind: &str, out: &mut MirrorOutbox) {
        self.names.iter().for_each(|name| out.note(format!("{kind}: {name}")));
        if self.count > self.names.len() {
            out.note(format!("{kind}: {} more keys", self.count - self.names.len()));
        }
    }
}
