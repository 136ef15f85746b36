//! Clients for the control sockets of BIRD and FRR.

use std::io;

use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};

use super::status::bird;

/// Enough for a hundred thousand routes. No routing daemon sends a longer reply.
const MAX_REPLY_BYTES: u64 = 32 * 1024 * 1024;

/// BIRD's control socket.
pub(crate) struct BirdClient<S> {
    socket: BufReader<S>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> BirdClient<S> {
    /// Reads BIRD's greeting.
    pub(crate) async fn new(socket: S) -> Result<Self, String> {
        let mut bird = Self {
            socket: BufReader::new(socket),
        };
        bird.read_reply().await?;
        Ok(bird)
    }

    /// Sends a command and returns BIRD's reply, or its error.
    pub(crate) async fn query(&mut self, command: &str) -> Result<String, String> {
        let command = format!("{command}\n");
        self.socket
            .write_all(command.as_bytes())
            .await
            .map_err(describe_io_error)?;
        self.read_reply().await
    }

    async fn read_reply(&mut self) -> Result<String, String> {
        let mut reply = String::new();
        let mut limited = (&mut self.socket).take(MAX_REPLY_BYTES);
        loop {
            let start = reply.len();
            let bytes_read = limited.read_line(&mut reply).await.map_err(describe_io_error)?;
            if bytes_read == 0 {
                return Err(describe_io_error(io::ErrorKind::UnexpectedEof.into()));
            }
            if let Some(end) = reply.get(start..).and_then(bird::parse_reply_end) {
                return end.map(|()| reply).map_err(|error| format!("it says {error:?}"));
            }
        }
    }
}

/// The socket for vtysh of one of FRR's daemons.
pub(crate) struct FrrClient<S> {
    socket: BufReader<S>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> FrrClient<S> {
    pub(crate) fn new(socket: S) -> Self {
        Self {
            socket: BufReader::new(socket),
        }
    }

    /// Sends a command and returns the daemon's reply.
    pub(crate) async fn query(&mut self, command: &str) -> Result<String, String> {
        self.execute(command).await.map(|(reply, _)| reply)
    }

    /// Sends a command. Returns the daemon's reply, and whether the command succeeded.
    pub(crate) async fn execute(&mut self, command: &str) -> Result<(String, bool), String> {
        let command = format!("{command}\0");
        self.socket
            .write_all(command.as_bytes())
            .await
            .map_err(describe_io_error)?;

        let mut reply = Vec::new();
        let mut limited = (&mut self.socket).take(MAX_REPLY_BYTES);
        if limited.read_until(0, &mut reply).await.map_err(describe_io_error)? == 0 || reply.pop() != Some(0) {
            return Err(describe_io_error(io::ErrorKind::UnexpectedEof.into()));
        }

        // Two more zeros and the result: 0 is success, 1 a warning.
        let mut trailer = [0; 3];
        limited.read_exact(&mut trailer).await.map_err(describe_io_error)?;
        let reply = String::from_utf8(reply).map_err(|_| "its answer is not text".to_owned())?;
        Ok((reply, matches!(trailer, [_, _, 0 | 1])))
    }
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
pub(crate) fn describe_io_error(error: io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => "there is no such socket".to_owned(),
        io::ErrorKind::ConnectionRefused => "no program listens there".to_owned(),
        io::ErrorKind::PermissionDenied => {
            "the agent may not open it: the socket must belong to a group of the agent's".to_owned()
        }
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => {
            "it hung up".to_owned()
        }
        _ => error.to_string(),
    }
}
