//! Raises the data format of the store after a rolling upgrade. Until then, a rollback to the
//! previous release is possible.
//!
//! Every member supports [`StoreFormat::AUTOMATIC`], so the leader logs that format at once. A new
//! cluster has no release to roll back to, and gets the latest format if all its members support
//! it. Otherwise a later format waits until each member has reported support for it, and the
//! upgrade is *finalized*: the leader logs the new format. It does so at a client's request, or
//! after
//! [`finish_upgrade_after_ms`](crate::replica::lifecycle::startup::MemberSettings::finish_upgrade_after_ms).
//!
//! ```text
//!   client ──> follower ── Poll, PollReply ──> each other member
//!                 └── Finalize ──> leader ── Poll, PollReply ──> each other member
//!                                    └── logs the upgrade
//! ```
//!
//! A member reports its latest format only when it connects, and may have been rolled back since.
//! So the members are *polled* first: a reply shows that the process which reported the format
//! still runs. A member that is rolled back after its reply stops when it receives the upgrade
//! entry.

use std::collections::BTreeSet;

use super::StoreApplier;
use crate::prng::Prng;
use crate::raft::RaftMessage;
use crate::replica::action::{ReplicaAction, ReplicaEvent};
use crate::replica::context::ReplicaContext;
use crate::replica::message::PeerMessage;
use crate::replica::requests::PendingRequests;
use crate::storage::snapshot_format;
use crate::types::{Command, Entry, NodeId, Revision, StoreFormat, Term};

/// The least time for which a member's reply to a poll counts as proof that it still runs the new
/// release.
const POLL_VALIDITY_MS: u64 = 1_000;
/// A follower that is silent for this long no longer counts as upgraded, which resets the timer for
/// automatic finalization.
const MAX_SILENCE_MS: u64 = 60_000;

/// The state of an upgrade that is not finalized yet.
#[derive(Debug)]
pub(super) struct FormatUpgrade {
    prng: Prng,
    poll: Option<UpgradePoll>,
    /// The term in which this server leads, and the time since which all members run the new
    /// release.
    upgraded_since: Option<(Term, u64)>,
    /// The newest data format to which this server has proposed to upgrade the store. The upgrade
    /// command may still be queued, and not in the log yet.
    proposed: StoreFormat,
}

/// A round of messages that checks, before a rolling upgrade is finalized, that no member was
/// rolled back. A member reports its supported data format only when it connects, so a reply shows
/// that the process which made that report still runs.
#[derive(Debug)]
struct UpgradePoll {
    /// A random number that is sent to each member and echoed in its reply, so that replies to
    /// earlier polls are ignored.
    number: u64,
    /// The time at which the replies become too old to show that the members still run the new
    /// release. The members are then asked again.
    ends_ms: u64,
    replied: BTreeSet<NodeId>,
}

/// The progress of a request to finalize the upgrade.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FinalizeStatus {
    /// These members run an older release.
    OlderMembers(Vec<NodeId>),
    /// These members have not replied yet to the message that checks that they are running, and
    /// were not rolled back to an older release.
    AwaitingReplies(Vec<NodeId>),
    /// No leader is known.
    Leaderless,
    /// The request has been passed to the leader, which may log the upgrade.
    Requested,
    /// The store has the latest format.
    Done,
}

impl FormatUpgrade {
    pub(super) fn new(seed: u64) -> FormatUpgrade {
        FormatUpgrade {
            prng: Prng::new(seed ^ 0x7570_6772),
            poll: None,
            upgraded_since: None,
            proposed: StoreFormat::FIRST,
        }
    }
}

