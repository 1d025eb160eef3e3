//! Tests individual decisions of a server that searches for a cluster. `random.rs` tests whole bootstraps under faults.

use super::blank::is_lost;
use super::discovery::Discovery;
use super::electorate::Electorate;
use super::founding::{Founder, Founding, WAIT_MS};
use super::joining::{Evidence, SearchStep, next_step};
use super::testing::{addr, empty, gossip, member, restored};
use crate::gossip::Effect;
use crate::replica::action::Founded;
use crate::replica::config::{Bootstrap, MAX_MEMBERS};
use crate::replica::seeds::Seeds;
use crate::replica::waiting::Waiting;
use crate::types::{Acceptor, ClusterId, NodeId, Seat, StateReply, StateRequest};

/// The search of server 1, whose disk writes complete at once.
struct Search {
    founding: Founding,
    discovery: Discovery,
    view: Evidence,
    now_ms: u64,
}

fn founder(bootstrap: Bootstrap) -> Founder {
    let own = empty(1).from;
    let cluster = ClusterId(100);
    let seats = Vec::new();
    Founder {
        own,
        copy: None,
        bootstrap,
        bootstrap_ban: None,
        is_non_voter: false,
        guards_copy: false,
        restores: None,
        seats,
        cluster,
        wait_ms: WAIT_MS,
        seed: 1,
    }
}

fn copy(electorate: Electorate) -> Founder {
    Founder {
        copy: restored(1, 7).from.copy().cloned(),
        restores: Some(electorate),
        ..founder(Bootstrap::Never)
    }
}

/// Returns the settings of a server that was restored with servers 1 to 3 as its initial member list.
fn listed_copy() -> Founder {
    let seats = Vec::from([2, 3].map(|id| Seat { id, name: format!("n{id}"), ..Seat::default() }));
    Founder {
        copy: with_list(1, &[1, 2, 3]).from.copy().cloned(),
        seats,
        ..copy(Electorate::Listed(3))
    }
}

fn with_list(node: u64, list: &[u64]) -> StateReply {
    let list = list.iter().map(|id| format!("n{id}")).collect();
    restored(node, 7).with_search(|search| search.copy.as_mut().unwrap().list = list)
}

fn discovery(seeds: &[u64]) -> Discovery {
    let mut discovery = Discovery::new(NodeId(1), addr(1));
    discovery.resolved(Seeds {
        resolved: seeds.iter().map(|id| vec![addr(*id)]).collect(),
        ..Seeds::default()
    });
    discovery
}

impl Search {
    fn new(founder: Founder, seeds: &[u64]) -> Search {
        let founding = Founding::new(founder, Acceptor::default());
        let view = Evidence::default();
        Search { founding, discovery: discovery(seeds), view, now_ms: 0 }
    }

    /// Runs the search for `duration_ms`. The servers in `others` respond, and follow each ballot if they consent. All other seeds are down.
    fn run(&mut self, duration_ms: u64, others: &[StateReply]) -> Result<Founded, Waiting> {
        let mut waiting = None;
        for _ in 0..duration_ms / 100 {
            let Search { founding, discovery, view, now_ms } = self;
            for (to, bytes) in founding.questions(discovery, &view.searching, *now_ms) {
                let asked = StateRequest::from_bytes(&bytes).expect("it is a question").from;
                let mut answer = others.iter().find(|it| it.from.peer_addr == to).cloned();
                if let Some(answer) = answer.as_mut().filter(|it| it.consents) {
                    *answer = answer
                        .clone()
                        .with_search(|search| search.acceptor = asked.acceptor().cloned());
                }
                founding.answered(&to, answer.as_ref(), discovery);
                discovery.answered(&to, answer, *now_ms);
            }
            match next_step(founding, discovery, view, *now_ms) {
                SearchStep::Enter(found) => return Ok(found),
                SearchStep::Store(_) => founding.stored(discovery, *now_ms),
                SearchStep::Wait(reason) => waiting = Some(reason),
            }
            *now_ms += 100;
        }
        Err(waiting.expect("it waits"))
    }

    fn voters(&mut self, duration_ms: u64, others: &[StateReply]) -> Result<Vec<u64>, Waiting> {
        let first = self.run(duration_ms, others)?.first.expect("it is a founder");
        Ok(first.voters.iter().map(|id| id.0).collect())
    }

    fn enters(&mut self, others: &[StateReply]) -> Result<u64, Waiting> {
        self.run(10_000, others)
            .inspect(|found| assert_eq!(found.first, None))
            .map(|found| found.cluster.0)
    }
}

