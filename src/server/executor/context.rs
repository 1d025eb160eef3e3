//! The state and settings that all executors (the server's single-threaded event loops) share.

use std::sync::Arc;

use crate::replica::FlagNames;
use crate::rpc::client_port::{ListenerServices, PortConfig};
use crate::runtime::StreamAddress;
use crate::server::auth::BcryptPool;
use crate::server::call_log::CallLog;
use crate::server::metrics::Metrics;
use crate::server::shared::SharedServerState;
use crate::server::tls::TlsContexts;
use crate::service::ClientLimits;

/// The settings and shared handles that every executor gets a clone of.
#[derive(Clone)]
pub(in crate::server) struct ExecutorContext {
    pub(in crate::server) shared: Arc<SharedServerState>,
    pub(in crate::server) metrics: Arc<Metrics>,
    pub(in crate::server) call_log: CallLog,
    pub(in crate::server) listeners: Vec<(StreamAddress, ListenerServices)>,
    pub(in crate::server) port: PortConfig,
    pub(in crate::server) tls: TlsContexts,
    pub(in crate::server) limits: ClientLimits,
    /// If true, a server that detects corruption in its own files or store restarts, and replaces
    /// its data with a copy from the other members. Otherwise it exits.
    pub(in crate::server) may_heal: bool,
    pub(in crate::server) flag_names: FlagNames,
    /// The seed for hashing keys. It is secret, so that clients cannot craft hash collisions.
    pub(in crate::server) hash_seed: u64,
    pub(in crate::server) bcrypt_pool: BcryptPool,
    /// True if the peer port accepts a server without a trusted certificate. The server then warns
    /// when access control is turned on, because anyone could bypass it through that port.
    pub(in crate::server) peers_are_open: bool,
}
