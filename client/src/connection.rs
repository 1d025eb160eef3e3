//! One connection to a server, and the identity of the cluster that the server belongs to.
//!
//! The first call on a connection is `Admin.Status`, which returns the cluster id. That call also
//! completes the TLS handshake, so no write is in flight if the server rejects the client's
//! certificate.
//!
//! tonic reconnects a channel automatically, and may then reach another server at the same address.
//! So once the cluster id is known, the connector refuses to dial again. The connection is marked
//! as closed, and the pool creates a new one, which requests the id again.

use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use hyper_util::client::legacy::connect::HttpConnector;
use tokio::sync::OnceCell;
use tonic::Code;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint};
use tower::{BoxError, ServiceExt};

use crate::failure::{Error, innermost};
use crate::options::Options;
use crate::pipeline::PipelineSet;
use crate::proto::v1::StatusRequest;
use crate::proto::v1::admin_client::AdminClient;

/// The limit on unsent bytes in the kernel's socket buffer (`TCP_NOTSENT_LOWAT`). Keepalive PINGs
/// and small requests queue behind these bytes. Without the limit, they could wait for many seconds
/// on a slow link.
#[cfg(target_os = "linux")]
const MAX_UNSENT_BYTES: u32 = 64 << 10;

/// The flow-control window of a connection, which is the largest that HTTP/2 allows. Data that the
/// application has not read counts against this window and against that of its stream, which bounds
/// the memory. With a small connection window, a few unread watches would block all other requests.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;

/// Checks the certificates of servers.
pub(crate) type SharedCertVerifier = Arc<dyn rustls::client::danger::ServerCertVerifier>;

/// A callback that returns the TLS configuration for each new connection. It replaces
/// [`Options::tls`].
pub(crate) struct TlsSource(
    pub(crate) Box<dyn Fn() -> (ClientTlsConfig, Option<SharedCertVerifier>) + Send + Sync>,
);

impl fmt::Debug for TlsSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TlsSource")
    }
}

/// A gRPC connection to one member, which is dialed at its first use. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct MemberConnection {
    pub(crate) channel: Channel,
    pub(crate) pipelines: Arc<PipelineSet>,
    state: Arc<MemberConnectionState>,
}

#[derive(Debug, Default)]
struct MemberConnectionState {
    /// Set after the first successful call. The id is empty if the server or a proxy does not serve
    /// `Admin.Status`.
    cluster: OnceCell<ClusterIdentity>,
    is_closed: AtomicBool,
}

/// The id of a cluster, and the ids of the earlier clusters from which it was recovered.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterIdentity {
    pub(crate) id: String,
    pub(crate) former_ids: Vec<String>,
    /// The id of the server that reported this identity. Empty if a proxy hides it.
    pub(crate) node_id: String,
}

impl MemberConnection {
    pub(crate) fn new(
        addr: &str,
        options: &Options,
        source: Option<&TlsSource>,
    ) -> Result<MemberConnection, Error> {
        let endpoint = endpoint(addr, options, source).map_err(|error| Error::Invalid {
            message: format!("endpoint {addr:?}: {}", innermost(&error)),
        })?;

        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(options.connect_timeout));

        let state = Arc::new(MemberConnectionState::default());
        let shared = Arc::clone(&state);
        let dial = tower::service_fn(move |uri| {
            let tcp = tcp.clone();
            let state = Arc::clone(&shared);
            async move {
                // A reconnect could reach another server, for which the stored cluster id would be
                // wrong.
                if state.cluster.initialized() {
                    state.is_closed.store(true, Ordering::Release);
                    return Err(BoxError::from("the connection was closed"));
                }

                let socket = tcp.oneshot(uri).await?;
                // The error is ignored: a sandbox may not support this socket option, and the
                // connection works without it.
                #[cfg(target_os = "linux")]
                let _ =
                    socket2::SockRef::from(socket.inner()).set_tcp_notsent_lowat(MAX_UNSENT_BYTES);
                Ok(socket)
            }
        });

