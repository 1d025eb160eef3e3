//! Tracks *foreign members*: members of other clusters that respond at the address of a seed or a member, or that dial this server.
//!
//! A server cannot determine which of two clusters has the authoritative data. So both clusters keep running, and each reports the other to the operator.

use std::collections::BTreeMap;

use super::reminder::{PATIENCE_MS, REPEAT_MS};
use crate::replica::action::Event;
use crate::replica::config::MAX_MEMBERS;
use crate::types::{ClusterId, ForeignDial, NodeId, Roster, ServerInfo};

/// A foreign member is forgotten after this time without a response. Members poll their seeds at least every 10 s.
const SILENCE_MS: u64 = 25_000;
/// A foreign member counts as lasting once it has responded for this long. Shorter contact can be harmless: pods swap addresses, and their DNS records are cached for this long.
const LASTING_MS: u64 = 30_000;
/// A member of a replaced cluster should stop after its first dial. If it keeps dialing for this long, it is reported.
const STOP_MS: u64 = 2_000;
const MAX_NEIGHBOURS: usize = 3 * MAX_MEMBERS;

/// The members of other clusters that this server has recently been in contact with.
#[derive(Debug, Default)]
pub(crate) struct Neighbours(BTreeMap<(Sighting, NodeId), Neighbour>);

/// How this server came into contact with a member of another cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Sighting {
    /// The foreign member has responded to a state request.
    Answer,
    /// The foreign member dials this server, once per second. It belongs to a cluster that this server's cluster has replaced by a forced recovery.
    Dial,
}

/// A member of another cluster.
#[derive(Debug, Default)]
pub struct Neighbour {
    /// Its name, or empty if it has only dialed this server.
    pub name: String,
    /// Its `host:port` for peers, or only its host if it has only dialed this server.
    pub addr: String,
    /// Set if the foreign member's cluster was restored from a backup: the member of this cluster at whose address it responded, and the id of the restored cluster.
    restored_over: Option<(NodeId, ClusterId)>,
    first_ms: u64,
    last_ms: u64,
    warn_at_ms: u64,
}

impl Sighting {
    fn is_current(self, neighbour: &Neighbour, now_ms: u64) -> bool {
        now_ms < neighbour.last_ms + if self == Sighting::Dial { PATIENCE_MS } else { SILENCE_MS }
    }
}

impl Neighbour {
    /// Returns whether this foreign member has responded for so long that stale DNS records cannot explain it.
    #[must_use]
    pub fn is_lasting(&self) -> bool {
        self.has_lasted(LASTING_MS)
    }

    fn has_lasted(&self, duration_ms: u64) -> bool {
        self.last_ms >= self.first_ms + duration_ms
    }

    /// Returns whether a warning about this foreign member is due, and if so schedules the next one.
    fn take_warning(&mut self) -> bool {
        let is_due = self.last_ms >= self.warn_at_ms;
        if is_due {
            self.warn_at_ms = self.last_ms + REPEAT_MS;
        }
        is_due
    }
}

impl Neighbours {
    /// Records a response from `server` if it has data of a cluster other than `own`. `expected` is the member that should be at that address. Returns a warning if one is due.
    pub(super) fn answered(
        &mut self,
        server: &ServerInfo,
        own: ClusterId,
        expected: Option<NodeId>,
        now_ms: u64,
    ) -> Option<Event> {
        self.forget_replaced_by(server);
        let member =
            server.as_member().filter(|member| member.cluster != own && !member.is_blank)?;

        let neighbour = self.see(Sighting::Answer, server.id, &server.peer_addr, now_ms)?;
        neighbour.name.clone_from(&server.name);
        if let Some(expected) = expected
            && member.origin != 0
        {
            neighbour.restored_over = Some((expected, member.cluster));
        }
        neighbour.take_warning().then(|| Event::Neighbour {
            name: server.name.clone(),
            at: server.peer_addr.clone(),
            cluster: member.cluster,
        })
    }

    /// Forgets any foreign member whose address now belongs to `server`, as when a member of the old cluster has rejoined under a new id.
    pub(super) fn forget_replaced_by(&mut self, server: &ServerInfo) {
        self.0.retain(|(_, id), known| *id == server.id || known.addr != server.peer_addr);
    }

    /// Records a dial from a cluster that this cluster has replaced, and ignores other dials. Returns a warning if one is due.
    pub(super) fn dialed(
        &mut self,
        dial: ForeignDial,
        roster: &Roster,
        now_ms: u64,
    ) -> Option<Event> {
        roster.predecessors.iter().find(|predecessor| predecessor.cluster == dial.cluster.0)?;
        let neighbour = self.see(Sighting::Dial, dial.from, &dial.host, now_ms)?;
        let is_due = neighbour.has_lasted(STOP_MS) && neighbour.take_warning();
        is_due.then_some(Event::FormerMember { id: dial.from, host: dial.host })
    }

