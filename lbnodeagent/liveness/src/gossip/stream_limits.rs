//! Limits gossip's TCP streams before memberlist reads them: who may connect, how many streams may be open, and how
//! long a frame may be.
//!
//! memberlist allocates a buffer of the size given in a stream's header, before it knows whether the sender has the
//! key. This module therefore reads the header first. It closes the stream if the frame isn't encrypted in the agents'
//! format, or is longer than [`MAX_FRAME_LEN`]. A stream carries one frame in each direction, and any further data is
//! ignored. The same checks apply to replies on outgoing streams.
//!
//! Incoming streams can use at most 2 × `MAX_OPEN_STREAMS` × [`MAX_FRAME_LEN`] (64 MiB) in total, and only until
//! memberlist's timeout. Half of that is reserved for *announced* streams. An agent announces a stream by sending an
//! encrypted UDP message before it connects, which is only possible with the key.

use std::collections::HashMap;
use std::io::{Error, ErrorKind, Result};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use memberlist::proto::{ProtoReader, ProtoWriter};
use memberlist::transport::Connection;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::allowlist::PeerAllowlist;

/// The maximum frame size in bytes. It fits the state of 800 members with the largest possible metadata, or thousands
/// of members with typical metadata.
pub const MAX_FRAME_LEN: usize = 512 * 1024;
/// The maximum number of open streams that weren't announced in advance by an encrypted UDP message. Announced streams
/// have a separate limit of the same size.
pub(crate) const MAX_OPEN_STREAMS: usize = 64;
/// The maximum number of streams from one source IP, not counting those that an agent has announced in advance.
/// Masqueraded Pod traffic counts towards the limit of its node's IP.
pub const MAX_STREAMS_PER_ADDRESS: usize = 4;
/// After an agent has sent notice that it will open a stream, it has this long to connect.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(2);

/// The size of memberlist's frame header: a tag (1 byte), the algorithm (1) and the length of the encrypted data (4,
/// big endian).
pub const FRAME_HEADER_LEN: usize = 6;
const TAG_ENCRYPTED: u8 = 15;
/// AES-GCM without padding, see `memberlist_options`.
const ALGORITHM_NO_PADDING: u8 = 1;
/// The encrypted data is preceded by a nonce and followed by an authentication tag. The length in the header includes
/// neither.
const NONCE_AND_TAG_LEN: usize = 12 + 16;

/// Why a stream's frame header was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameHeaderError {
    /// The frame is unencrypted, or uses a different algorithm than the agents do.
    #[error("the stream is not from an agent")]
    Foreign,
    /// The frame is longer than [`MAX_FRAME_LEN`].
    #[error("the stream announces {0} bytes, but the limit is {MAX_FRAME_LEN}")]
    Long(usize),
}

/// Returns the number of bytes that follow a frame's header.
///
/// # Errors
/// Fails if the frame isn't in the agents' format, or is too long.
pub fn frame_len(header: [u8; FRAME_HEADER_LEN]) -> std::result::Result<usize, FrameHeaderError> {
    let [TAG_ENCRYPTED, ALGORITHM_NO_PADDING, length @ ..] = header else {
        return Err(FrameHeaderError::Foreign);
    };
    match usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX) {
        length @ ..=MAX_FRAME_LEN => Ok(length + NONCE_AND_TAG_LEN),
        length => Err(FrameHeaderError::Long(length)),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum StreamRefusal {
    #[error("its address doesn't belong to any Node")]
    UnknownAddress,
    #[error("too many are open")]
    TooManyStreams,
}

/// Decides which streams to accept, and counts the open ones. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(super) struct StreamLimiter {
    allowlist: PeerAllowlist,
    open: Arc<Mutex<OpenStreams>>,
}

#[derive(Debug, Default)]
struct OpenStreams {
    /// The source IP of each open stream, or `None` if an agent announced the stream in advance.
    sources: Vec<Option<IpAddr>>,
    /// The announced streams that haven't connected yet, with their deadlines.
    reservations: HashMap<SocketAddr, Instant>,
}

impl StreamLimiter {
    pub(super) fn new(allowlist: PeerAllowlist) -> Self {
        Self {
            allowlist,
            open: Arc::default(),
        }
    }

