//! A message that needs a capability goes only to a server that has named a release with it.
//!
//! All simulated releases share one decoder, so an old one would understand such a message, and hide the fault.

use std::collections::BTreeMap;

use mokv::replica::PeerMessage;
use mokv::types::{Capability, Format, NodeId};

/// The latest format and generation with which each server has made a link. It may have gone back since, which its
/// peers learn only from its next link.
#[derive(Clone, Debug, Default)]
pub(super) struct Capabilities(BTreeMap<NodeId, (Format, u32)>);

impl Capabilities {
    /// Notes the release of a server that makes a link.
    pub(super) fn links(&mut self, id: NodeId, format: Format, generation: u32) {
        let latest = self.0.entry(id).or_insert((format, generation));
        *latest = (latest.0.max(format), latest.1.max(generation));
    }

    /// Checks a message to the server `to`.
    pub(super) fn sends(&self, to: NodeId, message: &PeerMessage) -> Result<(), String> {
        let Some(capability) = needed_for(message) else { return Ok(()) };
        match self.0.get(&to) {
            Some(&(format, generation)) if capability.is_in(format, generation) => Ok(()),
            _ => {
                Err(format!("{to} gets {message:?}, and has named no release with {capability:?}"))
            }
        }
    }
}

/// Returns the capability that the receiver of a message must have named.
fn needed_for(message: &PeerMessage) -> Option<Capability> {
    use PeerMessage::*;
    match message {
        Expelled => Some(Capability::Expulsion),
        AskUsage => Some(Capability::Usage),
        TimedOut => Some(Capability::Rejoining),
        Replaced => Some(Capability::Replacement),
        // A displaced server sends its profile before it knows the peer's release.
        Profile(_) => None,
        // These are answers, or depend on a format, or every release knows them.
        Raft(_)
        | Forward { .. }
        | Propose(_)
        | ForwardReply { .. }
        | Placed { .. }
        | Received(_) => None,
        Delegate { .. } | Outcome { .. } | Patient(_) | LogRoom(_) | Alarms(_) => None,
        Leave { .. } | Stay | Removed | Remove { .. } | Transfer { .. } | Change(_) => None,
        AskProgress | Progress(_) | AskReport | Report(_) | Condition(_) | Usage(_) => None,
        AskHash(_) | Hash(_) | Verdict(_) | Poll(_) | PollReply(_) | Finish(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_refused_until_its_receiver_has_named_a_release_with_it() {
        let (mut capabilities, id) = (Capabilities::default(), NodeId(1));
        assert!(capabilities.sends(id, &PeerMessage::TimedOut).is_err());

        for (generation, is_known) in [(1, false), (2, true), (1, true)] {
            capabilities.links(id, Format(4), generation);
            assert_eq!(capabilities.sends(id, &PeerMessage::TimedOut).is_ok(), is_known);
        }
    }
}
