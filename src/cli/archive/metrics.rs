//! The metrics of `mokv archive run`, which copies the changes of a cluster (the *source*) to an
//! archive.
//!
//! The *lag* is the age of the newest state that can be restored. A *timeline* is the archived
//! history of one cluster, a *base* is a full backup, and a *hole* is a range of revisions that the
//! archive missed. The *spool* is a temporary file for changes that wait for the bucket.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use prometheus::core::Collector;
use prometheus::proto::MetricFamily;
use prometheus::{
    Gauge, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry, TextEncoder,
};

use super::clock::mono_ms;
use crate::backup::archive::ExpiredTimeline;

pub(super) struct ArchiverMetrics {
    registry: Registry,
    /// The monotonic time of the newest state that can be restored. This gauge is not exported;
    /// each scrape computes `lag` from it.
    pub(super) lag_from_ms: IntGauge,
    lag: Gauge,
    pub(super) revision: IntGauge,
    pub(super) source_revision: IntGauge,
    pub(super) timeline: IntGauge,
    pub(super) spool_bytes: IntGauge,
    pub(super) without_retention: IntGauge,
    /// The histories of clusters that have not been archived for longer than their retention, as of
    /// the last pruning. They take up space until the operator deletes them, so each scrape exports
    /// their sizes in `expired_bytes`.
    expired: Mutex<Vec<ExpiredTimeline>>,
    expired_bytes: IntGaugeVec,
    pub(super) holes: IntCounter,
    pub(super) bases: IntCounter,
    pub(super) failures: IntCounterVec,
}

/// A kind of work that can fail. It is the value of the label `task` of the failure counter.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr, strum::VariantArray,
)]
#[strum(serialize_all = "lowercase")]
pub(super) enum ArchiverTask {
    Watch,
    Log,
    Base,
    Prune,
    Merge,
    Check,
}

impl ArchiverMetrics {
    pub(super) fn new() -> ArchiverMetrics {
        fn add<T: Collector + Clone + 'static>(to: &Registry, metric: prometheus::Result<T>) -> T {
            let metric = metric.expect("the name is valid");
            to.register(Box::new(metric.clone())).expect("the name is new");
            metric
        }

        let registry = Registry::new();
        let opts = |name, help| Opts::new(name, help).namespace("mokv_archive");
        let gauge = |name, help| add(&registry, IntGauge::with_opts(opts(name, help)));
        let counter = |name, help| add(&registry, IntCounter::with_opts(opts(name, help)));

        let lag = opts(
            "lag_seconds",
            "Age of the newest restorable state; every write acknowledged before then is in the \
             archive",
        );
        let failures = opts(
            "failures_total",
            "Failed attempts, which are retried, by task: `watch`, `log`, `base`, `check`, `merge` or `prune`",
        );
        let expired = opts(
            "outlived_timeline_bytes",
            "Size of an ended timeline that is past its retention period; delete it with \
             `mokv archive prune URL --timeline N`. 0 for the current timeline",
        );

        let metrics = ArchiverMetrics {
            lag_from_ms: IntGauge::new("current_ms", "Not exported").expect("the name is valid"),
            lag: add(&registry, Gauge::with_opts(lag)),
            revision: gauge("revision", "Latest revision in the archive"),
            source_revision: gauge("source_revision", "Latest revision reported by the source"),
            timeline: gauge("timeline", "Number of the current timeline"),
            spool_bytes: gauge(
                "spool_bytes",
                "Size of the temporary file of changes waiting to be uploaded",
            ),
            without_retention: gauge(
                "timelines_without_retention",
                "Timelines that are never pruned",
            ),
            expired: Mutex::default(),
            expired_bytes: add(&registry, IntGaugeVec::new(expired, &["timeline"])),
            holes: counter("holes_total", "Gaps recorded in the archive's log"),
            bases: counter("bases_total", "Base backups stored"),
            failures: add(&registry, IntCounterVec::new(failures, &["task"])),
            registry,
        };

        metrics.lag_from_ms.set(mono_ms().cast_signed());
        // Create each series, so that it is exported as 0 before the first failure.
        for task in <ArchiverTask as strum::VariantArray>::VARIANTS {
            metrics.failures.with_label_values(&[<&str>::from(task)]);
        }
        metrics
    }

    /// Locks the list of archived histories that are older than their retention. They are never
    /// deleted automatically, so their sizes are exported to remind the operator.
    pub(super) fn expired(&self) -> MutexGuard<'_, Vec<ExpiredTimeline>> {
        self.expired.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn measure_expired(&self) {
        let series = |timeline: i64| self.expired_bytes.with_label_values(&[timeline.to_string()]);

        // The reset removes the series of deleted timelines. The current timeline always has a
        // series with 0, so that the metric is never absent.
        self.expired_bytes.reset();
        series(self.timeline.get()).set(0);

        for expired in self.expired().iter() {
            series(expired.timeline.into()).set(expired.bytes.cast_signed());
        }
    }

    fn gather(&self) -> Vec<MetricFamily> {
        let lag_ms = mono_ms().cast_signed() - self.lag_from_ms.get();
        self.lag.set(lag_ms.max(0) as f64 / 1000.0);
        self.measure_expired();
        self.registry.gather()
    }

    /// Serves the metrics on a separate thread, so that the reported lag keeps growing if the
    /// archiver hangs.
    pub(super) fn serve(self: Arc<Self>, addr: SocketAddr) -> io::Result<()> {
        crate::server::serve_metrics(addr, move || {
            TextEncoder::new().encode_to_string(&self.gather())
        })
    }
}

/// Returns all metrics, from which the manual's table of them is generated.
#[cfg(test)]
pub(in crate::cli) fn all() -> Vec<MetricFamily> {
    ArchiverMetrics::new().gather()
}
