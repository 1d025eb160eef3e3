//! A low-level HTTP/1.1 client for tests. It exposes the chunks of a response, and can send invalid
//! bytes.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::TcpStream;

use serde_json::Value;

use crate::rpc::client_port::tests::{Server, TEST_TIMEOUT};

pub(super) struct Client<S = TcpStream> {
    pub(super) socket: BufReader<S>,
}

pub(super) fn connect(server: &Server) -> Client {
    let socket = TcpStream::connect(server.addr).unwrap();
    socket.set_nodelay(true).unwrap();
    socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    Client { socket: BufReader::new(socket) }
}

impl<S: Read + Write> Client<S> {
    pub(super) fn send(&mut self, text: &str) -> &mut Self {
        self.socket.get_mut().write_all(text.as_bytes()).unwrap();
        self
    }

    pub(super) fn send_chunk(&mut self, text: &str) -> &mut Self {
        self.send(&format!("{:x}\r\n{text}\r\n", text.len()))
    }

    pub(super) fn request(&mut self, target: &str, headers: &[&str], body: &str) -> &mut Self {
        let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
        self.send(&format!(
            "{target} HTTP/1.1\r\n{headers}Content-Length: {}\r\n\r\n{body}",
            body.len()
        ))
    }

    pub(super) fn post(&mut self, path: &str, body: &str) -> &mut Self {
        self.request(&format!("POST /v3/{path}"), &[], body)
    }

    /// Reads the response headers, and returns the HTTP status and the `Content-Length`, if any.
    pub(super) fn head(&mut self) -> (u16, Option<usize>) {
        let status = self.line().split(' ').nth(1).expect("a response").parse().unwrap();
        let headers = std::iter::repeat_with(|| self.line()).take_while(|line| !line.is_empty());
        (status, headers.filter_map(|it| it.strip_prefix("Content-Length: ")?.parse().ok()).last())
    }

    pub(super) fn chunk(&mut self) -> Option<String> {
        let len = usize::from_str_radix(&self.line(), 16).unwrap();
        let chunk = self.text(len);
        assert_eq!(self.line(), "");
        (len > 0).then_some(chunk)
    }

    /// Reads one HTTP chunk, which must contain exactly one JSON message.
    pub(super) fn message(&mut self) -> Value {
        self.chunk().unwrap().strip_suffix('\n').unwrap().parse().unwrap()
    }

    pub(super) fn response(&mut self) -> (u16, String) {
        match self.head() {
            (status, Some(len)) => (status, self.text(len)),
            (status, None) => (status, std::iter::from_fn(|| self.chunk()).collect()),
        }
    }

    pub(super) fn success(&mut self) -> Value {
        let (status, body) = self.response();
        assert_eq!(status, 200, "{body}");
        body.parse().unwrap()
    }

    /// Reads an error response, and returns its HTTP status and its gRPC code.
    pub(super) fn failure(&mut self) -> (u16, u64) {
        let (status, body) = self.response();
        assert!(body.len() < 4096, "an error quotes little of its request");
        (status, body.parse::<Value>().unwrap()["code"].as_u64().expect(&body))
    }

    /// Reads until the server closes the connection.
    pub(super) fn rest(&mut self) -> String {
        let mut rest = String::new();
        if let Err(error) = self.socket.read_to_string(&mut rest) {
            assert_eq!(error.kind(), ErrorKind::ConnectionReset);
        }
        rest
    }

    fn line(&mut self) -> String {
        (&mut self.socket).lines().next().expect("the connection is open").unwrap()
    }

    pub(super) fn text(&mut self, len: usize) -> String {
        let mut bytes = vec![0; len];
        self.socket.read_exact(&mut bytes).unwrap();
        String::from_utf8(bytes).unwrap()
    }
}