#[test]
fn a_lone_bootstrapper_asks_its_seeds_first() {
    let mut search = Search::new(founder(Bootstrap::Alone), &[2, 3]);
    search.discovery.seeds.unresolved = vec!["gone:1".to_owned()];
    let silent = vec![addr(3), "gone:1".to_owned()];
    assert_eq!(search.voters(60_000, &[empty(2)]), Err(Waiting::AbsentSeeds(silent)));

    search.discovery.seeds.unresolved.clear();
    assert_eq!(search.voters(1_000, &[empty(2), empty(3)]), Ok(vec![1]));
    assert_eq!(Search::new(founder(Bootstrap::Alone), &[2, 3]).enters(&[member(2, 7)]), Ok(7));
}

#[test]
fn a_lone_bootstrapper_waits_for_no_answer_from_itself() {
    assert_eq!(Search::new(founder(Bootstrap::Alone), &[]).voters(100, &[]), Ok(vec![1]));
    assert_eq!(Search::new(founder(Bootstrap::Alone), &[1]).voters(100, &[]), Ok(vec![1]));

    let alias = empty(1).with_sender(|server| server.peer_addr = addr(9));
    assert_eq!(Search::new(founder(Bootstrap::Alone), &[9]).voters(100, &[alias]), Ok(vec![1]));
}

#[test]
fn of_several_lone_bootstrappers_only_one_founds_a_cluster() {
    let founds_beside = |id: u64, asks_seed: bool| {
        let other = empty(id).with_search(|search| search.bootstraps_alone = true);
        let own = Founder { own: empty(5).from, ..founder(Bootstrap::Alone) };
        let mut search = Search::new(own, &[id]);
        let request = StateRequest { asks_seed, ..other.from.clone().into() };
        search.founding.answer(&request, &mut search.discovery, 0);
        search.voters(10_000, &[other])
    };
    assert_eq!(founds_beside(6, true), Ok(vec![5]));
    assert_eq!(founds_beside(4, true), Err(Waiting::OtherFounder("n4".to_owned())));
    assert_eq!(founds_beside(6, false), Err(Waiting::OtherFounder("n6".to_owned())));
}

#[test]
fn expected_servers_need_their_number_all_seeds_and_their_own_names() {
    let mut search = Search::new(founder(Bootstrap::Together(3)), &[2, 3, 4]);
    assert_eq!(search.voters(10_000, &[empty(2)]), Err(Waiting::TooFew { found: 2, needed: 3 }));
    assert_eq!(search.voters(10_000, &[empty(2), empty(3)]), Err(Waiting::SilentSeeds));
    let twin = empty(4).with_sender(|server| server.name = "n2".to_owned());
    assert_eq!(
        search.voters(10_000, &[empty(2), empty(3), twin]),
        Err(Waiting::Namesakes("n2".to_owned()))
    );
    assert_eq!(search.voters(1_000, &[2, 3, 4].map(empty)), Ok(vec![1, 2, 3, 4]));
}

#[test]
fn a_new_cluster_has_at_most_the_allowed_number_of_members() {
    let seeds = Vec::from_iter(2..50);
    let others = Vec::from_iter(seeds.iter().copied().map(empty));
    let voters = Search::new(founder(Bootstrap::Together(3)), &seeds).voters(1_000, &others);
    assert_eq!(voters, Ok(Vec::from_iter(1..=MAX_MEMBERS as u64)));
}

#[test]
fn a_majority_of_a_list_waits_for_the_others_and_reserves_their_seats() {
    let seats = Vec::from([2, 3].map(|id| Seat { id, name: format!("n{id}"), ..Seat::default() }));
    let mut search =
        Search::new(Founder { seats: seats.clone(), ..founder(Bootstrap::Majority(3)) }, &[2, 3]);
    assert_eq!(search.run(10_000, &[]), Err(Waiting::TooFew { found: 1, needed: 2 }));
    assert_eq!(search.run(WAIT_MS, &[empty(2)]), Err(Waiting::Ballot));
    let first =
        search.run(2_000, &[empty(2)]).expect("two are enough").first.expect("it is a founder");
    assert_eq!((first.voters.len(), &first.roster.seats[..]), (2, &seats[1..]));
}

