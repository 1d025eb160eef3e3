//! Decides the changes that etcd's tools ask for, and keeps the roster current.
//!
//! No such change costs the quorum: a reserved voter joins as a learner, and a member is promoted or
//! removed only if a majority is healthy before and after.

use super::{Change, MAX_MEMBERS, View};
use crate::types::{
    ChangeKind, ChangeRefusal, Configuration, Format, Member, MemberChange, NodeId, Profile, Seat,
    addresses, are_urls, overlap,
};

/// The leader's next step for a request.
pub(in crate::replica) enum Verdict {
    Done,
    Propose(Box<Change>),
    /// The leader is to be removed, which its successor does.
    HandOver,
}

impl View<'_> {
    /// Returns the next step for a request of a tool.
    pub(in crate::replica) fn judge(
        &self,
        change: &MemberChange,
    ) -> Result<Verdict, ChangeRefusal> {
        let (id, node) = (change.id, self.configuration.node_of(change.id));
        let is_listed =
            node.is_some() || self.configuration.roster.reservations().any(|it| it.id == id);
        let proposed = match (change.kind(), node) {
            _ if is_done(change, self.configuration) => return Ok(Verdict::Done),
            (ChangeKind::AddVoter | ChangeKind::AddLearner, _) => self.reservation(change)?,
            _ if !is_listed => return Err(ChangeRefusal::NoSuchMember),
            (ChangeKind::Update, _) => self.update(change, node)?,
            (ChangeKind::Promote, _) => {
                let node = node.filter(|node| self.caught_up(*node));
                let node = node.ok_or(ChangeRefusal::LearnerNotReady)?;
                let mut promotion = self.promotion_of(node).ok_or(ChangeRefusal::Unhealthy)?;
                let seats = promotion.target.roster.seats.iter_mut();
                seats.filter(|seat| seat.id == id).for_each(|seat| seat.is_learner = false);
                promotion
            }
            (ChangeKind::Remove, None) => {
                let mut target = self.configuration.clone();
                target.retire(id);
                Change { target, reason: format!("the reservation {id:x} is removed") }
            }
            (ChangeKind::Remove, Some(node)) => match self.expulsion(node)? {
                _ if node == self.local => return Ok(Verdict::HandOver),
                expulsion => expulsion,
            },
        };
        Ok(Verdict::Propose(Box::new(proposed)))
    }

    fn reservation(&self, change: &MemberChange) -> Result<Change, ChangeRefusal> {
        let mut target = self.with_urls(change)?;
        if target.members.len() + target.roster.reservations().count() >= MAX_MEMBERS {
            return Err(ChangeRefusal::TooManyMembers);
        }
        let (id, peer_urls) = (change.id, change.peer_urls.clone());
        let is_learner = change.kind() == ChangeKind::AddLearner;
        target.roster.seats.push(Seat { id, peer_urls, is_learner, ..Seat::default() });
        Ok(Change { target, reason: format!("{id:x} is reserved for {}", change.peer_urls[0]) })
    }

    fn update(&self, change: &MemberChange, node: Option<NodeId>) -> Result<Change, ChangeRefusal> {
        let mut target = self.with_urls(change)?;
        let seat = target.roster.seat_mut(change.id);
        if let Some(node) = node.filter(|_| seat.advertised.is_empty()) {
            let Profile { peer_urls, client_urls, .. } = self.profile_of(node);
            (seat.advertised, seat.client_urls) = (peer_urls, client_urls);
        }
        seat.peer_urls.clone_from(&change.peer_urls);
        Ok(Change {
            target,
            reason: format!("{:x} has the URL {}", change.id, change.peer_urls[0]),
        })
    }

    /// Returns the configuration in which the URLs of a request are not barred, unless another member has one.
    fn with_urls(&self, change: &MemberChange) -> Result<Configuration, ChangeRefusal> {
        let (Configuration { members, roster, .. }, urls) = (self.configuration, &change.peer_urls);
        let others = members.keys().filter(|node| roster.member_id(**node) != change.id);
        let reserved = roster.reservations().filter(|seat| seat.id != change.id);
        let mut taken =
            others.map(|node| self.urls_of(*node)).chain(reserved.map(|it| it.peer_urls.clone()));
        if !are_urls(urls) || change.id == 0 {
            return Err(ChangeRefusal::InvalidUrls);
        } else if taken.any(|taken| overlap(&taken, urls)) {
            return Err(ChangeRefusal::UrlExists);
        }
        let mut target = self.configuration.clone();
        target.roster.barred.retain(|barred| !addresses(urls).any(|it| it == *barred));
        Ok(target)
    }

    fn expulsion(&self, node: NodeId) -> Result<Change, ChangeRefusal> {
        if self.configuration.voters.iter().eq([&node]) {
            return Err(ChangeRefusal::LastVoter);
        } else if !self.survives_without(node) {
            return Err(ChangeRefusal::Unhealthy);
        }
        let mut target = self.configuration.clone();
        target.remove(node);
        // A supervisor may restart a running member after its tool has emptied its directory.
        let barred = if self.may_be_alive(node) { self.urls_of(node) } else { Vec::new() };
        target.roster.expel(node, &barred);
        Ok(Change { target, reason: format!("{} is removed", self.name(node)) })
    }

    /// Returns whether a server may not join now: it is barred, or it may have a reservation and has not
    /// sent its URLs yet.
    pub(super) fn keeps_out(&self, node: NodeId) -> bool {
        let roster = &self.configuration.roster;
        let needs_urls = !roster.barred.is_empty() || roster.reservations().next().is_some();
        self.is_barred(node) || needs_urls && !self.profiles.contains_key(&node)
    }

    pub(super) fn is_barred(&self, node: NodeId) -> bool {
        let (roster, profile) = (&self.configuration.roster, self.profiles.get(&node));
        profile.is_some_and(|Profile { peer_urls, is_managed, .. }| {
            let is_reserved = roster.reservations().any(|seat| overlap(&seat.peer_urls, peer_urls));
            let is_in_use = || {
                self.configuration.members.keys().any(|it| overlap(&self.urls_of(*it), peer_urls))
            };
            *is_managed && roster.bars(peer_urls) && !is_reserved && !is_in_use()
        })
    }

    /// Returns whether a server is barred of which only the address is known.
    pub(super) fn bars_address(&self, peer_addr: &str) -> bool {
        let (roster, urls) = (&self.configuration.roster, [format!("http://{peer_addr}")]);
        roster.bars(&urls) && !roster.reservations().any(|seat| overlap(&seat.peer_urls, &urls))
    }

    /// Returns the change that logs the URLs of the members, if some are new.
    pub(super) fn publication(&self) -> Option<Change> {
        let Configuration { members, roster, .. } = self.configuration;
        let is_new = |node: &NodeId, profile: &Profile| {
            let known = match roster.seat_of(*node) {
                Some(seat) => (seat.advertised.clone(), seat.client_urls.clone()),
                None => {
                    let it = derived(&members[node], &self.profiles[&self.local]);
                    (it.peer_urls, it.client_urls)
                }
            };
            known.0 != profile.peer_urls || known.1 != profile.client_urls
        };
        let mut target = None;
        for (node, profile) in self.profiles.iter().filter(|_| self.format >= Format::SEATED) {
            if members.contains_key(node) && self.keeps_up(*node) && is_new(node, profile) {
                let target = target.get_or_insert_with(|| self.configuration.clone());
                let seat = target.roster.seat_mut(roster.member_id(*node));
                if std::mem::replace(&mut seat.advertised, profile.peer_urls.clone())
                    != seat.advertised
                {
                    seat.peer_urls.clone_from(&profile.peer_urls);
                }
                seat.client_urls.clone_from(&profile.client_urls);
            }
        }
        Some(Change { target: target?, reason: "members have new URLs".to_owned() })
    }

    /// Returns the peer URLs of a member in the list.
    fn urls_of(&self, node: NodeId) -> Vec<String> {
        let seat = self.configuration.roster.seat_of(node);
        seat.map_or_else(|| self.profile_of(node).peer_urls, |seat| seat.peer_urls.clone())
    }

    fn profile_of(&self, node: NodeId) -> Profile {
        let by_addresses =
            || derived(&self.configuration.members[&node], &self.profiles[&self.local]);
        self.profiles.get(&node).cloned().unwrap_or_else(by_addresses)
    }
}

