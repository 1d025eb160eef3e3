//! Network partitions, in the shapes that exposed bugs in other stores.
//!
//! ```text
//!   halves     1 2 | 3 4 5        bridge   1 2 = 3 = 4 5     3 reaches all, the sides reach only 3
//!   alone      1 | 2 3 4 5        ring     1 - 2 - 3 - 4 - 5 - 1
//! ```

use super::{FollowUp, MAX_FAULT_US, Nemesis};
use crate::network::NetworkPath;
use crate::world::SimWorld;

/// The most repetitions of a flapping partition.
const MAX_FLAPS: u64 = 8;
/// The longest phase of a flapping partition, in µs.
const MAX_FLAP_US: u64 = 700_000;
/// The longest duration of a short partition, in µs. Half of all partitions are short, and end
/// before peers time out.
const SHORT_PARTITION_US: u64 = 300_000;

impl Nemesis {
    pub(super) fn partition(&mut self, victim: usize, world: &mut SimWorld) {
        let paths = self.draw_partition(victim, world);
        self.block_for_a_while(paths, world);
    }

    /// Blocks random paths, most of them in one direction only.
    pub(super) fn partition_one_way(&mut self, world: &mut SimWorld) {
        let host_count = world.hosts.len();
        let one_in = 2 + self.prng.below(6);
        let paths: Vec<NetworkPath> =
            all_paths(host_count).filter(|_| self.prng.below(one_in) == 0).collect();
        self.block_for_a_while(paths, world);
    }

    /// Makes the paths across a random partition drop only large messages, as an MTU black hole
    /// does. Some paths do so in one direction only.
    pub(super) fn drop_large_messages(&mut self, victim: usize, world: &mut SimWorld) {
        let mut paths = self.draw_partition(victim, world);
        paths.retain(|_| self.prng.below(4) > 0);
        paths.iter().for_each(|path| world.network.add_black_hole(*path));
        self.schedule(2 * MAX_FAULT_US, FollowUp::Unblock(paths), world);
    }

    /// Blocks and unblocks the paths of a partition repeatedly.
    pub(super) fn flap(&mut self, victim: usize, world: &mut SimWorld) {
        let paths = self.draw_partition(victim, world);
        let mut at_us = world.now_us;
        for _ in 0..1 + self.prng.below(MAX_FLAPS) {
            self.follow_ups.entry(at_us).or_default().push(FollowUp::Block(paths.clone()));
            at_us += 1 + self.prng.below(MAX_FLAP_US);
            self.follow_ups.entry(at_us).or_default().push(FollowUp::Unblock(paths.clone()));
            at_us += 1 + self.prng.below(MAX_FLAP_US);
        }
    }

    fn block_for_a_while(&mut self, paths: Vec<NetworkPath>, world: &mut SimWorld) {
        paths.iter().for_each(|path| world.network.block(*path));
        let max_duration_us =
            if self.prng.below(2) == 0 { SHORT_PARTITION_US } else { MAX_FAULT_US };
        self.schedule(max_duration_us, FollowUp::Unblock(paths), world);
    }

    /// Draws one of the shapes in the module's doc, and returns the paths that it blocks.
    fn draw_partition(&mut self, victim: usize, world: &SimWorld) -> Vec<NetworkPath> {
        let host_count = world.hosts.len();
        let mut order: Vec<usize> = (0..host_count).collect();
        self.prng.shuffle(&mut order);

        // Puts `victim` first, because the first machine is the one that the "alone" shape
        // isolates.
        order.retain(|host_id| *host_id != victim);
        order.insert(0, victim);

        let position =
            |host: usize| order.iter().position(|host_id| *host_id == host).expect("each has one");
        let middle = 1 + self.prng.below(host_count as u64 - 1) as usize;
        let shape = self.prng.below(4);
        let is_cut = |(from, to): &NetworkPath| {
            let a = position(*from);
            let b = position(*to);
            // The shapes, in order: halves, alone, bridge, ring.
            match shape {
                0 => (a < middle) != (b < middle),
                1 => a == 0 || b == 0,
                2 => a != middle && b != middle && (a < middle) != (b < middle),
                _ => !(a.abs_diff(b) == 1 || a.abs_diff(b) == host_count - 1),
            }
        };

        all_paths(host_count).filter(is_cut).collect()
    }
}

fn all_paths(host_count: usize) -> impl Iterator<Item = NetworkPath> {
    (0..host_count)
        .flat_map(move |from| (0..host_count).map(move |to| (from, to)))
        .filter(|(a, b)| a != b)
}
