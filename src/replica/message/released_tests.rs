//! Pins the exact bytes that released servers exchange. A round-trip test is not enough, because it
//! still passes if the encoder and the decoder change together.
//!
//! Never change an existing row. A new variant does not compile without a row, and a new field gets
//! its default value here. Each word of the expected bytes is hexadecimal, `#N` for a little-endian
//! u64, or `'TEXT`.

use std::fmt::Debug;

use super::*;
use crate::proto::etcdserverpb::TxnResponse;
use crate::raft::LogPosition;
use crate::replica::NotReadyReason;
use crate::types::{
    AcceptorState, ClusterId, ClusterMember, ClusterProposal, Configuration, CorruptionAlarm,
    DiscoveredMember, DiscoveryReply, DiscoveryRequest, Entry, HealDecision, HealReply,
    HealRequest, JoinedState, LifecycleState, MemberChangeError, MemberChangeKind, MemberEntry,
    MemberList, PaxosBallot, PredecessorLog, RestoredCopy, RestoredState, SearchingState,
    ServerDescription, SnapshotMeta,
};

/// Returns pairs of a value and its expected encoding. Compiles only if the values cover all
/// variants of the type.
macro_rules! each_variant {
    ($type:ident: $($variant:ident $(($($values:tt)*))? $({$($fields:tt)*})? => $pin:expr,)*) => {{
        #[allow(unreachable_patterns, reason = "a variant may have several rows")]
        let _ = |value: $type| match value { $($type::$variant { .. })|* => () };
        [$(($type::$variant $(($($values)*))? $({$($fields)*})?, $pin)),*]
    }};
}

const SOLE_VOTER: &str = "0100 #1 01 01 'n 01 'p 01 'c 0000";
const PREDECESSOR: PredecessorLog =
    PredecessorLog { cluster: 1, node: 2, index: 3, term: 4, revision: 5 };

fn bytes(pin: &str) -> Bytes {
    let word = |word: &str| match word.split_at(1) {
        ("#", number) => number.parse::<u64>().unwrap().to_le_bytes().to_vec(),
        ("'", text) => text.into(),
        _ => (0..word.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&word[at..at + 2], 16).unwrap())
            .collect(),
    };
    pin.split_whitespace().flat_map(word).collect()
}

fn check<T: Debug + PartialEq>(
    value: T,
    pin: &str,
    encode: fn(&T) -> Bytes,
    decode: fn(&[u8]) -> Option<T>,
) {
    assert_eq!(format!("{:x}", encode(&value)), format!("{:x}", bytes(pin)), "{value:?}");
    assert_eq!(decode(&bytes(pin)), Some(value));
}

fn check_message(message: PeerMessage, pin: &str) {
    let encode = |message: &PeerMessage| {
        let mut out = BytesMut::new();
        message.encode(&mut out);
        out.freeze()
    };
    check(message, pin, encode, |bytes| PeerMessage::decode(bytes.to_vec().into()).ok());
}

fn member() -> ClusterMember {
    ClusterMember { name: "n".into(), peer_addr: "p".into(), rpc_addr: "c".into() }
}

fn texts(text: &str) -> Vec<String> {
    vec![text.to_owned()]
}

fn status_report() -> MemberStatusReport {
    MemberStatusReport {
        role: ServerRole::Leader,
        alarms: CapacityAlarms { memory: true, quota: false, disk: false },
        applied: Index(3),
        memory_bytes: 4,
        max_memory_bytes: 5,
        traffic: TrafficStats {
            at_ms: 6,
            buckets: vec![LatencyBucket { max_us: 7, reads: 8, writes: 9 }],
        },
        version: "0.4.0".into(),
    }
}

