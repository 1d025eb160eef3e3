//! Counts the clients' calls and measures their duration.
//!
//! Each executor (a single-threaded event loop) counts without atomics. It *publishes* its counts 4
//! times per second, by adding them to the shared metrics.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use prometheus::core::Metric;
use prometheus::local::{LocalHistogram, LocalIntCounter};
use strum::VariantArray;

use super::etcd::call_labels;
use super::rejections::CapacityRejections;
use super::table::{CALL_BOUNDS, EtcdMetrics, Metrics};
use crate::replica::{LatencyBucket, TrafficStats};
use crate::rpc::client_port::{CallEnd, CallObserver};
use crate::service::{CallShape, ClientIdentity, EncodeResponse, Error, Method, Response};

/// The methods that the web console plots as reads.
const READS: [Method; 6] = [
    Method::Get,
    Method::List,
    Method::Range,
    Method::RangeStream,
    Method::ListKeys,
    Method::ReadTtl,
];
/// The RPC methods that count as writes in the traffic charts of the server's web console.
const WRITES: [Method; 7] = [
    Method::Set,
    Method::Delete,
    Method::Put,
    Method::DeleteRange,
    Method::Txn,
    Method::ExtendedTxn,
    Method::PutTtl,
];

/// One executor's local counters for client calls.
pub(in crate::server) struct RpcCounters {
    metrics: Arc<Metrics>,
    /// The number of finished calls, indexed by method, with one counter for each way that a call
    /// can end.
    requests: Vec<Vec<(CallEnd, LocalIntCounter)>>,
    /// The call durations, indexed by method. `None` for streams that last as long as the client
    /// wants.
    durations: Vec<Option<LocalHistogram>>,
    /// The counters for etcd's gRPC metrics, indexed by method. `None` if those metrics are off, or
    /// etcd lacks the method.
    etcd_counts: Vec<Option<EtcdMethodCounters>>,
    /// The counter for `etcd_mvcc_range_total`. `None` if etcd's metrics are off.
    ranges: Option<LocalIntCounter>,
    /// The bytes received and the bytes sent, in that order, that are not yet added to the shared
    /// metrics.
    transferred_bytes: Cell<(u64, u64)>,
    /// The net change in the number of calls in flight that is not yet added to the shared metrics.
    in_flight: Cell<i64>,
    pipelined: LocalIntCounter,
    rejections: CapacityRejections,
}

/// The local counters of one method for etcd's gRPC metrics.
struct EtcdMethodCounters {
    started: LocalIntCounter,
    received: LocalIntCounter,
    sent: LocalIntCounter,
}

impl EtcdMethodCounters {
    fn new(etcd: &EtcdMetrics, method: Method) -> Option<EtcdMethodCounters> {
        let labels = call_labels(method)?;
        Some(EtcdMethodCounters {
            started: etcd.grpc_server_started_total.with_label_values(&labels).local(),
            received: etcd.grpc_server_msg_received_total.with_label_values(&labels).local(),
            sent: etcd.grpc_server_msg_sent_total.with_label_values(&labels).local(),
        })
    }

    fn flush(&self) {
        self.started.flush();
        self.received.flush();
        self.sent.flush();
    }
}

impl RpcCounters {
    /// Creates the counters for one executor.
    pub(in crate::server) fn new(metrics: &Arc<Metrics>) -> RpcCounters {
        let requests = |method: &Method| {
            let counter = |end: CallEnd| {
                let labels = [method.as_ref(), end.code_name()];
                (end, metrics.mokv_rpc_requests_total.with_label_values(&labels).local())
            };
            CallEnd::all().map(counter).collect()
        };
        let duration = |method: &Method| {
            let histogram =
                || metrics.mokv_rpc_request_duration_seconds.with_label_values(&[method]);
            (!method.is_endless()).then(|| histogram().local())
        };
        let etcd_counts =
            |method: &Method| EtcdMethodCounters::new(metrics.etcd.as_ref()?, *method);

        RpcCounters {
            etcd_counts: Method::VARIANTS.iter().map(etcd_counts).collect(),
            ranges: metrics.etcd.as_ref().map(|etcd| etcd.etcd_mvcc_range_total.local()),
            transferred_bytes: Cell::default(),
            metrics: Arc::clone(metrics),
            requests: Method::VARIANTS.iter().map(requests).collect(),
            durations: Method::VARIANTS.iter().map(duration).collect(),
            in_flight: Cell::new(0),
            pipelined: metrics.mokv_rpc_pipelined_total.local(),
            rejections: CapacityRejections::new(metrics),
        }
    }

    /// Adds the counts since the last call to the shared metrics.
    pub(in crate::server) fn publish(&self) {
        self.pipelined.flush();
        self.requests.iter().flatten().for_each(|(_, counter)| counter.flush());
        self.durations.iter().flatten().for_each(LocalHistogram::flush);
        self.metrics.mokv_rpc_in_flight.add(self.in_flight.take());
        self.etcd_counts.iter().flatten().for_each(EtcdMethodCounters::flush);
        self.ranges.iter().for_each(LocalIntCounter::flush);
        if let (Some(etcd), (received, sent)) = (&self.metrics.etcd, self.transferred_bytes.take())
        {
            etcd.etcd_network_client_grpc_received_bytes_total.inc_by(received);
            etcd.etcd_network_client_grpc_sent_bytes_total.inc_by(sent);
        }
    }
}