    /// Reserves a permit for a stream that an agent has announced. `stream` is its source address and port.
    pub(super) fn reserve(&self, stream: SocketAddr) {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        open.reservations.retain(|_, until| *until > now);
        if open.reservations.len() < MAX_OPEN_STREAMS {
            open.reservations.insert(stream, now + RESERVATION_TIMEOUT);
        }
    }

    pub(super) fn admit(&self, from: SocketAddr) -> std::result::Result<StreamPermit, StreamRefusal> {
        let address = from.ip();
        if !self.allowlist.allows(address) {
            return Err(StreamRefusal::UnknownAddress);
        }

        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let reserved_until = open.reservations.remove(&from);
        let is_reserved = reserved_until.is_some_and(|until| until > Instant::now());
        let count = |source| open.sources.iter().filter(|other| **other == source).count();
        let announced = count(None);
        let address = if is_reserved && announced < MAX_OPEN_STREAMS {
            None
        } else if open.sources.len() - announced < MAX_OPEN_STREAMS && count(Some(address)) < MAX_STREAMS_PER_ADDRESS {
            Some(address)
        } else {
            return Err(StreamRefusal::TooManyStreams);
        };

        open.sources.push(address);
        let open = Arc::clone(&self.open);
        Ok(StreamPermit { address, open })
    }
}

/// A stream counts as open until its permit is dropped.
#[derive(Debug)]
pub(super) struct StreamPermit {
    /// The stream's source IP, or `None` if an agent announced the stream in advance.
    address: Option<IpAddr>,
    open: Arc<Mutex<OpenStreams>>,
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(index) = open.sources.iter().position(|source| *source == self.address) {
            open.sources.swap_remove(index);
        }
    }
}

type ReadHalf = Box<dyn AsyncRead + Unpin + Send + Sync>;
type WriteHalf = Box<dyn AsyncWrite + Unpin + Send + Sync>;

/// A stream that carries one frame in each direction.
pub(super) struct GossipStream {
    reader: GossipReader<ReadHalf>,
    writer: GossipWriter,
}

impl GossipStream {
    /// An incoming stream holds its permit until both halves are dropped.
    pub(super) fn new(stream: TcpStream, permit: Option<StreamPermit>) -> Self {
        let (reader, writer) = stream.into_split();
        Self::from_halves(Box::new(reader), Box::new(writer), permit)
    }

    /// Returns the two ends of an in-memory stream.
    pub(super) fn pair() -> [Self; 2] {
        let ends: [_; 2] = tokio::io::duplex(MAX_FRAME_LEN).into();
        ends.map(|end| {
            let (reader, writer) = tokio::io::split(end);
            Self::from_halves(Box::new(reader), Box::new(writer), None)
        })
    }

    fn from_halves(reader: ReadHalf, writer: WriteHalf, permit: Option<StreamPermit>) -> Self {
        let permit = permit.map(Arc::new);
        let reader = GossipReader {
            _permit: permit.clone(),
            ..GossipReader::new(reader)
        };
        let writer = GossipWriter {
            half: writer,
            _permit: permit,
        };
        Self { reader, writer }
    }
}

impl Connection for GossipStream {
    type Reader = GossipReader<ReadHalf>;
    type Writer = GossipWriter;

    fn split(self) -> (Self::Reader, Self::Writer) {
        (self.reader, self.writer)
    }

    async fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
        self.reader.read(buffer).await
    }

    async fn read_exact(&mut self, buffer: &mut [u8]) -> Result<()> {
        self.reader.read_exact(buffer).await
    }

    async fn peek(&mut self, buffer: &mut [u8]) -> Result<usize> {
        self.reader.peek(buffer).await
    }

    async fn peek_exact(&mut self, buffer: &mut [u8]) -> Result<()> {
        self.reader.peek_exact(buffer).await
    }

    async fn write_all(&mut self, payload: &[u8]) -> Result<()> {
        self.writer.write_all(payload).await
    }

    async fn flush(&mut self) -> Result<()> {
        self.writer.flush().await
    }

    async fn close(&mut self) -> Result<()> {
        self.writer.close().await
    }
}

