//! Crashes servers at every disk op. Recovery must find all acknowledged data, and no entries that
//! were replaced.

use super::model::ExpectedState;
use super::server::{CrashedServer, Server, StorageEvent, run_history};
use crate::prng::Prng;

#[test]
fn a_crash_at_any_op_loses_nothing_acknowledged_and_brings_nothing_replaced_back() {
    let mut crash_at = 0;
    loop {
        let mut finished = false;
        for seed in 0..8 {
            match run_history(seed, crash_at) {
                Err(crashed) => check_recovery_after(*crashed),
                Ok(server) => {
                    finished = true;
                    check_recovery_after(server.crash());
                }
            }
        }
        if finished {
            break;
        }
        crash_at += 1;
    }
    assert!(crash_at > 150, "the history has only {crash_at} ops");
}

/// Recovers a server, and checks that it can append, crash and recover again.
fn check_recovery_after(crashed: CrashedServer) {
    let Some(mut server) = crashed.recover() else { return };
    for (at, size) in [100, 9000, 9000].into_iter().enumerate() {
        let first = server.model.last() + 1;
        let append = StorageEvent::Append { first, term: 90 + at as u64, sizes: vec![size] };
        server.apply(&append).unwrap_or_else(|_| panic!("no crash was planned"));
    }
    let model = server.model.clone();
    let server = server.crash().recover().expect("a server with a history");
    assert_eq!(server.model, model);
}

/// Returns a random event that is possible in this state.
fn any_event(model: &ExpectedState, prng: &mut Prng) -> StorageEvent {
    let term = model.hard_state.term.0.max(1);
    let snapshot = model.snapshot.0;
    let last = model.last();
    match prng.below(12) {
        0 => StorageEvent::Vote { term: term + 1 },
        1 => StorageEvent::Spare,
        2 => StorageEvent::Join,
        3 if last > snapshot => {
            let index = snapshot + 1 + prng.below(last - snapshot);
            let term = model.term_at(index).expect("the log holds what follows the snapshot");
            StorageEvent::Snapshot { index, term }
        }
        4 | 5 => StorageEvent::Truncate {
            first_retained: snapshot + 1 - prng.below(snapshot.min(3) + 1),
        },
        6 => StorageEvent::Install { index: snapshot + 1 + prng.below(12), term },
        _ => {
            let conflict = prng.below(4) == 0;
            let after = if conflict { snapshot + prng.below(last - snapshot + 1) } else { last };
            let count = 1 + prng.below(4);
            let sizes = (0..count).map(|_| [1, 200, 3000, 9000, 15_000][prng.below(5) as usize]);
            StorageEvent::Append {
                first: after + 1,
                term: term + u64::from(conflict),
                sizes: sizes.collect(),
            }
        }
    }
}

#[test]
fn random_histories_survive_crash_after_crash() {
    for seed in 0..150 {
        let mut prng = Prng::new(seed);
        let Ok(mut server) = Server::start(seed, u64::MAX) else { panic!("no crash was planned") };
        for _ in 0..6 {
            server.ops_left = prng.below(80);
            let crashed = loop {
                let event = any_event(&server.model, &mut prng);
                if let Err(crashed) = server.apply(&event) {
                    break crashed;
                }
            };
            server = crashed.recover().expect("a server with an identity");
        }
    }
}
