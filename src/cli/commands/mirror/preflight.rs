//! Checks both clusters before `mokv mirror` writes anything.
//!
//! The first call to each cluster is not repeated. A wrong address thus fails the command at once,
//! whereas later it would look like an outage.

use std::collections::HashSet;

use mokv_client::{Compare, KeyValue, Keys, PutRequest, RangeRequest, TxnRequest};

use super::clusters::{MirrorCluster, MirrorClusterPair};
use super::machine::checkpoint::MirrorCheckpoint;
use super::machine::settings::{CHECKPOINT_PREFIX, MirrorPrefixes};
use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, failed, usage, warning};
use crate::cli::quoting::quote;

/// The maximum number of leases that the mirrored keys may have. Each becomes an ordinary lease of
/// the target, and mökv grants one user at most this many.
const MAX_LEASES: usize = 1_800_000;

pub(super) struct MirrorPreflight<'a> {
    clusters: &'a MirrorClusterPair,
    prefixes: MirrorPrefixes,
    client_args: &'a ClientArgs,
    pub(super) source_id: u64,
    target_id: u64,
    /// The target's checkpoint for the same prefix.
    pub(super) previous: Option<KeyValue>,
    /// The checkpoints that the user may read.
    reads_source_checkpoints: bool,
    reads_target_checkpoints: bool,
}

impl<'a> MirrorPreflight<'a> {
    /// Runs all checks.
    pub(super) async fn run(
        clusters: &'a MirrorClusterPair,
        prefixes: MirrorPrefixes,
        client_args: &'a ClientArgs,
    ) -> Result<MirrorPreflight<'a>, CliError> {
        let MirrorClusterPair { source, target } = clusters;
        let (source_position, target_position) = tokio::join!(source.probe(), target.probe());
        let source_id = source_position.map_err(|error| source.error(error))?.id;
        let target_id = target_position?.id;
        if source_id == 0 {
            return Err(failed!(
                "the source has no cluster id, so it only emulates etcd, as kine does; a mirror needs etcd or \
                 mökv, so copy the keys with `mokv export` and `mokv import`"
            ));
        }
        if source_id == target_id {
            return Err(usage!(
                "--from and --endpoints lead to the same cluster; give the target in --endpoints"
            ));
        }

