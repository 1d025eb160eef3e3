//! The state and settings that all executors share.

use std::sync::Arc;

use crate::replica::FlagNames;
use crate::rpc::client::{PortConfig, Services};
use crate::runtime::Address;
use crate::server::auth::Hashers;
use crate::server::call_log::CallLog;
use crate::server::metrics::Metrics;
use crate::server::shared::Shared;
use crate::server::tls::Sides;
use crate::service::Limits;

/// The settings and shared handles that every executor gets a clone of.
#[derive(Clone)]
pub(in crate::server) struct Common {
    pub(in crate::server) shared: Arc<Shared>,
    pub(in crate::server) metrics: Arc<Metrics>,
    pub(in crate::server) call_log: CallLog,
    pub(in crate::server) listeners: Vec<(Address, Services)>,
    pub(in crate::server) port: PortConfig,
    pub(in crate::server) tls: Sides,
    pub(in crate::server) limits: Limits,
    /// If true, a server that detects corruption restarts and copies the data from its peers. Otherwise it exits.
    pub(in crate::server) may_heal: bool,
    pub(in crate::server) flag_names: FlagNames,
    /// The seed for hashing keys. It is secret, so that clients cannot craft hash collisions.
    pub(in crate::server) hash_seed: u64,
    pub(in crate::server) hashers: Hashers,
    /// True if the peer port accepts a server without a trusted certificate.
    pub(in crate::server) peers_are_open: bool,
}
