//! Serves the metrics and the health probes over HTTP, on a dedicated thread, so that scrapes take
//! no time from the executors.
//!
//! A connection carries one request, whose body is not read. The limits below bound the cost of
//! slow or hostile clients.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::future::or;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Response, StatusCode};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use prometheus::TEXT_FORMAT;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, yield_now};
use tokio::time::{sleep, timeout};

use super::table::Metrics;
use crate::rpc::HostAddresses;
use crate::server::own_host::is_private;
use crate::server::shared::SharedServerState;
use crate::service::HealthProbe;

/// The maximum number of open connections. A new connection beyond it closes the oldest, so that
/// scrapes succeed during a flood.
const MAX_CONNECTIONS: usize = 64;

/// The maximum size of a request's head (request line and headers).
const MAX_HEAD_BYTES: usize = 16 << 10;

/// The longest time for a client to send the head of its request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum lifetime of a connection, including the time for the client to read the response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause after a failed accept. The usual cause is a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A function that returns the HTTP response for a request path.
type PathHandler = Arc<dyn Fn(&str) -> prometheus::Result<Response<String>> + Send + Sync>;

/// Serves the metrics on a separate thread until the process ends, at `addr` and at the same port
/// of the server's other addresses.
pub(in crate::server) fn serve(
    metrics: Arc<Metrics>,
    shared: Arc<SharedServerState>,
    addr: SocketAddr,
) -> io::Result<()> {
    listen(
        addr,
        shared.own_addresses.clone(),
        Arc::new(move |path| respond(&metrics, &shared, path)),
    )
}

/// Serves the result of `text` at every path. Used by processes other than servers, such as the
/// archiver.
///
/// # Errors
/// When the address cannot be bound.
pub fn serve_metrics(
    addr: SocketAddr,
    text: impl Fn() -> prometheus::Result<String> + Send + Sync + 'static,
) -> io::Result<()> {
    listen(addr, HostAddresses::default(), Arc::new(move |_| text().map(metrics_response)))
}

fn listen(addr: SocketAddr, host: HostAddresses, respond: PathHandler) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let listener = runtime.block_on(async { bind(addr) })?;
    let serve = move || {
        let connections = RefCell::default();
        let accept = |listener| accept_all(listener, &connections, &respond);

        // The metrics need no client certificate. So if `addr` is private, the server's public
        // addresses are not opened for them.
        let may_listen = |ip| is_private(ip) || !is_private(addr.ip());
        let extra_addresses = host.serve_extra_if(addr, may_listen, |addr| bind(addr).map(accept));
        runtime.block_on(or(extra_addresses, accept(listener)));
    };
    std::thread::Builder::new().name("mokv-metrics".to_owned()).spawn(serve)?;
    Ok(())
}

fn bind(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = crate::runtime::bind_ip_socket(
        addr,
        socket2::Type::STREAM,
        crate::runtime::PortSharing::Exclusive,
    )?;
    socket.listen(1024).and_then(|()| socket.set_nonblocking(true))?;
    TcpListener::from_std(socket.into())
}

/// Accepts connections forever. `connections` has the open connections of all listeners, which
/// share one limit.
async fn accept_all(
    listener: TcpListener,
    connections: &RefCell<VecDeque<JoinHandle<()>>>,
    respond: &PathHandler,
) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let connection = tokio::spawn(serve_connection(stream, Arc::clone(respond)));
                admit(&mut connections.borrow_mut(), connection);
                // Let the new connection run first. During a flood, later connections could
                // otherwise evict it before it starts.
                yield_now().await;
            }
            Err(error) => {
                tracing::debug!(%error, "cannot accept a scraper's connection");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Adds `new` to the open connections, and aborts the oldest one if the limit is reached.
fn admit(connections: &mut VecDeque<JoinHandle<()>>, new: JoinHandle<()>) {
    connections.retain(|connection| !connection.is_finished());
    if connections.len() >= MAX_CONNECTIONS
        && let Some(oldest) = connections.pop_front()
    {
        oldest.abort();
    }
    connections.push_back(new);
}

async fn serve_connection(stream: TcpStream, respond: PathHandler) {
    let connection = http1::Builder::new()
        .keep_alive(false)
        .max_buf_size(MAX_HEAD_BYTES)
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .serve_connection(
            TokioIo::new(stream),
            service_fn(|request| ready(respond(request.uri().path()))),
        );
    match timeout(CONNECTION_TIMEOUT, connection).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "a scrape was not answered"),
        Err(error) => tracing::debug!(%error, "a scraper did not read its response"),
    }
}

fn respond(
    metrics: &Metrics,
    shared: &SharedServerState,
    path: &str,
) -> Result<Response<String>, prometheus::Error> {
    if let Some(service) = path.strip_prefix("/health/").and_then(HealthProbe::by_name) {
        let mut response = Response::new(String::new());
        if !shared.is_healthy(service) {
            *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        }
        return Ok(response);
    }

    if path != "/metrics" {
        let hint = "the metrics are at /metrics, the health at /health/readiness, /health/liveness and \
                    /health/startup\n";
        let mut hint = Response::new(hint.to_owned());
        *hint.status_mut() = StatusCode::NOT_FOUND;
        return Ok(hint);
    }

    metrics.text().map(metrics_response)
}

fn metrics_response(text: String) -> Response<String> {
    let mut response = Response::new(text);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(TEXT_FORMAT));
    response
}
