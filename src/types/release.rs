//! Names the previous release, and formats the error for peers that are older than that.
//!
//! Two numbers show whether a peer's release is recent enough. The latest store format (version of
//! the rules for applying the log) that it supports must be at least
//! [`StoreFormat::AUTOMATIC`](super::StoreFormat::AUTOMATIC). Its generation, a number that each
//! release raises, must be at least
//! [`PeerInfo::OLDEST_GENERATION`](super::PeerInfo::OLDEST_GENERATION).

/// The only other release whose servers can be in one cluster with servers of this release.
pub const PREVIOUS_RELEASE: &str = "0.12.0";

/// Returns a message that the named servers run a release that is too old, with advice on how to
/// upgrade.
#[must_use]
pub fn outdated_advice(names: &[String]) -> String {
    let verb = if names.len() == 1 { "runs" } else { "run" };
    let names = names.join(", ");
    format!(
        "{names} {verb} a release before {PREVIOUS_RELEASE}; upgrade all members to {PREVIOUS_RELEASE} first, or stop all \
         and upgrade them together"
    )
}
