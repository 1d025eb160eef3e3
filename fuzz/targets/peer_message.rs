//! Decodes the input as a peer message, including the commands and entries that a replica would
//! decode from it.

#![no_main]

use bytes::{Bytes, BytesMut};
use libfuzzer_sys::fuzz_target;
use mokv::raft::RaftMessage;
use mokv::replica::PeerMessage;
use mokv::types::{Configuration, EntryKind, check_commands};

fuzz_target!(|input: &[u8]| {
    let Ok(message) = PeerMessage::decode(Bytes::copy_from_slice(input)) else { return };
    match &message {
        PeerMessage::Forward { commands, .. } => drop(check_commands(commands)),
        PeerMessage::Propose(proposal) => drop(check_commands(&proposal.commands)),
        PeerMessage::Raft(RaftMessage::Append { entries, .. }) => {
            for entry in entries {
                if entry.kind() == EntryKind::Configuration {
                    let _ = Configuration::decode(entry.body());
                }
                for command in entry.commands() {
                    let _ = command.map(|command| command.len_bytes());
                }
            }
        }
        _ => {}
    }
    let mut encoded = BytesMut::new();
    message.encode(&mut encoded);
    let again = PeerMessage::decode(encoded.freeze()).expect("an encoded message decodes");
    assert_eq!(message, again);
});
