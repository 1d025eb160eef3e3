//! Decides whether a membership change is allowed. All rules for such changes are in this file,
//! whether the request comes from a server, an operator, etcd's member API or the leader itself.
//!
//! A *seed* is a configured address at which a server looks for its cluster. A server's *peer info*
//! is the message with its URLs and settings. A *member entry* is a row of etcd's member list, and
//! a *reservation* is such an entry for a server that has not joined yet. The *dead-member timeout*
//! is `dead-server-timeout-ms`. A server with corrupt data *heals* by rejoining under a new id.
//!
//! # Joining
//!
//! - A new server has no data, so a quorum that counted it could stall. It therefore joins as a
//!   learner.
//! - An older release could not apply the log. A server joins only if it supports the store format
//!   that the members use, or are about to use.
//! - A removed server may still run, and a supervisor may restart it with an empty directory. The
//!   leader therefore rejects a removed node id, and a peer URL that `MemberRemove` has barred.
//! - Two servers may be given the same name by accident. The second cannot join while the first may
//!   be alive.
//! - A member receives all keys. So with access control and without TLS, only an
//!   [expected](super::expected_servers) server joins.
//! - If `MemberAdd` or the bootstrap has reserved a member id for a server, the server takes that
//!   id when it joins.
//! - A [standby](super::standby) is a non-voter among the leader's seeds, and stays a member even
//!   while it is dead. If a seed's host name does not resolve, any dead non-voter may be that seed,
//!   so the leader keeps them. A full cluster removes one such non-voter to admit a new server.
//!
//! # Voting
//!
//! - If a voter is dead when a learner has caught up, the learner takes its vote. The dead voter
//!   becomes a learner: it keeps its data, and votes again if it returns.
//! - If no voter is dead, the learner becomes an additional voter, which may enlarge the quorum.
//!   The promotion waits while a voter is failing, because the learner may have been started to
//!   replace that voter. It also waits if the quorum would depend on the learner.
//! - A new leader may not have heard from a server with the setting `non-voter`, and could promote
//!   it. So the member entry of such a server is marked as a learner that waits for
//!   `MemberPromote`, and that call is rejected while the server has the setting.
//! - A voter that restarts with `non-voter` is demoted under the same conditions as a removal.
//!
//! # Replacing
//!
//! - A server with a member's name and a new node id has lost its disk. Once it has caught up and
//!   the old member is not alive, it replaces that member in one joint change.
//! - A server that the dead-member timeout has removed rejoins automatically. If a member has its
//!   name by then, that member is its replacement, so the server is rejected.
//! - A server with corrupt data asks to become a learner under a new id. It waits while another
//!   member heals.
//! - A corrupt copy of a data directory could replace the original member in that way. So with
//!   `confirm-moves`, the cluster or the server's own files must list the server's address. A
//!   removed member may heal unless its files list a different address.
//!
//! # Leaving
//!
//! - A live voter is removed only at its own request, or by `MemberRemove`. A dead voter is removed
//!   at an operator's request, or after `dead-server-timeout-ms`.
//! - A removal needs a majority of the old voters and of the new voters. If either were unhealthy,
//!   the cluster would stall in the joint configuration, so the removal waits.
//! - Removals of dead voters could shrink a cluster until it survives no failure, so `min-voters`
//!   must remain. If a voter asks to leave at that limit, a live learner takes its vote. A forced
//!   removal and `MemberRemove` ignore the limit.
//! - If only two voters would remain after one leaves, a dead learner gets the third vote. Three
//!   voters need no larger quorum than two, and that member can help to elect a leader as soon as
//!   it returns.

use super::rejection::MembershipRejection;
use super::view::{HEALING_SILENCE_MS, JoinGate, MembershipView};
use crate::replica::config::MAX_MEMBERS;
use crate::types::{
    ClusterMember, Configuration, HealRequest, MemberChange, MemberChangeError, MemberChangeKind,
    MemberEntry, NodeId, PeerInfo, StoreFormat, are_valid_urls, urls_overlap,
};

