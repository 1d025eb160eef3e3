//! Names the previous release, and formats the error for peers that are older than that.
//!
//! Two numbers identify a peer's release: the latest store format that it supports, which must be
//! at least [`StoreFormat::AUTOMATIC`](super::StoreFormat::AUTOMATIC), and the
//! [generation](super::PeerInfo::OLDEST_GENERATION) in its peer info.

/// The only other release whose servers can be in one cluster with servers of this release.
pub const PREVIOUS_RELEASE: &str = "0.12.0";

/// Returns a message that the named servers run a release that is too old, with advice on how to
/// upgrade.
#[must_use]
pub fn outdated_advice(names: &[String]) -> String {
    let (names, verb) = (names.join(", "), if names.len() == 1 { "runs" } else { "run" });
    format!(
        "{names} {verb} a release before {PREVIOUS_RELEASE}; upgrade all members to {PREVIOUS_RELEASE} first, or stop all \
         and upgrade them together"
    )
}
