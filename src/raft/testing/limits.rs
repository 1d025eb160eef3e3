//! Tests Raft's size limits, its rejection of impossible messages, and its panics on misuse by the
//! driver.

use bytes::Bytes;

use super::cluster::{batch, configuration, default_config};
use crate::raft::{
    ConfChangeError, Config, ImpossibleMessage, LogPosition, MAX_COMMITTED_BYTES,
    MAX_PENDING_ENTRY_BYTES, MAX_PENDING_READS, ProposeError, Raft, RaftMessage, ReadIndexError,
    ReadyNumber, RecoveredRaftState, RoleName,
};
use crate::types::{Entry, HUNG_DISK_MS, HardState, Index, NodeId, SnapshotMeta, Term};

const ENTRY_BYTES: usize = 1 << 20;

/// Returns a new server of a cluster of these voters, with an empty log.
fn started(id: u64, voters: &[u64]) -> Raft {
    let configuration = configuration(voters, &[]);
    let snapshot = SnapshotMeta { configuration, ..SnapshotMeta::default() };
    let config = Config { id: NodeId(id), ..default_config() };
    Raft::new(config, RecoveredRaftState { snapshot, ..RecoveredRaftState::default() }, 0)
}

/// Returns the leader of a cluster of one, without pending work.
fn sole_leader() -> Raft {
    let mut raft = started(1, &[1]);
    raft.tick(0);
    while let Some(ready) = raft.ready() {
        raft.persisted(ready.number, 0);
    }
    assert_eq!(raft.status().role, RoleName::Leader);
    raft
}

/// Returns the leader of a cluster of two. Server 2 has voted for it and has sent nothing since, so
/// no entry commits.
fn leader_with_idle_follower() -> Raft {
    let mut raft = started(1, &[1, 2]);
    raft.tick(raft.next_deadline_ms());
    let now_ms = raft.next_deadline_ms() - 1;
    raft.step(NodeId(2), RaftMessage::PreVoteReply { term: Term(1), granted: true }, now_ms)
        .expect("a possible message");
    let campaign = raft.ready().expect("it campaigns");
    raft.persisted(campaign.number, now_ms);
    raft.step(NodeId(2), RaftMessage::VoteReply { term: Term(1), granted: true }, now_ms)
        .expect("a possible message");
    assert_eq!(raft.status().role, RoleName::Leader);
    raft
}

/// Passes `raft` a message that it must reject without any effect, and returns the error.
fn expect_rejected(raft: &mut Raft, from: u64, message: RaftMessage) -> ImpossibleMessage {
    let before = raft.summary();
    let error = raft.step(NodeId(from), message, 0).expect_err("it is impossible");
    assert_eq!(raft.summary(), before, "a refused message has no effect");
    error
}

#[test]
fn a_follower_rejects_messages_that_no_leader_sends() {
    let mut raft = started(1, &[1, 2, 3]);
    let term = Term(5);
    let prev = LogPosition::default();
    let append =
        |entries, commit| RaftMessage::Append { term, prev, commit: Index(commit), entries };
    raft.step(NodeId(2), append(vec![Entry::noop(Index(1), term)], 1), 0).expect("a first entry");

    let commit = Index(1_000_000_000);
    let last = Index(1);
    let error = expect_rejected(&mut raft, 2, RaftMessage::Heartbeat { term, commit, round: 0 });
    assert_eq!(error, ImpossibleMessage::Commit { commit, last });
    let error = expect_rejected(&mut raft, 2, RaftMessage::Commit { term, commit });
    assert_eq!(error, ImpossibleMessage::Commit { commit, last });
    let older = vec![Entry::noop(Index(1), Term(1)), Entry::noop(Index(2), Term(1))];
    assert_eq!(
        expect_rejected(&mut raft, 2, append(older, 0)),
        ImpossibleMessage::Conflict(Index(2))
    );
    let error = expect_rejected(&mut raft, 3, append(Vec::new(), 0));
    assert_eq!(error, ImpossibleMessage::SecondLeader { term, leader: NodeId(2) });
}

