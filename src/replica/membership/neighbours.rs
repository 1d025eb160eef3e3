//! Tracks the members of other clusters that answer at the address of a seed or a member.
//!
//! No server can know which of two clusters has the data that counts. So both go on, and report each other.

use std::collections::BTreeMap;

use crate::replica::action::Event;
use crate::replica::config::MAX_MEMBERS;
use crate::types::{ClusterId, ServerInfo};

/// A neighbour is forgotten after this time without an answer. A member asks at least every 10 s.
const SILENCE_MS: u64 = 25_000;
/// A neighbour is lasting after this time. Pods swap addresses, and their DNS records live this long.
const LASTING_MS: u64 = 30_000;
/// The least interval between two warnings about one neighbour.
const WARNING_INTERVAL_MS: u64 = 60_000;

/// The neighbours of a member, by the address that they advertise.
#[derive(Debug, Default)]
pub(crate) struct Neighbours(BTreeMap<String, Neighbour>);

/// A member of another cluster.
#[derive(Debug)]
pub struct Neighbour {
    /// Its name.
    pub name: String,
    /// Its `host:port` for peers.
    pub addr: String,
    /// Its cluster.
    pub cluster: ClusterId,
    /// That cluster has begun with a backup.
    pub is_restored: bool,
    first_ms: u64,
    last_ms: u64,
    warn_at_ms: u64,
}

impl Neighbour {
    /// Returns whether it has answered for longer than a change of addresses takes.
    #[must_use]
    pub fn is_lasting(&self) -> bool {
        self.last_ms >= self.first_ms + LASTING_MS
    }
}

impl Neighbours {
    /// Notes an answer to a member of the cluster `own`. Returns a warning if one is due.
    pub(crate) fn answered(
        &mut self,
        answer: &ServerInfo,
        own: ClusterId,
        now_ms: u64,
    ) -> Option<Event> {
        let addr = &answer.peer_addr;
        self.0.retain(|at, it| {
            now_ms < it.last_ms + SILENCE_MS && (at != addr || Some(it.cluster) == answer.cluster())
        });
        let has_room = self.0.len() < MAX_MEMBERS || self.0.contains_key(addr);
        let member = answer.as_member()?;
        let cluster = member.cluster;
        if cluster == own || member.is_blank || !has_room {
            return None;
        }
        let neighbour = self.0.entry(addr.clone()).or_insert_with(|| Neighbour {
            name: answer.name.clone(),
            addr: addr.clone(),
            cluster,
            is_restored: member.origin != 0,
            first_ms: now_ms,
            last_ms: now_ms,
            warn_at_ms: now_ms,
        });
        neighbour.last_ms = now_ms;
        (now_ms >= neighbour.warn_at_ms).then(|| {
            neighbour.warn_at_ms = now_ms + WARNING_INTERVAL_MS;
            Event::Neighbour { name: answer.name.clone(), at: addr.clone(), cluster }
        })
    }

    pub(crate) fn current(&self, now_ms: u64) -> impl Iterator<Item = &Neighbour> {
        self.0.values().filter(move |it| now_ms < it.last_ms + SILENCE_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::membership::testing::{empty, member};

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
            let answer = if cluster == 0 { empty(2) } else { member(2, cluster) }.from;
            let now_ms = now_s * 1_000;
            let event = neighbours.answered(&answer, ClusterId(7), now_ms);
            let found = neighbours.current(now_ms).next().map(Neighbour::is_lasting);
            assert_eq!((event.is_some(), found), (is_logged, is_lasting), "{now_s}");
            assert_eq!(neighbours.current(now_ms + SILENCE_MS).count(), 0);
        }
    }
}
