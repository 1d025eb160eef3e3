//! Formats the events of a replica and its peer messages as lines of the simulator's trace.

use mokv::replica::{Event, PeerMessage};
use mokv::types::Configuration;

/// Formats an event of the replica for the trace.
pub(super) fn event_line(event: &Event) -> String {
    match event {
        Event::Alarms { alarms, .. } => format!("has {alarms:?}"),
        Event::Leader { term, leader: Some(leader) } => format!("follows {leader} in term {term}"),
        Event::Leader { term, leader: None } => format!("knows no leader in term {term}"),
        Event::Proposed { target, reason } => format!("proposes {}: {reason}", members(target)),
        Event::Configured(configuration) => format!("has {}", members(configuration)),
        Event::Member { name, id, state } => format!("lists {name} ({id}) as {state:?}"),
        Event::BadMessage { .. }
        | Event::SteppedDown(_)
        | Event::DiskOverloaded { .. }
        | Event::Preferred { .. }
        | Event::BadGossip { .. }
        | Event::NoCluster { .. }
        | Event::Removed
        | Event::BackupLacksQuotas
        | Event::TimedOut
        | Event::SmallNonVoter { .. }
        | Event::SnapshotTaken { .. }
        | Event::SnapshotAbandoned(_)
        | Event::SnapshotInstalled(_)
        | Event::SnapshotRejected(_)
        | Event::RemovalAsked(_)
        | Event::RemovalUnfinished
        | Event::ChangeAsked(..)
        | Event::Barred(_)
        | Event::MoveAwaits(_)
        | Event::JoinRefused { .. }
        | Event::LearnerWaits { .. }
        | Event::FormerMember { .. }
        | Event::Neighbour { .. }
        | Event::DamagedSnapshot(_)
        | Event::Integrity(_)
        | Event::LogRoom(_)
        | Event::Oversized { .. }
        | Event::HistoryDropped(_)
        | Event::SendsAway(_)
        | Event::Caveat(_)
        | Event::NoMajority(_)
        | Event::SlowDisk(_)
        | Event::SlowLink(_)
        | Event::ClockSkew(..)
        | Event::UdpBlocked { .. }
        | Event::Outdated(_)
        | Event::TooOld { .. }
        | Event::UnfinishedUpgrade { .. }
        | Event::FinishingUpgrade(_)
        | Event::Namesake { .. }
        | Event::NameTaken { .. } => format!("{event:?}"),
    }
}

/// Formats a peer message for the trace.
pub(super) fn message_line(message: &PeerMessage) -> String {
    match message {
        PeerMessage::Delegate { id, .. } => format!("delegates command {id}"),
        PeerMessage::Outcome { id, applied } => format!("command {id} at {}", applied.revision),
        PeerMessage::Alarms(alarms) => format!("{alarms:?}"),
        PeerMessage::Raft(message) => message.to_string(),
        PeerMessage::Forward { id, commands } => format!("batch {id}, {} bytes", commands.len()),
        PeerMessage::Propose(it) => {
            format!("batch {} for term {}, {} bytes", it.number, it.term, it.commands.len())
        }
        PeerMessage::Usage(report) => format!("usage, {} bytes", report.len()),
        PeerMessage::ForwardReply { .. }
        | PeerMessage::Placed { .. }
        | PeerMessage::Received(_)
        | PeerMessage::Leave { .. }
        | PeerMessage::Remove { .. }
        | PeerMessage::Transfer { .. }
        | PeerMessage::Stay
        | PeerMessage::AskProgress
        | PeerMessage::Progress(_)
        | PeerMessage::Patient(_)
        | PeerMessage::AskReport
        | PeerMessage::AskUsage
        | PeerMessage::Report(_)
        | PeerMessage::Condition(_)
        | PeerMessage::AskHash(_)
        | PeerMessage::Hash(_)
        | PeerMessage::Verdict(_)
        | PeerMessage::Poll(_)
        | PeerMessage::PollReply(_)
        | PeerMessage::Finish(_)
        | PeerMessage::Removed
        | PeerMessage::Expelled
        | PeerMessage::TimedOut
        | PeerMessage::Replaced
        | PeerMessage::Profile(_)
        | PeerMessage::Change(_)
        | PeerMessage::LogRoom(_) => format!("{message:?}"),
    }
}

fn members(configuration: &Configuration) -> String {
    let Configuration { voters, outgoing, learners, .. } = configuration;
    format!("voters {voters:?}, outgoing {outgoing:?}, learners {learners:?}")
}