#[test]
fn each_peer_message_has_its_released_bytes() {
    let id = 1;
    let term = Term(2);
    let index = Index(3);
    let revision = Revision(4);
    let txn =
        CommandEffect::Txn(Box::new(TxnResponse { succeeded: true, ..TxnResponse::default() }));
    let not_a_number = crate::store::StoreError::NotANumber(Box::new("k".into()));
    let condition = MemberCondition {
        slow_disk_ms: 1,
        slow_link_ms: 2,
        slow_peer: Some(3),
        is_corrupt: true,
        data_bytes: 5,
        disk_bytes: 6,
        free_disk_bytes: 7,
        not_ready_reason: Some(8),
        ..MemberCondition::default()
    };
    let peer_info = PeerInfo {
        peer_urls: texts("unix://p"),
        client_urls: texts("unix://c"),
        is_managed: true,
        ..PeerInfo::default()
    };
    let change = MemberChange { kind: 2, id, peer_urls: texts("p"), number: 4, error: Some(5) };
    let rows = each_variant! { PeerMessage:
        Raft(raft::RaftMessage::TimeoutNow { term }) => "00 0d #2",
        Forward { id, commands: "c".into() } => "01 #1 'c",
        ForwardReply { id, failure: RequestFailure::DiskFull } => "02 #1 03 #0",
        Leave { is_forced: true } => "03 01",
        Removed => "04",
        CancelLeave => "05",
        LogSpace(LogSpace::Low) => "06 02",
        Placed { id, batch_position: BatchPosition { index, term, command_offset: 4 } } => "07 #1 #3 #2 04000000",
        Remove { term, id: NodeId(1), is_forced: true } => "08 #2 #1 01",
        Transfer { term, to: Some(NodeId(1)) } => "09 #2 #1",
        Transfer { term, to: None } => "09 #2 #0",
        Alarms(CapacityAlarms { memory: true, quota: true, disk: true }) => "0a 02 01",
        Delegate { id, command: "c".into() } => "0b #1 'c",
        DelegateResult { id, applied: ApplyOutcome { revision, result: Ok(txn) } } => "0c #1 #4 00 1001",
        DelegateResult { id, applied: ApplyOutcome { revision, result: Err(not_a_number) } } => "0c #1 #4 0b 'k",
        ProgressRequest => "0d",
        Progress(vec![MemberProgress { id: NodeId(1), match_index: index, silent_ms: 4 }]) => "0e #1 #3 #4",
        LazyCommit(true) => "0f 01",
        ReportRequest => "10",
        Report(status_report().into()) => "11 04 01 00 01 #3 #4 #5 #6 #7 #8 #9 '0.4.0",
        Received(super::ProposalReceipt { number: 1, share_bytes: None }) => "12 0801",
        Propose(ForwardedProposal { term: 1, origin: 2, number: 3, commands: "c".into() }) => "13 0801 11 #2 19 #3 2201 'c",
        PeerInfo(peer_info) => "14 0a08 'unix://p 1208 'unix://c 1801",
        Change(change) => "15 0802 11 #1 1a01 'p 21 #4 2805",
        RemovedByApi => "16",
        RemovedAsDead => "21",
        Replaced => "22",
        HashRequest(1) => "18 0801",
        Hash(StoreHash { index: 1, hash: Some(2), is_corrupt: true }) => "19 0801 11 #2 1801",
        HashOutcome(HashCheckOutcome { index: 1, agreed: Some(3), alarm: 2 }) => "1a 0801 11 #3 1802",
        Condition(condition.into()) => "1b 0801 1002 19 #3 2001 2805 3006 3807 4008",
        Poll(1) => "1c 0801",
        PollReply(1) => "1d 0801",
        Finalize(1) => "1e 0801",
        UsageRequest => "1f",
        Usage("u".into()) => "20 'u",
    };
    rows.into_iter().for_each(|(message, pin)| check_message(message, pin));
}