/// A request for one membership change.
#[derive(Clone, Debug)]
pub(crate) enum MembershipRequest<'a> {
    /// Adds a live server, which gossips with this cluster's id, as a learner.
    Join(NodeId, ClusterMember),
    /// Adds a server with corrupt data as a learner. The number is the disk space, in bytes, that
    /// its new copy of the data needs.
    Heal(&'a HealRequest, u64),
    /// Makes a learner a voter.
    Promote(NodeId),
    /// Turns a dead voter into a learner, or marks a member with the setting `non-voter` as a
    /// permanent learner.
    Demote(NodeId),
    Remove(NodeId, RemovalCause),
    /// A request through etcd's member API that the configuration does not [reflect
    /// yet](Configuration::reflects_change).
    EtcdApi(&'a MemberChange),
}

/// Selects whether a requested removal must respect `min-voters`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemovalMode {
    /// At least `min-voters` voters must remain.
    Normal,
    /// One remaining voter is enough.
    Forced,
}

/// The reason for a removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RemovalCause {
    /// The member has asked to leave, or an operator has asked to remove a dead member.
    Requested { is_forced: bool },
    /// The member has been dead for `dead-server-timeout-ms`.
    Dead,
    /// This learner was to replace a member with the same name, and that member has returned.
    OldMemberReturned,
    /// A client has called `MemberRemove`.
    RemovedByApi,
}

/// A membership change that the leader should propose: the new configuration, and a reason for the
/// log.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MembershipProposal {
    pub(crate) target: Configuration,
    pub(crate) reason: String,
}

type MembershipDecision = Result<MembershipProposal, MembershipRejection>;

/// Checks a request against the membership rules, and returns the change that fulfils it.
pub(crate) fn admit(
    view: &MembershipView<'_>,
    request: &MembershipRequest<'_>,
) -> MembershipDecision {
    let mut change = match *request {
        MembershipRequest::Join(id, ref member) => join(view, id, member),
        MembershipRequest::Heal(request, copy_bytes) => heal(view, request, copy_bytes),
        MembershipRequest::Promote(id) => promote(view, id),
        MembershipRequest::Demote(id) => demote(view, id),
        MembershipRequest::Remove(id, cause) => remove(view, id, cause),
        MembershipRequest::EtcdApi(change) => apply_api_change(view, change),
    }?;

    // Reservations count towards the member limit. A cluster created by an earlier release may
    // already exceed the limit with its reservations, so its current size is allowed too.
    let size = |configuration: &Configuration| {
        configuration.members.len() + configuration.member_list.reservations().count()
    };
    let limit = MAX_MEMBERS.max(size(view.configuration));
    let fits =
        |target: &Configuration| size(target) <= limit && target.members.len() <= MAX_MEMBERS;
    if !fits(&change.target)
        && let Some(dead) = view.dispensable_non_voter()
    {
        change.target.remove(dead);
        change.target.member_list.record_timeout_removal(dead);
        change.reason =
            format!("{}, in the place of {}, which is dead", change.reason, view.name(dead));
    }
    if !fits(&change.target) {
        return Err(MembershipRejection::TooManyMembers);
    }

    assert_safe(view, &change.target);
    Ok(change)
}

/// Asserts the rules that hold for every admitted change.
///
/// Callers also check changes that they do not propose: on a follower, in a joint configuration, or
/// for a server that has joined already. So these assertions only compare `target` with the current
/// configuration, and assume nothing about that configuration.
fn assert_safe(view: &MembershipView<'_>, target: &Configuration) {
    let current = view.configuration;

    // A leader never removes or demotes itself. It transfers leadership first, and the next leader
    // makes the change.
    let keeps_vote = target.voters.contains(&view.local) || !current.voters.contains(&view.local);
    assert!(keeps_vote, "a server takes its own vote: {target:?}");

    for id in target.voters.difference(&current.voters) {
        assert!(current.learners.contains(id), "{id} votes, but was no learner: {target:?}");
    }
    for id in target.members.keys().filter(|id| !current.contains(**id)) {
        assert!(!current.has_removed(*id), "{id} joins after its removal: {target:?}");
    }
}

