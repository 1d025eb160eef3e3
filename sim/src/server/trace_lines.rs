//! Formats the events of a replica and its peer messages as lines of the simulator's trace.

use mokv::replica::{PeerMessage, ReplicaEvent};
use mokv::types::Configuration;

/// Formats an event of the replica for the trace.
pub(super) fn event_line(event: &ReplicaEvent) -> String {
    match event {
        ReplicaEvent::Alarms { alarms, .. } => format!("has {alarms:?}"),
        ReplicaEvent::LeaderChanged { term, leader: Some(leader) } => {
            format!("follows {leader} in term {term}")
        }
        ReplicaEvent::LeaderChanged { term, leader: None } => {
            format!("knows no leader in term {term}")
        }
        ReplicaEvent::MemberChangeProposed { target, reason } => {
            format!("proposes {}: {reason}", format_members(target))
        }
        ReplicaEvent::ConfigurationCommitted(configuration) => {
            format!("has {}", format_members(configuration))
        }
        ReplicaEvent::GossipMemberChanged { name, id, state } => {
            format!("lists {name} ({id}) as {state:?}")
        }
        ReplicaEvent::BadMessage { .. }
        | ReplicaEvent::SteppedDown(_)
        | ReplicaEvent::DiskOverloaded { .. }
        | ReplicaEvent::PriorityTransfer { .. }
        | ReplicaEvent::BadGossip { .. }
        | ReplicaEvent::NoCluster { .. }
        | ReplicaEvent::Removed
        | ReplicaEvent::BackupLacksQuotas
        | ReplicaEvent::RemovedAsDead
        | ReplicaEvent::SmallNonVoter { .. }
        | ReplicaEvent::SnapshotTaken { .. }
        | ReplicaEvent::SnapshotAbandoned(_)
        | ReplicaEvent::SnapshotInstalled(_)
        | ReplicaEvent::SnapshotRejected(_)
        | ReplicaEvent::RemovalRequested(_)
        | ReplicaEvent::RemovalUnfinished
        | ReplicaEvent::ChangeRequested(..)
        | ReplicaEvent::RemovedAddress(_)
        | ReplicaEvent::AddressChangeBlocked(_)
        | ReplicaEvent::JoinRejected { .. }
        | ReplicaEvent::PromotionBlocked { .. }
        | ReplicaEvent::FormerMember { .. }
        | ReplicaEvent::ForeignMember { .. }
        | ReplicaEvent::CorruptSnapshot(_)
        | ReplicaEvent::Integrity(_)
        | ReplicaEvent::LogSpace(_)
        | ReplicaEvent::Oversized { .. }
        | ReplicaEvent::HistoryDropped(_)
        | ReplicaEvent::RejectsCalls(_)
        | ReplicaEvent::AdviceNote(_)
        | ReplicaEvent::NoMajority(_)
        | ReplicaEvent::SlowDisk(_)
        | ReplicaEvent::SlowLink(_)
        | ReplicaEvent::ClockSkew(..)
        | ReplicaEvent::UdpBlocked { .. }
        | ReplicaEvent::OutdatedPeer(_)
        | ReplicaEvent::TooOld { .. }
        | ReplicaEvent::UpgradeNotFinalized { .. }
        | ReplicaEvent::FinalizingUpgrade(_)
        | ReplicaEvent::DuplicateName { .. }
        | ReplicaEvent::NameTaken { .. } => format!("{event:?}"),
    }
}

/// Formats a peer message for the trace.
pub(super) fn message_line(message: &PeerMessage) -> String {
    match message {
        PeerMessage::Delegate { id, .. } => format!("delegates command {id}"),
        PeerMessage::DelegateResult { id, applied } => {
            format!("command {id} at {}", applied.revision)
        }
        PeerMessage::Alarms(alarms) => format!("{alarms:?}"),
        PeerMessage::Raft(message) => message.to_string(),
        PeerMessage::Forward { id, commands } => format!("batch {id}, {} bytes", commands.len()),
        PeerMessage::Propose(proposal) => {
            format!(
                "batch {} for term {}, {} bytes",
                proposal.number,
                proposal.term,
                proposal.commands.len()
            )
        }
        PeerMessage::Usage(report) => format!("usage, {} bytes", report.len()),
        PeerMessage::ForwardReply { .. }
        | PeerMessage::Placed { .. }
        | PeerMessage::Received(_)
        | PeerMessage::Leave { .. }
        | PeerMessage::Remove { .. }
        | PeerMessage::Transfer { .. }
        | PeerMessage::CancelLeave
        | PeerMessage::ProgressRequest
        | PeerMessage::Progress(_)
        | PeerMessage::LazyCommit(_)
        | PeerMessage::ReportRequest
        | PeerMessage::UsageRequest
        | PeerMessage::Report(_)
        | PeerMessage::Condition(_)
        | PeerMessage::HashRequest(_)
        | PeerMessage::Hash(_)
        | PeerMessage::HashOutcome(_)
        | PeerMessage::Poll(_)
        | PeerMessage::PollReply(_)
        | PeerMessage::Finalize(_)
        | PeerMessage::Removed
        | PeerMessage::RemovedByApi
        | PeerMessage::RemovedAsDead
        | PeerMessage::Replaced
        | PeerMessage::PeerInfo(_)
        | PeerMessage::Change(_)
        | PeerMessage::LogSpace(_) => format!("{message:?}"),
    }
}

fn format_members(configuration: &Configuration) -> String {
    let Configuration { voters, outgoing, learners, .. } = configuration;
    format!("voters {voters:?}, outgoing {outgoing:?}, learners {learners:?}")
}