#[test]
fn only_a_cluster_that_the_seeds_agree_on_is_entered() {
    let mut search = Search::new(founder(Bootstrap::Alone), &[2, 3]);
    search.view.clusters.insert(ClusterId(7));
    assert_eq!(search.enters(&[]), Err(Waiting::Uninvited));
    assert_eq!(
        search.enters(&[member(2, 7).with_member(|member| member.is_blank = true)]),
        Err(Waiting::SilentSeeds)
    );
    let mut search = Search::new(founder(Bootstrap::Alone), &[2, 3]);
    assert_eq!(search.enters(&[member(2, 7), member(3, 8)]), Err(Waiting::SeveralClusters));
    assert_eq!(search.enters(&[member(3, 8)]), Ok(8));
}

#[test]
fn a_server_enters_the_cluster_that_dials_it_or_without_seeds_any_that_contacts_it() {
    let mut search = Search::new(founder(Bootstrap::Never), &[2]);
    assert_eq!(search.enters(&[empty(2)]), Err(Waiting::NoBootstrap));
    search.view.named_by = Some(ClusterId(7));
    assert_eq!(search.enters(&[empty(2)]), Ok(7));
    // The only seed responds with this server's own id, so the server has no real seeds.
    let mut search = Search::new(founder(Bootstrap::Never), &[9]);
    search.view.clusters.insert(ClusterId(7));
    assert_eq!(search.enters(&[empty(1).with_sender(|server| server.peer_addr = addr(9))]), Ok(7));
}

#[test]
fn a_server_beside_etcd_founds_no_empty_cluster_but_helps_a_restore_and_joins() {
    let ban = Waiting::BesideEtcd("/volume/data".to_owned());
    for bootstrap in [Bootstrap::Alone, Bootstrap::Together(2), Bootstrap::Majority(2)] {
        let beside = Founder { bootstrap_ban: Some(ban.clone()), ..founder(bootstrap) };
        let mut search = Search::new(beside, &[2]);
        assert_eq!(search.enters(&[empty(2)]), Err(ban.clone()));

        let mut consents = |asker: StateReply, hears_all: bool| {
            let request = asker.with_search(|search| search.hears_all_seeds = hears_all).from;
            search.founding.answer(&request.into(), &mut search.discovery, 0).0.consents
        };
        assert!(!consents(empty(2), true));
        assert!(consents(restored(2, 7), false));
        assert_eq!(search.enters(&[member(2, 7)]), Ok(7));
    }
}

#[test]
fn a_former_member_founds_no_empty_cluster() {
    for bootstrap in [Bootstrap::Alone, Bootstrap::Together(1), Bootstrap::Majority(2)] {
        let former = Founder { bootstrap_ban: Some(Waiting::FormerMember), ..founder(bootstrap) };
        let mut search = Search::new(former, &[2]);
        assert_eq!(search.enters(&[empty(2)]), Err(Waiting::FormerMember));
        let mut consents = |asker: StateReply| {
            let request = asker.with_search(|search| search.hears_all_seeds = true).from.into();
            search.founding.answer(&request, &mut search.discovery, 0).0.consents
        };
        assert_eq!([consents(empty(2)), consents(restored(2, 7))], [false, true]);
        assert_eq!(search.enters(&[member(2, 7)]), Ok(7));
    }
}

#[test]
fn an_empty_server_waits_for_a_restored_one_unless_a_cluster_has_a_leader() {
    let beside = Err(Waiting::BesideRestored("n2".to_owned()));
    let mut search = Search::new(founder(Bootstrap::Alone), &[2, 3]);
    assert_eq!(search.enters(&[restored(2, 7)]), beside);
    assert_eq!(search.enters(&[]), beside, "the restored server may be restarting");
    let mut search = Search::new(founder(Bootstrap::Alone), &[2, 3]);
    assert_eq!(
        search.enters(&[
            restored(2, 7),
            member(3, 8).with_member(|member| member.has_leader = false)
        ]),
        beside
    );
    assert_eq!(search.enters(&[restored(2, 7), member(3, 8)]), Ok(8));
}

#[test]
fn a_restore_needs_a_majority_of_the_expected_servers_and_of_the_seeds() {
    let mut search = Search::new(copy(Electorate::Expected(3)), &[1, 2, 3, 4, 5]);
    assert_eq!(
        search.voters(10_000, &[empty(2)]),
        Err(Waiting::RestoredMinority { found: 2, needed: 3 })
    );
    // The old cluster still runs.
    assert_eq!(search.voters(7_000, &[empty(2), empty(3), member(4, 8)]), Ok(vec![1, 2, 3]));
}