        let key = prefixes.checkpoint_key();
        let (previous, leases, source_checkpoints, target_checkpoints) = tokio::join!(
            read_own_checkpoint(target, &key),
            check_lease_count(source),
            may_read_checkpoints(source),
            may_read_checkpoints(target),
        );
        leases?;
        let preflight = MirrorPreflight {
            clusters,
            prefixes,
            client_args,
            source_id,
            target_id,
            previous: previous?,
            reads_source_checkpoints: source_checkpoints?,
            reads_target_checkpoints: target_checkpoints?,
        };
        preflight.check_other_mirrors().await?;
        Ok(preflight)
    }

    /// Fails if another mirror writes some of the same keys, or copies them back to the source.
    pub(super) async fn check_other_mirrors(&self) -> Result<(), CliError> {
        let MirrorPrefixes { source, target } = &self.prefixes;
        let overlap = |one: &str, other: &str| one.starts_with(other) || other.starts_with(one);

        if self.reads_target_checkpoints {
            for (key, prefix, checkpoint) in running_mirrors(&self.clusters.target).await? {
                // A restart takes over the checkpoint of its earlier run.
                let is_same = prefix == *target
                    && checkpoint.source_prefix == *source
                    && checkpoint.source_id == self.source_id;
                if !is_same && overlap(&prefix, target) {
                    let delete = self.client_args.advice("delete").operand(key);
                    let error =
                        failed!("another mirror writes the overlapping prefix {}", quote(prefix));
                    return Err(error
                        .with_remedy(format_args!("stop it, or if it has died, run `{delete}`")));
                }
            }
        }
        if self.reads_source_checkpoints {
            for (key, prefix, checkpoint) in running_mirrors(&self.clusters.source).await? {
                if checkpoint.source_id == self.target_id
                    && overlap(&prefix, source)
                    && overlap(&checkpoint.source_prefix, target)
                {
                    return Err(failed!(
                        "another mirror copies these keys in the opposite direction; stop it, or if it has \
                         died, delete the key {} in the source",
                        quote(key)
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Returns the key, the target prefix and the value of each checkpoint that has not ended.
async fn running_mirrors(
    cluster: &MirrorCluster,
) -> Result<Vec<(String, String, MirrorCheckpoint)>, CliError> {
    let pairs = cluster.call(async || cluster.client.get_prefix(CHECKPOINT_PREFIX).await).await?;
    let running = pairs.iter().filter_map(|pair| {
        let checkpoint = MirrorCheckpoint::decode(pair).filter(|checkpoint| !checkpoint.ended)?;
        let key = str::from_utf8(&pair.key).ok()?;
        Some((key.to_owned(), key.strip_prefix(CHECKPOINT_PREFIX)?.to_owned(), checkpoint))
    });
    Ok(running.collect())
}

async fn may_read_checkpoints(cluster: &MirrorCluster) -> Result<bool, CliError> {
    match cluster
        .client
        .range(RangeRequest::new(Keys::prefix(CHECKPOINT_PREFIX)).count_only())
        .await
    {
        Ok(_) => Ok(true),
        Err(error) if error.is_permission_denied() => {
            warning!(
                "may not read {} in the {}; make sure that no other mirror writes these keys there",
                quote(CHECKPOINT_PREFIX),
                cluster.side
            );
            Ok(false)
        }
        Err(error) => Err(cluster.error(error)),
    }
}

/// Reads the checkpoint in a transaction that also has a put with a version, in a branch that never
/// runs. The target rejects it if it lacks that operation, or the user may not write the key.
async fn read_own_checkpoint(
    target: &MirrorCluster,
    key: &str,
) -> Result<Option<KeyValue>, CliError> {
    let request = TxnRequest::new()
        .when(Compare::version(key).less_than(0))
        .then(PutRequest::new(key, "").with_version(1))
        .otherwise(RangeRequest::new(key));
    match target.with_retries(async || target.client.txn(request.clone()).await).await {
        Ok(response) => Ok(response.pairs().next().cloned()),
        Err(error) if error.is_unsupported() => Err(failed!(
            "the target cannot keep the versions of keys, so it must be mökv with a finalized upgrade: {error}; \
             to move keys to etcd, see \"Move an application back\" in docs/migrate.md"
        )),
        Err(error) if error.is_permission_denied() => Err(CliError::from(error).with_remedy(
            format_args!("the mirror must read and write its checkpoint {}", quote(key)),
        )),
        Err(error) => Err(error.into()),
    }
}

/// Fails if the source's keys have more leases than the target grants. That is possible in mökv,
/// where a key with its own TTL has a lease that counts towards no limit.
async fn check_lease_count(source: &MirrorCluster) -> Result<(), CliError> {
    if !source.client.lease_count().await.is_ok_and(|count| count > MAX_LEASES as u64) {
        return Ok(());
    }

    let mut pages = source.client.pages(RangeRequest::new(source.keys.clone()).keys_only());
    let mut leases = HashSet::new();
    while let Some(page) = source.call(async || pages.next().await).await? {
        leases.extend(page.iter().map(|pair| pair.lease).filter(|id| *id != 0));
        if leases.len() > MAX_LEASES {
            return Err(failed!(
                "the source's keys have over {MAX_LEASES} leases or TTLs, and a mirror needs a lease in the \
                 target for each; mirror a longer prefix, or copy the keys with `mokv export` and `mokv import`"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_limit_on_leases_is_that_of_one_user() {
        assert_eq!(super::MAX_LEASES, mokv::types::Lease::MAX_COUNT / 10 * 9);
    }
}
