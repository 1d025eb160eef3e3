//! Tracks *foreign members*: members of other clusters that respond at the address of a seed or a
//! member, or that dial this server.
//!
//! A server cannot determine which of two clusters has the authoritative data. So both clusters
//! keep running, and each reports the other to the operator.
//!
//! A *seed* is a configured address at which a server looks for its cluster. A *state request* asks
//! the server at an address for its id, name and cluster. A *forced recovery* replaces a cluster
//! with a new one that is made from a single member.

use std::collections::BTreeMap;

use super::warnings::{WARNING_DELAY_MS, WARNING_REPEAT_MS};
use crate::replica::action::ReplicaEvent;
use crate::replica::config::MAX_MEMBERS;
use crate::types::{ClusterId, ForeignDial, MemberList, NodeId, ServerDescription};

/// A foreign member is forgotten after this time without a response. Members poll their seeds at
/// least every 10 s.
const EXPIRY_MS: u64 = 25_000;
/// A foreign member counts as lasting once it has responded for this long. Shorter contact can be
/// harmless: pods of two clusters may swap IP addresses, and the outdated DNS records stay cached
/// for this long.
const LASTING_MS: u64 = 30_000;
/// A member of a replaced cluster should stop after its first dial. If it keeps dialing for this
/// long, it is reported.
const STOP_GRACE_MS: u64 = 2_000;
const MAX_FOREIGN_MEMBERS: usize = 3 * MAX_MEMBERS;

/// The members of other clusters that this server has recently been in contact with.
#[derive(Debug, Default)]
pub(crate) struct ForeignMembers(BTreeMap<(ForeignContact, NodeId), ForeignMember>);

/// How this server came into contact with a member of another cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ForeignContact {
    /// The foreign member has responded to a state request.
    Response,
    /// The foreign member dials this server, once per second. It belongs to a cluster that this
    /// server's cluster has replaced by a forced recovery.
    Dial,
}

/// A member of another cluster.
#[derive(Debug, Default)]
pub struct ForeignMember {
    /// Its name, or empty if it has only dialed this server.
    pub name: String,
    /// Its `host:port` for peers, or only its host if it has only dialed this server.
    pub addr: String,
    /// Set if this server responded at the address of one of our members, and its cluster was
    /// restored from a backup. Holds the id of our member and the id of the restored cluster, to
    /// report that a restore has taken over that member's address.
    restored_over: Option<(NodeId, ClusterId)>,
    first_seen_ms: u64,
    last_seen_ms: u64,
    /// The earliest time of the next warning about this foreign member.
    warn_at_ms: u64,
}

impl ForeignContact {
    /// Returns whether this member of another cluster has responded or dialed recently enough to
    /// still be reported to the operator. A dial expires sooner than a response, because dials are
    /// repeated every second.
    fn is_current(self, foreign_member: &ForeignMember, now_ms: u64) -> bool {
        let expiry_ms = if self == ForeignContact::Dial { WARNING_DELAY_MS } else { EXPIRY_MS };
        now_ms < foreign_member.last_seen_ms + expiry_ms
    }
}

impl ForeignMember {
    /// Returns whether this foreign member has responded for so long that stale DNS records cannot
    /// explain it.
    #[must_use]
    pub fn is_lasting(&self) -> bool {
        self.has_lasted(LASTING_MS)
    }

    fn has_lasted(&self, duration_ms: u64) -> bool {
        self.last_seen_ms >= self.first_seen_ms + duration_ms
    }

    /// Returns whether a warning about this foreign member is due, and if so schedules the next
    /// one.
    fn take_warning(&mut self) -> bool {
        let is_due = self.last_seen_ms >= self.warn_at_ms;
        if is_due {
            self.warn_at_ms = self.last_seen_ms + WARNING_REPEAT_MS;
        }
        is_due
    }
}

