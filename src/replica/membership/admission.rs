//! Decides whether a change of the members is allowed. Each rule stands here once, for requests of
//! servers, operators, etcd's tools and the leader itself.
//!
//! # Joining
//!
//! - A new server has no data, so a quorum that counted it could stall. It therefore joins as a learner.
//! - An older release could not apply the log. A server joins only if it knows the format that the members use, or
//!   are about to use.
//! - A removed server may still run, and a supervisor may restart it with an empty directory. The leader refuses a
//!   removed id, and a URL that `MemberRemove` has barred.
//! - Two servers may be given one name by mistake. The second does not join while the first may be alive.
//! - A member gets all keys. With access control and without TLS, only an [expected](super::expectation) server joins.
//! - If `MemberAdd` or the bootstrap has reserved a member id for a server, the server takes that id when it joins.
//! - If a seed's name does not resolve, the leader keeps dead non-voters, because one may be that
//!   [standby](super::standby). A full cluster removes one to admit a new server.
//!
//! # Voting
//!
//! - If a voter is dead when a learner has caught up, the learner takes its vote. The dead voter becomes a learner: it
//!   keeps its data, and votes again if it returns.
//! - If no voter is dead, the learner becomes an additional voter, which may enlarge the quorum. It waits while a
//!   voter is failing, since it may have come to replace that one. It also waits if the quorum would depend on it.
//! - A new leader may not have heard from a server with the setting `non-voter`. So that server gets the seat of a
//!   learner that waits for `MemberPromote`, and that call is refused while the server has the setting.
//! - A voter that restarts with `non-voter` is demoted on the conditions of a removal.
//!
//! # Replacing
//!
//! - A server with a member's name and a new id has lost its disk. Once it has caught up and the old member is not
//!   alive, it replaces that member in one joint change.
//! - A server that was removed for its silence rejoins by itself. If a member has its name by then, that member is
//!   its replacement, so the server stays out.
//! - A server with damaged data asks to become a learner. It waits while another member heals.
//! - A damaged copy of a directory could replace its original in that way. So with `confirm-moves`, the cluster or the
//!   server's own files must list the server's address. A former member heals unless its files list another one.
//!
//! # Leaving
//!
//! - A living voter is removed only at its own request, or by `MemberRemove`. A dead one is removed at an operator's
//!   request, or after `dead-server-timeout-ms`.
//! - A removal needs a majority of the old voters and of the new ones. If either were unhealthy, the cluster would
//!   stall in the joint configuration, so the removal waits.
//! - Removals of dead voters could shrink a cluster until it survives no failure, so `min-voters` must remain. If a
//!   voter asks to leave at that limit, a living learner takes its vote. Force and `MemberRemove` ignore the limit.
//! - If a leaving voter would leave only two, a dead learner gets the third vote. Three voters need no larger
//!   quorum than two, and that member can help to elect a leader as soon as it returns.

use thiserror::Error;

use super::view::{Gate, HEALING_SILENCE_MS, View};
use crate::replica::action::Event;
use crate::replica::config::MAX_MEMBERS;
use crate::types::{
    ChangeKind, ChangeRefusal, Configuration, Format, HealAnswer, HealRequest, Member,
    MemberChange, NodeId, Profile, Seat, are_urls, overlap,
};

/// A request for one change of the members.
#[derive(Clone, Debug)]
pub(crate) enum Request<'a> {
    /// Adds a living server of the cluster as a learner.
    Join(NodeId, Member),
    /// Adds a server with damaged data as a learner. A copy of the data needs this many bytes.
    Heal(&'a HealRequest, u64),
    /// Makes a learner a voter.
    Promote(NodeId),
    /// Makes a dead voter a learner, or gives a non-voter its seat.
    Demote(NodeId),
    Remove(NodeId, Cause),
    /// A request of etcd's tools that is not [done](Configuration::has_done).
    Tool(&'a MemberChange),
}

/// The reason for a removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The member asks for it, or an operator does for a dead one.
    Leaves {
        is_forced: bool,
    },
    Dead,
    /// The member that this learner was to replace has returned.
    Returned,
    /// `MemberRemove`.
    Expelled,
}