        let channel = endpoint.connect_with_connector_lazy(dial);
        Ok(MemberConnection {
            pipelines: PipelineSet::new(addr.to_owned(), channel.clone()),
            channel,
            state,
        })
    }

    /// Requests the server's cluster id, unless it is already known. The id stays unknown if the
    /// server has not joined a cluster or is too busy.
    ///
    /// # Errors
    /// When the connection fails.
    pub(crate) async fn identify(&self) -> Result<(), tonic::Status> {
        // `Err(Some(_))` is a transport failure. `Err(None)` leaves the id unknown, but the
        // connection usable.
        let request_identity = || async {
            match AdminClient::new(self.channel.clone()).status(StatusRequest {}).await {
                Ok(status) if status.get_ref().cluster_id.is_empty() => Err(None),
                Ok(status) => {
                    let status = status.into_inner();
                    Ok(ClusterIdentity {
                        id: status.cluster_id,
                        former_ids: status.former_cluster_ids,
                        node_id: status.node_id,
                    })
                }
                Err(status) if status.source().is_some() => Err(Some(status)),
                Err(status)
                    if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) =>
                {
                    Ok(ClusterIdentity::default())
                }
                Err(_) => Err(None),
            }
        };

        let Err(Some(status)) = self.state.cluster.get_or_try_init(request_identity).await else {
            return Ok(());
        };

        // tonic would redial with the same certificates. Marking the connection as closed makes the
        // pool create a new one, with the current certificates.
        self.state.is_closed.store(true, Ordering::Release);
        Err(status)
    }

    /// Returns the cluster id, if it is known.
    pub(crate) fn cluster(&self) -> Option<&str> {
        self.cluster_identity().map(|cluster| cluster.id.as_str())
    }

    /// Returns the cluster id together with the former ids and the server's id, if they are known.
    pub(crate) fn cluster_identity(&self) -> Option<&ClusterIdentity> {
        self.state.cluster.get()
    }

    /// Returns whether a call found the connection closed, or could not open it. The pool then
    /// replaces it.
    pub(crate) fn is_closed(&self) -> bool {
        self.state.is_closed.load(Ordering::Acquire)
    }

    #[cfg(test)]
    pub(crate) fn assume_cluster(&self, id: &str) {
        self.state
            .cluster
            .set(ClusterIdentity {
                id: id.to_owned(),
                former_ids: Vec::new(),
                node_id: "a1".to_owned(),
            })
            .expect("the connection is new");
    }
}

fn endpoint(
    addr: &str,
    options: &Options,
    source: Option<&TlsSource>,
) -> Result<Endpoint, tonic::transport::Error> {
    let endpoint = match &options.tls {
        Some(tls) => {
            let endpoint = Endpoint::from_shared(format!("https://{addr}"))?;
            let (tls, verifier) = source.map_or_else(|| (tls.clone(), None), |source| source.0());
            let tls = tls.timeout(options.connect_timeout);

            // Unless the caller has set a server name, tonic takes the URI's host, and fails on the
            // brackets of an IPv6 address. The fallback below passes the host without brackets.
            let host = endpoint.uri().host().unwrap_or_default().replace(['[', ']'], "");
            let with_tls = |tls| match &verifier {
                Some(verifier) => {
                    endpoint.clone().tls_config_with_verifier(tls, Arc::clone(verifier))
                }
                None => endpoint.clone().tls_config(tls),
            };
            with_tls(tls.clone()).or_else(|_| with_tls(tls.domain_name(host)))?
        }
        None => Endpoint::from_shared(format!("http://{addr}"))?,
    };

    Ok(endpoint
        // Members recognize this user agent, and do not resume this client's watches below the
        // compacted revision, where it could not detect a rollback (`watch/rollback.rs`).
        .user_agent(concat!("mokv/", env!("CARGO_PKG_VERSION")))?
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keep_alive_interval(options.keepalive_interval)
        .keep_alive_timeout(options.keepalive_timeout)
        .keep_alive_while_idle(true))
}