#[test]
fn a_term_that_is_too_far_ahead_raises_the_term_by_a_bounded_step() {
    let mut raft = started(1, &[1, 2, 3]);
    let term = Term(u64::MAX);
    let mut before = raft.summary().hard_state.term;
    for _ in 0..3 {
        let message = RaftMessage::Heartbeat { term, commit: Index(0), round: 0 };
        raft.step(NodeId(2), message, 0).expect_err("no election leads there");
        let after = raft.summary().hard_state.term;
        assert!(before < after && after.0 < u64::MAX / 1_000, "{after:?}");
        before = after;
    }
}

#[test]
fn a_live_leader_is_not_deposed_by_a_campaign_for_a_term_too_far_ahead() {
    let mut raft = leader_with_idle_follower();
    let last = raft.summary().last;
    expect_rejected(
        &mut raft,
        2,
        RaftMessage::Vote { term: Term(u64::MAX), last, transfer: false },
    );
    expect_rejected(&mut raft, 2, RaftMessage::PreVote { term: Term(u64::MAX), last });
}

#[test]
fn a_voter_with_a_slow_disk_gives_its_candidate_time_to_win() {
    let mut raft = started(1, &[1, 2, 3]);
    let last = LogPosition::default();
    raft.timing_mut().record_flush(10);
    let vote = RaftMessage::Vote { term: Term(1), last, transfer: false };
    raft.step(NodeId(2), vote, 0).expect("a possible message");
    let stored = raft.ready().expect("it votes");
    raft.persisted(stored.number, 20);
    for (now_ms, granted) in [(39, false), (40, true)] {
        while raft.ready().is_some() {}
        let pre_vote = RaftMessage::PreVote { term: Term(2), last };
        raft.step(NodeId(3), pre_vote, now_ms).expect("a possible message");
        let reply = RaftMessage::PreVoteReply { term: Term(1 + u64::from(granted)), granted };
        let ready = raft.ready().expect("it replies");
        assert_eq!([ready.send_now, ready.send_after_persist].concat(), [(NodeId(3), reply)]);
    }
}

#[test]
fn a_leader_rejects_messages_that_no_follower_sends() {
    let mut raft = leader_with_idle_follower();
    let term = Term(1);
    let last = raft.summary().last.index;
    let acknowledged = Index(1_000_000_000);
    let error =
        expect_rejected(&mut raft, 2, RaftMessage::Appended { term, match_index: acknowledged });
    assert_eq!(error, ImpossibleMessage::Acknowledged { acknowledged, last });
    let error = expect_rejected(&mut raft, 2, RaftMessage::HeartbeatReply { term, round: 7 });
    assert_eq!(error, ImpossibleMessage::Round(7));
}

#[test]
fn proposals_are_rejected_when_too_many_bytes_are_pending() {
    let mut raft = leader_with_idle_follower();
    let taken = (0..).take_while(|_| raft.propose(batch(ENTRY_BYTES)).is_ok()).count();
    assert_eq!(taken, MAX_PENDING_ENTRY_BYTES / ENTRY_BYTES - 1, "each is a little over a MiB");
    assert_eq!(raft.propose(batch(ENTRY_BYTES)), Err(ProposeError::Full));
}

#[test]
fn proposals_are_accepted_again_once_entries_are_durable_and_committed() {
    let mut raft = leader_with_idle_follower();
    while raft.propose(batch(ENTRY_BYTES)).is_ok() {}
    let ready = raft.ready().expect("entries to write");
    let last = raft.status().last_index;
    let now_ms = raft.next_deadline_ms();
    raft.step(NodeId(2), RaftMessage::Appended { term: Term(1), match_index: last }, now_ms)
        .expect("a possible message");
    assert_eq!(raft.propose(batch(ENTRY_BYTES)), Err(ProposeError::Full));
    raft.persisted(ready.number, now_ms);
    assert_eq!(raft.status().commit, last);
    assert_eq!(raft.propose(batch(ENTRY_BYTES)), Ok(last.next()));
}

#[test]
fn reads_are_rejected_when_too_many_are_pending() {
    let mut raft = leader_with_idle_follower();
    for context in 0..MAX_PENDING_READS as u64 {
        assert_eq!(raft.read_index(context, 0), Ok(()));
    }
    assert_eq!(raft.read_index(u64::MAX, 0), Err(ReadIndexError::Full));
}

