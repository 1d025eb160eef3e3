//! Counts the clients' calls and measures their duration.
//!
//! Each executor counts without atomics, and adds its counts to the shared metrics 4 times a
//! second.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use prometheus::local::{LocalHistogram, LocalIntCounter};
use strum::VariantArray;

use super::Metrics;
use crate::rpc::grpc::{CallEnd, Observer};
use crate::service::Method;

/// The counts of one executor.
pub(in crate::server) struct RpcTally {
    metrics: Arc<Metrics>,
    /// Indexed by the method: a counter for each end of a call.
    requests: Vec<Vec<(CallEnd, LocalIntCounter)>>,
    /// Indexed by the method. `None` for calls that last as long as the client wants.
    durations: Vec<Option<LocalHistogram>>,
    /// The change of the calls in flight since the last publication.
    in_flight: Cell<i64>,
}

impl RpcTally {
    /// Creates the counts of one executor.
    pub(in crate::server) fn new(metrics: &Arc<Metrics>) -> RpcTally {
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
        RpcTally {
            metrics: Arc::clone(metrics),
            requests: Method::VARIANTS.iter().map(requests).collect(),
            durations: Method::VARIANTS.iter().map(duration).collect(),
            in_flight: Cell::new(0),
        }
    }

    /// Adds the counts since the last call to the shared metrics.
    pub(in crate::server) fn publish(&self) {
        self.requests.iter().flatten().for_each(|(_, counter)| counter.flush());
        self.durations.iter().flatten().for_each(LocalHistogram::flush);
        self.metrics.mokv_rpc_in_flight.add(self.in_flight.take());
    }
}

impl Observer for RpcTally {
    fn connections_changed(&self, change: i64) {
        self.metrics.mokv_rpc_connections.add(change);
    }

    fn call_began(&self) {
        self.in_flight.update(|calls| calls + 1);
    }

    fn call_ended(&self, method: Method, end: CallEnd, took: Duration) {
        self.in_flight.update(|calls| calls - 1);
        let mut counters = self.requests[method as usize].iter();
        let (_, counter) = counters.find(|(known, _)| *known == end).expect("all ends are known");
        counter.inc();
        if let Some(duration) = &self.durations[method as usize] {
            duration.observe(took.as_secs_f64());
        }
    }

    fn call_refused(&self) {
        self.metrics.mokv_rpc_refused_total.inc();
    }

    fn metrics_text(&self) -> Option<String> {
        self.metrics.text().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_counts_of_all_executors_are_summed() {
        let metrics = Arc::new(Metrics::new(&std::env::temp_dir()));
        let (one, two) = (RpcTally::new(&metrics), RpcTally::new(&metrics));
        for tally in [&one, &two, &two] {
            tally.call_began();
            tally.call_ended(Method::Set, CallEnd::Succeeded, Duration::from_millis(2));
            tally.call_began();
        }
        one.publish();
        two.publish();
        two.publish();
        assert_eq!(metrics.mokv_rpc_requests_total.with_label_values(&["Set", "OK"]).get(), 3);
        assert_eq!(metrics.mokv_rpc_in_flight.get(), 3);
        let durations = metrics.mokv_rpc_request_duration_seconds.with_label_values(&["Set"]);
        assert_eq!(durations.get_sample_count(), 3);
    }
}
