//! The control sockets of BIRD and FRR: commands and answers.

use std::io;

use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};

use super::bird;

/// Bytes of an answer that are read: a hundred thousand routes. What is longer comes from no routing daemon.
const LONGEST: u64 = 32 * 1024 * 1024;

/// BIRD's control socket.
pub(crate) struct Bird<S> {
    socket: BufReader<S>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Bird<S> {
    /// Reads BIRD's greeting.
    pub(crate) async fn new(socket: S) -> Result<Self, String> {
        let mut bird = Self {
            socket: BufReader::new(socket),
        };
        bird.reply().await?;
        Ok(bird)
    }

    /// Sends a command and returns BIRD's reply, or its error.
    pub(crate) async fn ask(&mut self, command: &str) -> Result<String, String> {
        let command = format!("{command}\n");
        self.socket.write_all(command.as_bytes()).await.map_err(in_words)?;
        self.reply().await
    }

    async fn reply(&mut self) -> Result<String, String> {
        let mut reply = String::new();
        let mut limited = (&mut self.socket).take(LONGEST);
        loop {
            let start = reply.len();
            let read = limited.read_line(&mut reply).await.map_err(in_words)?;
            if read == 0 {
                return Err(in_words(io::ErrorKind::UnexpectedEof.into()));
            }
            if let Some(end) = reply.get(start..).and_then(bird::end) {
                return end.map(|()| reply).map_err(|error| format!("it says {error:?}"));
            }
        }
    }
}

/// The socket for vtysh of one of FRR's daemons.
pub(crate) struct Frr<S> {
    socket: BufReader<S>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Frr<S> {
    pub(crate) fn new(socket: S) -> Self {
        Self {
            socket: BufReader::new(socket),
        }
    }

    /// Sends a command and returns the daemon's answer.
    pub(crate) async fn ask(&mut self, command: &str) -> Result<String, String> {
        self.run(command).await.map(|(answer, _)| answer)
    }

    /// Sends a command and returns the daemon's answer, and whether the daemon carried the command out.
    pub(crate) async fn run(&mut self, command: &str) -> Result<(String, bool), String> {
        let command = format!("{command}\0");
        self.socket.write_all(command.as_bytes()).await.map_err(in_words)?;
        let mut answer = Vec::new();
        let mut limited = (&mut self.socket).take(LONGEST);
        if limited.read_until(0, &mut answer).await.map_err(in_words)? == 0 || answer.pop() != Some(0) {
            return Err(in_words(io::ErrorKind::UnexpectedEof.into()));
        }
        // Two more zeros and the result: 0 is success, 1 a warning.
        let mut rest = [0; 3];
        limited.read_exact(&mut rest).await.map_err(in_words)?;
        let answer = String::from_utf8(answer).map_err(|_| "its answer is not text".to_owned())?;
        Ok((answer, matches!(rest, [_, _, 0 | 1])))
    }
}

/// Why a socket does not answer.
#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
pub(crate) fn in_words(error: io::Error) -> String {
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
