//! Finds new TTLs for the deleted keys whose own lease a compaction has dropped.
//!
//! Only an archive can prove that such a key has time left (`backup/archive/key_ttls.rs`). A backup
//! file has no time, and does not show what happened to a lease after it was saved.

use std::collections::{BTreeMap, BTreeSet};

use mokv_client::{Client, Keys, RangeRequest};

use super::args::UndoArgs;
use crate::backup::archive::{RestorePoint, TOLERANCE_MS};
use crate::backup::undo::{ProvenTtl, UndoScan};
use crate::cli::archive::{ArchiveHandle, LocalHost};
use crate::cli::exit::{CliError, warning};
use crate::cli::input::point_in_time::now_ms;

/// Returns the TTLs that provably have time left, by the id of the lease in `ended_leases` that
/// each replaces. Their times are those of this machine's clock.
pub(super) async fn prove(
    client: &Client,
    args: &UndoArgs,
    scan: &UndoScan,
    ended_leases: &BTreeSet<i64>,
) -> Result<BTreeMap<i64, ProvenTtl>, CliError> {
    let (Some(from), Some(timeline)) = (&args.state.source.from, scan.range.timeline) else {
        return Ok(BTreeMap::new());
    };
    let keys = scan.keys_with_own_lease(ended_leases);
    if keys.is_empty() {
        return Ok(BTreeMap::new());
    }

    // The archive of another cluster, or of this one before a restore, does not show why this
    // cluster lacks a lease.
    let present = client.range(RangeRequest::new(Keys::prefix(args.prefix())).count_only()).await?;
    let cluster_id = present.header.unwrap_or_default().cluster_id;
    let archive = ArchiveHandle::open(from)?;
    let base = Some(RestorePoint::Revision(scan.range.base));
    let listing = archive.list(Some(timeline), base)?;
    let catalog = listing.reader.catalog(timeline).filter(|listed| listed.cluster() == cluster_id);
    let Some(catalog) = catalog else { return Ok(BTreeMap::new()) };

    let proven = catalog.prove_key_ttls(scan.range.base, &keys, &LocalHost);
    let mut ttls = proven.unwrap_or_else(|error| {
        let cause = listing.unrestorable_error(base, error);
        warning!("cannot tell how long deleted keys with a TTL had left: {cause}");
        BTreeMap::new()
    });

    // A new TTL starts when its put commits, which may be a whole timeout after it was computed.
    // The archive's times are also slightly uncertain. So every TTL ends that much earlier.
    let margin_ms = args.client.timeout.as_millis() as u64 + TOLERANCE_MS;
    let bucket_ms = archive.bucket.now_ms().saturating_add(margin_ms);
    let local_ms = now_ms();
    ttls.retain(|_, ttl| {
        ttl.ends_ms = local_ms.saturating_add(ttl.ends_ms.saturating_sub(bucket_ms));
        ttl.remaining_s(local_ms) > 0
    });
    Ok(ttls)
}