/// Returns the URLs of a member that has its addresses, and the schemes of `like`.
pub(in crate::replica) fn derived(member: &Member, like: &Profile) -> Profile {
    let url = |addr: &str, like: &[String]| {
        let is_tls =
            like.first().is_some_and(|url| url.starts_with("https") || url.starts_with("unixs"));
        let (scheme, rest) = addr.split_once("://").unwrap_or(("http", addr));
        vec![format!("{scheme}{}://{rest}", if is_tls { "s" } else { "" })]
    };
    Profile {
        peer_urls: url(&member.peer_addr, &like.peer_urls),
        client_urls: url(&member.rpc_addr, &like.client_urls),
        is_managed: false,
    }
}

/// Returns whether a change has taken effect in a configuration.
pub(in crate::replica) fn is_done(change: &MemberChange, configuration: &Configuration) -> bool {
    let seat = configuration.roster.seats.iter().find(|seat| seat.id == change.id);
    let (node, is_retired) =
        (configuration.node_of(change.id), configuration.has_removed(NodeId(change.id)));
    !configuration.is_joint()
        && match change.kind() {
            ChangeKind::AddVoter | ChangeKind::AddLearner => {
                seat.is_some() || node.is_some() || is_retired
            }
            ChangeKind::Update => seat.is_some_and(|seat| seat.peer_urls == change.peer_urls),
            ChangeKind::Promote => node.is_some_and(|node| configuration.voters.contains(&node)),
            ChangeKind::Remove => is_retired,
        }
}