/// Reads a single frame of limited size, and then reports the end of the stream.
#[derive(Debug)]
pub struct GossipReader<R> {
    inner: R,
    header: [u8; FRAME_HEADER_LEN],
    header_received: usize,
    header_consumed: usize,
    body_consumed: usize,
    _permit: Option<Arc<StreamPermit>>,
}

impl<R: AsyncRead + Unpin + Send + Sync> GossipReader<R> {
    pub fn new(inner: R) -> Self {
        Self {
            inner,
            header: [0; FRAME_HEADER_LEN],
            header_received: 0,
            header_consumed: 0,
            body_consumed: 0,
            _permit: None,
        }
    }

    /// Reads and validates the header. Returns the part of the header that hasn't been consumed yet, and the number of
    /// body bytes that remain.
    async fn read_header(&mut self) -> Result<(&[u8], usize)> {
        while let Some(missing @ [_, ..]) = self.header.get_mut(self.header_received..) {
            match self.inner.read(missing).await? {
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                length => self.header_received += length,
            }
        }

        let body_len = frame_len(self.header).map_err(|error| Error::new(ErrorKind::InvalidData, error))?;
        let remaining = body_len.saturating_sub(self.body_consumed);
        Ok((self.header.get(self.header_consumed..).unwrap_or_default(), remaining))
    }
}

/// Copies as many bytes of `from` as fit.
fn copy_prefix(mut from: &[u8], to: &mut [u8]) -> usize {
    std::io::Read::read(&mut from, to).unwrap_or_default()
}

impl<R: AsyncRead + Unpin + Send + Sync> ProtoReader for GossipReader<R> {
    async fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
        let (header, remaining) = self.read_header().await?;
        if !header.is_empty() {
            let length = copy_prefix(header, buffer);
            self.header_consumed += length;
            return Ok(length);
        }

        let wanted = buffer.len().min(remaining);
        let length = match buffer.get_mut(..wanted) {
            Some(buffer @ [_, ..]) => self.inner.read(buffer).await?,
            _ => 0,
        };
        self.body_consumed += length;
        Ok(length)
    }

    async fn read_exact(&mut self, buffer: &mut [u8]) -> Result<()> {
        let mut filled = 0;
        while let Some(rest @ [_, ..]) = buffer.get_mut(filled..) {
            match ProtoReader::read(self, rest).await? {
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                length => filled += length,
            }
        }
        Ok(())
    }

    /// Only supports peeking at the header, which is all that memberlist needs.
    async fn peek(&mut self, buffer: &mut [u8]) -> Result<usize> {
        let (header, _) = self.read_header().await?;
        Ok(copy_prefix(header, buffer))
    }

    async fn peek_exact(&mut self, buffer: &mut [u8]) -> Result<()> {
        let wanted = buffer.len();
        match self.peek(buffer).await? {
            length if length == wanted => Ok(()),
            _ => Err(ErrorKind::UnexpectedEof.into()),
        }
    }
}

pub(super) struct GossipWriter {
    half: WriteHalf,
    _permit: Option<Arc<StreamPermit>>,
}

impl ProtoWriter for GossipWriter {
    async fn close(&mut self) -> Result<()> {
        self.half.shutdown().await
    }

    async fn write_all(&mut self, payload: &[u8]) -> Result<()> {
        AsyncWriteExt::write_all(&mut self.half, payload).await
    }

    async fn flush(&mut self) -> Result<()> {
        AsyncWriteExt::flush(&mut self.half).await
    }
}

#[cfg(test)]
mod tests {
    use memberlist::proto::{EncryptionAlgorithm, ProtoDecoder, SecretKey};
    use memberlist::tokio::TokioRuntime;
    use proptest::prelude::*;
    use tokio::net::TcpListener;

    use super::*;

    fn header(tag: u8, algorithm: u8, length: u32) -> [u8; FRAME_HEADER_LEN] {
        let [a, b, c, d] = length.to_be_bytes();
        [tag, algorithm, a, b, c, d]
    }