/// A change that the leader should propose.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) target: Configuration,
    pub(crate) reason: String,
}

/// The reason why a request is not admitted now. A server that asks to heal logs the text.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub(crate) enum Refusal {
    #[error("this member was removed from the cluster")]
    Expelled,
    #[error("a copy needs {needed_mib} MiB, and {free_mib} MiB are free")]
    NoRoom { needed_mib: u64, free_mib: u64 },
    #[error("this server is too old for the cluster")]
    TooOld { known: Format, required: Format },
    #[error("this server's release is too old for the cluster")]
    Outdated,
    #[error("the member {0} is alive")]
    NameTaken(String),
    #[error("a tool has removed the member at this address; add it again")]
    Barred,
    #[error(
        "no member has this server's address; if it has moved, run `etcdctl member update`, or move its data \
         directory away and start it empty"
    )]
    Unlisted,
    #[error(
        "access control is on, and the leader expects no server at {0}; to admit it, run `mokv member add {0}`"
    )]
    Unexpected(String),
    #[error("{0} heals first")]
    OtherHeals(String),
    #[error("the cluster cannot admit this server")]
    RemovedId,
    #[error(
        "the cluster has {MAX_MEMBERS} members, which is the limit; remove one with `mokv remove`"
    )]
    TooManyMembers,
    #[error(
        "the server's format or addresses are not known yet; check DNS, and that it reaches the leader's peer port"
    )]
    Unintroduced,
    #[error("the learner has not caught up")]
    Behind,
    #[error("the change could cost the quorum")]
    Unhealthy,
    #[error("the voter {0} does not keep up")]
    AwaitsVoter(String),
    #[error("the member is the only voter")]
    LastVoter,
    #[error("fewer than min-voters would remain")]
    TooFewVoters { remaining: usize, min_voters: usize },
    #[error("the member leads, so its successor must remove it")]
    Leads,
    #[error(transparent)]
    Invalid(ChangeRefusal),
}

/// The reason why a member is not removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum LeaveError {
    /// This server does not lead, and knows no leader to forward the request to.
    #[error("this server cannot forward the request; ask the leader")]
    NotLeader,
    /// Another member can be removed only if it is dead.
    #[error(
        "the member is alive; remove it with `mokv leave --endpoints` and its address, or stop it \
         and try again after some seconds"
    )]
    Alive,
    /// This server has not joined a cluster.
    #[error("this server is not a member of a cluster")]
    NotMember,
    /// The cluster would have no voter left.
    #[error("this server is the cluster's only voter; stop it instead, or delete its data")]
    LastVoter,
    /// Fewer than `min_voters` voters would remain.
    #[error(
        "{remaining} voters would remain, and min-voters is {min_voters}; add a member first, or \
         force it with --force"
    )]
    TooFewVoters {
        /// The number of voters that would remain.
        remaining: usize,
        /// See [`MembershipPolicy::min_voters`](crate::replica::MembershipPolicy::min_voters).
        min_voters: usize,
    },
    /// This server is shutting down.
    #[error("this server is shutting down")]
    ShuttingDown,
}

impl Refusal {
    /// Returns the answer to a server with damaged data.
    pub(crate) fn to_heal_answer(&self) -> (HealAnswer, String) {
        let is_final = matches!(self, Self::Expelled | Self::NoRoom { .. } | Self::TooOld { .. });
        (if is_final { HealAnswer::Refused } else { HealAnswer::Pending }, self.to_string())
    }

    /// Returns the error for a tool.
    pub(crate) fn to_change_refusal(&self) -> ChangeRefusal {
        match *self {
            Self::Invalid(refusal) => refusal,
            Self::TooManyMembers => ChangeRefusal::TooManyMembers,
            Self::Behind => ChangeRefusal::LearnerNotReady,
            Self::LastVoter => ChangeRefusal::LastVoter,
            _ => ChangeRefusal::Unhealthy,
        }
    }