impl Metrics {
    /// Returns the total numbers of reads and writes, by duration, that all executors have
    /// published so far. The web console plots them.
    pub(in crate::server) fn traffic(&self, at_ms: u64) -> TrafficStats {
        let reads = self.calls_by_duration(&READS);
        let writes = self.calls_by_duration(&WRITES);
        let bucket = |(at, bound): (usize, &f64)| LatencyBucket {
            max_us: (bound * 1e6).round() as u64,
            reads: reads[at],
            writes: writes[at],
        };
        TrafficStats { at_ms, buckets: CALL_BOUNDS.iter().enumerate().map(bucket).collect() }
    }

    /// Returns the number of calls of `methods` in each duration bucket, not cumulated. The last
    /// bucket also includes all slower calls.
    fn calls_by_duration(&self, methods: &[Method]) -> [u64; CALL_BOUNDS.len()] {
        let mut counts = [0; CALL_BOUNDS.len()];
        for method in methods {
            let metric =
                self.mokv_rpc_request_duration_seconds.with_label_values(&[method]).metric();
            let histogram = metric.get_histogram();
            let mut faster_count = 0;
            for (count, bucket) in counts.iter_mut().zip(histogram.get_bucket()) {
                *count += bucket.cumulative_count() - faster_count;
                faster_count = bucket.cumulative_count();
            }
            counts[CALL_BOUNDS.len() - 1] +=
                histogram.get_sample_count().saturating_sub(faster_count);
        }
        counts
    }
}

impl CallObserver for RpcCounters {
    fn connections_changed(&self, change: i64) {
        self.metrics.mokv_rpc_connections.add(change);
    }

    fn bytes_transferred(&self, received_bytes: usize, sent_bytes: usize) {
        self.transferred_bytes.update(|(received, sent)| {
            (received + received_bytes as u64, sent + sent_bytes as u64)
        });
    }

    fn call_began(&self, method: Method) {
        self.in_flight.update(|calls| calls + 1);
        if let Some(counts) = &self.etcd_counts[method as usize] {
            counts.started.inc();
            if method.properties().shape != CallShape::Duplex {
                counts.received.inc();
            }
        }
    }

    fn stream_received(&self, method: Method, messages: usize) {
        if let Some(counts) = &self.etcd_counts[method as usize] {
            counts.received.inc_by(messages as u64);
        }
    }

    fn stream_responded(&self, method: Method, response: &Response) {
        if let Some(counts) = &self.etcd_counts[method as usize]
            && !has_one_response(method)
        {
            counts.sent.inc_by(response.messages() as u64);
        }
    }

    fn call_failed(&self, method: Method, source: &ClientIdentity, error: &Error) {
        self.rejections.record(method, source, error);
    }

    fn call_ended(&self, method: Method, end: CallEnd, took: Duration) {
        self.in_flight.update(|calls| calls - 1);
        let mut counters = self.requests[method as usize].iter();
        let (_, counter) = counters.find(|(known, _)| *known == end).expect("all ends are known");
        counter.inc();
        if let Some(duration) = &self.durations[method as usize] {
            duration.observe(took.as_secs_f64());
        }

        if let Some(ranges) = &self.ranges
            && end == CallEnd::Succeeded
        {
            if READS.contains(&method) {
                ranges.inc();
            }
            if let Some(counts) = &self.etcd_counts[method as usize]
                && has_one_response(method)
            {
                counts.sent.inc();
            }
        }
    }

    fn health_checked(&self, is_healthy: bool) {
        match &self.metrics.etcd {
            Some(etcd) if is_healthy => etcd.etcd_server_health_success.inc(),
            Some(etcd) => etcd.etcd_server_health_failures.inc(),
            None => {}
        }
    }

    fn call_pipelined(&self) {
        self.pipelined.inc();
    }

    fn call_rejected(&self) {
        self.metrics.mokv_rpc_refused_total.inc();
    }

    fn metrics_text(&self) -> String {
        self.metrics.text().unwrap_or_default()
    }
}

fn has_one_response(method: Method) -> bool {
    matches!(method.properties().shape, CallShape::Unary | CallShape::Wait)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_counts_of_all_executors_are_summed() {
        let metrics = Arc::new(Metrics::new(&std::env::temp_dir()));
        let one = RpcCounters::new(&metrics);
        let two = RpcCounters::new(&metrics);
        for counters in [&one, &two, &two] {
            counters.call_began(Method::Set);
            counters.call_ended(Method::Set, CallEnd::Succeeded, Duration::from_millis(2));
            counters.call_began(Method::Set);
        }
        one.publish();
        two.publish();
        two.publish();
        assert_eq!(metrics.mokv_rpc_requests_total.with_label_values(&["Set", "OK"]).get(), 3);
        assert_eq!(metrics.mokv_rpc_in_flight.get(), 3);
        let durations = metrics.mokv_rpc_request_duration_seconds.with_label_values(&["Set"]);
        assert_eq!(durations.get_sample_count(), 3);
    }

    #[test]
    fn the_traffic_has_the_calls_of_keys_by_duration() {
        let metrics = Arc::new(Metrics::new(&std::env::temp_dir()));
        let counters = RpcCounters::new(&metrics);
        for (method, ms) in
            [(Method::Set, 2), (Method::Txn, 2), (Method::Range, 60_000), (Method::Overview, 2)]
        {
            counters.call_ended(method, CallEnd::Succeeded, Duration::from_millis(ms));
        }
        counters.publish();
        let buckets = metrics.traffic(0).buckets.into_iter().filter(|it| it.reads + it.writes > 0);
        let counts: Vec<_> = buckets.map(|it| (it.max_us, it.reads, it.writes)).collect();
        assert_eq!(counts, [(2_500, 0, 2), (10_000_000, 1, 0)]);
    }
}