/// Returns the change that adds a new server as a learner. The server must wait until the leader
/// has its store format and peer info, and has resolved the addresses that may match a reservation.
fn join(view: &MembershipView<'_>, id: NodeId, member: &ClusterMember) -> MembershipDecision {
    let latest_format = view.formats.get(&id).copied();
    let peer_info = view.peer_infos.get(&id);
    let managed_urls =
        peer_info.filter(|info| info.is_managed).map_or(&[][..], |info| &info.peer_urls);
    let is_rejoining = peer_info.is_some_and(|info| info.is_rejoining);
    if is_rejoining && view.members_with_name(&member.name, id).next().is_some() {
        return Err(MembershipRejection::NameTaken(member.name.clone()));
    }

    let target = with_learner(view, id, member, latest_format, managed_urls)?;
    let awaits_lookup = view
        .unmatched_addrs(id, &member.peer_addr)
        .iter()
        .any(|addr| view.addresses.is_pending(addr));
    if latest_format.is_none() || peer_info.is_none() || awaits_lookup {
        return Err(MembershipRejection::PeerInfoPending);
    }

    check_expected(view, id, member)?;
    Ok(MembershipProposal { target, reason: format!("{} joins as a learner", member.name) })
}

/// Returns the change that adds a server with corrupt data as a learner, under its new id. The
/// server needs `copy_bytes` of free disk space.
fn heal(view: &MembershipView<'_>, request: &HealRequest, copy_bytes: u64) -> MembershipDecision {
    let free_mib = request.free_bytes >> 20;
    let needed_mib = copy_bytes.div_ceil(1 << 20);
    if request
        .old_node
        .is_some_and(|old| view.configuration.member_list.removed_by_api.contains(&old))
    {
        return Err(MembershipRejection::RemovedByApi);
    } else if free_mib < needed_mib {
        return Err(MembershipRejection::NoSpace { needed_mib, free_mib });
    } else if view.policy.confirm_moves && may_be_copy(view, request) {
        return Err(MembershipRejection::UnlistedAddress);
    }
    if !request.old_node.map(NodeId).is_some_and(|old| may_return(view.configuration, old)) {
        check_expected(view, NodeId(request.node), &request.member())?;
    }

    let name = &request.name;
    let urls = [format!("http://{}", request.peer_addr)];
    let latest_format = StoreFormat(request.format.try_into().unwrap_or(u8::MAX));
    let target =
        with_learner(view, NodeId(request.node), &request.member(), Some(latest_format), &urls)?;

    // Only one member at a time may replace its corrupt data. Such a member rejoins under a new id,
    // so it appears as a learner that has the name of another member. A learner that has been
    // silent for too long no longer blocks the others.
    let is_healing = |other: &NodeId| {
        view.name(*other) != name
            && view.silent_ms(*other) < HEALING_SILENCE_MS
            && view.members_with_name(view.name(*other), *other).next().is_some()
    };
    if let Some(other) = view.configuration.learners.iter().copied().find(is_healing) {
        return Err(MembershipRejection::OtherMemberHealing(view.name(other).to_owned()));
    }
    Ok(MembershipProposal {
        target,
        reason: format!("{name} has damaged data and returns as a learner"),
    })
}

/// Returns whether a server that asks to replace its corrupt data may be running on a copy of a
/// member's data directory. Admitting such a server would evict the original member, which has the
/// same name.
fn may_be_copy(view: &MembershipView<'_>, request: &HealRequest) -> bool {
    if view.lists_addr(&request.peer_addr) {
        false
    } else if request.old_node.is_some_and(|old| view.configuration.contains(NodeId(old))) {
        // The requester's old node id is still a member, but the cluster lists it at another
        // address. Trust the requester only if its own files record its current address. It is then
        // the original, and a server on a copied directory may have changed the cluster's record.
        !request.is_at_listed_addr
    } else {
        // The requester's old node id is not a member any more, and the cluster keeps no address of
        // a member that it removed as dead. Treat the requester as a copy only if its own files
        // record another address, or if it would replace a member that has its name.
        request.is_at_other_addr
            || view.members_with_name(&request.name, NodeId(request.node)).next().is_some()
    }
}

