//! Lists the releases. Every answer about compatibility that changes with a release comes from this table.
//!
//! A server names its latest format when it connects, and its generation in the [`Profile`](super::Profile) that
//! follows. A peer knows no more about its release. So a release that adds a [`Capability`] must differ from the one
//! before it in one of the two. CONTRIBUTING.md has the steps for a new format and for a new peer message.

use super::Format;

/// A release of mökv, and what it tells its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release {
    /// Its version.
    pub version: &'static str,
    /// The latest format that it knows.
    pub format: Format,
    /// Tells apart releases that have the same format.
    pub generation: u32,
}

/// All releases, oldest first. The first two have the same version. Only the last row may be unreleased, and only such a row may change.
const RELEASES: &[Release] = &[
    Release { version: "0.1.0", format: Format(0), generation: 0 },
    Release { version: "0.1.0", format: Format(1), generation: 0 },
    Release { version: "0.2.0", format: Format(2), generation: 0 },
    Release { version: "0.3.0", format: Format(3), generation: 0 },
    Release { version: "0.4.0", format: Format(4), generation: 0 },
    Release { version: "0.5.0", format: Format(4), generation: 0 },
    Release { version: "0.6.0", format: Format(4), generation: 0 },
    Release { version: "0.7.0", format: Format(4), generation: 1 },
    Release { version: "0.8.0", format: Format(4), generation: 2 },
    Release { version: "0.9.0", format: Format(4), generation: 2 },
    Release { version: "0.10.0", format: Format(4), generation: 3 },
];

impl Release {
    /// The last release that does not wait for an upgrade to be finished. It would replay an upgrade to any format, and
    /// its client does not say which backups it reads.
    pub const V0_3: Release = Release::first_with(Format(3));
    /// The first release that knows the directory `member/mokv`.
    pub const V0_4: Release = Release::first_with(Format(4));
    /// The release of this build.
    pub const LATEST: Release = RELEASES[RELEASES.len() - 1];
    /// The last release before the latest format. Finishing an upgrade closes the way back to it.
    pub const WAY_BACK: Release = RELEASES[first_row_with(Format::LATEST) - 1];

    /// Returns the oldest release that knows a format.
    ///
    /// # Panics
    /// When the format is beyond the latest.
    #[must_use]
    pub const fn first_with(format: Format) -> Release {
        RELEASES[first_row_with(format)]
    }

    /// Returns whether this release opens a data directory for which a member names the version `oldest`. A version
    /// that is not in the table is later than this build.
    #[must_use]
    pub fn opens(self, oldest: &str) -> bool {
        RELEASES.iter().any(|release| release.version == oldest && release.format <= self.format)
    }
}

const fn first_row_with(format: Format) -> usize {
    let mut row = 0;
    while RELEASES[row].format.0 < format.0 {
        row += 1;
    }
    row
}

/// A peer message, or a meaning of one, that earlier releases lack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(strum::VariantArray))]
pub enum Capability {
    /// A follower takes `Placed` as the answer to a forwarded batch.
    Places,
    /// A server reads a `Profile`.
    Profiles,
    /// A server stays out of the cluster after `Expelled`.
    Expulsion,
    /// A follower takes its leader's `Transfer` as a notice of an operator's choice, or ignores it.
    TransferNotices,
    /// A member answers `AskUsage`.
    Usage,
    /// A server joins again after `TimedOut`.
    Rejoining,
    /// A server exits with a failure after `Replaced`.
    Replacement,
}

impl Capability {
    /// Returns the format and the generation of the first release that has this capability.
    const fn since(self) -> (Format, u32) {
        match self {
            Capability::Places => (Format(1), 0),
            Capability::Profiles | Capability::Expulsion | Capability::TransferNotices => {
                (Format(3), 0)
            }
            Capability::Usage => (Format(4), 0),
            Capability::Rejoining => (Format(4), 2),
            Capability::Replacement => (Format(4), 3),
        }
    }

    /// Returns whether a server with this latest format and this generation has the capability.
    ///
    /// The format decides if it can, because a peer's generation arrives later, and counts as 0 until then.
    #[must_use]
    pub fn is_in(self, format: Format, generation: u32) -> bool {
        let (first_format, first_generation) = self.since();
        if first_generation == Release::first_with(first_format).generation {
            format >= first_format
        } else {
            generation >= first_generation
        }
    }
}

#[cfg(test)]
mod tests {
    use strum::VariantArray;

    use super::*;

    #[test]
    fn the_table_has_this_version_and_every_format_in_order() {
        assert!(RELEASES.iter().any(|release| release.version == env!("CARGO_PKG_VERSION")));
        for pair in RELEASES.windows(2) {
            let (earlier, later) = (pair[0], pair[1]);
            assert!(
                (earlier.format.0..=earlier.format.0 + 1).contains(&later.format.0),
                "{later:?}"
            );
            assert!(earlier.generation <= later.generation, "{later:?}");
        }
    }

    /// This fails for a new capability whose row repeats the format and the generation of a released one.
    #[test]
    fn each_capability_begins_with_its_release() {
        for &capability in Capability::VARIANTS {
            let version = match capability {
                Capability::Places => "0.1.0",
                Capability::Profiles | Capability::Expulsion | Capability::TransferNotices => {
                    "0.3.0"
                }
                Capability::Usage => "0.4.0",
                Capability::Rejoining => "0.8.0",
                Capability::Replacement => "0.10.0",
            };
            let first = RELEASES.iter().rposition(|release| release.version == version);
            let first = first.expect("the release has a row");

            for (row, release) in RELEASES.iter().enumerate() {
                let is_in = capability.is_in(release.format, release.generation);
                assert_eq!(is_in, row >= first, "{capability:?} in {release:?}");
            }
        }
    }

    #[test]
    fn a_release_opens_the_directories_of_its_format_and_of_earlier_ones() {
        let opened = |by: Release| ["0.3.0", "0.4.0", "99.0.0", ""].map(|oldest| by.opens(oldest));
        assert_eq!(opened(Release::V0_3), [true, false, false, false]);
        assert_eq!(opened(Release::LATEST), [true, true, false, false]);
    }
}
