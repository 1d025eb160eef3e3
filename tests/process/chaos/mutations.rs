//! Checks that the faults and checks of a round find deliberate bugs in servers.

use mokv_test_support::cluster::Cluster;

use super::{FAILURE, WRONG_ANSWER, rounds};

/// The deliberate bugs that can be enabled in a server built for mutation tests. A chaos round must
/// detect each of them. `accepts-own-death` and `newest-snapshot-removed` are left out, because
/// only the simulator detects them.
const MUTATIONS: &[&str] = &[
    "commits-prior-term",
    "forgets-vote",
    "match-assumed",
    "acknowledges-unverified",
    "commits-unverified",
    "heartbeat-commit-beyond-match",
    "rejection-ignored",
    "reads-before-term-commit",
    "follower-serves-reads",
    "truncates-too-early",
    "stale-blocks-read",
    "serves-before-applied",
    "lost-reads-served",
    "forwarded-batch-resent",
    "unknown-called-not-done",
    "delete-of-nothing-counts",
    "answers-wrong-command",
    "snapshot-cut-too-early",
    "snapshot-forgets-revision",
];
/// The number of minutes for which new rounds are started, for each mutation and for the run
/// without one.
const MINUTES: &str = "3";
/// Substrings of the failure messages that mean that a server misbehaved. Any other failure is a
/// bug in the test itself.
const FINDINGS: &[&str] = &[
    WRONG_ANSWER,
    // A server exited by itself, usually at an assertion.
    " ended",
    " left with ",
    " stopped with ",
    // The cluster did not recover.
    "not within ",
    "calls failed after the recovery",
    "a leader is elected without a fault",
];

#[test]
fn every_name_is_a_mutation() {
    let known = include_str!("../../../sim/mutations.toml");
    for name in MUTATIONS {
        let is_known = known.lines().any(|line| line == format!("name = {name:?}"));
        assert!(is_known, "sim/mutations.toml has no mutation {name}");
    }
}

#[test]
#[ignore = "needs servers built with mutations: make chaos-mutations"]
fn all_mutations_are_detected() {
    // A server panics at an unknown mutation name, which would look like a detected bug.
    every_name_is_a_mutation();
    let _alone = Cluster::empty();
    let mut rounds = rounds();
    let sound = rounds.env("MOKV_CHAOS_MINUTES", MINUTES).status().expect("unshare can be started");
    assert!(sound.success(), "the checks object to servers without a mutation");
    let mut missed = Vec::new();
    for mutation in MUTATIONS {
        let output =
            rounds.env("MOKV_MUTATION", mutation).output().expect("unshare can be started");
        match finding(&String::from_utf8_lossy(&output.stdout)) {
            Some(finding) => println!("{mutation}: {finding}"),
            None => {
                println!("{mutation}: not found\n{}", String::from_utf8_lossy(&output.stderr));
                missed.push(mutation);
            }
        }
    }
    assert!(missed.is_empty(), "not found: {missed:?}");
}

/// Returns the reason why a round failed, if the cause was a misbehaving server and not the test
/// itself.
fn finding(output: &str) -> Option<&str> {
    let failure = output.lines().find_map(|line| line.strip_prefix(FAILURE))?;
    FINDINGS.iter().any(|part| failure.contains(part)).then_some(failure)
}

#[test]
fn a_failure_of_the_test_itself_is_no_finding() {
    assert_eq!(finding("seed 1: 9 operations"), None);
    assert_eq!(finding(&format!("{FAILURE}nft cannot be started: No such file")), None);
    let crash = "node-1 ended: signal: 6; see its log";
    assert_eq!(finding(&format!("seed 1: 9 operations\n{FAILURE}{crash}")), Some(crash));
}
