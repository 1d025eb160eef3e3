//! Exports metrics in Prometheus' text format at `/metrics`.
//!
//! ```text
//!  table       name, type, labels and help text of every metric
//!  rpc         calls and connections        counted on each executor, published every 250 ms
//!  rejections  calls rejected for capacity  counted and logged when they fail
//!  replica     Raft, gossip and storage     read every 250 ms; actions counted when executed
//!  system      process and disk space       measured at each scrape
//!  etcd        metrics with etcd's names    copied at each scrape, or counted separately
//!  endpoint    the HTTP server
//! ```
//!
//! The replica contains no metrics: they are derived from its status and its actions.

mod endpoint;
mod etcd;
mod rejections;
mod replica;
mod rpc;
mod system;
mod table;

use std::path::Path;
use std::time::Duration;

use prometheus::TextEncoder;
use prometheus::core::Collector;
use strum::VariantArray;

pub(super) use endpoint::serve;
pub use endpoint::serve_metrics;
pub(super) use etcd::PeerTrafficCounters;
pub(super) use rejections::CapacityRejections;
pub(super) use rpc::RpcCounters;
pub(super) use table::Metrics;

use crate::replica::RequestFailure;
use crate::rpc::tls::CertificateLifetimes;
use crate::types::CertificateWarnings;
use table::EtcdMetrics;

/// The interval at which the executors' counts and the replica's status are published.
pub(super) const PUBLISH_INTERVAL: Duration = Duration::from_millis(250);

/// Returns all metrics of a server except those with etcd's names. The manual's table of metrics is
/// generated from them.
#[must_use]
pub fn all_metrics() -> Vec<Box<dyn Collector>> {
    Metrics::new(Path::new("")).into_collectors()
}

impl Metrics {
    /// Creates the metrics of a server whose data is in `data_dir`.
    pub(super) fn new(data_dir: &Path) -> Metrics {
        Metrics::create(data_dir, None)
    }

    /// Like `new`, but also exports the series with etcd's names.
    pub(super) fn with_etcd_series(data_dir: &Path) -> Metrics {
        Metrics::create(data_dir, Some(EtcdMetrics::new()))
    }

    fn create(data_dir: &Path, etcd: Option<EtcdMetrics>) -> Metrics {
        let metrics = Metrics::register(data_dir.to_owned(), Default::default(), etcd);
        metrics.mokv_build_info.with_label_values(&[env!("CARGO_PKG_VERSION")]).set(1);
        metrics.set_start_time();
        // Create all series with the value 0. Prometheus sees no increase for a counter that first
        // appears with the value 1.
        for failure in RequestFailure::VARIANTS {
            let reason = <&str>::from(failure);
            metrics.mokv_raft_proposals_failed_total.with_label_values(&[reason]);
            metrics.mokv_raft_reads_failed_total.with_label_values(&[reason]);
        }
        metrics
    }

    pub(super) fn observe_certificates(
        &self,
        lifetimes: &CertificateLifetimes,
        warnings: CertificateWarnings,
    ) {
        for (label, lifetimes, near_end) in [
            (["member"], &lifetimes.own, warnings.expiry),
            (["ca"], &lifetimes.authorities, warnings.ca_expiry),
        ] {
            let Some(end) = lifetimes.iter().map(|valid| valid.end).min() else { continue };
            self.mokv_tls_expiry_timestamp_seconds.with_label_values(&label).set(end.cast_signed());
            self.mokv_tls_expires_soon.with_label_values(&label).set(near_end.is_some().into());
        }
        self.mokv_tls_lacks_host.with_label_values(&[""; 0]).set(warnings.lacks_host.into());
        self.mokv_tls_files_unusable
            .with_label_values(&[""; 0])
            .set(warnings.has_unusable_files.into());
    }

    pub(super) fn has_etcd_series(&self) -> bool {
        self.etcd.is_some()
    }

    /// Returns the present values of all metrics in the text format.
    fn text(&self) -> Result<String, prometheus::Error> {
        self.measure_system();
        let families = {
            let _reading = self.gauges.lock().expect("no update of the gauges panics");
            let own = self.registry.gather();
            let of_etcd = self.etcd.as_ref().map_or_default(|etcd| etcd.gather(&own));
            own.into_iter()
                .chain(of_etcd)
                .filter(|family| !family.get_metric().is_empty())
                .collect::<Vec<_>>()
        };
        TextEncoder::new().encode_to_string(&families)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_new_server_has_every_kind_of_metric_with_its_help() {
        let metrics = Arc::new(Metrics::new(&std::env::temp_dir()));
        RpcCounters::new(&metrics).publish();
        let text = metrics.text().expect("all metrics have values");
        for name in [
            "mokv_build_info",
            "mokv_rpc_requests_total",
            "mokv_raft_has_leader",
            "mokv_gossip_packets_sent_total",
            "mokv_wal_fsync_duration_seconds",
            "mokv_disk_available_bytes",
            "process_resident_memory_bytes",
        ] {
            assert!(text.contains(&format!("# HELP {name} ")), "{name} is missing in:\n{text}");
        }
        for name in ["mokv_raft_term", "mokv_raft_last_index", "mokv_store_revision"] {
            assert!(!text.contains(name), "{name} is not known before the data is loaded");
        }
    }
}