impl<R> StoreApplier<R> {
    /// Takes the next step to finalize the upgrade. The caller repeats the call for as long as it
    /// waits for the result.
    pub(crate) fn finalize_upgrade(
        &mut self,
        requests: &mut PendingRequests<R>,
        cx: &mut ReplicaContext<'_, R>,
        now_ms: u64,
    ) -> FinalizeStatus {
        let latest = cx.config.tuning.latest_format;
        if self.store.format() >= latest {
            return FinalizeStatus::Done;
        }

        let is_older = |id: &NodeId| cx.peers.format_of(*id).is_some_and(|format| format < latest);
        let older =
            Vec::from_iter(cx.peers.other_members(cx.raft.configuration()).filter(is_older));
        if !older.is_empty() {
            return FinalizeStatus::OlderMembers(older);
        }

        let silent = self.poll_members(cx, now_ms);
        match cx.leadership.leader {
            _ if !silent.is_empty() => return FinalizeStatus::AwaitingReplies(silent),
            None => return FinalizeStatus::Leaderless,
            Some(leader) if leader != cx.leadership.local => {
                cx.output.send(leader, PeerMessage::Finalize(cx.leadership.term.0));
            }
            Some(_) if self.may_maintain(requests, cx.leadership) => {
                cx.output.event(ReplicaEvent::FinalizingUpgrade(latest));
                self.propose_upgrade(latest, requests, now_ms);
            }
            Some(_) => {}
        }
        FinalizeStatus::Requested
    }

    /// Proposes the upgrades of the data format that need no finalization. A new, empty cluster
    /// gets the latest format if all its members support that. Any other store gets
    /// [`StoreFormat::AUTOMATIC`], which every member supports.
    pub(super) fn raise_old_format(
        &mut self,
        requests: &mut PendingRequests<R>,
        cx: &ReplicaContext<'_, R>,
        now_ms: u64,
    ) {
        let latest = cx.config.tuning.latest_format;
        let members = cx.peers.other_members(cx.raft.configuration());
        let oldest_format = members.map(|id| cx.peers.format_of(id)).fold(Some(latest), Ord::min);
        let is_new = self.store.revision() == Revision(0);

        // A new cluster gets the latest data format only if all members support it, and a member
        // reports that when it connects. So wait briefly for initial members that have not
        // connected yet.
        let connects_until_ms =
            cx.leadership.since_ms + POLL_VALIDITY_MS.max(cx.raft.timing().settle_ms());
        if is_new && oldest_format.is_none() && now_ms < connects_until_ms {
            return;
        }
        let format =
            if is_new && oldest_format == Some(latest) { latest } else { StoreFormat::AUTOMATIC };
        self.propose_upgrade(format, requests, now_ms);
    }

    fn propose_upgrade(
        &mut self,
        format: StoreFormat,
        requests: &mut PendingRequests<R>,
        now_ms: u64,
    ) {
        self.upgrade.proposed = self.upgrade.proposed.max(format);
        requests.write_maintenance(&Command::Upgrade(format), now_ms);
    }

    /// Returns the latest format that this server has proposed.
    pub(crate) fn proposed_format(&self) -> StoreFormat {
        self.upgrade.proposed
    }

    /// Finalizes a rolling upgrade automatically, once this leader has seen all members run the new
    /// release for `finish_upgrade_after_ms`. That raises the store to the latest data format,
    /// after which a rollback is impossible.
    pub(super) fn finalize_upgrade_if_due(
        &mut self,
        requests: &mut PendingRequests<R>,
        cx: &mut ReplicaContext<'_, R>,
        now_ms: u64,
    ) {
        let latest = cx.config.tuning.latest_format;
        let term = cx.leadership.term;
        let supports_latest = |id| cx.peers.format_of(id) >= Some(latest);
        let has_silent_follower = || {
            let followers = cx.raft.status().progress;
            followers.values().any(|progress| now_ms >= progress.last_contact_ms + MAX_SILENCE_MS)
        };
        if self.store.format() >= latest
            || !cx.peers.other_members(cx.raft.configuration()).all(supports_latest)
            || has_silent_follower()
        {
            self.upgrade.upgraded_since = None;
            return;
        }

        let after_ms = cx.config.settings.finish_upgrade_after_ms;
        let since_ms = match self.upgrade.upgraded_since {
            Some((upgraded_term, since_ms)) if upgraded_term == term => since_ms,
            _ => {
                cx.output.event(ReplicaEvent::UpgradeNotFinalized { after_ms });
                self.upgrade.upgraded_since = Some((term, now_ms));
                now_ms
            }
        };

        if after_ms.is_some_and(|after_ms| now_ms - since_ms >= after_ms) {
            self.finalize_upgrade(requests, cx, now_ms);
        }
    }