/// Checks that a server may join, and so receive all keys. With access control, the leader must
/// [expect](super::expected_servers) it.
fn check_expected(
    view: &MembershipView<'_>,
    id: NodeId,
    server: &ClusterMember,
) -> Result<(), MembershipRejection> {
    if view.gate == JoinGate::Open || view.expects(id, server) {
        return Ok(());
    }

    let addrs_to_resolve = view.addrs_to_expect(id, server);
    if view.gate == JoinGate::Undecided
        || addrs_to_resolve.iter().any(|addr| view.addresses.is_pending(addr))
    {
        Err(MembershipRejection::PeerInfoPending)
    } else {
        Err(MembershipRejection::UnexpectedServer(server.peer_addr.clone()))
    }
}

/// Returns whether the node `id` is a member, or was removed only because it was unreachable for
/// `dead-server-timeout-ms`. Its server may rejoin to replace corrupt data, even while access
/// control keeps unknown servers out.
fn may_return(configuration: &Configuration, id: NodeId) -> bool {
    configuration.contains(id) || configuration.member_list.was_removed_for_timeout(id)
}

/// Returns the configuration with `id` as a new learner, which replaces any learners with the same
/// name.
///
/// Fails if the server was removed, if its release or its latest store format `latest_format` is
/// too old, or if a live member has its name. Also fails if one of its peer `urls` belongs to a
/// member that `MemberRemove` has removed, and has not been added again.
fn with_learner(
    view: &MembershipView<'_>,
    id: NodeId,
    member: &ClusterMember,
    latest_format: Option<StoreFormat>,
    urls: &[String],
) -> Result<Configuration, MembershipRejection> {
    let required = view.required_format();
    if view.configuration.has_removed(id) {
        return Err(MembershipRejection::RemovedId);
    } else if view.outdated.contains(&id) {
        return Err(MembershipRejection::ReleaseTooOld);
    } else if let Some(known) = latest_format.filter(|known| *known < required) {
        return Err(MembershipRejection::FormatTooOld { known, required });
    } else if view.members_with_name(&member.name, id).any(|old| view.may_be_alive(old)) {
        return Err(MembershipRejection::NameTaken(member.name.clone()));
    } else if view.configuration.member_list.bans_any(urls)
        && !has_listed_url(view, urls, None)
        && !view.lists_addr(&member.peer_addr)
    {
        return Err(MembershipRejection::AddressBarred);
    }

    let mut target = view.configuration.clone();
    let old_learners: Vec<NodeId> = view
        .members_with_name(&member.name, id)
        .filter(|id| target.learners.contains(id))
        .collect();
    let awaiting_promotion = old_learners
        .iter()
        .filter_map(|old| target.member_list.entry_of(*old))
        .find(|entry| entry.is_learner);

    // After `etcdctl member update`, a server may keep advertising its old URLs, and only its entry
    // in the member list has the new ones. If it rejoins under a new id because of corrupt data,
    // carry that entry over, so that the update is not lost.
    let mut member_entries =
        view.members_with_name(&member.name, id).filter_map(|old| target.member_list.entry_of(old));
    let moved =
        member_entries.find(|entry| entry.overridden_addr().as_ref() == Some(&member.peer_addr));
    let inherited = awaiting_promotion.or(moved).map(|member_entry| MemberEntry {
        id: id.0,
        node: id.0,
        ..member_entry.clone()
    });

    for old in old_learners {
        target.remove(old);
    }
    take_reservation(view, id, member, &mut target);
    // `MemberRemove` bans the URLs of a removed member from joining, and `MemberAdd` lifts the ban.
    // Lift it here too, because `MemberAdd` may have been given another spelling of the same
    // address.
    target.member_list.unban(urls);
    if target.member_list.entry_of(id).is_none() {
        target.member_list.entries.extend(inherited);
    }

    target.learners.insert(id);
    target.members.insert(id, member.clone());
    mark_non_voter(view, id, &mut target);
    Ok(target)
}

