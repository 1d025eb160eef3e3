//! Decides whether a membership change is allowed. All rules for such changes are in this file, whether the request comes from a server, an operator, etcd's member API or the leader itself.
//!
//! # Joining
//!
//! - A new server has no data, so a quorum that counted it could stall. It therefore joins as a learner.
//! - An older release could not apply the log. A server joins only if it supports the store format that the members use, or are about to use.
//! - A removed server may still run, and a supervisor may restart it with an empty directory. The leader therefore rejects a removed node id, and a peer URL that `MemberRemove` has barred.
//! - Two servers may be given the same name by accident. The second cannot join while the first may be alive.
//! - A member receives all keys. So with access control and without TLS, only an [expected](super::expectation) server joins.
//! - If `MemberAdd` or the bootstrap has reserved a member id for a server, the server takes that id when it joins.
//! - If a seed's host name does not resolve, the leader keeps dead non-voters, because that seed may be one of them, which would make it a [standby](super::standby). A full cluster removes one such non-voter to admit a new server.
//!
//! # Voting
//!
//! - If a voter is dead when a learner has caught up, the learner takes its vote. The dead voter becomes a learner: it keeps its data, and votes again if it returns.
//! - If no voter is dead, the learner becomes an additional voter, which may enlarge the quorum. The promotion waits while a voter is failing, because the learner may have been started to replace that voter. It also waits if the quorum would depend on the learner.
//! - A new leader may not have heard from a server with the setting `non-voter`, and could promote it. So the member entry of such a server is marked as a learner that waits for `MemberPromote`, and that call is rejected while the server has the setting.
//! - A voter that restarts with `non-voter` is demoted under the same conditions as a removal.
//!
//! # Replacing
//!
//! - A server with a member's name and a new node id has lost its disk. Once it has caught up and the old member is not alive, it replaces that member in one joint change.
//! - A server that the dead-member timeout has removed rejoins automatically. If a member has its name by then, that member is its replacement, so the server is rejected.
//! - A server with corrupt data asks to become a learner under a new id. It waits while another member heals.
//! - A corrupt copy of a data directory could replace the original member in that way. So with `confirm-moves`, the cluster or the server's own files must list the server's address. A removed member may heal unless its files list a different address.
//!
//! # Leaving
//!
//! - A live voter is removed only at its own request, or by `MemberRemove`. A dead voter is removed at an operator's request, or after `dead-server-timeout-ms`.
//! - A removal needs a majority of the old voters and of the new voters. If either were unhealthy, the cluster would stall in the joint configuration, so the removal waits.
//! - Removals of dead voters could shrink a cluster until it survives no failure, so `min-voters` must remain. If a voter asks to leave at that limit, a live learner takes its vote. A forced removal and `MemberRemove` ignore the limit.
//! - If only two voters would remain after one leaves, a dead learner gets the third vote. Three voters need no larger quorum than two, and that member can help to elect a leader as soon as it returns.

use thiserror::Error;

use super::view::{Gate, HEALING_SILENCE_MS, View};
use crate::replica::action::Event;
use crate::replica::config::MAX_MEMBERS;
use crate::types::{
    ChangeKind, ChangeRefusal, Configuration, Format, HealAnswer, HealRequest, Member,
    MemberChange, NodeId, Profile, Seat, are_urls, overlap,
};

/// A request for one membership change.
#[derive(Clone, Debug)]
pub(crate) enum Request<'a> {
    /// Adds a live server, which gossips with this cluster's id, as a learner.
    Join(NodeId, Member),
    /// Adds a server with corrupt data as a learner. The number is the disk space, in bytes, that its new copy of the data needs.
    Heal(&'a HealRequest, u64),
    /// Makes a learner a voter.
    Promote(NodeId),
    /// Turns a dead voter into a learner, or marks a member with the setting `non-voter` as a permanent learner.
    Demote(NodeId),
    Remove(NodeId, Cause),
    /// A request through etcd's member API that the configuration does not [reflect yet](Configuration::has_done).
    Tool(&'a MemberChange),
}

/// The reason for a removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The member has asked to leave, or an operator has asked to remove a dead member.
    Leaves {
        is_forced: bool,
    },
    /// The member has been dead for `dead-server-timeout-ms`.
    Dead,
    /// This learner was to replace a member with the same name, and that member has returned.
    Returned,
    /// A client has called `MemberRemove`.
    Expelled,
}

/// A membership change that the leader should propose: the new configuration, and a reason for the log.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) target: Configuration,
    pub(crate) reason: String,
}

/// The reason why a membership change is not allowed now. A server that asks to heal receives the message, and logs it.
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
    /// Converts this rejection into the response to a heal request. Unless the rejection is final, the server keeps retrying.
    pub(crate) fn to_heal_answer(&self) -> (HealAnswer, String) {
        let is_final = matches!(self, Self::Expelled | Self::NoRoom { .. } | Self::TooOld { .. });
        (if is_final { HealAnswer::Refused } else { HealAnswer::Pending }, self.to_string())
    }

    /// Converts this rejection into the error that etcd's member API returns.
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

    /// Returns the event that the leader logs when a server cannot join or be promoted, or `None` if the rejection needs no action from an operator.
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

