//! Limits for gossip's TCP streams, applied before memberlist reads them: allowed senders, open streams, and the length
//! of a frame.
//!
//! memberlist allocates a buffer of the length that a stream's first bytes state, before it knows whether the sender
//! has the key. So the first bytes are read here. A stream is closed if it is not encrypted as agents do it, or longer
//! than [`MAX_FRAME_LEN`], and nothing passes behind the one frame that a stream has each way. The same goes for
//! replies to this node's own calls.
//!
//! All streams together hold at most 2 × `MAX_OPEN_STREAMS` × [`MAX_FRAME_LEN`], 64 MiB, and for no longer than
//! memberlist's time-out. Half of that is for streams that were announced: only agents can do that, since it takes the
//! key.

use std::collections::HashMap;
use std::io::{Error, ErrorKind, Result};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use memberlist::proto::{ProtoReader, ProtoWriter};
use memberlist::transport::Connection;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::liveness::allowlist::PeerAllowlist;

/// Enough for the state of 800 members with the largest metadata, or of thousands with usual metadata.
pub const MAX_FRAME_LEN: usize = 512 * 1024;
/// Streams that are open at once without an announcement.
pub(crate) const MAX_OPEN_STREAMS: usize = 64;
/// Limit for those from one address. If Pods' traffic is masqueraded, it has their node's address.
pub const MAX_STREAMS_PER_ADDRESS: usize = 4;
/// Time that an announced stream has to connect.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(2);

/// A frame's header as memberlist writes it: a tag, the algorithm, and the length of the encrypted data, big endian.
pub const FRAME_HEADER_LEN: usize = 6;
const TAG_ENCRYPTED: u8 = 15;
/// AES-GCM without padding, see `memberlist_options`.
const ALGORITHM_NO_PADDING: u8 = 1;
/// A nonce precedes the encrypted data and a tag follows it. Its length includes neither.
const NONCE_AND_TAG_LEN: usize = 12 + 16;

/// Why a stream's first bytes are refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameHeaderError {
    /// Not encrypted, or not as agents do it.
    #[error("the stream is not from an agent")]
    Foreign,
    /// Longer than [`MAX_FRAME_LEN`].
    #[error("the stream announces {0} bytes, but the limit is {MAX_FRAME_LEN}")]
    Long(usize),
}

/// The number of bytes that follow a frame's header.
///
/// # Errors
/// If the frame is not from an agent, or too long.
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
    /// The address of each open stream, or `None` for one that was announced.
    sources: Vec<Option<IpAddr>>,
    /// Announced streams that have not connected yet, and their deadlines.
    reservations: HashMap<SocketAddr, Instant>,
}

impl StreamLimiter {
    pub(super) fn new(allowlist: PeerAllowlist) -> Self {
        Self {
            allowlist,
            open: Arc::default(),
        }
    }

    /// Reserves a permit for a stream from this address and port, which an agent has announced.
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

/// Counts a stream as open until it is dropped.
#[derive(Debug)]
pub(super) struct StreamPermit {
    /// `None` for one that was announced.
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

/// A stream of one frame each way.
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

    /// Both ends of a stream in memory.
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

/// Reads one frame of limited length, and then ends.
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

    /// Reads and checks the header. Returns its unconsumed part, and how many bytes may follow it.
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

    /// Memberlist peeks only at the header.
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

    /// Decodes a stream with memberlist's decoder, through the guard.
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
