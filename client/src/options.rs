//! The time limits of the client, the choice of the members that it calls, and its certificates.

use std::time::Duration;

use tonic::transport::ClientTlsConfig;

/// The options of a [`Client`](crate::Client).
#[derive(Clone, Debug)]
pub struct Options {
    /// The time limit of a call, over all its tries; for a list, the time to the next item.
    pub timeout: Duration,
    /// The time limit of one try of a read; then the client tries the next member. A write has no
    /// such limit, because it is not retried while its outcome is unknown.
    pub try_timeout: Duration,
    /// The time limit for opening a connection.
    pub connect_timeout: Duration,
    /// The time without received data after which an HTTP/2 PING probes a connection, idle or not.
    pub keepalive_interval: Duration,
    /// The time limit of the response to that PING. Then the connection is closed.
    pub keepalive_timeout: Duration,
    /// Whether the client learns the members from the cluster and sends each call to the one that
    /// suits it best. If `false`, it calls only the endpoints, for example to check whether they
    /// serve.
    pub discover: bool,
    /// The CA that the client trusts, and its own certificate if the members require one. The
    /// certificate of a member must be valid for the host of its address. `None` for plaintext.
    /// Errors name its parts by the flags of `mokv`, such as `--cacert`.
    pub tls: Option<ClientTlsConfig>,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            timeout: Duration::from_secs(5),
            try_timeout: Duration::from_secs(1),
            connect_timeout: Duration::from_millis(500),
            keepalive_interval: Duration::from_secs(5),
            keepalive_timeout: Duration::from_secs(2),
            discover: true,
            tls: None,
        }
    }
}
