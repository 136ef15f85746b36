//! A connection to one of the lab's backends that stays open, for one request after another.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// How long connecting may take at most.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A TCP connection, with the backend that served its first request. Its calls block.
#[derive(Debug)]
pub struct HttpSession {
    stream: TcpStream,
    pub pod: String,
    /// The name of the Pod's node.
    pub node: String,
}

impl HttpSession {
    /// Connects from this thread's namespace and completes one request. `timeout` applies to every response, and to
    /// connecting, which takes at most 5 s.
    pub fn open(server: SocketAddr, timeout: Duration) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&server, timeout.min(CONNECT_TIMEOUT))?;
        Self::from_stream(stream, timeout)
    }

    /// Completes one request over an open connection. `timeout` applies to every response.
    pub fn from_stream(stream: TcpStream, timeout: Duration) -> io::Result<Self> {
        stream.set_read_timeout(Some(timeout))?;

        let (pod, node) = (String::new(), String::new());
        let mut session = Self { stream, pod, node };
        session.send_request()?;
        let response = session.read_response()?;

        (session.pod, session.node) = (header_value(&response, "x-pod"), header_value(&response, "x-node"));
        Ok(session)
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.stream.local_addr()
    }

    pub fn send_request(&mut self) -> io::Result<()> {
        self.stream.write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n")
    }

    pub fn read_response(&mut self) -> io::Result<String> {
        // The body is one line.
        self.read_until(|body| body.ends_with('\n'))
    }

    fn read_until(&mut self, is_complete: impl Fn(&str) -> bool) -> io::Result<String> {
        let mut response = Vec::new();
        let mut buffer = [0; 2048];
        loop {
            let length = crate::retry_interrupted(|| self.stream.read(&mut buffer))?;
            if length == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            response.extend(buffer.get(..length).unwrap_or_default());
            let text = String::from_utf8_lossy(&response);
            let body = text.split_once("\r\n\r\n").map(|(_, body)| body);
            if body.is_some_and(&is_complete) {
                return Ok(text.into_owned());
            }
        }
    }

    /// Sends a request with a body of this size, and waits until the backend has read all of it.
    pub fn upload(&mut self, bytes: usize) -> io::Result<()> {
        self.stream.set_write_timeout(self.stream.read_timeout()?)?;
        let header = format!("POST /length HTTP/1.1\r\nHost: web\r\nContent-Length: {bytes}\r\n\r\n");
        self.stream.write_all((header + &"x".repeat(bytes)).as_bytes())?;
        self.read_until(|body| body == bytes.to_string()).map(drop)
    }

    pub fn round_trip(&mut self) -> io::Result<()> {
        self.send_request()?;
        self.read_response().map(drop)
    }
}

fn header_value(response: &str, name: &str) -> String {
    let value = response
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.unwrap_or_default().trim().to_owned()
}
