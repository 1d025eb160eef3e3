//! Ranges of keys, in the form that etcd's requests have.

use bytes::Bytes;

/// The smallest key. As the end of a range, it means that the range has no end.
const MIN_KEY: Bytes = Bytes::from_static(&[0]);

/// One key, or a range of keys. Strings and bytes convert to one key.
///
/// ```
/// use mokv_client::{Keys, RangeRequest};
///
/// let one = RangeRequest::new("config/port");
/// let many = RangeRequest::new(Keys::prefix("config/"));
/// assert!(one.range_end.is_empty() && many.range_end == "config0");
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys {
    pub(crate) key: Bytes,
    /// Empty for one key.
    pub(crate) range_end: Bytes,
    /// True if the range came from an empty prefix. Deletes reject such a range, because the prefix
    /// may come from an unset variable, and would remove all keys.
    pub(crate) is_empty_prefix: bool,
}

impl Keys {
    /// Returns the range of all keys.
    #[must_use]
    pub fn all() -> Keys {
        Keys::starting_at("")
    }

    /// Returns the range of the keys that begin with `prefix`. An empty prefix matches all keys in
    /// a read or a watch. A delete rejects it; use [`Keys::all`] to delete everything.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Keys {
        let (prefix, is_empty_prefix) = (prefix.as_ref(), prefix.as_ref().is_empty());
        Keys { range_end: prefix_end(prefix), is_empty_prefix, ..Keys::starting_at(prefix) }
    }

    /// Returns the range of the keys from `start` on.
    pub fn starting_at(start: impl AsRef<[u8]>) -> Keys {
        let key = Bytes::copy_from_slice(start.as_ref());
        Keys {
            key: if key.is_empty() { MIN_KEY } else { key },
            range_end: MIN_KEY,
            is_empty_prefix: false,
        }
    }

    /// Returns the range from `start` (inclusive) to `end` (exclusive). It is empty unless `end` is
    /// greater than `start`.
    pub fn between(start: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> Keys {
        match end.as_ref() {
            // In etcd's API, an empty end means a single key, and `\0` means no end. So substitute
            // another empty range.
            [] | [0] => Keys::between([1], [1]),
            end => Keys { range_end: Bytes::copy_from_slice(end), ..Keys::starting_at(start) },
        }
    }
}

impl<K: AsRef<[u8]>> From<K> for Keys {
    fn from(key: K) -> Keys {
        Keys {
            key: Bytes::copy_from_slice(key.as_ref()),
            range_end: Bytes::new(),
            is_empty_prefix: false,
        }
    }
}

/// Returns the end of the range of all keys that begin with `prefix`.
#[must_use]
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    let Some(last) = prefix.iter().rposition(|byte| *byte < u8::MAX) else { return MIN_KEY };
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    end.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RangeRequest;

    #[test]
    fn the_range_of_a_prefix_ends_before_the_next_one() {
        assert_eq!(prefix_end(b"ab"), "ac");
        assert_eq!(prefix_end(b"a\xff\xff"), "b");
        assert_eq!(prefix_end(b"\xff"), "\0");
        assert_eq!(RangeRequest::new(Keys::prefix("")), RangeRequest::new(Keys::all()));
    }

    #[test]
    fn a_range_that_ends_at_the_smallest_key_is_empty() {
        for end in ["", "\0"] {
            let Keys { key, range_end, .. } = Keys::between("a", end);
            assert!(range_end > MIN_KEY && range_end <= key);
        }
    }
}