impl ForeignMembers {
    /// Records a response from `server` if it has the data of a cluster other than `own`.
    /// `expected` is the member of `own` that should have responded at that address, if any.
    /// Returns a warning if one is due.
    pub(super) fn record_response(
        &mut self,
        server: &ServerDescription,
        own: ClusterId,
        expected: Option<NodeId>,
        now_ms: u64,
    ) -> Option<ReplicaEvent> {
        self.forget_replaced_by(server);
        let member =
            server.as_member().filter(|member| member.cluster != own && !member.is_blank)?;

        let foreign_member =
            self.record_contact(ForeignContact::Response, server.id, &server.peer_addr, now_ms)?;
        foreign_member.name.clone_from(&server.name);
        if let Some(expected) = expected
            && member.origin != 0
        {
            foreign_member.restored_over = Some((expected, member.cluster));
        }
        foreign_member.take_warning().then(|| ReplicaEvent::ForeignMember {
            name: server.name.clone(),
            at: server.peer_addr.clone(),
            cluster: member.cluster,
        })
    }

    /// Forgets any foreign member whose address now belongs to `server`, as when a member of the
    /// old cluster has rejoined under a new id.
    pub(super) fn forget_replaced_by(&mut self, server: &ServerDescription) {
        self.0.retain(|(_, id), known| *id == server.id || known.addr != server.peer_addr);
    }

    /// Records a dial from a cluster that this cluster has replaced, and ignores other dials.
    /// Returns a warning if one is due.
    pub(super) fn record_dial(
        &mut self,
        dial: ForeignDial,
        member_list: &MemberList,
        now_ms: u64,
    ) -> Option<ReplicaEvent> {
        member_list
            .predecessors
            .iter()
            .find(|predecessor| predecessor.cluster == dial.cluster.0)?;
        let foreign_member =
            self.record_contact(ForeignContact::Dial, dial.from, &dial.host, now_ms)?;
        let is_due = foreign_member.has_lasted(STOP_GRACE_MS) && foreign_member.take_warning();
        is_due.then_some(ReplicaEvent::FormerMember { id: dial.from, host: dial.host })
    }

    /// Records that a member of another cluster has just responded or dialed, and returns its
    /// record. Returns `None` for a new server if `MAX_FOREIGN_MEMBERS` are already tracked.
    fn record_contact(
        &mut self,
        contact: ForeignContact,
        id: NodeId,
        addr: &str,
        now_ms: u64,
    ) -> Option<&mut ForeignMember> {
        self.0.retain(|(contact, _), known| contact.is_current(known, now_ms));
        if self.0.len() >= MAX_FOREIGN_MEMBERS && !self.0.contains_key(&(contact, id)) {
            return None;
        }

        let foreign_member = self
            .0
            .entry((contact, id))
            .or_insert(ForeignMember { first_seen_ms: now_ms, ..ForeignMember::default() });
        addr.clone_into(&mut foreign_member.addr);
        foreign_member.last_seen_ms = now_ms;
        Some(foreign_member)
    }

    /// Returns the members of other clusters that have recently responded to this server, or that
    /// have recently dialed it, as `wanted` selects.
    fn current(
        &self,
        wanted: ForeignContact,
        now_ms: u64,
    ) -> impl Iterator<Item = (NodeId, &ForeignMember)> {
        self.0.iter().filter_map(move |((contact, id), foreign_member)| {
            (*contact == wanted && contact.is_current(foreign_member, now_ms))
                .then_some((*id, foreign_member))
        })
    }

    /// Returns the foreign members that have responded recently.
    pub(crate) fn responding(&self, now_ms: u64) -> impl Iterator<Item = &ForeignMember> {
        self.current(ForeignContact::Response, now_ms).map(|(_, foreign_member)| foreign_member)
    }

    /// Returns the members of a replaced cluster that keep dialing this server, with their hosts.
    pub(crate) fn former_members(&self, now_ms: u64) -> impl Iterator<Item = (NodeId, &str)> {
        let running = self
            .current(ForeignContact::Dial, now_ms)
            .filter(|(_, dialer)| dialer.has_lasted(STOP_GRACE_MS));
        running.map(|(id, dialer)| (id, &*dialer.addr))
    }