    /// Returns the error for an operator, or `None` if the removal only has to wait.
    pub(crate) fn to_leave_error(&self) -> Option<LeaveError> {
        match *self {
            Self::LastVoter => Some(LeaveError::LastVoter),
            Self::TooFewVoters { remaining, min_voters } => {
                Some(LeaveError::TooFewVoters { remaining, min_voters })
            }
            _ => None,
        }
    }

    /// Returns the leader's log event for a server that cannot join or vote, if an operator can change that.
    pub(super) fn to_event(&self, id: NodeId, name: String) -> Option<Event> {
        match *self {
            Self::TooOld { known, required } => Some(Event::TooOld { name, known, required }),
            Self::NameTaken(_) => Some(Event::NameTaken { name, id }),
            Self::AwaitsVoter(ref voter) => {
                Some(Event::LearnerWaits { name, voter: voter.clone() })
            }
            Self::Barred => Some(Event::Barred(name)),
            Self::TooManyMembers | Self::Unintroduced | Self::Unexpected(_) => {
                Some(Event::JoinRefused { name, reason: self.to_string() })
            }
            _ => None,
        }
    }
}

type Admitted = Result<Change, Refusal>;

/// Returns the change that fulfils a request.
pub(crate) fn admit(view: &View<'_>, request: &Request<'_>) -> Admitted {
    let mut change = match *request {
        Request::Join(id, ref member) => join(view, id, member),
        Request::Heal(request, copy_bytes) => heal(view, request, copy_bytes),
        Request::Promote(id) => promote(view, id),
        Request::Demote(id) => demote(view, id),
        Request::Remove(id, cause) => remove(view, id, cause),
        Request::Tool(change) => manage(view, change),
    }?;

    // A reservation counts as a member. Released clusters may be above the limit with theirs.
    let size = |it: &Configuration| it.members.len() + it.roster.reservations().count();
    let limit = MAX_MEMBERS.max(size(view.configuration));
    let fits =
        |target: &Configuration| size(target) <= limit && target.members.len() <= MAX_MEMBERS;
    if !fits(&change.target)
        && let Some(dead) = view.dispensable_non_voter()
    {
        change.target.remove(dead);
        change.target.roster.time_out(dead);
        change.reason =
            format!("{}, in the place of {}, which is dead", change.reason, view.name(dead));
    }
    if !fits(&change.target) {
        return Err(Refusal::TooManyMembers);
    }

    assert_safe(view, &change.target);
    Ok(change)
}

/// Asserts the rules that hold for every admitted change.
///
/// Callers also ask about changes that they do not propose: on a follower, in a joint configuration, or for a server
/// that has joined already. So these rules compare `target` with the present configuration, and assume nothing of it.
fn assert_safe(view: &View<'_>, target: &Configuration) {
    let present = view.configuration;

    // A leader hands over first, and its successor makes the change.
    let keeps_vote = target.voters.contains(&view.local) || !present.voters.contains(&view.local);
    assert!(keeps_vote, "a server takes its own vote: {target:?}");

    for id in target.voters.difference(&present.voters) {
        assert!(present.learners.contains(id), "{id} votes, but was no learner: {target:?}");
    }
    for id in target.members.keys().filter(|id| !present.contains(**id)) {
        assert!(!present.has_removed(*id), "{id} joins after its removal: {target:?}");
    }
}

