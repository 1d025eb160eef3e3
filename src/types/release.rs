//! Names the previous release, and words the refusal of older ones.
//!
//! A peer shows its release by two numbers: its latest format, which must be at least
//! [`Format::AUTOMATIC`](super::Format::AUTOMATIC), and the [generation](super::Profile::OLDEST_GENERATION) in its profile.

/// The only other release with which this one forms a cluster.
pub const PREVIOUS_RELEASE: &str = "0.12.0";

/// Says that the servers with these names are too old, and what to do.
#[must_use]
pub fn outdated_advice(names: &[String]) -> String {
    let (names, verb) = (names.join(", "), if names.len() == 1 { "runs" } else { "run" });
    format!(
        "{names} {verb} a release before {PREVIOUS_RELEASE}; upgrade all members to {PREVIOUS_RELEASE} first, or stop all \
         and upgrade them together"
    )
}