#[test]
fn each_raft_message_has_its_released_bytes() {
    use raft::RaftMessage;
    let (term, index, at) = (Term(9), Index(1), LogPosition { index: Index(2), term: Term(3) });
    let voters = [NodeId(1)].into();
    let members = [(NodeId(1), member())].into();
    let configuration = Configuration { voters, members, ..Configuration::default() };
    let meta = SnapshotMeta { index, term: Term(2), revision: Revision(3), configuration };
    let chunk = format!("0e #9 #1 #2 #3 13000000 {SOLE_VOTER} #4 01 'data");
    let rows = each_variant! { RaftMessage:
        PreVote { term, last: at } => "01 #9 #2 #3",
        PreVoteReply { term, granted: true } => "02 #9 01",
        Vote { term, last: at, transfer: true } => "03 #9 #2 #3 01",
        VoteReply { term, granted: true } => "04 #9 01",
        Append { term, prev: at, commit: index, entries: vec![Entry::noop(Index(3), Term(4))] } =>
            "05 #9 #2 #3 #1 e631e03a 20000000 #3 #4 00000000 00000000",
        Appended { term, match_index: index } => "06 #9 #1",
        Rejected { term, prev_index: index, hint: at } => "07 #9 #1 #2 #3",
        Heartbeat { term, commit: index, round: 2 } => "08 #9 #1 #2",
        HeartbeatReply { term, round: 2 } => "09 #9 #2",
        Commit { term, commit: index } => "0a #9 #1",
        ReadIndex { term, batch: 2 } => "0b #9 #2",
        ReadIndexReply { term, batch: 2, index } => "0c #9 #2 #1",
        TimeoutNow { term } => "0d #9",
        SnapshotChunk { term, meta: meta.into(), offset: 4, data: "data".into(), last: true } => &*chunk,
        SnapshotAck { term, index, offset: 2 } => "0f #9 #1 #2",
        NewerTerm { term } => "10 #9",
    };
    for (message, pin) in rows {
        check_message(PeerMessage::Raft(message), &format!("00 {pin}"));
    }
}

#[test]
fn each_enum_has_its_released_numbers() {
    macro_rules! check_numbers {
        ($($rows:tt)*) => {
            for (value, number) in each_variant!($($rows)*) {
                assert_eq!(value as i32, number, "{value:?}");
            }
        };
    }
    check_numbers! { RequestFailure:
        NoLeader => 1, OutcomeUnknown => 2, DiskFull => 3, Overloaded => 4, NotJoined => 5,
        ShuttingDown => 6, MemoryFull => 8, ProposalDropped => 9,
    }
    check_numbers! { NotReadyReason:
        Stopping => 0, NotAdmitted => 1, NoLeader => 2, DiskFull => 3, Stalled => 4, Undelivered => 5,
        CatchingUp => 6, NotVoting => 7, NoMajority => 8, Restored => 9, DiskHung => 10, Outdated => 11,
    }
    check_numbers! { ServerRole:
        Joining => 0, Learner => 1, Follower => 2, Candidate => 3, Leader => 4, Removed => 5, Restored => 6, NonVoter => 7,
    }
    check_numbers! { LogSpace: ReserveOnly => 0, DeletesOnly => 1, Low => 2, Enough => 3, }
    check_numbers! { MemberChangeKind: Update => 0, AddVoter => 1, AddLearner => 2, Promote => 3, Remove => 4, }
    check_numbers! { MemberChangeError:
        Unhealthy => 0, NoSuchMember => 1, InvalidUrls => 2, UrlExists => 3, NotLearner => 4,
        LearnerNotReady => 5, LastVoter => 6, TooManyMembers => 7, NonVoter => 8,
    }
    check_numbers! { HealDecision: Unconfirmed => 0, Pending => 1, Granted => 2, Rejected => 3, }
    check_numbers! { CorruptionAlarm: None => 0, ChecksumMismatch => 1, NoMajorityHash => 2, }
}

#[test]
fn each_result_of_a_delegated_command_has_its_released_code() {
    let rows: [(u8, _); RESULTS.len()] = [
        (1, Ok(CommandEffect::Changed)),
        (2, Ok(CommandEffect::Unchanged)),
        (3, Err(StoreError::Compacted)),
        (4, Err(StoreError::FutureRevision)),
        (5, Err(StoreError::LargeTxn)),
        (6, Err(StoreError::LargeResponse)),
        (7, Err(StoreError::LeaseNotFound)),
        (8, Err(StoreError::Auth(AuthError::UserEmpty))),
        (9, Err(StoreError::Auth(AuthError::InvalidAuthToken))),
        (10, Err(StoreError::Auth(AuthError::PermissionDenied))),
    ];
    for (code, result) in rows {
        let applied = ApplyOutcome { revision: Revision(2), result };
        check_message(
            PeerMessage::DelegateResult { id: 1, applied },
            &format!("0c #1 #2 {code:02x}"),
        );
    }
}

