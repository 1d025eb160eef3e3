//! Decides what an undo does with each key.
//!
//! ```text
//!               base                  until                  now
//!   revisions ───┼───── the mistake ────┼──── later writes ───┼──►
//!             `before`               `left`               `present`
//! ```
//!
//! A key gets its version `before` again, unless it was written later. Without `until`, only deletes are
//! the mistake. A key that is as it was needs no step, so a repeated undo does only what is left.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

/// The memory of a key in a survey and in its plan, beside its bytes and its value.
const KEY_OVERHEAD_BYTES: usize = 512;

/// The revisions to undo.
#[derive(Clone, Copy, Debug)]
pub struct Mistake {
    /// The last revision before the mistake.
    pub base: u64,
    /// The last revision of the mistake.
    pub until: Option<u64>,
    /// The timeline of an archive, to which these revisions belong.
    pub timeline: Option<u32>,
}

/// The exceptions that the user allows.
#[derive(Clone, Copy, Debug, Default)]
pub struct Policy {
    /// Puts back the keys that were written after the mistake.
    pub overwrite: bool,
    /// Puts back the keys whose lease has ended, without a lease.
    pub drop_ended_leases: bool,
}

/// A put or a delete, from any source.
#[derive(Clone, Copy)]
pub struct Change<'a> {
    /// The key that changed.
    pub key: &'a [u8],
    /// `None` for a delete.
    pub value: Option<&'a [u8]>,
    /// The revision of the change.
    pub revision: u64,
    /// The lease of a put, or 0.
    pub lease: i64,
}

/// The version of a key before the mistake.
#[derive(Clone, Debug, Default)]
pub struct Before {
    /// Its value.
    pub value: Bytes,
    /// The revision that wrote it.
    pub revision: u64,
    /// Its lease, or 0.
    pub lease: i64,
}

/// Collects the versions of the keys that a mistake may have changed. For each key, the source gives the
/// changes of the mistake first, then the version before it, and then the present one.
pub struct Survey {
    /// The revisions to undo.
    pub mistake: Mistake,
    /// The source has all changes of the mistake, so no other key needs an entry.
    has_changes: bool,
    keys: BTreeMap<Bytes, Key>,
    bytes: usize,
    limit_bytes: usize,
}

#[derive(Default)]
struct Key {
    before: Option<Before>,
    /// The revision of the version that the mistake left, or 0 after a delete.
    left: u64,
    is_changed_later: bool,
    present: Option<Present>,
}

#[derive(Clone, Copy)]
struct Present {
    revision: u64,
    lease: i64,
    value_bytes: usize,
    has_old_value: bool,
}

/// The survey has outgrown its memory.
#[derive(Debug, thiserror::Error)]
#[error("the keys need more than {} MiB of memory; undo a longer --prefix at a time", .0 >> 20)]
pub struct TooLarge(usize);

/// The effect of an undo on one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    /// Puts a deleted key back.
    Create,
    /// Puts the earlier value back.
    Update,
    /// Deletes a key that the mistake created.
    Delete,
    /// Leaves a key that was written after the mistake.
    SkipWritten,
    /// Leaves a key whose lease has expired or was revoked.
    SkipEnded,
}

/// A key that is not as it was before the mistake.
#[derive(Debug)]
pub struct Step {
    /// The action for this key.
    pub action: Action,
    /// Its name.
    pub key: Bytes,
    /// The version to write, or `None` for a delete.
    pub before: Option<Before>,
    /// The revision of the present version, or 0 without one.
    pub expected: u64,
    /// The write creates the key, or makes its value longer.
    pub grows: bool,
}

impl Survey {
    /// Begins a survey. `has_changes` says whether the source shows the changes of the mistake.
    pub fn new(mistake: Mistake, has_changes: bool, limit_bytes: usize) -> Survey {
        Survey { mistake, has_changes, keys: BTreeMap::new(), bytes: 0, limit_bytes }
    }

    /// Adds a change after the base.
    pub fn add_change(&mut self, change: Change<'_>) -> Result<(), TooLarge> {
        if self.mistake.until.is_none_or(|until| change.revision <= until) {
            self.entry(change.key)?.left = if change.value.is_none() { 0 } else { change.revision };
        } else if let Some(key) = self.keys.get_mut(change.key) {
            key.is_changed_later = true;
        }
        Ok(())
    }

