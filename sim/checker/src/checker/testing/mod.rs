//! Tests of the checker. They run it on linearizable histories and on histories with one injected
//! anomaly, and compare its results with those of a third-party checker.

mod corrupt;
mod cross_check;
mod examples;
mod generate;
mod oracle;