#[test]
fn a_configuration_has_its_released_bytes() {
    let member_entry = MemberEntry {
        id: 1,
        node: 2,
        name: "n".into(),
        peer_urls: texts("p"),
        advertised: texts("a"),
        client_urls: texts("c"),
        is_learner: true,
    };
    let configuration = Configuration {
        voters: [NodeId(1)].into(),
        outgoing: [NodeId(2)].into(),
        learners: [NodeId(3)].into(),
        members: [1, 2, 3].map(|id| (NodeId(id), member())).into(),
        removed: vec![NodeId(4)],
        member_list: MemberList {
            entries: vec![member_entry],
            removed_by_api: vec![5],
            banned_addrs: texts("b"),
            origin: 6,
            predecessors: vec![PREDECESSOR],
        },
    };
    let pin = "0300 #1 01 01 'n 01 'p 01 'c #2 02 01 'n 01 'p 01 'c #3 04 01 'n 01 'p 01 'c 0100 #4
        52 0a20 09 #1 11 #2 1a01 'n 2201 'p 2a01 'a 3201 'c 3801
        1208 #5 1a01 'b 21 #6 2a18 09 #1 11 #2 1803 2004 2805";
    let encode = |it: &Configuration| it.to_entry().seal(Index(1), Term(1)).body();
    check(configuration, pin, encode, |bytes| Configuration::decode(bytes.to_vec().into()).ok());
}

const SENDER: &str = "'mokv-found 09 #1 1201 'n 1a01 'p";

fn searching(state: SearchingState) -> ServerDescription {
    ServerDescription::new(NodeId(1), member()).in_state(LifecycleState::Searching(state))
}

fn in_cluster(cluster: u64, change: impl FnOnce(&mut JoinedState)) -> ServerDescription {
    let mut state = JoinedState::new(ClusterId(cluster), &Configuration::default());
    change(&mut state);
    ServerDescription::new(NodeId(1), member()).in_state(LifecycleState::Member(state))
}

fn check_request(request: DiscoveryRequest, pin: &str) {
    let encode = |request: &DiscoveryRequest| request.clone().into_bytes();
    let pin = format!("{SENDER} {pin}");
    check(request, &pin, encode, DiscoveryRequest::from_bytes);
}

fn check_reply(reply: DiscoveryReply, pin: &str) {
    let encode = |reply: &DiscoveryReply| reply.clone().into_bytes();
    let pin = format!("{SENDER} {pin}");
    check(reply, &pin, encode, DiscoveryReply::from_bytes);
}

