//! Network partitions, in the shapes that exposed bugs in other stores.
//!
//! ```text
//!   halves     1 2 | 3 4 5        bridge   1 2 = 3 = 4 5     3 reaches all, the sides reach only 3
//!   alone      1 | 2 3 4 5        ring     1 - 2 - 3 - 4 - 5 - 1
//! ```

use super::{LASTING_US, Nemesis, Sequel};
use crate::network::Path;
use crate::world::World;

/// The most repetitions of a flapping partition.
const MAX_FLAPS: u64 = 8;
/// The longest phase of a flapping partition, in µs.
const FLAP_US: u64 = 700_000;
/// The longest duration of a short partition, in µs. Half of all partitions are short, and end before peers time out.
const SHORT_US: u64 = 300_000;

impl Nemesis {
    pub(super) fn partition(&mut self, victim: usize, world: &mut World) {
        let paths = self.shape(victim, world);
        self.cut(paths, world);
    }

    /// Blocks random paths, most of them in one direction only.
    pub(super) fn cut_one_way(&mut self, world: &mut World) {
        let hosts = world.hosts.len();
        let one_in = 2 + self.prng.below(6);
        let paths: Vec<Path> = all_paths(hosts).filter(|_| self.prng.below(one_in) == 0).collect();
        self.cut(paths, world);
    }

    /// Makes the paths across a random partition drop only large messages, as an MTU black hole does. Some paths do so in one direction only.
    pub(super) fn narrow(&mut self, victim: usize, world: &mut World) {
        let mut paths = self.shape(victim, world);
        paths.retain(|_| self.prng.below(4) > 0);
        paths.iter().for_each(|path| world.network.narrow(*path));
        self.later(2 * LASTING_US, Sequel::Mend(paths), world);
    }

    /// Blocks and unblocks the paths of a partition repeatedly.
    pub(super) fn flap(&mut self, victim: usize, world: &mut World) {
        let paths = self.shape(victim, world);
        let mut at_us = world.now_us;
        for _ in 0..1 + self.prng.below(MAX_FLAPS) {
            self.sequels.entry(at_us).or_default().push(Sequel::CutAgain(paths.clone()));
            at_us += 1 + self.prng.below(FLAP_US);
            self.sequels.entry(at_us).or_default().push(Sequel::Mend(paths.clone()));
            at_us += 1 + self.prng.below(FLAP_US);
        }
    }

    fn cut(&mut self, paths: Vec<Path>, world: &mut World) {
        paths.iter().for_each(|path| world.network.block(*path));
        let most_us = if self.prng.below(2) == 0 { SHORT_US } else { LASTING_US };
        self.later(most_us, Sequel::Mend(paths), world);
    }

    /// Draws one of the shapes in the module's doc, and returns the paths that it blocks.
    fn shape(&mut self, victim: usize, world: &World) -> Vec<Path> {
        let hosts = world.hosts.len();
        let mut order: Vec<usize> = (0..hosts).collect();
        self.prng.shuffle(&mut order);

        // Puts `victim` first, because the first machine is the one that the "alone" shape isolates.
        order.retain(|at| *at != victim);
        order.insert(0, victim);

        let place = |host: usize| order.iter().position(|at| *at == host).expect("each has one");
        let middle = 1 + self.prng.below(hosts as u64 - 1) as usize;
        let shape = self.prng.below(4);
        let is_cut = |(from, to): &Path| {
            let a = place(*from);
            let b = place(*to);
            // The shapes, in order: halves, alone, bridge, ring.
            match shape {
                0 => (a < middle) != (b < middle),
                1 => a == 0 || b == 0,
                2 => a != middle && b != middle && (a < middle) != (b < middle),
                _ => !(a.abs_diff(b) == 1 || a.abs_diff(b) == hosts - 1),
            }
        };

        all_paths(hosts).filter(is_cut).collect()
    }
}

fn all_paths(hosts: usize) -> impl Iterator<Item = Path> {
    (0..hosts).flat_map(move |from| (0..hosts).map(move |to| (from, to))).filter(|(a, b)| a != b)
}