#[test]
fn reads_do_not_postpone_the_next_tick() {
    let mut raft = leader_with_idle_follower();
    let deadline_ms = raft.next_deadline_ms();
    raft.read_index(1, deadline_ms - 1).expect("there is room");
    let _ = raft.ready();
    assert_eq!(raft.next_deadline_ms(), deadline_ms);
}

#[test]
fn a_server_that_loads_a_snapshot_neither_appends_nor_campaigns() {
    let mut raft = started(1, &[1, 2, 3]);
    let term = Term(1);
    let leader = NodeId(2);
    let meta = Box::new(SnapshotMeta { index: Index(5), term, ..SnapshotMeta::default() });
    let chunk =
        RaftMessage::SnapshotChunk { term, meta, offset: 0, data: Bytes::from("file"), last: true };
    raft.step(leader, chunk, 0).expect("a possible message");
    let ready = raft.ready().expect("a part to write");
    raft.persisted(ready.number, 0);
    let prev = LogPosition::default();
    let entries = vec![Entry::noop(Index(1), term)];
    raft.step(leader, RaftMessage::Append { term, prev, commit: Index(1), entries }, 0)
        .expect("a possible message");
    raft.tick(raft.next_deadline_ms());
    assert_eq!(raft.ready(), None);
    assert_eq!(raft.status().last_index, Index(0));
    raft.snapshot_rejected(Index(5), raft.next_deadline_ms());
    raft.tick(raft.next_deadline_ms());
    assert_eq!(raft.status().role, RoleName::PreCandidate);
}

#[test]
fn the_pause_after_a_rejected_snapshot_ends_with_its_leader() {
    let mut raft = started(1, &[1, 2, 3]);
    for (term, leader, is_accepted) in [(1, 2, true), (1, 2, false), (2, 3, true)] {
        let meta =
            Box::new(SnapshotMeta { index: Index(5), term: Term(1), ..SnapshotMeta::default() });
        let data = Bytes::from("file");
        let chunk =
            RaftMessage::SnapshotChunk { term: Term(term), meta, offset: 0, data, last: true };
        raft.step(NodeId(leader), chunk, 0).expect("a possible message");
        assert_eq!(raft.is_installing(), is_accepted);
        raft.snapshot_rejected(Index(5), 5_000);
    }
}

#[test]
fn committed_entries_are_split_over_several_readys() {
    let mut raft = sole_leader();
    let count = 2 * MAX_COMMITTED_BYTES / ENTRY_BYTES;
    for _ in 0..count {
        raft.propose(batch(ENTRY_BYTES)).expect("there is room");
    }
    let mut applied = Vec::new();
    while let Some(ready) = raft.ready() {
        let bytes: usize = ready.committed.iter().map(Entry::len_bytes).sum();
        assert!(bytes <= MAX_COMMITTED_BYTES, "{bytes} bytes in one Ready");
        applied.extend(ready.committed.iter().map(Entry::index));
        raft.persisted(ready.number, 0);
    }
    let expected: Vec<Index> = (2..2 + count as u64).map(Index).collect();
    assert_eq!(applied, expected);
}

#[test]
fn without_outputs_there_is_no_ready() {
    let mut raft = sole_leader();
    assert_eq!(raft.ready(), None);
}

#[test]
fn a_follower_without_a_leader_rejects_requests() {
    let mut raft = started(1, &[1, 2, 3]);
    let not_leader = ProposeError::NotLeader { leader: None };
    assert_eq!(raft.propose(batch(0)), Err(not_leader));
    let change = raft.propose_configuration(configuration(&[1], &[]));
    assert_eq!(change, Err(ConfChangeError::NotLeader { leader: None }));
    assert_eq!(raft.read_index(1, 0), Err(ReadIndexError::NoLeader));
}

