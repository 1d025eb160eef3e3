//! Delivers the gossip of the simulated member of another cluster to the servers under test.

use super::{Event, World};
use crate::host::Host;
use crate::server::{Input, Origin};
use crate::stranger::{Sent, Stranger};
use mokv::replica;

impl World {
    pub(super) fn stranger_acts(&mut self) {
        // The foreign peer stays silent until the cluster exists, because contact with another cluster correctly prevents a bootstrap.
        let is_founded = self.watch.has_cluster() && !self.is_fragile;
        let is_met = |host: &&Host| is_founded && host.server().is_some();
        let met = self.hosts.iter().filter(is_met);
        let hosts: Vec<String> = met.map(|host| host.addr().to_string()).collect();

        let (sent, again_us) = self.stranger.act(&hosts, self.now_us);
        self.queue.push(again_us, Event::Stranger);

        for sent in sent {
            let from = Stranger::addr().to_string();
            let (to, input) = match sent {
                Sent::Packet { to, bytes } => {
                    (to, Input::Replica(replica::Input::Packet(from, bytes)))
                }
                Sent::PushPull { to, bytes } => {
                    (to, Input::PushPull { from, origin: Origin::NOWHERE, bytes })
                }
            };
            if let Some(host) = self.host_at(&to) {
                let life = Some(self.hosts[host].life);
                let after_us = self.network.delay_us();
                self.plan_event(after_us, Event::Arrive { host, life, input });
            }
        }
    }
}
