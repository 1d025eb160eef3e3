//! Compares the keys that the target cluster already has with the source cluster, before
//! `mokv mirror` makes its first write.
//!
//! The *ledger* is the mirror's in-memory record of the keys that it has written, and may therefore
//! overwrite or delete. The mirror keeps no state on disk. After a restart, it cannot distinguish
//! its own outdated copies from the writes of a program that has already moved to the target. So it
//! *adopts* the keys that equal the source, which means that it enters them into the ledger as its
//! own. The operator must decide about the *extra* keys, which only the target has (`--further`),
//! and about the *differing* keys (`--differing`).

use bytes::Bytes;
use futures_util::StreamExt;

use super::environment::{MirrorEnvironment, MirrorError, SourceListing};
use super::ledger::{MirrorLedger, TargetVersion};
use super::writer::TargetWriter;
use crate::cli::exit::{failed, note};
use crate::cli::quoting::quote;

/// The maximum number of extra keys, and of differing keys, that are printed.
const MAX_PRINTED_KEYS: usize = 20;

// The operator's decisions about the keys that already exist in the target when the mirror starts.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(super) struct ExistingKeyArgs {
    /// What to do with keys that only the target has at the start
    #[arg(long, value_name = "ACTION", value_enum)]
    pub(super) further: Option<ExtraKeysAction>,
    /// What to do with keys that have another value or lease in the target at the start
    #[arg(long, value_name = "ACTION", value_enum)]
    pub(super) differing: Option<DifferingKeysAction>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum ExtraKeysAction {
    Keep,
    Delete,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum DifferingKeysAction {
    Keep,
    Overwrite,
}

#[derive(Default)]
struct TargetScanResult {
    /// The keys that exist only in the target.
    extra_keys: Vec<Bytes>,
    /// The keys that exist in both clusters, but with a different value or lease. A program may
    /// have written them in the target cluster, so the operator must choose with `--differing`
    /// whether the mirror overwrites them.
    differing_keys: Vec<Bytes>,
    is_source_empty: bool,
    /// The source cluster's revision with which the target cluster was compared. It is 0 if the
    /// target has no keys with the prefix, because the source is then not read.
    revision: u64,
}

/// Fills the ledger (the mirror's record of its own keys) with the keys that the target already
/// has. Fails if some exist only in the target or differ from the source, and the operator has not
/// said what to do with them.
///
/// Returns the revision of the source with which the target was compared, or 0 if the target is
/// empty.
pub(super) async fn scan_target(
    writer: &TargetWriter<'_, impl MirrorEnvironment>,
    choices: ExistingKeyArgs,
) -> Result<u64, MirrorError> {
    let TargetScanResult { extra_keys, differing_keys, is_source_empty, revision } = loop {
        match compare(writer, choices).await {
            Err(MirrorError::NeedsRelist) => _ = writer.ledger.replace(MirrorLedger::default()),
            findings => break findings?,
        }
    };
    print_keys("only in the target", &extra_keys);
    print_keys("different in the target", &differing_keys);

    let mut flags = Vec::new();
    if !extra_keys.is_empty() && choices.further.is_none() {
        flags.push("--further keep or delete");
    }
    if !differing_keys.is_empty() && choices.differing.is_none() {
        flags.push("--differing keep or overwrite");
    }
    if !flags.is_empty() {
        return Err(MirrorError::Other(failed!(
            "the target has {} further and {} differing keys, which a program may have written there; nothing \
             was written; give {}",
            extra_keys.len(),
            differing_keys.len(),
            flags.join(", and ")
        )));
    }

    // The scan has recorded all keys of the target cluster in `ledger` as the mirror's own copies,
    // and the mirror deletes any copy whose key the source cluster lacks. So unless the operator
    // chose `--further delete`, remove the keys that only the target has from `ledger`.
    match choices.further {
        Some(ExtraKeysAction::Delete) if is_source_empty => Err(MirrorError::Other(failed!(
            "the source has no key with this prefix, so --further delete would empty the target; nothing was \
             written; check --from and the prefix"
        ))),
        Some(ExtraKeysAction::Delete) => Ok(revision),
        Some(ExtraKeysAction::Keep) | None => {
            extra_keys.iter().for_each(|key| writer.ledger.borrow_mut().remove(key));
            Ok(revision)
        }
    }
}

/// Compares the keys of the two clusters before the mirror's first write, and returns those that
/// differ or exist only in the target cluster. Also records the target's keys in `writer.ledger` as
/// the mirror's own copies, so that equal keys are not written again.
async fn compare(
    writer: &TargetWriter<'_, impl MirrorEnvironment>,
    choices: ExistingKeyArgs,
) -> Result<TargetScanResult, MirrorError> {
    let TargetWriter { env, ledger, .. } = writer;
    let mut findings = TargetScanResult::default();

    let mut pages = env.list_target();
    while let Some(page) = writer.with_retries(async || pages.next().await.transpose()).await? {
        page.iter().for_each(|pair| ledger.borrow_mut().adopt(&pair.key, TargetVersion::of(pair)));
    }
    if ledger.borrow().key_count() == 0 {
        return Ok(findings);
    }

    let SourceListing { revision, key_count, mut pages } =
        writer.with_retries(async || env.list_source(0, Vec::new()).await).await?;
    ledger.borrow_mut().begin_listing();
    while let Some(page) = writer.with_retries(async || pages.next().await.transpose()).await? {
        let mut ledger = ledger.borrow_mut();
        for put in &page {
            ledger.mark_listed(&put.key);
            if ledger.contains(&put.key) && ledger.needs_write(put) {
                findings.differing_keys.push(Bytes::copy_from_slice(&put.key));
                if choices.differing != Some(DifferingKeysAction::Overwrite) {
                    ledger.leave_to_other_clients(put);
                }
            }
        }
    }
    findings.extra_keys = ledger.borrow().unlisted_keys();
    findings.is_source_empty = key_count == 0;
    findings.revision = revision;
    Ok(findings)
}

fn print_keys(kind: &str, keys: &[Bytes]) {
    keys.iter().take(MAX_PRINTED_KEYS).for_each(|key| note!("{kind}: {}", quote(key)));
    if keys.len() > MAX_PRINTED_KEYS {
        note!("{kind}: {} more keys", keys.len() - MAX_PRINTED_KEYS);
    }
}