    /// Handles a new connection from a peer that supports data formats up to `latest`. The peer may
    /// have been rolled back, so its earlier confirmation that it runs the new release is
    /// discarded. If a member's format is older than this server's, the timer for finalizing the
    /// upgrade restarts.
    pub(crate) fn format_received(
        &mut self,
        peer: NodeId,
        latest: StoreFormat,
        cx: &ReplicaContext<'_, R>,
    ) {
        self.forget_reply(peer);
        if latest < cx.config.tuning.latest_format && cx.raft.configuration().contains(peer) {
            self.upgrade.upgraded_since = None;
        }
    }

    /// Discards a peer's confirmation that it runs the new release, because its process may have
    /// ended. It must confirm again before the rolling upgrade can be finalized.
    pub(crate) fn forget_reply(&mut self, peer: NodeId) {
        if let Some(poll) = &mut self.upgrade.poll {
            poll.replied.remove(&peer);
        }
    }

    /// Returns the other members that have not confirmed recently that they still run the new
    /// release. A rolling upgrade is finalized only once there are none. Sends the request for that
    /// confirmation, unless a recent one is still valid.
    fn poll_members(&mut self, cx: &mut ReplicaContext<'_, R>, now_ms: u64) -> Vec<NodeId> {
        let recent = self.upgrade.poll.take().filter(|poll| now_ms < poll.ends_ms);
        let poll = recent.unwrap_or_else(|| {
            let number = self.upgrade.prng.next_u64();
            let latest = cx.config.tuning.latest_format;
            let asked = cx
                .peers
                .other_members(cx.raft.configuration())
                .filter(|id| cx.peers.format_of(*id) >= Some(latest));
            asked.for_each(|to| cx.output.send(to, PeerMessage::Poll(number)));
            let ends_ms = now_ms + POLL_VALIDITY_MS.max(cx.raft.timing().settle_ms());
            UpgradePoll { number, ends_ms, replied: BTreeSet::new() }
        });

        let silent = cx
            .peers
            .other_members(cx.raft.configuration())
            .filter(|id| !poll.replied.contains(id))
            .collect();
        self.upgrade.poll = Some(poll);
        silent
    }

    /// Records a member's confirmation that it still runs the new release. A reply whose `number`
    /// is not that of the current request is ignored.
    pub(crate) fn poll_replied(&mut self, from: NodeId, number: u64) {
        if let Some(poll) = self.upgrade.poll.as_mut().filter(|poll| poll.number == number) {
            poll.replied.insert(from);
        }
    }
}

/// Returns whether a message has entries or a snapshot in a format that this release does not
/// support. The caller must not pass such a message to Raft. If the sender may be the current
/// leader, this also stops the server.
pub(crate) fn reject_unknown_format<R>(
    from: NodeId,
    message: &RaftMessage,
    cx: &mut ReplicaContext<'_, R>,
) -> bool {
    let format = match message {
        RaftMessage::Append { entries, .. } => entries.iter().filter_map(Entry::upgrade).max(),
        RaftMessage::SnapshotChunk { offset: 0, data, .. } => snapshot_format(data),
        _ => None,
    };
    let Some(format) = format.filter(|format| *format > cx.config.tuning.latest_format) else {
        return false;
    };

    let members = &cx.raft.configuration().members;
    if message.term() >= cx.raft.leadership().0
        && (members.is_empty() || members.contains_key(&from))
    {
        cx.output.push(ReplicaAction::UnknownFormat(format));
    }
    true
}