#[test]
fn each_state_of_a_server_has_its_released_bytes() {
    let state = Some(RestoredState { hash: 1, compacted: 2, format: 3 });
    let acceptor = Some(AcceptorState {
        promised: PaxosBallot { round: 3, node: 4 },
        accepted: PaxosBallot { round: 1, node: 2 },
        entry: Some(ClusterProposal {
            cluster: 5,
            configuration: bytes(SOLE_VOTER),
            origin: 6,
            state,
        }),
    });
    let initial_member = format!(
        "6201 'c 6a52 0a0b 0803 11 #4 120b 0801 11 #2
         1a36 09 #5 1213 {SOLE_VOTER} 19 #6 220d 09 #1 1002 1803"
    );
    let copy = RestoredCopy {
        origin: 2,
        state,
        member_names: texts("n"),
        etcd_id: Some(4),
        member_entry: None,
    };
    let listed = DiscoveredMember {
        name: "n".into(),
        addrs: texts("a"),
        is_voter: true,
        is_reservation: false,
    };
    let reserved = DiscoveredMember { is_reservation: true, ..DiscoveredMember::default() };
    let empty = SearchingState::default;

    for (server, pin) in [
        (searching(SearchingState { acceptor, ..empty() }), &*initial_member),
        (searching(SearchingState { reaches_all_seeds: true, ..empty() }), "5001 6201 'c"),
        (
            searching(SearchingState { copy: Some(copy), is_candidate: true, ..empty() }),
            "29 #2 6201 'c 720d 09 #1 1002 1803 7801 c20101 'n d101 #4",
        ),
        (ServerDescription { cluster_name: "k".into(), ..searching(empty()) }, "6201 'c fa0101 'k"),
        (searching(SearchingState { seeds: texts("s"), ..empty() }), "6201 'c 820201 's"),
        (searching(SearchingState { is_non_voter: true, ..empty() }), "6201 'c 880201"),
        (in_cluster(3, |_| {}), "31 #3 6201 'c"),
        (searching(empty()).in_state(LifecycleState::MissedFreeze(4)), "6201 'c d101 #4"),
        (in_cluster(3, |member| member.origin = 2), "29 #2 31 #3 6201 'c"),
        (in_cluster(3, |member| member.has_leader = true), "31 #3 3801 6201 'c"),
        (in_cluster(3, |member| member.seeds_lack_data = true), "31 #3 5001 6201 'c"),
        (in_cluster(3, |member| member.is_blank = true), "31 #3 6201 'c 900101"),
        (in_cluster(3, |member| member.replaces.push(ClusterId(2))), "31 #3 6201 'c 9a0108 #2"),
        (
            in_cluster(1, |member| member.forcing = Some(PREDECESSOR)),
            "31 #1 6201 'c aa0118 09 #1 11 #2 1803 2004 2805",
        ),
        (
            in_cluster(3, |member| member.members.push(listed)),
            "31 #3 6201 'c da0108 0a01 'n 1201 'a 1801",
        ),
        (in_cluster(3, |member| member.members.push(reserved)), "31 #3 6201 'c da0102 2001"),
    ] {
        check_request(server.clone().into(), pin);
        check_reply(server.into(), pin);
    }
}

#[test]
fn a_request_for_the_state_and_its_reply_have_their_released_bytes() {
    let empty = || searching(SearchingState::default());
    let member = || in_cluster(3, |_| {});

    check_request(DiscoveryRequest { is_to_seed: true, ..empty().into() }, "6201 'c 880101");
    let moved = DiscoveryRequest { former_addr: Some("f".into()), ..member().into() };
    check_request(moved, "31 #3 6201 'c ea0101 'f");
    let asks_for_pledges = bytes(&format!("{SENDER} 4801 6201 'c"));
    assert_eq!(DiscoveryRequest::from_bytes(&asks_for_pledges), Some(empty().into()));

    check_reply(DiscoveryReply { joins_ballots: true, ..empty().into() }, "6201 'c 800101");
    for (reply, pin) in [
        (DiscoveryReply { has_duplicate_name: true, ..member().into() }, "a00101"),
        (
            DiscoveryReply { forced_from: Some(PREDECESSOR), ..member().into() },
            "aa0118 09 #1 11 #2 1803 2004 2805",
        ),
        (DiscoveryReply { reserved_id: Some(4), ..member().into() }, "d101 #4"),
        (DiscoveryReply { has_removed_requester: true, ..member().into() }, "f00101"),
    ] {
        check_reply(reply, &format!("31 #3 6201 'c {pin}"));
    }
}

#[test]
fn a_request_to_heal_and_its_reply_have_their_released_bytes() {
    let ClusterMember { name, peer_addr, rpc_addr } = member();
    let request = HealRequest {
        node: 1,
        name,
        peer_addr,
        rpc_addr,
        format: 5,
        free_bytes: 6,
        cluster: Some(7),
        old_node: Some(8),
        is_at_listed_addr: false,
        is_at_other_addr: false,
    };
    let pin = "'mokv-heal 09 #1 1201 'n 1a01 'p 2201 'c 2805 3006 39 #7 41 #8";
    check(request, pin, HealRequest::to_bytes, HealRequest::from_bytes);
    let reply = HealReply { answer: 1, reason: "r".into(), cluster: 3, members: texts("m") };
    check(reply, "0801 1201 'r 19 #3 2201 'm", HealReply::to_bytes, HealReply::from_bytes);
}