/// Checks a request against the membership rules, and returns the change that fulfils it.
pub(crate) fn admit(view: &View<'_>, request: &Request<'_>) -> Admitted {
    let mut change = match *request {
        Request::Join(id, ref member) => join(view, id, member),
        Request::Heal(request, copy_bytes) => heal(view, request, copy_bytes),
        Request::Promote(id) => promote(view, id),
        Request::Demote(id) => demote(view, id),
        Request::Remove(id, cause) => remove(view, id, cause),
        Request::Tool(change) => manage(view, change),
    }?;

    // Reservations count towards the member limit. A cluster created by an earlier release may already exceed the limit with its reservations, so its current size is allowed too.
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
/// Callers also check changes that they do not propose: on a follower, in a joint configuration, or for a server that has joined already. So these assertions only compare `target` with the current configuration, and assume nothing about that configuration.
fn assert_safe(view: &View<'_>, target: &Configuration) {
    let present = view.configuration;

    // A leader never removes or demotes itself. It transfers leadership first, and the next leader makes the change.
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

    // Only one member heals at a time. A healing member is a learner with the name of another member.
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

/// Returns whether a server that asks to heal may be running on a copy of another server's data directory.
fn may_be_copy(view: &View<'_>, request: &HealRequest) -> bool {
    if view.lists(&request.peer_addr) {
        false
    } else if request.old_node.is_some_and(|old| view.configuration.contains(NodeId(old))) {
        // The old member is still in the cluster, at another address. Trust the requester only if its own files list it at its current address: it is then the original, and a copy may have moved the member entry elsewhere.
        !request.is_in_place
    } else {
        // The old member is gone, and the cluster forgets the address of a member that the dead-member timeout removes. Such a server may heal, unless its files list another address or it would replace a member with its name.
        request.is_elsewhere || view.namesakes(&request.name, NodeId(request.node)).next().is_some()
    }
}

/// Checks that a server may join, and so receive all keys. With access control, the leader must [expect](super::expectation) it.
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

/// Returns whether a server is a member, or was removed only by the dead-member timeout.
fn may_return(configuration: &Configuration, id: NodeId) -> bool {
    configuration.contains(id) || configuration.roster.has_timed_out(id)
}

/// Returns the configuration with `id` as a new learner, which replaces any learners with the same name.
///
/// `known` is the latest store format that the server supports. The server is rejected if `MemberRemove` has barred one of `urls`.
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

    // A healing member may still have its settings from before an `etcdctl member update`, so it inherits the updated member entry.
    let mut seats = view.namesakes(&member.name, id).filter_map(|old| target.roster.seat_of(old));
    let moved = seats.find(|it| it.moved_to().as_ref() == Some(&member.peer_addr));
    let inherited = held.or(moved).map(|seat| Seat { id: id.0, node: id.0, ..seat.clone() });

    old_learners.into_iter().for_each(|old| target.remove(old));
    take_reservation(view, id, member, &mut target);
    // Lift the bar on these URLs. `MemberAdd` may have lifted it only for another spelling of the same address.
    target.roster.unbar(urls);
    if target.roster.seat_of(id).is_none() {
        target.roster.seats.extend(inherited);
    }

    target.learners.insert(id);
    target.members.insert(id, member.clone());
    hold_non_voter(view, id, &mut target);
    Ok(target)
}

/// Assigns a joining server the reserved member entry that has its address, or else the one that has its name. Only reservations for absent initial members have names, and such a server may have moved since the bootstrap.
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

/// Marks the member entry of a server with the setting `non-voter` as a learner, so that no leader promotes it automatically.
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

/// Returns the configuration in which the learner `id` is a voter, and other members with the same name are removed.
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

/// Checks that the member `id` can be removed or demoted: at least `min_voters` voters and a healthy majority must remain, and it must not be this server.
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
        // Remove a learner that is dead or no longer needed, even while the voters lack a healthy majority.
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
            // After a tool has emptied the directory of a running member, a supervisor may restart it. Bar its URLs, or it would join again as a new server.
            let barred = if view.may_be_alive(id) { view.urls_of(id) } else { Vec::new() };
            target.roster.expel(id, &barred);
            format!("{name} is removed")
        }
    };
    Ok(Change { target, reason })
}

/// Returns a dead learner that should become a voter in `target`, if `target` has an even number of voters and fewer than `min_voters`. One more voter then needs no larger quorum, and can help to elect a leader as soon as it returns.
fn missing_voter(view: &View<'_>, target: &Configuration) -> Option<NodeId> {
    let voters = target.voters.len();
    if voters % 2 == 1
        || voters >= view.policy.min_voters
        || view.policy.dead_server_timeout_ms == 0
    {
        return None;
    } else if view.aspirants().any(|id| view.may_be_alive(id)) {
        // A live learner is available, and the normal promotion will give it the vote.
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

/// Returns the change for a request of etcd's member API: add, update, promote or remove.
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

/// Validates the peer URLs of an add or update request, and returns the configuration in which they are no longer barred. Fails if they are malformed, or if another member has one of them.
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