#[test]
fn a_copy_with_access_control_counts_only_its_seeds_and_other_copies() {
    let voters = |guards_copy, seeds: &[u64], others: &[StateReply]| {
        let mut search =
            Search::new(Founder { guards_copy, ..copy(Electorate::Expected(3)) }, seeds);
        for other in others {
            search.founding.answer(&other.from.clone().into(), &mut search.discovery, 0);
        }
        search.voters(10_000, others)
    };
    assert_eq!(voters(false, &[2], &[empty(2), empty(3)]), Ok(vec![1, 2, 3]));
    assert_eq!(voters(true, &[2], &[empty(2), empty(3)]), Ok(vec![1, 2]));
    assert_eq!(voters(true, &[2], &[empty(2), restored(3, 7)]), Ok(vec![1, 2, 3]));
    assert_eq!(
        voters(true, &[], &[empty(2)]),
        Err(Waiting::RestoredMinority { found: 1, needed: 2 })
    );
}

#[test]
fn a_restore_counts_only_the_members_that_it_has_listed() {
    let mut search = Search::new(listed_copy(), &[2, 3, 4]);
    assert_eq!(
        search.voters(10_000, &[empty(4)]),
        Err(Waiting::RestoredMinority { found: 1, needed: 2 })
    );
    assert_eq!(search.voters(7_000, &[empty(3), empty(4)]), Ok(vec![1, 3]));
}

#[test]
fn copies_with_different_lists_share_no_ballot() {
    let mut search = Search::new(listed_copy(), &[2, 3]);
    for list in [&[2][..], &[1, 2], &[1, 2, 4], &[1, 2, 3, 4]] {
        let others = [with_list(2, list), empty(3)];
        assert_eq!(search.voters(10_000, &others), Err(Waiting::OtherList("n2".to_owned())));
    }
    assert_eq!(search.voters(2_000, &[with_list(2, &[3, 2, 1]), empty(3)]), Ok(vec![1, 2, 3]));
}

#[test]
fn a_copy_without_a_count_needs_a_majority_of_itself_and_its_seeds_resolved_or_not() {
    let mut search = Search::new(copy(Electorate::Expected(0)), &[2]);
    let minority = |found, needed| Err(Waiting::RestoredMinority { found, needed });
    assert_eq!(search.voters(20_000, &[]), minority(1, 2));
    search.discovery.seeds.unresolved = vec!["a:1".to_owned(), "b:1".to_owned()];
    assert_eq!(search.voters(20_000, &[empty(2)]), minority(2, 3));
    search.discovery.seeds.unresolved.pop();
    assert_eq!(search.voters(7_000, &[empty(2)]), Ok(vec![1, 2]));
}

#[test]
fn a_forced_copy_waits_for_silent_seeds_and_for_other_backups() {
    let mut search = Search::new(copy(Electorate::Answering), &[2, 3]);
    assert_eq!(
        search.voters(10_000, &[restored(2, 8)]),
        Err(Waiting::OtherBackup("n2".to_owned()))
    );
    assert_eq!(search.voters(WAIT_MS, &[]), Err(Waiting::Ballot));
    assert_eq!(search.voters(2_000, &[]), Ok(vec![1]));
    let late = Search::new(copy(Electorate::Answering), &[2])
        .enters(&[member(2, 8).with_member(|member| member.origin = 7)]);
    assert_eq!(late, Ok(8));
}

#[test]
fn a_name_answers_with_all_its_addresses_of_one_family() {
    let addrs = [addr(2), addr(3), "[fd00::2]:1".to_owned(), "[fd00::3]:1".to_owned()];
    let mut search = Search::new(copy(Electorate::Expected(3)), &[]);
    search.discovery.resolved(Seeds { resolved: vec![addrs.to_vec()], ..Seeds::default() });
    assert_eq!(search.voters(1_000, &[empty(2), empty(3)]), Ok(vec![1, 2, 3]));
}

