//! Compares the results of our checker with those of an independent reference checker, `todc-utils`
//! (see `oracle.rs`).

use std::collections::BTreeMap;

use crate::checker::log::WriteLog;
use crate::checker::projection::RegisterHistory;
use crate::checker::register::{MAX_CONFIGURATIONS, SearchOutcome, search};
use crate::checker::shrink::explain;
use crate::checker::{AnomalyKind, check};
use crate::history::ClientHistory;
use mokv::prng::Prng;

use super::corrupt::InjectedAnomaly;
use super::generate::{HistoryShape, linearizable_history};
use super::oracle;

/// The number of histories of each kind.
const HISTORIES: usize = 1000;

fn small_shape(prng: &mut Prng) -> HistoryShape {
    HistoryShape {
        clients: 2 + prng.below(4) as u32,
        keys: 1 + prng.below(4),
        operations: 10 + prng.below(31) as usize,
        unknown_percent: prng.below(3) * 8,
        hot_percent: prng.below(3) * 30,
        with_stale_reads: prng.below(2) == 0,
    }
}

/// Returns `count` histories that the reference checker rejects. Each has one injected anomaly; the
/// kinds are used round-robin.
fn corrupted(count: usize) -> Vec<(InjectedAnomaly, ClientHistory)> {
    let mut prng = Prng::new(3);
    let mut found = Vec::with_capacity(count);
    while found.len() < count {
        let fault = InjectedAnomaly::ALL[found.len() % InjectedAnomaly::ALL.len()];
        let shape = small_shape(&mut prng);
        let history = linearizable_history(shape, &mut prng);
        let broken = fault.inject_into(&history, &mut prng);
        found.extend(broken.filter(|broken| !oracle::is_map(broken)).map(|broken| (fault, broken)));
    }
    found
}

/// Asserts that both checkers agree on each key. Returns the number of keys that they reject.
fn assert_registers_agree(history: &ClientHistory) -> usize {
    // The search needs the reconstructed log, which fails for a history with, for example, phantom
    // values.
    let Ok(log) = WriteLog::of(history) else { return 0 };
    let mut rejected = 0;
    for projection in RegisterHistory::of_all_keys(history, &log) {
        let ours = search(&projection, MAX_CONFIGURATIONS);
        assert_ne!(ours, SearchOutcome::GaveUp, "{}", projection.key);
        let theirs = oracle::is_register(history, projection.key);
        let key = projection.key;
        assert_eq!(
            ours == SearchOutcome::Linearizable,
            theirs,
            "{key} of\n{}",
            history.to_json_lines()
        );
        rejected += usize::from(!theirs);
    }
    rejected
}

#[test]
fn a_thousand_valid_histories_are_accepted_by_both_checkers() {
    let mut prng = Prng::new(1);
    for _ in 0..HISTORIES {
        let shape = small_shape(&mut prng);
        let history = linearizable_history(shape, &mut prng);
        if let Err(violation) = check(&history) {
            panic!("{violation}\nof\n{}", history.to_json_lines());
        }
        assert!(oracle::is_map(&history), "{}", history.to_json_lines());
        assert_eq!(assert_registers_agree(&history), 0);
    }
}

#[test]
fn a_thousand_corrupted_histories_are_rejected_by_both_checkers() {
    let mut rejected_registers = 0;
    let mut rejected_as: BTreeMap<InjectedAnomaly, Vec<AnomalyKind>> = BTreeMap::new();
    for (fault, history) in corrupted(HISTORIES) {
        let Err(violation) = check(&history) else {
            panic!("{fault:?} was accepted in\n{}", history.to_json_lines());
        };
        let is_decided = !matches!(violation.kind, AnomalyKind::Undecided(_));
        assert!(is_decided, "{violation}\n{}", history.to_json_lines());
        rejected_as.entry(fault).or_default().push(violation.kind);
        rejected_registers += assert_registers_agree(&history);
    }
    for fault in InjectedAnomaly::ALL {
        assert!(rejected_as.contains_key(&fault), "{fault:?} found no place");
    }
    let kinds: Vec<_> = rejected_as.values().flatten().collect();
    for kind in
        [AnomalyKind::Phantom, AnomalyKind::Numbering, AnomalyKind::RealTime, AnomalyKind::List]
    {
        assert!(kinds.contains(&&kind), "nothing was rejected as {kind}");
    }
    assert!(rejected_registers >= 100, "only {rejected_registers} registers were rejected");
}

/// Two large workloads: one hot key with ten clients, and one that resembles a simulator run.
const LARGE: [HistoryShape; 2] = [
    HistoryShape {
        clients: 10,
        keys: 1,
        operations: 2000,
        unknown_percent: 5,
        hot_percent: 100,
        with_stale_reads: true,
    },
    HistoryShape {
        clients: 15,
        keys: 20,
        operations: 5000,
        unknown_percent: 3,
        hot_percent: 30,
        with_stale_reads: true,
    },
];

#[test]
fn large_histories_with_many_indeterminate_writes_are_decided() {
    let mut prng = Prng::new(4);
    for shape in LARGE {
        let history = linearizable_history(shape, &mut prng);
        assert_eq!(check(&history), Ok(()));
        // A read that misses an acknowledged write is an anomaly whatever the indeterminate writes
        // did. In most cases the register search, which ignores revisions, detects it too.
        let mut stuck = 0;
        for fault in [
            InjectedAnomaly::StaleRead,
            InjectedAnomaly::LostWrite,
            InjectedAnomaly::StaleRead,
            InjectedAnomaly::LostWrite,
        ] {
            let broken = fault.inject_into(&history, &mut prng).expect("a large history has room");
            assert!(check(&broken).is_err(), "{fault:?} in {shape:?}");
            let log = WriteLog::of(&broken).expect("every value was written");
            for projection in RegisterHistory::of_all_keys(&broken, &log) {
                match search(&projection, MAX_CONFIGURATIONS) {
                    SearchOutcome::Linearizable => {}
                    SearchOutcome::NotLinearizable { .. } => {
                        stuck += 1;
                        let violation = explain(&broken, projection);
                        assert!(violation.operations.len() < 20, "{violation}");
                    }
                    SearchOutcome::GaveUp => panic!("{fault:?} in {shape:?}"),
                }
            }
        }
        assert!(stuck >= 2, "only {stuck} of 4 in {shape:?}");
    }
}

#[test]
fn a_search_that_takes_too_long_is_given_up() {
    let mut prng = Prng::new(5);
    let history = linearizable_history(LARGE[0], &mut prng);
    let log = WriteLog::of(&history).expect("it is valid");
    let projections = RegisterHistory::of_all_keys(&history, &log);
    assert_eq!(search(&projections[0], 10), SearchOutcome::GaveUp);
}
