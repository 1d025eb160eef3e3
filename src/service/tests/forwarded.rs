//! Tests of the writes that other members forward to a leader.

use super::*;
use crate::replica::{self, PeerMessage};
use crate::types::{Command, EntryBuilder, EntryKind, NodeId};

#[test]
fn a_stalled_leader_with_ample_memory_queues_a_limited_amount() {
    let key = Bytes::from(vec![b'k'; 1000]);
    for command in [Command::Delete { key: key.clone() }, Command::Set { key, value: "v".into() }] {
        let mut batch = EntryBuilder::new(EntryKind::Commands, 1 << 20);
        (0..1000).for_each(|_| batch.push(&command));
        let commands = Bytes::copy_from_slice(batch.body());

        // Followers may forward more than their share, so the leader itself must bound its queue.
        let mut solo = SoloCluster::new(ClientLimits::default(), 16 << 30).ready();
        solo.is_disk_hung = true;
        for id in 0..100 {
            let mut message = BytesMut::new();
            PeerMessage::Forward { id, commands: commands.clone() }.encode(&mut message);
            let input = replica::ReplicaInput::Message(NodeId(2 + id % 4), message.freeze());
            solo.service.replica_input(input, solo.now_ms);
            solo.run(1);
        }

        let pending_mib = solo.service.replica().pending_bytes() >> 20;
        assert!((64..=66).contains(&pending_mib), "{pending_mib} MiB of {command:?}");
    }
}
