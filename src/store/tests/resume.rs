//! Tests watches that start below the compacted revision, and the summary of deletes that they rely
//! on.

use super::*;
use crate::proto::etcdserverpb::PutRequest;
use crate::types::{SnapshotSection, UserId};

/// Checks whether a watch on a range can resume at `start`, and returns the outcome. The check
/// pauses at every opportunity.
fn resume(store: &Store, (key, range_end): (&[u8], &[u8]), start: u64) -> ResumeOutcome {
    let key = key.into();
    let range_end = range_end.into();
    let filter = EventFilter {
        key,
        range_end,
        omits_puts: false,
        omits_deletes: false,
        previous_after: None,
    };
    let Some(mut check) = store.begin_resume_check(Revision(start)) else {
        return ResumeOutcome::Missed;
    };
    loop {
        if let Some(outcome) =
            store.advance_resume_check(&mut check, &filter, &mut WorkBudget { visits: 1, bytes: 1 })
        {
            return outcome;
        }
    }
}

/// Returns the keys and revisions of the events after a revision.
fn events_after(store: &Store, revision: Revision) -> Vec<(u8, u64)> {
    store.events_after(revision).map(|it| (it.key()[0], it.revision().0)).collect()
}

proptest! {
    #[test]
    fn a_watch_resumes_only_if_it_missed_nothing_and_always_if_the_summary_has_space(
        steps in proptest::collection::vec((any_command(), 0u8..8), 0..60),
        max_ranges in prop_oneof![3usize..9, Just(SUMMARY_RANGES)],
        watches in proptest::collection::vec((b'a'..b'n', 0u8..4, 2u64..40), 20),
    ) {
        let mut store = latest_format_store().with_summary_ranges(max_ranges);
        let mut all = Vec::new();
        for (command, step) in steps {
            let before = store.revision();
            store.apply(&command);
            all.extend(events_after(&store, before));
            match step {
                0 => store.discard_trailing_deletes(),
                1 => store = restored(&mut store),
                2..5 => _ = store.trim(),
                _ => {}
            }
        }

        let compacted = store.compacted().0;
        for (key, width, start) in watches.into_iter().filter(|it| it.2 < store.first_event().0) {
            let is_missed = |(changed, at): &&(u8, u64)| (key..key + width.max(1)).contains(changed) && (start..=compacted).contains(at);
            let missed = Vec::from_iter(all.iter().filter(is_missed).copied());
            let end = [key + width];
            match resume(&store, (&[key], &end[..usize::from(width > 0)]), start) {
                ResumeOutcome::At { next, put } => {
                    prop_assert_eq!(next.0, compacted + 1);
                    prop_assert_eq!(missed, Vec::from_iter(put.map(|it| (it.key()[0], it.revision().0))));
                }
                ResumeOutcome::Missed => prop_assert!(!missed.is_empty() || max_ranges < SUMMARY_RANGES),
            }
        }
    }

    #[test]
    fn the_summary_has_each_delete_of_a_plain_list(
        deleted in proptest::collection::vec(("[ab/]{1,5}", 1u64..50), 0..200),
        max_ranges in 3usize..40,
    ) {
        let mut summary = DeleteSummary::new(max_ranges, Revision(0));
        for (key, at) in &deleted {
            summary.add(key.as_bytes(), Revision(*at));
            prop_assert!(summary.snapshot_part(Revision(0)).ranges.len() <= max_ranges);
        }

        let may_have = |key: &str, end: &str, start| summary.may_have_delete(key.as_bytes(), end.as_bytes(), Revision(start), &WorkMeter::default());
        for (key, at) in &deleted {
            prop_assert!(may_have(key, "", *at) && may_have(&key[..1], &format!("{key}\0"), *at), "{}", key);
        }
        let latest = deleted.iter().map(|it| it.1).max().unwrap_or(0);
        prop_assert!(!may_have("\0", "\0", latest + 1) && !may_have("c", "\0", 1));
    }
}

#[test]
fn a_compaction_that_a_client_has_requested_cancels_and_keeps_no_name() {
    let mut store = latest_format_store();
    for command in [set("secret", ""), delete("secret"), set("other", ""), set("other", "")] {
        store.apply(&command);
    }
    store.apply(&Command::Compact(Revision(4)));
    while store.trim() {}
    assert_eq!(
        resume(&store, (b"quiet", b""), 2),
        ResumeOutcome::At { next: Revision(5), put: None }
    );

    store.apply(&Command::AsUser(UserId::NOBODY, Box::new(Command::Compact(Revision(5)))));
    assert_eq!(resume(&store, (b"quiet", b""), 4), ResumeOutcome::Missed);
    assert_eq!(store.delete_summary.snapshot_part(Revision(5)).ranges, []);
}

fn requested_compaction(revision: u64) -> Command {
    Command::AsUser(UserId::NOBODY, Box::new(Command::Compact(Revision(revision))))
}

fn store_after(commands: impl IntoIterator<Item = Command>) -> Store {
    let mut store = latest_format_store();
    commands.into_iter().for_each(|command| store.replay(command));
    store
}

/// Returns whether a snapshot or a backup contains the key "secret", in a version or in the summary
/// of deletes.
fn saves_secret(store: &mut Store, reader: ReaderKind) -> bool {
    let mut view = store.open_snapshot(reader);
    let mut keys = Vec::new();
    loop {
        let page = store.next_page(&mut view, 20).expect("the view is open");
        keys.extend(page.versions.iter().map(|version| version.key().to_vec()));
        if let Some(SnapshotSection::Deletes(part)) = page.section {
            keys.extend(part.ranges.into_iter().flat_map(|range| [range.first, range.last]));
        }
        if page.is_last {
            store.close(&view);
            return keys.iter().any(|key| key == b"secret");
        }
    }
}

