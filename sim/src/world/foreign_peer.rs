//! Delivers the gossip of the simulated member of another cluster to the servers under test.

use super::{SimWorld, WorldEvent};
use crate::foreign_peer::{ForeignPeer, ForeignPeerMessage};
use crate::host::SimHost;
use crate::server::{ProcessInput, ProcessRef};
use mokv::replica;

impl SimWorld {
    pub(super) fn on_foreign_peer_step(&mut self) {
        // The foreign peer stays silent until the cluster exists, because contact with another
        // cluster correctly prevents a bootstrap.
        let has_cluster = self.invariants.has_cluster() && !self.is_replacing_cluster;
        let is_target = |host: &&SimHost| has_cluster && host.server().is_some();
        let targets = self.hosts.iter().filter(is_target);
        let hosts: Vec<String> = targets.map(|host| host.addr().to_string()).collect();

        let (messages, next_us) = self.foreign_peer.act(&hosts, self.now_us);
        self.queue.push(next_us, WorldEvent::ForeignPeer);

        for message in messages {
            let from = ForeignPeer::addr().to_string();
            let (to, input) = match message {
                ForeignPeerMessage::Packet { to, bytes } => {
                    (to, ProcessInput::Replica(replica::ReplicaInput::Packet(from, bytes)))
                }
                ForeignPeerMessage::PushPull { to, bytes } => {
                    (to, ProcessInput::PushPull { from, origin: ProcessRef::NOWHERE, bytes })
                }
            };
            if let Some(host) = self.host_at(&to) {
                let life = Some(self.hosts[host].process_id);
                let after_us = self.network.delay_us();
                self.schedule(after_us, WorldEvent::Arrive { host, process_id: life, input });
            }
        }
    }
}