/// Assigns a joining server the reserved member entry that has its address, or else the one that
/// has its name. Only reservations for absent initial members have names, and such a server may
/// have moved since the bootstrap.
fn take_reservation(
    view: &MembershipView<'_>,
    id: NodeId,
    member: &ClusterMember,
    target: &mut Configuration,
) {
    let Some(peer_info) = view.peer_infos.get(&id) else { return };
    let mut reservations = view.configuration.member_list.reservations();

    if let Some(member_entry) = view.reservation_for(id, &member.peer_addr) {
        target.member_list.fill_reservation(member_entry.id, id, peer_info);
    } else if let Some(member_entry) =
        reservations.find(|member_entry| member_entry.name == member.name)
    {
        target.member_list.fill_reservation(member_entry.id, id, peer_info);
        target.member_list.entry_mut(member_entry.id).peer_urls.clone_from(&peer_info.peer_urls);
    }
}

/// Marks the member entry of a server with the setting `non-voter` as a learner, so that no leader
/// promotes it automatically.
fn mark_non_voter(view: &MembershipView<'_>, id: NodeId, target: &mut Configuration) {
    if !view.is_non_voter(id) {
        return;
    }

    let member_entry = target.member_list.entry_mut(target.member_list.member_id(id));
    member_entry.is_learner = true;
    if member_entry.peer_urls.is_empty() {
        let peer_info = view.peer_infos[&id];
        member_entry.peer_urls.clone_from(&peer_info.peer_urls);
        member_entry.advertised.clone_from(&peer_info.peer_urls);
        member_entry.client_urls.clone_from(&peer_info.client_urls);
    }
}

/// Returns whether a member or a reservation has one of the URLs, apart from the member id
/// `except`.
fn has_listed_url(view: &MembershipView<'_>, urls: &[String], except: Option<u64>) -> bool {
    let Configuration { members, member_list, .. } = view.configuration;
    let mut others = members.keys().filter(|node| Some(member_list.member_id(**node)) != except);
    others.any(|node| urls_overlap(&view.urls_of(*node), urls))
        || member_list.reservations().any(|reservation| {
            Some(reservation.id) != except && urls_overlap(&reservation.peer_urls, urls)
        })
}

/// Returns the change that makes the learner `id` a voter. It takes the vote of a member with its
/// name, or else of a dead voter, or else becomes an additional voter.
fn promote(view: &MembershipView<'_>, id: NodeId) -> MembershipDecision {
    let name = view.name(id);
    let mut target = with_voter(view, id)?;

    let replaced =
        view.members_with_name(name, id).find(|old| view.configuration.voters.contains(old));
    let reason = if let Some(old) = replaced {
        format!("{name} has caught up and replaces its old member {old}")
    } else if let Some(dead) = view.dead_voter() {
        if !view.has_healthy_majority() {
            return Err(MembershipRejection::Unhealthy);
        }
        target.demote(dead);
        format!("{name} has caught up and replaces {}, which is dead", view.name(dead))
    } else if let Some(voter) =
        view.failing_voter(id).or_else(|| view.lagging_voter_blocking_promotion())
    {
        return Err(MembershipRejection::VoterLagging(view.name(voter).to_owned()));
    } else {
        format!("{name} has caught up")
    };
    Ok(MembershipProposal { target, reason })
}

/// Returns the configuration in which the learner `id` is a voter, and other members with the same
/// name are removed.
fn with_voter(view: &MembershipView<'_>, id: NodeId) -> Result<Configuration, MembershipRejection> {
    let name = view.name(id);
    if view.is_non_voter(id) {
        return Err(MembershipRejection::Invalid(MemberChangeError::NonVoter));
    } else if !view.caught_up(id) || !view.peer_infos.contains_key(&id) {
        return Err(MembershipRejection::LearnerBehind);
    } else if view.members_with_name(name, id).any(|old| view.may_be_alive(old)) {
        return Err(MembershipRejection::NameTaken(name.to_owned()));
    }

    let mut target = view.configuration.clone();
    target.learners.remove(&id);
    target.voters.insert(id);
    for member_entry in
        target.member_list.entries.iter_mut().filter(|member_entry| member_entry.node == id.0)
    {
        member_entry.is_learner = false;
    }
    for old in view.members_with_name(name, id) {
        target.remove(old);
    }
    Ok(target)
}