    #[test]
    fn header_rejected_if_foreign_or_too_long() {
        let max_len = u32::try_from(MAX_FRAME_LEN).unwrap();
        let algorithm = EncryptionAlgorithm::NoPadding;
        assert_eq!(EncryptionAlgorithm::from(ALGORITHM_NO_PADDING), algorithm);
        assert_eq!(
            algorithm.nonce_size() + algorithm.encrypted_suffix_len(9),
            NONCE_AND_TAG_LEN
        );

        for (name, header, expected) in [
            ("empty", header(15, 1, 0), Ok(NONCE_AND_TAG_LEN)),
            (
                "the longest",
                header(15, 1, max_len),
                Ok(MAX_FRAME_LEN + NONCE_AND_TAG_LEN),
            ),
            (
                "one more",
                header(15, 1, max_len + 1),
                Err(FrameHeaderError::Long(MAX_FRAME_LEN + 1)),
            ),
            (
                "4 GiB",
                header(15, 1, u32::MAX),
                Err(FrameHeaderError::Long(u32::MAX as usize)),
            ),
            ("padded", header(15, 2, 100), Err(FrameHeaderError::Foreign)),
            ("labelled", header(12, 1, 100), Err(FrameHeaderError::Foreign)),
            ("checksummed", header(13, 1, 100), Err(FrameHeaderError::Foreign)),
            ("compressed", header(14, 1, 100), Err(FrameHeaderError::Foreign)),
            ("plain", header(1, 0xff, u32::MAX), Err(FrameHeaderError::Foreign)),
            ("HTTP", *b"GET / ", Err(FrameHeaderError::Foreign)),
        ] {
            assert_eq!(frame_len(header), expected, "{name}");
        }
    }

    /// Decodes a stream with memberlist's decoder, reading it through a `GossipReader`.
    async fn decode(bytes: &[u8]) -> Result<Vec<u8>> {
        let mut decoder = ProtoDecoder::new();
        let keys: Vec<SecretKey> = vec![SecretKey::try_from(&[7_u8; 16][..]).unwrap()];
        decoder.with_encryption(keys).with_verify_incoming(true);
        let mut reader = GossipReader::new(bytes);
        let contents = decoder.decode_from_reader::<_, TokioRuntime>(&mut reader).await?;
        Ok(contents.to_vec())
    }

    #[tokio::test]
    async fn decoder_never_sees_oversized_frame() {
        let frame = |length: u32, body_len: usize| [&header(15, 1, length)[..], &vec![0; body_len]].concat();
        let error = decode(&frame(u32::MAX - 63, 100)).await.unwrap_err();
        assert!(error.to_string().contains("announces 4294967232 bytes"), "{error}");
        let error = decode(&frame(100, 127)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::UnexpectedEof, "cut short by one byte");
        let error = decode(&frame(100, 128)).await.unwrap_err();
        assert!(
            error.to_string().contains("no installed key"),
            "of another key: {error}"
        );
    }

    #[tokio::test]
    async fn reader_ends_after_one_frame() {
        let stream = [&header(15, 1, 2)[..], &[9; 100]].concat();
        let mut reader = GossipReader::new(&stream[..]);

        let mut first = [0; 1];
        reader.peek_exact(&mut first).await.unwrap();
        assert_eq!(first, [15]);
        let mut frame = [0; FRAME_HEADER_LEN + 2 + NONCE_AND_TAG_LEN];
        reader.read_exact(&mut frame).await.unwrap();
        assert_eq!(frame[..FRAME_HEADER_LEN], header(15, 1, 2));

        let mut more = [0; 1];
        assert_eq!(ProtoReader::read(&mut reader, &mut more).await.unwrap(), 0);
        assert!(reader.read_exact(&mut more).await.is_err());
        assert!(reader.peek_exact(&mut more).await.is_err());
    }

    fn source_addr(n: usize, port: u16) -> SocketAddr {
        ([127, 0, 1, u8::try_from(n).unwrap()], port).into()
    }

