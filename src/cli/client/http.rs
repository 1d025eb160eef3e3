//! Sends one HTTP request to a client port, with the certificates of a command.

use std::io::{Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::path::PathBuf;
use std::time::Duration;

use rustls::{ClientConfig, ClientConnection, StreamOwned};

use crate::cli::input::values;
use crate::server::{crypto_provider, host_and_port, pem, server_verifier};

/// The most bytes of a response that are read.
const MAX_RESPONSE_BYTES: u64 = 4 << 10;

/// The options of a command that apply to such a request.
pub(crate) struct HttpClient {
    pub(super) timeout: Duration,
    pub(super) cacert: Option<PathBuf>,
    pub(super) cert: Option<PathBuf>,
    pub(super) key_file: Option<PathBuf>,
    pub(super) tls_server_name: Option<String>,
}

impl HttpClient {
    /// Returns the start of the response to a GET, with its head, or `None` after any failure. Blocks.
    pub(crate) fn get(&self, endpoint: &str, path: &str) -> Option<String> {
        let addr = endpoint.rsplit("://").next()?.trim_end_matches('/');
        let (host, port) = host_and_port(addr)?;
        let connect = |addr| TcpStream::connect_timeout(&addr, self.timeout).ok();
        let socket = (host, port).to_socket_addrs().ok()?.find_map(connect)?;
        socket.set_read_timeout(Some(self.timeout)).ok()?;
        // A response in HTTP/1.0 has no chunks.
        let request = format!("GET {path} HTTP/1.0\r\nHost: {addr}\r\n\r\n");
        match self.cacert {
            Some(_) => exchange(StreamOwned::new(self.session(host)?, socket), &request),
            None => exchange(socket, &request),
        }
    }

    fn session(&self, host: &str) -> Option<ClientConnection> {
        // A pipe cannot be read a second time.
        let read = |path: &Option<PathBuf>| {
            pem::read(&values::expand_home(path.clone()?).ok().filter(|it| it.is_file())?).ok()
        };
        let tls = ClientConfig::builder_with_provider(crypto_provider().into());
        let tls = tls.with_safe_default_protocol_versions().ok()?.dangerous();
        let tls = tls.with_custom_certificate_verifier(server_verifier(&read(&self.cacert)?).ok()?);
        let tls = match read(&self.cert).zip(read(&self.key_file)) {
            Some((cert, key)) => {
                let (chain, key) = (pem::certificates(&cert).ok()?, pem::private_key(&key).ok()?);
                tls.with_client_auth_cert(chain, key).ok()?
            }
            None => tls.with_no_client_auth(),
        };
        let name = self.tls_server_name.as_deref().unwrap_or(host).to_owned();
        ClientConnection::new(tls.into(), name.try_into().ok()?).ok()
    }
}

fn exchange(mut stream: impl Read + Write, request: &str) -> Option<String> {
    let mut response = Vec::new();
    stream.write_all(request.as_bytes()).ok()?;
    stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut response).ok()?;
    Some(String::from_utf8_lossy(&response).into_owned())
}