/// Returns the change that makes the member `id` a learner, because it is dead or has the setting
/// `non-voter`.
fn demote(view: &MembershipView<'_>, id: NodeId) -> MembershipDecision {
    check_can_lose(view, id, view.policy.min_voters)?;
    let mut target = view.configuration.clone();
    target.demote(id);
    mark_non_voter(view, id, &mut target);

    let cause = if view.is_non_voter(id) {
        "is a non-voter"
    } else {
        "is dead, and loses its vote until it returns"
    };
    Ok(MembershipProposal { target, reason: format!("{} {cause}", view.name(id)) })
}

/// Checks that the member `id` can be removed or demoted. At least `min_voters` voters must remain,
/// and a majority must be responsive and up to date both before and after the change. `id` must not
/// be this server, because a leader transfers leadership first.
fn check_can_lose(
    view: &MembershipView<'_>,
    id: NodeId,
    min_voters: usize,
) -> Result<(), MembershipRejection> {
    let voters = &view.configuration.voters;
    if voters.iter().eq([&id]) {
        Err(MembershipRejection::LastVoter)
    } else if voters.contains(&id) && voters.len() <= min_voters {
        Err(MembershipRejection::TooFewVoters { remaining: voters.len() - 1, min_voters })
    } else if !view.survives_without(id) {
        Err(MembershipRejection::Unhealthy)
    } else if id == view.local {
        Err(MembershipRejection::MemberIsLeader)
    } else {
        Ok(())
    }
}

/// Returns the change that removes the member `id`. If a requested removal would leave too few
/// voters, the same change gives the vote to a learner.
fn remove(view: &MembershipView<'_>, id: NodeId, cause: RemovalCause) -> MembershipDecision {
    let is_forced =
        matches!(cause, RemovalCause::Requested { is_forced: true } | RemovalCause::RemovedByApi);
    let is_learner = !view.configuration.voters.contains(&id);
    match (check_can_lose(view, id, if is_forced { 1 } else { view.policy.min_voters }), cause) {
        (
            Err(rejection @ MembershipRejection::TooFewVoters { .. }),
            RemovalCause::Requested { .. },
        ) => {
            return remove_and_promote(view, id).unwrap_or(Err(rejection));
        }
        // A removal normally waits until a majority of the voters is responsive and up to date.
        // Removing a dead or unneeded learner does not change the quorum, so it need not wait.
        (
            Err(MembershipRejection::Unhealthy),
            RemovalCause::Dead | RemovalCause::OldMemberReturned,
        ) if is_learner => {}
        (result, _) => result?,
    }

    let name = view.name(id);
    let mut target = view.configuration.clone();
    target.remove(id);
    let reason = match cause {
        RemovalCause::Requested { .. }
            if !is_learner && let Some(absent) = dead_learner_to_promote(view, &target) =>
        {
            target.learners.remove(&absent);
            target.voters.insert(absent);
            format!("{name} leaves, and {} votes when it returns", view.name(absent))
        }
        RemovalCause::Requested { .. } => format!("{name} leaves"),
        RemovalCause::Dead => {
            target.member_list.record_timeout_removal(id);
            format!("{name} has been dead for {} ms", view.silent_ms(id))
        }
        RemovalCause::OldMemberReturned => format!("{name} has returned with its data"),
        RemovalCause::RemovedByApi => {
            // A tool may empty the directory of a running member after `MemberRemove`, and a
            // supervisor may then restart it. Ban its peer URLs from joining, or it would come back
            // as a new server.
            let barred = if view.may_be_alive(id) { view.urls_of(id) } else { Vec::new() };
            target.member_list.record_api_removal(id, &barred);
            format!("{name} is removed")
        }
    };
    Ok(MembershipProposal { target, reason })
}

/// Returns an unreachable learner to promote while a voter leaves, if the remaining voters in
/// `target` are an even number below `min_voters`. The promotion costs nothing: three voters need
/// the same quorum as two. That member can then help to elect a leader as soon as it returns.
fn dead_learner_to_promote(view: &MembershipView<'_>, target: &Configuration) -> Option<NodeId> {
    let voters = target.voters.len();
    if voters % 2 == 1
        || voters >= view.policy.min_voters
        || view.policy.dead_server_timeout_ms == 0
    {
        return None;
    } else if view.promotable_learners().any(|id| view.may_be_alive(id)) {
        // Do not promote an unreachable learner while a live one exists. The leader promotes the
        // live one automatically once it has caught up.
        return None;
    }
    view.promotable_learners()
        .find(|id| view.members_with_name(view.name(*id), *id).next().is_none())
}