fn join(view: &View<'_>, id: NodeId, member: &Member) -> Admitted {
    let known = view.formats.get(&id).copied();
    let profile = view.profiles.get(&id);
    let managed_urls = profile.filter(|it| it.is_managed).map_or(&[][..], |it| &it.peer_urls);
    let is_rejoining = profile.is_some_and(|it| it.is_rejoining);
    if is_rejoining && view.namesakes(&member.name, id).next().is_some() {
        return Err(Refusal::NameTaken(member.name.clone()));
    }

    let target = with_learner(view, id, member, known, managed_urls)?;
    let awaits_lookup = view
        .unmatched_addrs(id, &member.peer_addr)
        .iter()
        .any(|addr| view.addresses.is_pending(addr));
    if known.is_none() || profile.is_none() || awaits_lookup {
        return Err(Refusal::Unintroduced);
    }

    check_expected(view, id, member)?;
    Ok(Change { target, reason: format!("{} joins as a learner", member.name) })
}

fn heal(view: &View<'_>, request: &HealRequest, copy_bytes: u64) -> Admitted {
    let free_mib = request.free_bytes >> 20;
    let needed_mib = copy_bytes.div_ceil(1 << 20);
    if request.old_node.is_some_and(|old| view.configuration.roster.expelled.contains(&old)) {
        return Err(Refusal::Expelled);
    } else if free_mib < needed_mib {
        return Err(Refusal::NoRoom { needed_mib, free_mib });
    } else if view.policy.confirm_moves && may_be_copy(view, request) {
        return Err(Refusal::Unlisted);
    }
    if !request.old_node.map(NodeId).is_some_and(|old| may_return(view.configuration, old)) {
        check_expected(view, NodeId(request.node), &request.member())?;
    }

    let name = &request.name;
    let urls = [format!("http://{}", request.peer_addr)];
    let known = Format(request.format.try_into().unwrap_or(u8::MAX));
    let target = with_learner(view, NodeId(request.node), &request.member(), Some(known), &urls)?;
    let is_healing = |other: &NodeId| {
        view.name(*other) != name
            && view.silent_ms(*other) < HEALING_SILENCE_MS
            && view.namesakes(view.name(*other), *other).next().is_some()
    };
    if let Some(other) = view.configuration.learners.iter().copied().find(is_healing) {
        return Err(Refusal::OtherHeals(view.name(other).to_owned()));
    }
    Ok(Change { target, reason: format!("{name} has damaged data and returns as a learner") })
}

/// Returns whether a server that asks to heal may run with a copy of another server's directory.
fn may_be_copy(view: &View<'_>, request: &HealRequest) -> bool {
    if view.lists(&request.peer_addr) {
        false
    } else if request.old_node.is_some_and(|old| view.configuration.contains(NodeId(old))) {
        // A copy may have taken the member's seat to another address, and made the original outdated.
        !request.is_in_place
    } else {
        // The cluster forgets the address of a member that it removes for its silence. That one displaces no member.
        request.is_elsewhere || view.namesakes(&request.name, NodeId(request.node)).next().is_some()
    }
}

/// Checks that a server may get the keys.
fn check_expected(view: &View<'_>, id: NodeId, server: &Member) -> Result<(), Refusal> {
    if view.gate == Gate::Open || view.expects(id, server) {
        return Ok(());
    }

    let compared = view.addrs_to_expect(id, server);
    if view.gate == Gate::Undecided || compared.iter().any(|addr| view.addresses.is_pending(addr)) {
        Err(Refusal::Unintroduced)
    } else {
        Err(Refusal::Unexpected(server.peer_addr.clone()))
    }
}

/// Returns whether a server is a member, or was removed only for its silence.
fn may_return(configuration: &Configuration, id: NodeId) -> bool {
    configuration.contains(id) || configuration.roster.has_timed_out(id)
}

