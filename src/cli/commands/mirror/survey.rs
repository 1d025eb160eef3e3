//! Compares the keys that the target already has with the source, before `mokv mirror` makes its first write.
//!
//! The mirror keeps no state on disk. After a restart, it therefore cannot distinguish its own outdated copies from the writes of a program that has already moved to the target. It adopts the keys that equal the source as its own, and requires the operator to decide about extra and differing keys.

use bytes::Bytes;
use futures_util::StreamExt;

use super::ledger::{Found, Ledger};
use super::sides::{Fault, Listing, Sides};
use super::writer::Writer;
use crate::cli::exit::{failed, note};
use crate::cli::quoting::quote;

/// The maximum number of extra keys, and of differing keys, that are printed.
const MAX_NAMED_KEYS: usize = 20;

// The operator's decisions about the keys that already exist in the target when the mirror starts.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(super) struct Choices {
    /// What to do with keys that only the target has at the start
    #[arg(long, value_name = "ACTION", value_enum)]
    pub(super) further: Option<Further>,
    /// What to do with keys that have another value or lease in the target at the start
    #[arg(long, value_name = "ACTION", value_enum)]
    pub(super) differing: Option<Differing>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Further {
    Keep,
    Delete,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Differing {
    Keep,
    Overwrite,
}

#[derive(Default)]
struct Findings {
    /// The keys that exist only in the target.
    further: Vec<Bytes>,
    /// The keys that have another value or lease in the target than in the source.
    differing: Vec<Bytes>,
    is_source_empty: bool,
    /// The revision at which the source was listed, or 0 if the target is empty.
    revision: u64,
}

/// Fills the ledger with the keys that the target already has. Fails if there are extra or differing keys, and the operator has not said what to do with them.
///
/// Returns the revision of the source with which the target was compared, or 0 if the target is empty.
pub(super) async fn survey(
    writer: &Writer<'_, impl Sides>,
    choices: Choices,
) -> Result<u64, Fault> {
    let Findings { further, differing, is_source_empty, revision } = loop {
        match compare(writer, choices).await {
            Err(Fault::Lost) => _ = writer.ledger.replace(Ledger::default()),
            findings => break findings?,
        }
    };
    name("only in the target", &further);
    name("different in the target", &differing);

    let mut flags = Vec::new();
    if !further.is_empty() && choices.further.is_none() {
        flags.push("--further keep or delete");
    }
    if !differing.is_empty() && choices.differing.is_none() {
        flags.push("--differing keep or overwrite");
    }
    if !flags.is_empty() {
        return Err(Fault::Other(failed!(
            "the target has {} further and {} differing keys, which a program may have written there; nothing \
             was written; give {}",
            further.len(),
            differing.len(),
            flags.join(", and ")
        )));
    }

    // Extra keys that stay in the ledger are deleted by the first listing of the source.
    match choices.further {
        Some(Further::Delete) if is_source_empty => Err(Fault::Other(failed!(
            "the source has no key with this prefix, so --further delete would empty the target; nothing was \
             written; check --from and the prefix"
        ))),
        Some(Further::Delete) => Ok(revision),
        Some(Further::Keep) | None => {
            further.iter().for_each(|key| writer.ledger.borrow_mut().forget(key));
            Ok(revision)
        }
    }
}

/// Adopts all keys of the target into the ledger, and compares them with a listing of the source.
async fn compare(writer: &Writer<'_, impl Sides>, choices: Choices) -> Result<Findings, Fault> {
    let Writer { sides, ledger, .. } = writer;
    let mut findings = Findings::default();

    let mut pages = sides.list_target();
    while let Some(page) = writer.patiently(async || pages.next().await.transpose()).await? {
        page.iter().for_each(|pair| ledger.borrow_mut().adopt(&pair.key, Found::of(pair)));
    }
    if ledger.borrow().key_count() == 0 {
        return Ok(findings);
    }

    let Listing { revision, keys, mut pages } =
        writer.patiently(async || sides.list_source(0, Vec::new()).await).await?;
    ledger.borrow_mut().begin_list();
    while let Some(page) = writer.patiently(async || pages.next().await.transpose()).await? {
        let mut ledger = ledger.borrow_mut();
        for put in &page {
            ledger.mark_listed(&put.key);
            if ledger.has(&put.key) && ledger.needs_write(put) {
                findings.differing.push(Bytes::copy_from_slice(&put.key));
                if choices.differing != Some(Differing::Overwrite) {
                    ledger.cede(put);
                }
            }
        }
    }
    findings.further = ledger.borrow().unlisted();
    findings.is_source_empty = keys == 0;
    findings.revision = revision;
    Ok(findings)
}

fn name(kind: &str, keys: &[Bytes]) {
    keys.iter().take(MAX_NAMED_KEYS).for_each(|key| note!("{kind}: {}", quote(key)));
    if keys.len() > MAX_NAMED_KEYS {
        note!("{kind}: {} more keys", keys.len() - MAX_NAMED_KEYS);
    }
}