    /// Returns the members of this cluster at whose addresses a restored cluster now responds, each
    /// with the id of the restored cluster. The result stays up to date because every failed dial
    /// of a member sends a state request to its address.
    pub(crate) fn taken_addresses(&self, now_ms: u64) -> BTreeMap<NodeId, ClusterId> {
        let is_steady = |foreign_member: &&ForeignMember| {
            foreign_member.has_lasted(WARNING_DELAY_MS)
                && now_ms < foreign_member.last_seen_ms + WARNING_DELAY_MS
        };
        self.responding(now_ms)
            .filter(is_steady)
            .filter_map(|foreign_member| foreign_member.restored_over)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::lifecycle::membership::testing::{empty, member};
    use crate::types::PredecessorLog;

    #[test]
    fn a_foreign_member_expires_unless_it_keeps_responding() {
        let mut foreign_members = ForeignMembers::default();
        for (cluster, now_s, is_logged, is_lasting) in [
            (0, 0, false, None),
            (8, 1, true, Some(false)),
            (8, 21, false, Some(false)),
            (8, 41, false, Some(true)),
            (8, 61, true, Some(true)),
            (8, 91, true, Some(false)),
            (7, 92, false, None),
        ] {
            let answer = if cluster == 0 { empty(2) } else { member(2, cluster) };
            let server = ServerDescription { id: NodeId(10 + cluster), ..answer.from };
            let now_ms = now_s * 1_000;
            let event = foreign_members.record_response(&server, ClusterId(7), None, now_ms);
            let found = foreign_members.responding(now_ms).next().map(ForeignMember::is_lasting);
            assert_eq!((event.is_some(), found), (is_logged, is_lasting), "{now_s}");
            assert_eq!(foreign_members.responding(now_ms + EXPIRY_MS).count(), 0);
        }
    }

    #[test]
    fn only_a_restored_cluster_that_keeps_answering_takes_the_address_of_a_member() {
        for (origin, expected, taken) in
            [(9, Some(NodeId(3)), 1), (0, Some(NodeId(3)), 0), (9, None, 0)]
        {
            let mut foreign_members = ForeignMembers::default();
            let server = member(2, 8).with_member(|member| member.origin = origin).from;
            for (now_ms, taken) in [(0, 0), (WARNING_DELAY_MS - 1, 0), (WARNING_DELAY_MS, taken)] {
                foreign_members.record_response(&server, ClusterId(7), expected, now_ms);
                assert_eq!(foreign_members.taken_addresses(now_ms).len(), taken);
            }
            assert!(foreign_members.taken_addresses(2 * WARNING_DELAY_MS).is_empty());
        }
    }

    #[test]
    fn a_former_member_is_reported_while_it_keeps_dialing() {
        let mut foreign_members = ForeignMembers::default();
        let predecessors = vec![PredecessorLog { cluster: 7, ..PredecessorLog::default() }];
        let member_list = MemberList { predecessors, ..MemberList::default() };
        for (cluster, now_ms, is_logged, is_listed) in [
            (6, 0, false, false),
            (6, 3_000, false, false),
            (7, 4_000, false, false),
            (7, 5_000, false, false),
            (7, 6_000, true, true),
            (7, 7_000, false, true),
            (6, 7_000 + WARNING_DELAY_MS, false, false),
        ] {
            let cluster = ClusterId(cluster);
            let from = NodeId(1);
            let host = "h".to_owned();
            let dial = ForeignDial { cluster, from, to: NodeId(3), host };
            let event = foreign_members.record_dial(dial, &member_list, now_ms);
            let listed = Vec::from_iter(foreign_members.former_members(now_ms));
            assert_eq!(
                (event.is_some(), listed == [(from, "h")]),
                (is_logged, is_listed),
                "{now_ms}"
            );
        }
    }
}
