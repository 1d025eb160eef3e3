//! A mock HTTP server that stands in for a bucket, a proxy or a credentials service. Its `Date`
//! header is in the year 2100.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;

const DATE: &str = "Fri, 01 Jan 2100 00:00:00 GMT";

pub(super) struct MockHttpServer {
    pub(super) url: String,
    requests: mpsc::Receiver<String>,
}

impl MockHttpServer {
    /// Starts a server. `respond` receives each request as one line, and returns the status and the
    /// complete body of the response.
    pub(super) fn start(
        respond: impl Fn(&str) -> io::Result<(u16, Vec<u8>)> + Send + 'static,
    ) -> MockHttpServer {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("it is bound"));
        let (sender, requests) = mpsc::channel();
        let serve = move |mut socket: TcpStream| {
            let request = read_request(&socket)?;
            let _ = sender.send(request.clone());
            let (status, body) = respond(&request)?;
            let len = body.len();
            let last = body.len().saturating_sub(1);
            write!(
                socket,
                "HTTP/1.1 {status} \r\ndate: {DATE}\r\nlast-modified: {DATE}\r\netag: 1\r\n\
                 connection: close\r\ncontent-length: {len}\r\ncontent-range: bytes 0-{last}/{len}\r\n\r\n"
            )?;
            socket.write_all(&body)
        };
        std::thread::spawn(move || listener.incoming().flatten().for_each(|it| drop(serve(it))));
        MockHttpServer { url, requests }
    }

    /// Starts a server that sends the same response to every request.
    pub(super) fn always(status: u16, body: &str) -> MockHttpServer {
        let body = Vec::from(body);
        MockHttpServer::start(move |_| Ok((status, body.clone())))
    }

    /// Returns the requests received since the previous call of this method.
    pub(super) fn requests(&self) -> Vec<String> {
        self.requests.try_iter().collect()
    }
}

fn read_request(socket: &TcpStream) -> io::Result<String> {
    let mut reader = BufReader::new(socket);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let body = io::read_to_string(reader.take(length.unwrap_or(0)))?;
    Ok(format!("{} {body}", head.join(" ")).replace("%2F", "/"))
}