/// Returns the configuration with a new learner in place of the learners with its name. The server
/// knows formats up to `known`, and stays out if a tool has barred `urls`.
fn with_learner(
    view: &View<'_>,
    id: NodeId,
    member: &Member,
    known: Option<Format>,
    urls: &[String],
) -> Result<Configuration, Refusal> {
    let required = view.required_format();
    if view.configuration.has_removed(id) {
        return Err(Refusal::RemovedId);
    } else if view.outdated.contains(&id) {
        return Err(Refusal::Outdated);
    } else if let Some(known) = known.filter(|known| *known < required) {
        return Err(Refusal::TooOld { known, required });
    } else if view.namesakes(&member.name, id).any(|old| view.may_be_alive(old)) {
        return Err(Refusal::NameTaken(member.name.clone()));
    } else if view.configuration.roster.bars(urls)
        && !is_listed(view, urls, None)
        && !view.lists(&member.peer_addr)
    {
        return Err(Refusal::Barred);
    }
    let mut target = view.configuration.clone();
    let old_learners: Vec<NodeId> =
        view.namesakes(&member.name, id).filter(|id| target.learners.contains(id)).collect();
    let held =
        old_learners.iter().filter_map(|old| target.roster.seat_of(*old)).find(|it| it.is_learner);
    // The settings of a member that heals may be from before a `member update`.
    let mut seats = view.namesakes(&member.name, id).filter_map(|old| target.roster.seat_of(old));
    let moved = seats.find(|it| it.moved_to().as_ref() == Some(&member.peer_addr));
    let inherited = held.or(moved).map(|seat| Seat { id: id.0, node: id.0, ..seat.clone() });
    old_learners.into_iter().for_each(|old| target.remove(old));
    take_reservation(view, id, member, &mut target);
    // `MemberAdd` may have named the address in another spelling.
    target.roster.unbar(urls);
    if target.roster.seat_of(id).is_none() {
        target.roster.seats.extend(inherited);
    }
    target.learners.insert(id);
    target.members.insert(id, member.clone());
    hold_non_voter(view, id, &mut target);
    Ok(target)
}

/// Gives a server the reservation with its address, or else with its name. Only those of absent founders have
/// names, and such a server may have moved since.
fn take_reservation(view: &View<'_>, id: NodeId, member: &Member, target: &mut Configuration) {
    let Some(profile) = view.profiles.get(&id) else { return };
    let mut reservations = view.configuration.roster.reservations();

    if let Some(seat) = view.reservation_for(id, &member.peer_addr) {
        target.roster.take(seat.id, id, profile);
    } else if let Some(seat) = reservations.find(|seat| seat.name == member.name) {
        target.roster.take(seat.id, id, profile);
        target.roster.seat_mut(seat.id).peer_urls.clone_from(&profile.peer_urls);
    }
}

/// Marks the seat of a non-voter, so that no leader promotes it by itself.
fn hold_non_voter(view: &View<'_>, id: NodeId, target: &mut Configuration) {
    if !view.wants_no_vote(id) {
        return;
    }

    let seat = target.roster.seat_mut(target.roster.member_id(id));
    seat.is_learner = true;
    if seat.peer_urls.is_empty() {
        let profile = view.profiles[&id];
        seat.peer_urls.clone_from(&profile.peer_urls);
        seat.advertised.clone_from(&profile.peer_urls);
        seat.client_urls.clone_from(&profile.client_urls);
    }
}

/// Returns whether a member or a reservation has one of the URLs, apart from the member id `except`.
fn is_listed(view: &View<'_>, urls: &[String], except: Option<u64>) -> bool {
    let Configuration { members, roster, .. } = view.configuration;
    let mut others = members.keys().filter(|node| Some(roster.member_id(**node)) != except);
    others.any(|node| overlap(&view.urls_of(*node), urls))
        || roster.reservations().any(|it| Some(it.id) != except && overlap(&it.peer_urls, urls))
}

fn promote(view: &View<'_>, id: NodeId) -> Admitted {
    let name = view.name(id);
    let mut target = with_voter(view, id)?;

    let replaced = view.namesakes(name, id).find(|old| view.configuration.voters.contains(old));
    let reason = if let Some(old) = replaced {
        format!("{name} has caught up and replaces its old member {old}")
    } else if let Some(dead) = view.dead_voter() {
        if !view.has_healthy_majority() {
            return Err(Refusal::Unhealthy);
        }
        target.demote(dead);
        format!("{name} has caught up and replaces {}, which is dead", view.name(dead))
    } else if let Some(voter) = view.failing_voter(id).or_else(|| view.indispensable_voter()) {
        return Err(Refusal::AwaitsVoter(view.name(voter).to_owned()));
    } else {
        format!("{name} has caught up")
    };
    Ok(Change { target, reason })
}

