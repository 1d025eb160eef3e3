//! Counts the calls and watches that are rejected for lack of capacity, and logs their clients at a
//! bounded rate.

use std::cell::RefCell;
use std::time::Instant;

use prometheus::IntCounterVec;
use strum::VariantArray;

use super::table::Metrics;
use crate::escape::escape;
use crate::rpc::failure_log::FailureLogLimiter;
use crate::service::{ClientIdentity, Error, Method, OverloadCause};

const PREFIX_QUOTA: &str = "prefix_quota";

/// Counts and logs the calls that one executor rejects for lack of capacity.
pub(in crate::server) struct CapacityRejections {
    counters: IntCounterVec,
    log: RefCell<FailureLogLimiter>,
}

impl CapacityRejections {
    pub(in crate::server) fn new(metrics: &Metrics) -> CapacityRejections {
        let counters = metrics.mokv_capacity_refusals_total.clone();
        let overloads = OverloadCause::VARIANTS.iter().copied().map(Error::from);
        let errors = overloads.chain([Error::MemoryFull, Error::DiskFull]);
        for cause in errors.filter_map(|error| cause(&error)).chain([PREFIX_QUOTA]) {
            counters.with_label_values(&[cause]);
        }
        CapacityRejections { counters, log: RefCell::default() }
    }

    /// Counts and logs a failed call if `error` is a lack of capacity. Ignores other errors.
    pub(in crate::server) fn record(&self, method: Method, source: &ClientIdentity, error: &Error) {
        let Some(cause) = cause(error) else { return };
        self.counters.with_label_values(&[cause]).inc();

        let mut log = self.log.borrow_mut();
        let host = source.addr.map(|addr| addr.ip());
        if log.should_log(&format!("{cause} {host:?}"), Instant::now()) {
            tracing::warn!(
                method = method.as_ref(),
                client = source.address(),
                agent = &*escape(source.agent.as_bytes()),
                cause,
                %error,
                suppressed = log.take_suppressed(),
                "refused a call"
            );
        }
    }
}

/// Returns the value of the metric's label `cause` for `error`, or `None` if the error is not a
/// lack of capacity.
fn cause(error: &Error) -> Option<&'static str> {
    match error {
        Error::Overloaded(cause) => Some(cause.into()),
        Error::MemoryFull => Some("memory_full"),
        Error::DiskFull => Some("disk_full"),
        Error::PrefixQuotaExceeded(_) => Some(PREFIX_QUOTA),
        _ => None,
    }
}