    /// Adds a version up to the base. It replaces an earlier one.
    pub fn add_before(&mut self, version: Change<'_>) -> Result<(), TooLarge> {
        if !self.needs(version.key) {
            return Ok(());
        }
        // A value that is not copied keeps the buffer of its whole response.
        let Change { revision, lease, .. } = version;
        let before =
            version.value.map(|it| Before { value: Bytes::copy_from_slice(it), revision, lease });
        self.bytes += before.as_ref().map_or(0, |it| it.value.len());
        let replaced = std::mem::replace(&mut self.entry(version.key)?.before, before);
        self.bytes -= replaced.map_or(0, |it| it.value.len());
        Ok(())
    }

    /// Adds the latest version in the cluster. It replaces an earlier one.
    pub fn add_present(&mut self, version: Change<'_>) -> Result<(), TooLarge> {
        if self.needs(version.key) {
            let key = self.entry(version.key)?;
            key.present = version.value.map(|value| Present {
                revision: version.revision,
                lease: version.lease,
                value_bytes: value.len(),
                has_old_value: key.before.as_ref().is_some_and(|it| it.value == value),
            });
        }
        Ok(())
    }

    /// Returns true if the source shows that the mistake changed no key.
    pub fn is_empty(&self) -> bool {
        self.has_changes && self.keys.is_empty()
    }

    /// Returns the first and the last key that the mistake changed, if the source shows them.
    pub fn bounds(&self) -> Option<(&Bytes, &Bytes)> {
        self.keys.keys().next().zip(self.keys.keys().next_back()).filter(|_| self.has_changes)
    }

    /// Returns the leases that the plan depends on.
    pub fn leases(&self) -> BTreeSet<i64> {
        let changed = self.keys.values().filter(|key| !key.is_as_before(false));
        changed.filter_map(|key| Some(key.before.as_ref()?.lease)).filter(|id| *id != 0).collect()
    }

    /// Returns the steps in the order of their keys.
    pub fn plan(self, ended: &BTreeSet<i64>, policy: Policy) -> Vec<Step> {
        let step = |(name, key): (Bytes, Key)| {
            if key.is_as_before(key.before.as_ref().is_some_and(|it| ended.contains(&it.lease))) {
                return None;
            }
            let expected = key.present.map_or(0, |present| present.revision);
            let is_written_later = match self.mistake.until {
                None => key.present.is_some(),
                // This also holds for a source from before a restore, whose revisions differ.
                Some(_) if self.has_changes => key.is_changed_later || expected != key.left,
                Some(until) => key.is_changed_later || expected > until,
            };
            let action = match (&key.before, key.present) {
                _ if is_written_later && !policy.overwrite => Action::SkipWritten,
                (None, _) => Action::Delete,
                (Some(_), None) => Action::Create,
                (Some(_), Some(_)) => Action::Update,
            };
            let grows = key.before.as_ref().is_some_and(|before| {
                key.present.is_none_or(|present| before.value.len() > present.value_bytes)
            });
            let mut step = Step { action, key: name, before: key.before, expected, grows };
            step.note_ended(ended, policy);
            Some(step)
        };
        self.keys.into_iter().filter_map(step).collect()
    }

    fn needs(&self, key: &[u8]) -> bool {
        !self.has_changes || self.keys.contains_key(key)
    }

    fn entry(&mut self, key: &[u8]) -> Result<&mut Key, TooLarge> {
        if !self.keys.contains_key(key) {
            self.bytes += key.len() + KEY_OVERHEAD_BYTES;
            self.keys.insert(Bytes::copy_from_slice(key), Key::default());
        }
        self.keys
            .get_mut(key)
            .filter(|_| self.bytes <= self.limit_bytes)
            .ok_or(TooLarge(self.limit_bytes))
    }
}

impl Key {
    fn is_as_before(&self, has_lease_ended: bool) -> bool {
        match (&self.before, self.present) {
            (Some(before), Some(it)) => {
                it.has_old_value && (it.lease == before.lease || has_lease_ended)
            }
            (before, present) => before.is_none() && present.is_none(),
        }
    }
}

impl Action {
    /// Returns whether the key changes.
    pub fn is_write(self) -> bool {
        matches!(self, Action::Create | Action::Update | Action::Delete)
    }
}

impl Step {
    /// Returns the lease that the write needs, if any.
    pub fn lease(&self) -> Option<i64> {
        self.before.as_ref().map(|it| it.lease).filter(|id| *id != 0 && self.action.is_write())
    }

    /// Skips the key or drops its lease, if that has ended.
    pub fn note_ended(&mut self, ended: &BTreeSet<i64>, policy: Policy) {
        if self.lease().is_some_and(|id| ended.contains(&id)) {
            match &mut self.before {
                Some(before) if policy.drop_ended_leases => before.lease = 0,
                _ => self.action = Action::SkipEnded,
            }
        }
    }