/// Removes a voter, and promotes a learner in the same change. Returns `None` if no learner could
/// take its vote.
fn remove_and_promote(view: &MembershipView<'_>, id: NodeId) -> Option<MembershipDecision> {
    let is_free = |learner: &NodeId| {
        view.members_with_name(view.name(*learner), *learner).all(|old| old == id)
    };
    let live = view.promotable_learners().filter(|learner| view.may_be_alive(*learner));
    let replacement = live.filter(is_free).max_by_key(|learner| view.caught_up(*learner))?;

    Some(with_voter(view, replacement).and_then(|mut target| {
        check_can_lose(view, id, 1)?;
        target.remove(id);
        Ok(MembershipProposal {
            target,
            reason: format!(
                "{} leaves, and {} takes its vote",
                view.name(id),
                view.name(replacement)
            ),
        })
    }))
}

/// Returns the change for a request of etcd's member API: add, update, promote or remove.
fn apply_api_change(view: &MembershipView<'_>, change: &MemberChange) -> MembershipDecision {
    let id = change.id;
    let node = view.configuration.node_of(change.id);
    let is_reserved =
        view.configuration.member_list.reservations().any(|reservation| reservation.id == id);

    match (change.kind(), node) {
        (MemberChangeKind::AddVoter | MemberChangeKind::AddLearner, _) => {
            let mut target = with_unbarred_urls(view, change)?;
            let peer_urls = change.peer_urls.clone();
            let is_learner = change.kind() == MemberChangeKind::AddLearner;
            target.member_list.entries.push(MemberEntry {
                id,
                peer_urls,
                is_learner,
                ..MemberEntry::default()
            });
            Ok(MembershipProposal {
                target,
                reason: format!("{id:x} is reserved for {}", change.peer_urls[0]),
            })
        }
        (_, None) if !is_reserved => {
            Err(MembershipRejection::Invalid(MemberChangeError::NoSuchMember))
        }
        (MemberChangeKind::Update, _) => {
            let mut target = with_unbarred_urls(view, change)?;
            let member_entry = target.member_list.entry_mut(id);
            if let Some(node) = node.filter(|_| member_entry.advertised.is_empty()) {
                let PeerInfo { peer_urls, client_urls, .. } = view.peer_info_of(node);
                member_entry.advertised = peer_urls;
                member_entry.client_urls = client_urls;
            }
            member_entry.peer_urls.clone_from(&change.peer_urls);
            Ok(MembershipProposal {
                target,
                reason: format!("{id:x} has the URL {}", change.peer_urls[0]),
            })
        }
        (MemberChangeKind::Promote, _) => {
            promote(view, node.ok_or(MembershipRejection::LearnerBehind)?)
        }
        (MemberChangeKind::Remove, Some(node)) => remove(view, node, RemovalCause::RemovedByApi),
        (MemberChangeKind::Remove, None) => {
            let mut target = view.configuration.clone();
            target.retire_member_id(id);
            Ok(MembershipProposal { target, reason: format!("the reservation {id:x} is removed") })
        }
    }
}

/// Validates the peer URLs of an add or update request, and returns the configuration in which
/// servers with these URLs may join again, even after a `MemberRemove`. Fails if the URLs are
/// malformed, or if another member has one of them.
fn with_unbarred_urls(
    view: &MembershipView<'_>,
    change: &MemberChange,
) -> Result<Configuration, MembershipRejection> {
    let urls = &change.peer_urls;
    if !are_valid_urls(urls) || change.id == 0 {
        return Err(MembershipRejection::Invalid(MemberChangeError::InvalidUrls));
    } else if has_listed_url(view, urls, Some(change.id)) {
        return Err(MembershipRejection::Invalid(MemberChangeError::UrlExists));
    }
    let mut target = view.configuration.clone();
    target.member_list.unban(urls);
    Ok(target)
}