    /// Refreshes or adds the record of a foreign member. Returns `None` if the table is full.
    fn see(
        &mut self,
        sighting: Sighting,
        id: NodeId,
        addr: &str,
        now_ms: u64,
    ) -> Option<&mut Neighbour> {
        self.0.retain(|(sighting, _), known| sighting.is_current(known, now_ms));
        if self.0.len() >= MAX_NEIGHBOURS && !self.0.contains_key(&(sighting, id)) {
            return None;
        }

        let neighbour = self
            .0
            .entry((sighting, id))
            .or_insert(Neighbour { first_ms: now_ms, ..Neighbour::default() });
        addr.clone_into(&mut neighbour.addr);
        neighbour.last_ms = now_ms;
        Some(neighbour)
    }

    fn current(&self, wanted: Sighting, now_ms: u64) -> impl Iterator<Item = (NodeId, &Neighbour)> {
        self.0.iter().filter_map(move |((sighting, id), neighbour)| {
            (*sighting == wanted && sighting.is_current(neighbour, now_ms))
                .then_some((*id, neighbour))
        })
    }

    /// Returns the foreign members that have responded recently.
    pub(crate) fn answering(&self, now_ms: u64) -> impl Iterator<Item = &Neighbour> {
        self.current(Sighting::Answer, now_ms).map(|(_, neighbour)| neighbour)
    }

    /// Returns the members of a replaced cluster that keep dialing this server, with their hosts.
    pub(crate) fn former_members(&self, now_ms: u64) -> impl Iterator<Item = (NodeId, &str)> {
        let running =
            self.current(Sighting::Dial, now_ms).filter(|(_, dialer)| dialer.has_lasted(STOP_MS));
        running.map(|(id, dialer)| (id, &*dialer.addr))
    }

    /// Returns the members whose addresses a restored cluster has taken over, each with the id of that cluster. Every failed dial sends a state request to the address, which keeps this current.
    pub(crate) fn taken_addresses(&self, now_ms: u64) -> BTreeMap<NodeId, ClusterId> {
        let is_steady = |neighbour: &&Neighbour| {
            neighbour.has_lasted(PATIENCE_MS) && now_ms < neighbour.last_ms + PATIENCE_MS
        };
        self.answering(now_ms)
            .filter(is_steady)
            .filter_map(|neighbour| neighbour.restored_over)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::membership::testing::{empty, member};
    use crate::types::Predecessor;

    #[test]
    fn a_neighbour_lasts_only_while_it_keeps_answering() {
        let mut neighbours = Neighbours::default();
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
            let server = ServerInfo { id: NodeId(10 + cluster), ..answer.from };
            let now_ms = now_s * 1_000;
            let event = neighbours.answered(&server, ClusterId(7), None, now_ms);
            let found = neighbours.answering(now_ms).next().map(Neighbour::is_lasting);
            assert_eq!((event.is_some(), found), (is_logged, is_lasting), "{now_s}");
            assert_eq!(neighbours.answering(now_ms + SILENCE_MS).count(), 0);
        }
    }

    #[test]
    fn only_a_restored_cluster_that_keeps_answering_takes_the_address_of_a_member() {
        for (origin, expected, taken) in
            [(9, Some(NodeId(3)), 1), (0, Some(NodeId(3)), 0), (9, None, 0)]
        {
            let mut neighbours = Neighbours::default();
            let server = member(2, 8).with_member(|member| member.origin = origin).from;
            for (now_ms, taken) in [(0, 0), (PATIENCE_MS - 1, 0), (PATIENCE_MS, taken)] {
                neighbours.answered(&server, ClusterId(7), expected, now_ms);
                assert_eq!(neighbours.taken_addresses(now_ms).len(), taken);
            }
            assert!(neighbours.taken_addresses(2 * PATIENCE_MS).is_empty());
        }
    }

    #[test]
    fn a_former_member_is_reported_while_it_keeps_dialing() {
        let mut neighbours = Neighbours::default();
        let predecessors = vec![Predecessor { cluster: 7, ..Predecessor::default() }];
        let roster = Roster { predecessors, ..Roster::default() };
        for (cluster, now_ms, is_logged, is_listed) in [
            (6, 0, false, false),
            (6, 3_000, false, false),
            (7, 4_000, false, false),
            (7, 5_000, false, false),
            (7, 6_000, true, true),
            (7, 7_000, false, true),
            (6, 7_000 + PATIENCE_MS, false, false),
        ] {
            let cluster = ClusterId(cluster);
            let from = NodeId(1);
            let host = "h".to_owned();
            let dial = ForeignDial { cluster, from, to: NodeId(3), host };
            let event = neighbours.dialed(dial, &roster, now_ms);
            let listed = Vec::from_iter(neighbours.former_members(now_ms));
            assert_eq!(
                (event.is_some(), listed == [(from, "h")]),
                (is_logged, is_listed),
                "{now_ms}"
            );
        }
    }
}
