//! Replaces the crate `crc32fast` in the fuzz targets: every checksum is 0. With real checksums,
//! nearly all inputs would be rejected before they reach a decoder.

/// Returns 0.
#[must_use]
pub fn hash(_bytes: &[u8]) -> u32 {
    0
}

/// Computes the checksum 0.
#[derive(Clone, Debug, Default)]
pub struct Hasher;

impl Hasher {
    /// Creates a hasher.
    #[must_use]
    pub fn new() -> Hasher {
        Hasher
    }

    /// Creates a hasher, and ignores the initial checksum.
    #[must_use]
    pub fn new_with_initial(_before: u32) -> Hasher {
        Hasher
    }

    /// Creates a hasher, and ignores the initial checksum and length.
    #[must_use]
    pub fn new_with_initial_len(_before: u32, _len_bytes: u64) -> Hasher {
        Hasher
    }

    /// Ignores the bytes.
    pub fn update(&mut self, _bytes: &[u8]) {}

    /// Does nothing.
    pub fn reset(&mut self) {}

    /// Ignores the other hasher.
    pub fn combine(&mut self, _other: &Hasher) {}

    /// Returns 0.
    #[must_use]
    pub fn finalize(self) -> u32 {
        0
    }
}