#[test]
fn a_blank_server_gives_its_cluster_up_only_if_no_seed_has_its_data() {
    let blank = member(3, 7).with_member(|member| {
        member.is_blank = true;
        member.has_leader = false;
    });
    let gives_up = |others: &[StateReply]| {
        let mut discovery = discovery(&[2, 3]);
        for to in discovery.poll.due(&[addr(2), addr(3)].iter().collect(), 0) {
            assert!(!is_lost(ClusterId(7), &discovery), "an exchange has not ended");
            discovery.answered(&to, others.iter().find(|it| it.from.peer_addr == to).cloned(), 0);
        }
        is_lost(ClusterId(7), &discovery)
    };
    assert!(gives_up(&[member(2, 8)]) && gives_up(&[member(2, 8), blank.clone()]));
    let copy = restored(2, 9).with_search(|search| search.hears_all_seeds = true);
    assert!(gives_up(std::slice::from_ref(&copy)));
    assert!(!gives_up(&[copy.with_search(|search| search.surviving = [ClusterId(7)].into())]));
    assert!(
        gives_up(&[empty(2), blank.clone().with_member(|member| member.seeds_lack_data = true)]),
        "all seeds answer"
    );
    assert!(!gives_up(&[empty(2), blank.clone()]), "a seed of that seed may have the data");
    assert!(!gives_up(&[restored(2, 9)]) && !gives_up(&[empty(2)]) && !gives_up(&[blank]));
    assert!(!gives_up(&[member(2, 8), member(3, 7)]));
    assert!(!gives_up(&[member(2, 8).with_member(|member| member.has_leader = false)]));
    assert!(!is_lost(ClusterId(7), &discovery(&[])));
}

#[test]
fn an_answer_is_as_old_as_its_question() {
    let mut poll = discovery(&[2]).poll;
    let to = addr(2);
    for (asked_ms, is_newer) in [(0, false), (3_000, false), (6_000, true)] {
        assert_eq!(poll.due(&[&to].into(), asked_ms).len(), 1);
        poll.answered(&to, empty(2), asked_ms + 2_900);
        assert_eq!(poll.is_newer_than(1_000), is_newer, "{asked_ms}");
    }
}

#[test]
fn a_seed_is_missed_once_gossip_doubts_it_whatever_it_last_answered() {
    let mut discovery = discovery(&[2]);
    let mut own = gossip(1);
    let seed = addr(2);
    assert!(discovery.misses_seed(&own));

    discovery.poll.due(&[&seed].into(), 0);
    discovery.answered(&seed, Some(member(2, 7)), 0);
    assert!(!discovery.misses_seed(&own), "it may be a member of another cluster");

    own.join(std::slice::from_ref(&seed), 0);
    let Some(Effect::PushPull { bytes, .. }) = own.poll() else { panic!("it asks the seed") };
    own.push_pull_reply(&gossip(2).push_pull_request(&bytes, 0).unwrap(), 0).unwrap();
    assert!(discovery.is_alive(&seed, &own) && !discovery.misses_seed(&own));

    while discovery.is_alive(&seed, &own) {
        own.tick(own.next_deadline_ms());
    }
    assert!(discovery.misses_seed(&own), "an answer from before its silence has counted");
}

#[test]
fn a_copy_that_accepts_an_entry_before_it_is_hashed_keeps_its_data() {
    let others = [2, 3].map(|node| with_list(node, &[1, 2, 3]));
    let mut search = Search::new(listed_copy(), &[2, 3]);
    assert_eq!(search.voters(1_000, &others), Ok(vec![1, 2, 3]));
    let state = search.founding.founder.copy.as_mut().unwrap().state.take();
    assert_eq!(search.voters(1_000, &others), Err(Waiting::Ballot));
    search.founding.founder.copy.as_mut().unwrap().state = state;
    assert_eq!(search.voters(100, &others), Ok(vec![1, 2, 3]));
}

#[test]
fn a_cluster_is_entered_before_all_seeds_are_heard_only_if_most_report_it() {
    let Search { mut founding, mut discovery, view, .. } =
        Search::new(founder(Bootstrap::Never), &[2, 3, 4]);
    founding.questions(&mut discovery, &view.searching, 0);
    for (seed, enters) in [(2, false), (3, true)] {
        discovery.answered(&addr(seed), Some(member(seed, 7)), 0);
        let step = next_step(&mut founding, &discovery, &view, 4_000);
        assert_eq!(matches!(step, SearchStep::Enter(_)), enters, "{step:?}");
    }
}

#[test]
fn a_copy_asks_the_seeds_of_its_seeds_and_does_not_need_them() {
    let relay = empty(2).with_search(|search| search.seeds = vec![addr(3), addr(4)]);
    let search = || Search::new(copy(Electorate::Expected(0)), &[2]);
    assert_eq!(search().voters(1_000, &[relay.clone(), empty(3)]), Ok(vec![1, 2, 3]));
    assert_eq!(search().voters(1_000, &[relay]), Ok(vec![1, 2]));
}