    /// Returns the size of the key and the value.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.before.as_ref().map_or(0, |it| it.value.len())
    }
}

#[cfg(test)]
mod tests {
    use super::Action::*;
    use super::*;

    const ENDED: i64 = 9;
    const OVERWRITE: Policy = Policy { overwrite: true, drop_ended_leases: false };

    /// Parses `REVISION=VALUE`, with `!` for the ended lease and `+` for another. No value is a delete.
    fn version(text: &str) -> Change<'_> {
        let (revision, value) = text.split_once('=').expect("it has a revision");
        Change {
            key: b"k",
            value: (!value.is_empty()).then(|| value.trim_end_matches(['!', '+']).as_bytes()),
            revision: revision.parse().expect("a number"),
            lease: if value.ends_with('!') { ENDED } else { value.ends_with('+').into() },
        }
    }

    /// Returns the step for a key with this history. The base is 10.
    fn step(history: &str, until: Option<u64>, has_changes: bool, policy: Policy) -> Option<Step> {
        let mut survey =
            Survey::new(Mistake { base: 10, until, timeline: None }, has_changes, usize::MAX);
        let versions = Vec::from_iter(history.split(' ').map(version));
        let (old, new) = versions.split_at(versions.partition_point(|it| it.revision <= 10));
        new.iter().filter(|_| has_changes).for_each(|it| survey.add_change(*it).expect("it fits"));
        old.iter().for_each(|it| survey.add_before(*it).expect("it fits"));
        survey.add_present(*versions.last().expect("not empty")).expect("it fits");
        let ended = &survey.leases() & &BTreeSet::from([ENDED]);
        survey.plan(&ended, policy).pop()
    }

    #[test]
    fn a_key_goes_back_unless_it_was_written_later() {
        // history -> without `until`, until 20, the same from an older backup, until 20 and --overwrite
        let skip = Some(SkipWritten);
        let ended = Some(SkipEnded);
        for (history, expected) in [
            ("5=a", [None; 4]),
            ("5=a 15=", [Some(Create); 4]),
            ("5=a 7= 15=b 16=", [None; 4]),
            ("5=a 20=b", [skip, Some(Update), Some(Update), Some(Update)]),
            ("5=a+ 15=a", [skip, Some(Update), Some(Update), Some(Update)]),
            ("15=b", [skip, Some(Delete), Some(Delete), Some(Delete)]),
            ("5=a 15= 21=b", [skip, skip, skip, Some(Update)]),
            ("5=a 21=b", [skip, None, skip, None]),
            ("5=a 15= 21=b 22=", [Some(Create), skip, Some(Create), Some(Create)]),
            ("5=a 15= 21=a", [None; 4]),
            ("5=a+ 15=", [Some(Create); 4]),
            ("5=a! 15=", [ended; 4]),
            ("5=a! 15= 21=a", [None; 4]),
        ] {
            let found = [
                step(history, None, true, Policy::default()),
                step(history, Some(20), true, Policy::default()),
                step(history, Some(20), false, Policy::default()),
                step(history, Some(20), true, OVERWRITE),
            ];
            assert_eq!(found.map(|step| Some(step?.action)), expected, "{history}");
        }
    }

    #[test]
    fn a_write_compares_the_present_revision_and_keeps_a_living_lease() {
        let policy = Policy { drop_ended_leases: true, ..OVERWRITE };
        for (history, revision, lease) in [("5=a+ 15=b", 15, 1), ("5=a! 15=", 0, 0)] {
            let step = step(history, None, true, policy).expect("it differs");
            let before = step.before.expect("it is a put");
            assert_eq!((step.expected, before.value, before.lease), (revision, "a".into(), lease));
        }
    }

    #[test]
    fn only_a_new_key_or_a_longer_value_grows() {
        for (history, grows) in [
            ("5=a 15=", true),
            ("5=aa 15=b", true),
            ("5=a 15=b", false),
            ("5=a 15=bb", false),
            ("15=b", false),
        ] {
            let step = step(history, Some(20), true, Policy::default()).expect("it differs");
            assert_eq!(step.grows, grows, "{history}");
        }
    }

    #[test]
    fn a_survey_counts_only_the_values_that_it_holds() {
        let mut survey = Survey::new(
            Mistake { base: 10, until: None, timeline: None },
            false,
            KEY_OVERHEAD_BYTES + 9,
        );
        (0..100).for_each(|_| survey.add_before(version("5=four")).expect("it replaces one"));
        assert!(survey.add_before(version("6=too-long")).is_err());
    }
}