#[test]
fn a_term_found_only_in_the_log_is_made_durable() {
    let hard_state = HardState { term: Term(2), vote: Some(NodeId(3)) };
    let entries = vec![Entry::noop(Index(1), Term(4))];
    let recovered = RecoveredRaftState { hard_state, entries, ..RecoveredRaftState::default() };
    let mut raft = Raft::new(default_config(), recovered, 0);
    let expected = HardState { term: Term(4), vote: None };
    assert_eq!(raft.ready().and_then(|ready| ready.hard_state), Some(expected));
}

#[test]
fn a_log_that_conflicts_with_its_snapshot_is_dropped() {
    let snapshot = SnapshotMeta { index: Index(2), term: Term(5), ..SnapshotMeta::default() };
    let entries = (1..=4).map(|index| Entry::noop(Index(index), Term(3))).collect();
    let recovered = RecoveredRaftState { snapshot, entries, ..RecoveredRaftState::default() };
    let raft = Raft::new(default_config(), recovered, 0);
    assert_eq!(raft.status().last_index, Index(2));
}

#[test]
#[should_panic(expected = "the log would have a gap")]
fn a_gap_behind_the_snapshot_is_never_accepted() {
    let recovered = RecoveredRaftState {
        entries: vec![Entry::noop(Index(2), Term(1))],
        ..RecoveredRaftState::default()
    };
    let _ = Raft::new(default_config(), recovered, 0);
}

#[test]
#[should_panic(expected = "never taken")]
fn a_ready_that_was_never_taken_cannot_be_durable() {
    started(1, &[1, 2]).persisted(ReadyNumber(1), 0);
}

#[test]
#[should_panic(expected = "cannot hold more than")]
fn a_snapshot_of_what_was_not_applied_is_never_accepted() {
    let meta = SnapshotMeta { index: Index(9), ..SnapshotMeta::default() };
    sole_leader().compact(meta, Index(1));
}

#[test]
fn a_hung_leader_steps_down_when_a_follower_waits_for_a_read_of_its_disk() {
    let index = Index(5);
    let configuration = configuration(&[1, 2, 3], &[]);
    let snapshot = SnapshotMeta { index, term: Term(1), configuration, ..SnapshotMeta::default() };
    let hard_state = HardState { term: Term(1), vote: None };
    let recovered = RecoveredRaftState { hard_state, snapshot, ..RecoveredRaftState::default() };
    let mut raft = Raft::new(Config { id: NodeId(1), ..default_config() }, recovered, 0);
    let began_ms = raft.next_deadline_ms();
    let term = Term(2);
    let step = |raft: &mut Raft, from, message, now_ms| {
        raft.step(NodeId(from), message, now_ms).expect("a possible message");
        raft.ready()
    };
    raft.tick(began_ms);
    let campaign = step(&mut raft, 2, RaftMessage::PreVoteReply { term, granted: true }, began_ms);
    raft.persisted(campaign.expect("it campaigns").number, began_ms);
    step(&mut raft, 2, RaftMessage::VoteReply { term, granted: true }, began_ms);
    let roles = [HUNG_DISK_MS - 1, HUNG_DISK_MS].map(|after_ms| {
        let now_ms = began_ms + after_ms;
        let hint = LogPosition::default();
        step(&mut raft, 2, RaftMessage::Appended { term, match_index: index.next() }, now_ms);
        step(&mut raft, 3, RaftMessage::Rejected { term, prev_index: index, hint }, now_ms);
        raft.tick(now_ms);
        raft.status().role
    });
    assert_eq!(roles, [RoleName::Leader, RoleName::Follower]);
}

#[test]
fn a_server_that_gets_no_replies_ends_only_one_pre_vote_of_another() {
    let mut raft = started(2, &[1, 2, 3]);
    let term = raft.status().term.next();
    let roles = [(); 2].map(|()| {
        let now_ms = raft.next_deadline_ms();
        raft.tick(now_ms);
        let competitor = RaftMessage::PreVote { term, last: LogPosition::default() };
        raft.step(NodeId(1), competitor, now_ms).expect("a possible message");
        let reply = RaftMessage::PreVoteReply { term, granted: true };
        raft.step(NodeId(3), reply, now_ms).expect("a possible message");
        let _ = raft.ready();
        raft.status().role
    });
    assert_eq!(roles, [RoleName::Follower, RoleName::Candidate]);
}
