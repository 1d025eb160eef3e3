//! Raises the format of the store, and keeps the way back to the previous release open until then.
//!
//! The leader logs an upgrade once each member has said that it knows the format. Up to
//! [`Format::AUTOMATIC`], and in a new cluster, it does so at once. A later format waits until the
//! upgrade is finished: at a client's request, or after [`finish_after_ms`](crate::replica::Config::finish_after_ms).
//!
//! ```text
//!   client ──> follower ── Poll, PollReply ──> each other member
//!                 └── Finish ──> leader ── Poll, PollReply ──> each other member
//!                                  └── logs the upgrade
//! ```
//!
//! A member names its formats only when it connects, and may have gone back since. The poll shows
//! that the same process still runs. If a member goes back after its reply, it stops at the entry.

use std::collections::BTreeSet;

use crate::prng::Prng;
use crate::raft::Message;
use crate::replica::{Event, PeerMessage, Replica};
use crate::storage::snapshot_format;
use crate::types::{Entry, Format, NodeId, Term};

/// The least time for which the replies to a poll count.
const POLL_MS: u64 = 1_000;
/// A member that is silent for this long does not run the new release, and the leader counts anew.
const MAX_SILENCE_MS: u64 = 60_000;

/// The state of an unfinished upgrade.
#[derive(Debug)]
pub(crate) struct Upgrade {
    prng: Prng,
    poll: Option<Poll>,
    /// The term in which this server leads, and the time since which all members run the new release.
    counted: Option<(Term, u64)>,
    /// The latest format that this server has proposed. Its log may not have the entry yet.
    pub(crate) proposed: Format,
}

#[derive(Debug)]
struct Poll {
    number: u64,
    ends_ms: u64,
    replied: BTreeSet<NodeId>,
}

/// The state of a request to finish the upgrade.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finishing {
    /// These members run an older release.
    Older(Vec<NodeId>),
    /// These members have not replied yet.
    Silent(Vec<NodeId>),
    /// No leader is known.
    Leaderless,
    /// The leader was asked, and may log the upgrade.
    Asked,
    /// The store has the latest format.
    Done,
}

impl Upgrade {
    pub(crate) fn new(seed: u64) -> Upgrade {
        Upgrade {
            prng: Prng::new(seed ^ 0x7570_6772),
            poll: None,
            counted: None,
            proposed: Format::FIRST,
        }
    }
}

impl<R> Replica<R> {
    /// Takes the next step to finish the upgrade. The caller repeats this for as long as it waits.
    pub fn finish_upgrade(&mut self, now_ms: u64) -> Finishing {
        let latest = self.config.latest_format;
        if self.store.format() >= latest {
            return Finishing::Done;
        }
        let is_older = |id: &NodeId| self.upkeep.formats.get(id).is_some_and(|it| *it < latest);
        let older = Vec::from_iter(self.other_members().filter(is_older));
        if !older.is_empty() {
            return Finishing::Older(older);
        }
        let silent = self.poll_members(now_ms);
        match self.leadership.leader {
            _ if !silent.is_empty() => return Finishing::Silent(silent),
            None => return Finishing::Leaderless,
            Some(leader) if leader != self.id => {
                self.send(leader, PeerMessage::Finish(self.leadership.term.0));
            }
            Some(_) if self.may_maintain() => {
                self.event(Event::FinishingUpgrade(latest));
                self.propose_upgrade(latest, now_ms);
            }
            Some(_) => {}
        }
        Finishing::Asked
    }

    /// Returns the format that a program must know to open this server's data directory.
    #[must_use]
    pub fn stored_format(&self) -> Format {
        self.store.format().max(self.storage.log_format().unwrap_or(Format::FIRST))
    }

    /// Returns the latest format that this server knows.
    #[must_use]
    pub fn latest_format(&self) -> Format {
        self.config.latest_format
    }

    /// Returns the latest format to which the log may have an upgrade.
    pub(crate) fn reachable_format(&self) -> Format {
        let at_once = if self.upkeep.is_founding { Format::LATEST } else { Format::AUTOMATIC };
        self.stored_format().max(self.upgrade.proposed).max(at_once).min(self.config.latest_format)
    }

