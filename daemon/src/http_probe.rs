//! A minimal HTTP GET client for checking whether a server responds.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

const MAX_STATUS_LINE_BYTES: u64 = 128;

/// Returns the response's status code (RFC 9112 section 4), or `None` if the response isn't HTTP.
///
/// # Errors
/// Fails if the connection fails, or no response arrives within `time_limit`.
pub async fn fetch_status_code(server: SocketAddr, path: &str, time_limit: Duration) -> io::Result<Option<u16>> {
    let line = timeout(time_limit, fetch_status_line(server, path)).await??;
    if line.is_empty() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let digits = line.strip_prefix(b"HTTP/1.").and_then(|rest| rest.get(2..5));
    Ok(digits.and_then(|digits| str::from_utf8(digits).ok()?.parse().ok()))
}

async fn fetch_status_line(server: SocketAddr, path: &str) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;

    let mut line = Vec::new();
    let mut reader = BufReader::new(stream).take(MAX_STATUS_LINE_BYTES);
    reader.read_until(b'\n', &mut line).await?;
    Ok(line)
}
