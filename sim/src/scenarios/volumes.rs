//! Scenarios in which a machine boots without its data volume, and later with it again. If a server
//! exits successfully, no operator restarts it.

use super::cluster::{DEAD_AFTER_MS, TestCluster};
use super::recovery::BACKUP_REVISION;
use crate::disk::DirImage;
use crate::plan::BootstrapMode;
use mokv::replica::RemovalMode;
use mokv::types::NodeId;

/// An unmounted volume: the files of a server, and that server's id.
struct Volume(DirImage, NodeId);

impl TestCluster {
    fn unattended(size: usize, bootstrap: BootstrapMode) -> TestCluster {
        let mut cluster = TestCluster::with_key(size, bootstrap, 0);
        cluster.world.lacks_operator = true;
        cluster
    }

    /// Stops a server, and leaves its machine with an empty directory.
    fn unmount(&mut self, at: usize) -> Volume {
        self.stop(at);
        let volume = Volume(self.world.hosts[at].disk.to_image(), self.id(at));
        self.world.wipe(at);
        volume
    }

    /// Mounts a volume on a machine whose directory is empty, and starts the server.
    fn boot_with(&mut self, at: usize, Volume(image, id): Volume) {
        self.world.hosts[at].disk.write_image(&image);
        self.world.hosts[at].node_id = Some(id);
        self.start(at);
    }

    /// Restarts a machine without its volume, so that an empty server replaces its member. Returns
    /// the volume.
    fn boot_without_volume(&mut self, at: usize) -> Volume {
        let volume = self.unmount(at);
        self.start(at);
        self.until_removed(volume.1);
        assert_eq!(self.await_serving_revision(at), BACKUP_REVISION);
        volume
    }

    fn until_removed(&mut self, id: NodeId) {
        self.run_until("it is removed", |cluster| {
            let Some(leader) = cluster.world.leader() else { return false };
            let status = cluster.replica(leader).raft().status();
            !status.has_pending_change && status.configuration.has_removed(id)
        });
    }

    /// Removes a stopped member, as `mokv remove` does.
    fn remove_dead(&mut self, id: NodeId) {
        self.world.invariants.allow_removal(id);
        self.run_for(15_000);
        let asked = self.with_replica(self.leader(), |replica, now_ms| {
            replica.remove(id, RemovalMode::Forced, now_ms)
        });
        assert_eq!(asked, Ok(false));
        self.until_removed(id);
    }

    /// Starts a machine with the volume of a removed server, and returns whether it serves again
    /// without an operator.
    fn returns_with(&mut self, at: usize, volume: Volume) -> bool {
        let old = volume.1;
        self.boot_with(at, volume);
        self.run_until("it ends", |cluster| cluster.world.hosts[at].node_id != Some(old));
        self.run_for(10_000);
        if self.world.hosts[at].is_down() {
            return false;
        }

        assert_eq!(self.await_serving_revision(at), BACKUP_REVISION);
        self.run_for(5_000);
        assert!(self.has_file(at, &format!("left-{old}/wal-")), "the old data stays");
        true
    }
}

#[test]
fn a_member_serves_again_after_each_start_without_its_volume() {
    for bootstrap in [BootstrapMode::One, BootstrapMode::Together, BootstrapMode::Majority] {
        let mut cluster = TestCluster::unattended(3, bootstrap);
        let volume = cluster.boot_without_volume(0);
        let root_disk = cluster.unmount(0);
        assert!(cluster.returns_with(0, volume), "{bootstrap:?}");

        // At the second boot without the volume, the root disk still has the files of the first
        // replacement.
        let volume = cluster.unmount(0);
        assert!(cluster.returns_with(0, root_disk), "{bootstrap:?}");
        cluster.unmount(0);
        assert!(cluster.returns_with(0, volume), "{bootstrap:?}");
        assert_eq!((cluster.voters(), cluster.voter_count()), (vec![0, 1, 2], 3));
    }
}

#[test]
fn a_standby_serves_again_after_a_start_without_its_volume() {
    let mut cluster = TestCluster::with_plan(3, |plan| {
        plan.bootstrap_mode = BootstrapMode::Together;
        plan.non_voters = 1;
    });
    (0..4).for_each(|at| _ = cluster.await_serving_revision(at));
    cluster.write(0, 0);
    cluster.world.lacks_operator = true;

    let volume = cluster.boot_without_volume(3);
    cluster.unmount(3);
    assert!(cluster.returns_with(3, volume));
    assert_eq!(cluster.voters(), [0, 1, 2]);
}

#[test]
fn a_member_whose_replacement_has_no_vote_yet_goes_on() {
    let mut cluster = TestCluster::unattended(3, BootstrapMode::Together);
    let at = cluster.followers()[0];
    let volume = cluster.unmount(at);
    let id = volume.1;
    cluster.start(at);
    cluster.step_until(|cluster| cluster.replica(cluster.leader()).servers().len() == 4);

    cluster.unmount(at);
    cluster.boot_with(at, volume);
    cluster.run_for(DEAD_AFTER_MS);
    assert_eq!((cluster.await_serving_revision(at), cluster.id(at)), (BACKUP_REVISION, id));
}

#[test]
fn a_removal_before_the_start_without_the_volume_does_not_keep_the_member_down() {
    for is_by_timeout in [false, true] {
        let mut cluster = TestCluster::unattended(4, BootstrapMode::Together);
        let volume = cluster.unmount(3);
        if is_by_timeout {
            cluster.until_removed(volume.1);
        } else {
            cluster.remove_dead(volume.1);
        }

        cluster.start(3);
        cluster.await_serving_revision(3);
        cluster.unmount(3);
        assert!(cluster.returns_with(3, volume), "{is_by_timeout}");
    }
}

#[test]
fn a_member_returns_after_the_timeout_has_removed_its_replacement_but_not_after_an_operator_has() {
    for is_by_timeout in [false, true] {
        let mut cluster = TestCluster::unattended(4, BootstrapMode::Together);
        let volume = cluster.boot_without_volume(3);
        let Volume(_, replacement) = cluster.unmount(3);
        if is_by_timeout {
            cluster.until_removed(replacement);
        } else {
            cluster.remove_dead(replacement);
        }

        // Restart all servers, so that none still has the replacement in memory.
        for at in 0..3 {
            cluster.restart(at);
            cluster.await_serving_revision(at);
        }
        assert_eq!(cluster.returns_with(3, volume), is_by_timeout);
    }
}

#[test]
fn a_member_whose_replacement_had_another_address_stays_down() {
    let mut cluster = TestCluster::unattended(3, BootstrapMode::Together);
    let volume = cluster.unmount(2);
    let replacement = cluster.world.add_host().expect("there is room for a machine");
    cluster.world.hosts[replacement].named_after = Some(2);
    cluster.until_removed(volume.1);

    cluster.stop(replacement);
    assert!(!cluster.returns_with(2, volume));
}