#[test]
fn a_requested_compaction_erases_a_name_whenever_the_leader_compacts() {
    let leaders = |revision| Command::Compact(Revision(revision));
    for (compactions, is_kept) in [
        (vec![requested_compaction(3)], false),
        (vec![requested_compaction(4)], false),
        (vec![requested_compaction(3), leaders(5)], false),
        (vec![leaders(3), requested_compaction(3)], false),
        (vec![leaders(5), requested_compaction(3)], false),
        (vec![leaders(3)], true),
        (vec![leaders(5), requested_compaction(2)], true),
        (vec![leaders(5), requested_compaction(6)], true),
    ] {
        let writes = [set("secret", ""), delete("secret"), set("other", ""), set("other", "")];
        let mut store = store_after(writes.into_iter().chain(compactions.clone()));

        assert_eq!(saves_secret(&mut store, ReaderKind::Snapshot), is_kept, "{compactions:?}");
        assert!(is_kept || !saves_secret(&mut store, ReaderKind::Backup), "{compactions:?}");
    }
}

#[test]
fn a_watch_still_gets_the_delete_at_which_a_client_has_compacted() {
    let mut store = store_after([set("secret", ""), delete("secret"), requested_compaction(3)]);
    assert_eq!(store.first_event(), Revision(3));
    assert_eq!(events_after(&store, Revision(2)), [(b's', 3)]);

    // The snapshot omits the delete, so a member restored from it cancels the same watch as
    // compacted.
    let copy = restored(&mut store);
    assert_eq!(resume(&copy, (b"secret", b""), 3), ResumeOutcome::Missed);
    assert_eq!((copy.first_event(), copy.history_hash()), (Revision(4), store.history_hash()));
}

#[test]
fn a_name_that_shares_its_revision_with_a_put_goes_with_the_next_compaction() {
    let delete = DeleteRangeRequest { key: "secret".into(), ..DeleteRangeRequest::default() };
    let put = PutRequest { key: "other".into(), ..PutRequest::default() };
    let success = [Request::RequestDeleteRange(delete), Request::RequestPut(put)]
        .map(|request| RequestOp { request: Some(request) });
    let txn = TxnRequest { success: success.into(), ..TxnRequest::default() };
    let mut store =
        store_after([set("secret", ""), Command::Txn(Box::new(txn)), requested_compaction(3)]);

    let mut copy = restored(&mut store);
    assert_eq!(events_after(&copy, Revision(2)), [(b's', 3), (b'o', 3)]);

    copy.replay(set("other", ""));
    copy.replay(Command::Compact(Revision(4)));
    assert!(!saves_secret(&mut copy, ReaderKind::Snapshot));
}

#[test]
fn a_requested_compaction_keeps_the_watches_that_need_no_erased_name() {
    let writes = || [set("a", ""), delete("a"), set("b", ""), delete("b"), set("c", "")];
    let quiet = ResumeOutcome::At { next: Revision(7), put: None };

    let mut store = store_after(writes().into_iter().chain([Command::Compact(Revision(6))]));
    assert_eq!(store.apply(&requested_compaction(3)).result, Err(StoreError::Compacted));
    assert_eq!(resume(&store, (b"quiet", b""), 3), ResumeOutcome::Missed);
    assert_eq!(resume(&store, (b"quiet", b""), 4), quiet);
    assert_eq!(resume(&store, (b"b", b""), 5), ResumeOutcome::Missed);

    // Revision 4 has a put but no delete, so a watch can still resume there after a client compacts
    // to it.
    let compactions = [requested_compaction(4), Command::Compact(Revision(6))];
    let store = store_after(writes().into_iter().chain(compactions));
    assert_eq!(resume(&store, (b"quiet", b""), 4), quiet);
}

#[test]
fn a_late_compaction_erases_a_name_that_bounds_a_range_of_later_deletes() {
    let mut store = latest_format_store().with_summary_ranges(3);
    for key in ["secret", "secret/2", "a"] {
        store.replay(set(key, ""));
        store.replay(delete(key));
    }
    store.replay(set("other", ""));
    store.replay(Command::Compact(Revision(8)));

    store.replay(requested_compaction(0));
    assert!(saves_secret(&mut store, ReaderKind::Snapshot));

    store.replay(requested_compaction(3));
    assert!(!saves_secret(&mut store, ReaderKind::Snapshot));
    assert_eq!(resume(&store, (b"secret/2", b""), 5), ResumeOutcome::Missed);
}

#[test]
fn the_summary_of_many_deletes_is_small_and_excludes_an_unchanged_adjacent_prefix() {
    let mut summary = DeleteSummary::new(SUMMARY_RANGES, Revision(0));
    let mut prng = crate::prng::Prng::new(1);
    for at in 1..30_000 {
        let team = ["jobs", "sessions"][at as usize % 2];
        summary.add(
            format!("{:x<100}", format!("{team}/{:x}", prng.next_u64())).as_bytes(),
            Revision(at),
        );
        assert!(
            summary.snapshot_bytes() + SUMMARY_RANGES * size_of::<crate::types::DeletedRange>()
                <= 1 << 20
        );
    }
    assert!(!summary.may_have_delete(
        b"registry/",
        b"registry0",
        Revision(1),
        &WorkMeter::default()
    ));
}