/// Returns the configuration in which a learner votes, in place of the members with its name.
fn with_voter(view: &View<'_>, id: NodeId) -> Result<Configuration, Refusal> {
    let name = view.name(id);
    if view.wants_no_vote(id) {
        return Err(Refusal::Invalid(ChangeRefusal::NonVoter));
    } else if !view.caught_up(id) || !view.profiles.contains_key(&id) {
        return Err(Refusal::Behind);
    } else if view.namesakes(name, id).any(|old| view.may_be_alive(old)) {
        return Err(Refusal::NameTaken(name.to_owned()));
    }

    let mut target = view.configuration.clone();
    target.learners.remove(&id);
    target.voters.insert(id);
    for seat in target.roster.seats.iter_mut().filter(|seat| seat.node == id.0) {
        seat.is_learner = false;
    }
    for old in view.namesakes(name, id) {
        target.remove(old);
    }
    Ok(target)
}

fn demote(view: &View<'_>, id: NodeId) -> Admitted {
    check_loss_of(view, id, view.policy.min_voters)?;
    let mut target = view.configuration.clone();
    target.demote(id);
    hold_non_voter(view, id, &mut target);

    let cause = if view.wants_no_vote(id) {
        "is a non-voter"
    } else {
        "is dead, and loses its vote until it returns"
    };
    Ok(Change { target, reason: format!("{} {cause}", view.name(id)) })
}

/// Checks that the cluster can do without a member, and keeps `min_voters`.
fn check_loss_of(view: &View<'_>, id: NodeId, min_voters: usize) -> Result<(), Refusal> {
    let voters = &view.configuration.voters;
    if voters.iter().eq([&id]) {
        Err(Refusal::LastVoter)
    } else if voters.contains(&id) && voters.len() <= min_voters {
        Err(Refusal::TooFewVoters { remaining: voters.len() - 1, min_voters })
    } else if !view.survives_without(id) {
        Err(Refusal::Unhealthy)
    } else if id == view.local {
        Err(Refusal::Leads)
    } else {
        Ok(())
    }
}

fn remove(view: &View<'_>, id: NodeId, cause: Cause) -> Admitted {
    let is_forced = matches!(cause, Cause::Leaves { is_forced: true } | Cause::Expelled);
    let is_learner = !view.configuration.voters.contains(&id);
    match (check_loss_of(view, id, if is_forced { 1 } else { view.policy.min_voters }), cause) {
        (Err(refusal @ Refusal::TooFewVoters { .. }), Cause::Leaves { .. }) => {
            return replace(view, id).unwrap_or(Err(refusal));
        }
        // A dead or abandoned learner goes even while the voters are unhealthy.
        (Err(Refusal::Unhealthy), Cause::Dead | Cause::Returned) if is_learner => {}
        (result, _) => result?,
    }

    let name = view.name(id);
    let mut target = view.configuration.clone();
    target.remove(id);
    let reason = match cause {
        Cause::Leaves { .. } if !is_learner && let Some(absent) = missing_voter(view, &target) => {
            target.learners.remove(&absent);
            target.voters.insert(absent);
            format!("{name} leaves, and {} votes when it returns", view.name(absent))
        }
        Cause::Leaves { .. } => format!("{name} leaves"),
        Cause::Dead => {
            target.roster.time_out(id);
            format!("{name} has been dead for {} ms", view.silent_ms(id))
        }
        Cause::Returned => format!("{name} has returned with its data"),
        Cause::Expelled => {
            // A supervisor may restart a running member after its tool has emptied its directory.
            let barred = if view.may_be_alive(id) { view.urls_of(id) } else { Vec::new() };
            target.roster.expel(id, &barred);
            format!("{name} is removed")
        }
    };
    Ok(Change { target, reason })
}