    #[test]
    fn limits_apply_in_total_and_per_address() {
        let allowlist = PeerAllowlist::default();
        let limiter = StreamLimiter::new(allowlist.clone());
        let admit = |n| limiter.admit(source_addr(n, 1));

        let mut permits = Vec::new();
        for n in 0..MAX_OPEN_STREAMS / MAX_STREAMS_PER_ADDRESS {
            for _ in 0..MAX_STREAMS_PER_ADDRESS {
                permits.push(admit(n).unwrap());
            }
            assert_eq!(admit(n).unwrap_err(), StreamRefusal::TooManyStreams, "one more of {n}");
        }
        assert_eq!(permits.len(), MAX_OPEN_STREAMS);

        assert_eq!(
            admit(200).unwrap_err(),
            StreamRefusal::TooManyStreams,
            "one more of all"
        );
        drop(permits.pop());
        drop(admit(200).unwrap());

        allowlist.set([source_addr(0, 0).ip()].into());
        permits.clear();
        assert_eq!(admit(1).unwrap_err(), StreamRefusal::UnknownAddress);
        drop(admit(0).unwrap());
        assert!(
            limiter.open.lock().unwrap().sources.is_empty(),
            "nothing is kept of those who left"
        );
    }

    #[test]
    fn reservation_admits_one_stream_of_a_node() {
        let allowlist = PeerAllowlist::default();
        let limiter = StreamLimiter::new(allowlist.clone());
        let permits: Vec<StreamPermit> = (0..MAX_STREAMS_PER_ADDRESS)
            .map(|_| limiter.admit(source_addr(1, 1)).unwrap())
            .collect();

        limiter.reserve(source_addr(1, 2));
        assert_eq!(
            limiter.admit(source_addr(1, 3)).unwrap_err(),
            StreamRefusal::TooManyStreams,
            "of another port"
        );
        let announced = limiter.admit(source_addr(1, 2)).unwrap();
        assert_eq!(
            limiter.admit(source_addr(1, 2)).unwrap_err(),
            StreamRefusal::TooManyStreams,
            "a second time"
        );

        drop(permits);
        let announced_count = || {
            let open = limiter.open.lock().unwrap();
            open.sources.iter().filter(|source| source.is_none()).count()
        };
        assert_eq!(announced_count(), 1);
        drop(announced);
        assert_eq!(announced_count(), 0);

        allowlist.set([].into());
        limiter.reserve(source_addr(1, 2));
        assert_eq!(
            limiter.admit(source_addr(1, 2)).unwrap_err(),
            StreamRefusal::UnknownAddress
        );

        for port in 0..=u16::MAX {
            limiter.reserve(source_addr(1, port));
        }
        assert_eq!(limiter.open.lock().unwrap().reservations.len(), MAX_OPEN_STREAMS);
    }

    #[tokio::test]
    async fn permit_lasts_until_both_halves_drop() {
        let limiter = StreamLimiter::default();
        let listener = TcpListener::bind(source_addr(1, 0)).await.unwrap();
        let _caller = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, from) = listener.accept().await.unwrap();
        let stream = GossipStream::new(stream, Some(limiter.admit(from).unwrap()));
        let (reader, writer) = stream.split();
        let open = || limiter.open.lock().unwrap().sources.len();

        drop(reader);
        assert_eq!(open(), 1);
        drop(writer);
        assert_eq!(open(), 0);
    }

    proptest! {
        #[test]
        fn reader_passes_at_most_one_valid_frame(
            bytes in prop_oneof![
                proptest::collection::vec(any::<u8>(), 0..200),
                proptest::collection::vec(any::<u8>(), 0..200).prop_map(|rest| [&[15, 1, 0, 0][..], &rest].concat()),
            ],
            sizes in proptest::collection::vec(1..50_usize, 1..20),
        ) {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let passed = runtime.block_on(async {
                let mut reader = GossipReader::new(&bytes[..]);
                let mut passed = Vec::new();
                for size in sizes.iter().cycle() {
                    let mut buffer = vec![0; *size];
                    match ProtoReader::read(&mut reader, &mut buffer).await {
                        Ok(0) | Err(_) => break,
                        Ok(length) => passed.extend_from_slice(&buffer[..length]),
                    }
                }
                passed
            });

            prop_assert!(bytes.starts_with(&passed));
            if let Some(header) = passed.first_chunk::<FRAME_HEADER_LEN>() {
                prop_assert!(passed.len() <= FRAME_HEADER_LEN + frame_len(*header).unwrap());
            } else {
                prop_assert!(passed.is_empty(), "a part of a head");
            }
        }
    }
}