    /// Finishes the upgrade once all members have run the new release for long enough under this leader.
    pub(crate) fn finish_upgrade_if_due(&mut self, now_ms: u64) {
        let (latest, term) = (self.config.latest_format, self.leadership.term);
        let are_silent = || {
            let followers = self.raft.status().progress;
            followers.values().any(|it| now_ms >= it.last_contact_ms + MAX_SILENCE_MS)
        };
        if self.store.format() >= latest
            || self.common_format(Format::FIRST) < latest
            || are_silent()
        {
            self.upgrade.counted = None;
            return;
        }
        let after_ms = self.config.finish_after_ms;
        let since_ms = match self.upgrade.counted {
            Some((counted_in, since_ms)) if counted_in == term => since_ms,
            _ => {
                self.event(Event::UnfinishedUpgrade { after_ms });
                self.upgrade.counted.insert((term, now_ms)).1
            }
        };
        if after_ms.is_some_and(|after_ms| now_ms - since_ms >= after_ms) {
            self.finish_upgrade(now_ms);
        }
    }

    /// Notes the latest format of a peer that has connected. It may be a new process.
    pub(crate) fn format_received(&mut self, peer: NodeId, latest: Format) {
        self.upkeep.formats.insert(peer, latest);
        self.forget_reply(peer);
        if latest < self.config.latest_format && self.raft.configuration().contains(peer) {
            self.upgrade.counted = None;
        }
    }

    /// Stops counting the reply of a peer whose process may have ended.
    pub(crate) fn forget_reply(&mut self, peer: NodeId) {
        self.upgrade.poll.iter_mut().for_each(|poll| _ = poll.replied.remove(&peer));
    }

    /// Begins a poll unless a recent one exists. Returns the members that have not replied to it.
    fn poll_members(&mut self, now_ms: u64) -> Vec<NodeId> {
        let recent = self.upgrade.poll.take().filter(|poll| now_ms < poll.ends_ms);
        let poll = recent.unwrap_or_else(|| {
            let (number, latest) = (self.upgrade.prng.next_u64(), self.config.latest_format);
            let asked = Vec::from_iter(self.other_members().filter(|id| self.knows(*id, latest)));
            asked.into_iter().for_each(|to| self.send(to, PeerMessage::Poll(number)));
            let ends_ms = now_ms + POLL_MS.max(self.timing().settle_ms());
            Poll { number, ends_ms, replied: BTreeSet::new() }
        });
        let silent = self.other_members().filter(|id| !poll.replied.contains(id)).collect();
        self.upgrade.poll = Some(poll);
        silent
    }

    pub(crate) fn poll_replied(&mut self, from: NodeId, number: u64) {
        if let Some(poll) = self.upgrade.poll.as_mut().filter(|poll| poll.number == number)
            && self.raft.configuration().contains(from)
        {
            poll.replied.insert(from);
        }
    }

    /// Handles a follower's request to the leader of `term`.
    pub(crate) fn finish_received(&mut self, from: NodeId, term: Term, now_ms: u64) {
        let is_member = self.raft.configuration().contains(from);
        if self.is_leader() && self.leadership.term == term && is_member {
            self.finish_upgrade(now_ms);
        }
    }

    /// Returns the format of the entries or the snapshot in a message, if this server does not know it.
    pub(crate) fn unknown_format_in(&self, message: &Message) -> Option<Format> {
        let format = match message {
            Message::Append { entries, .. } => entries.iter().filter_map(Entry::upgrade).max(),
            Message::SnapshotChunk { offset: 0, data, .. } => snapshot_format(data),
            _ => None,
        };
        format.filter(|format| *format > self.config.latest_format)
    }

    /// Stops this server if a message in an unknown format may come from its leader. Raft never sees it.
    pub(crate) fn refuse_format(&mut self, from: NodeId, term: Term, format: Format) {
        let members = &self.raft.configuration().members;
        if term >= self.raft.leadership().0 && (members.is_empty() || members.contains_key(&from)) {
            self.actions.push_back(crate::replica::Action::UnknownFormat(format));
        }
    }
}