/// Returns a dead learner that should vote in `target`, because that has too few voters, and an even number. One more
/// then needs no larger quorum, and can help to elect a leader as soon as it returns.
fn missing_voter(view: &View<'_>, target: &Configuration) -> Option<NodeId> {
    let voters = target.voters.len();
    if voters % 2 == 1
        || voters >= view.policy.min_voters
        || view.policy.dead_server_timeout_ms == 0
    {
        return None;
    } else if view.aspirants().any(|id| view.may_be_alive(id)) {
        // The living one is promoted as usual.
        return None;
    }
    view.aspirants().find(|id| view.namesakes(view.name(*id), *id).next().is_none())
}

/// Removes a voter, and promotes a learner in the same change. Returns `None` if no learner could take its vote.
fn replace(view: &View<'_>, id: NodeId) -> Option<Admitted> {
    let is_free =
        |learner: &NodeId| view.namesakes(view.name(*learner), *learner).all(|old| old == id);
    let living = view.aspirants().filter(|learner| view.may_be_alive(*learner));
    let heir = living.filter(is_free).max_by_key(|learner| view.caught_up(*learner))?;

    Some(with_voter(view, heir).and_then(|mut target| {
        check_loss_of(view, id, 1)?;
        target.remove(id);
        Ok(Change {
            target,
            reason: format!("{} leaves, and {} takes its vote", view.name(id), view.name(heir)),
        })
    }))
}

fn manage(view: &View<'_>, change: &MemberChange) -> Admitted {
    let id = change.id;
    let node = view.configuration.node_of(change.id);
    let is_reserved = view.configuration.roster.reservations().any(|it| it.id == id);
    match (change.kind(), node) {
        (ChangeKind::AddVoter | ChangeKind::AddLearner, _) => {
            let mut target = unbarred(view, change)?;
            let peer_urls = change.peer_urls.clone();
            let is_learner = change.kind() == ChangeKind::AddLearner;
            target.roster.seats.push(Seat { id, peer_urls, is_learner, ..Seat::default() });
            Ok(Change { target, reason: format!("{id:x} is reserved for {}", change.peer_urls[0]) })
        }
        (_, None) if !is_reserved => Err(Refusal::Invalid(ChangeRefusal::NoSuchMember)),
        (ChangeKind::Update, _) => {
            let mut target = unbarred(view, change)?;
            let seat = target.roster.seat_mut(id);
            if let Some(node) = node.filter(|_| seat.advertised.is_empty()) {
                let Profile { peer_urls, client_urls, .. } = view.profile_of(node);
                seat.advertised = peer_urls;
                seat.client_urls = client_urls;
            }
            seat.peer_urls.clone_from(&change.peer_urls);
            Ok(Change { target, reason: format!("{id:x} has the URL {}", change.peer_urls[0]) })
        }
        (ChangeKind::Promote, _) => promote(view, node.ok_or(Refusal::Behind)?),
        (ChangeKind::Remove, Some(node)) => remove(view, node, Cause::Expelled),
        (ChangeKind::Remove, None) => {
            let mut target = view.configuration.clone();
            target.retire(id);
            Ok(Change { target, reason: format!("the reservation {id:x} is removed") })
        }
    }
}

/// Returns the configuration in which the URLs of a request are not barred, unless another member has one.
fn unbarred(view: &View<'_>, change: &MemberChange) -> Result<Configuration, Refusal> {
    let urls = &change.peer_urls;
    if !are_urls(urls) || change.id == 0 {
        return Err(Refusal::Invalid(ChangeRefusal::InvalidUrls));
    } else if is_listed(view, urls, Some(change.id)) {
        return Err(Refusal::Invalid(ChangeRefusal::UrlExists));
    }
    let mut target = view.configuration.clone();
    target.roster.unbar(urls);
    Ok(target)
}
