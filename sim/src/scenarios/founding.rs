//! Scenarios with the first requests to a new cluster.

use super::cluster::Cluster;
use crate::history::Return;
use crate::plan::Founding;
use mokv::types::{Format, Revision};

#[test]
fn the_first_write_has_revision_2() {
    for (size, at, absent) in
        [(1, 0, None), (3, 0, None), (3, 1, None), (3, 2, None), (3, 0, Some(2))]
    {
        let mut cluster = Cluster::planned(size, |plan| {
            plan.founding = if size == 1 { Founding::One } else { Founding::Together };
        });
        cluster.run_until("it has entered a cluster", |cluster| {
            cluster.runs(at) && cluster.replica(at).status().cluster.is_some()
        });
        absent.inspect(|absent| cluster.stop(*absent));
        let write = cluster.set(at, 0);
        assert_eq!(cluster.answer(write), Return::Written(Revision(2)), "{size} {at} {absent:?}");
        assert_eq!(cluster.replica(at).store().format(), Format::LATEST);
    }
}
