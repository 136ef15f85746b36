//! Limits for gossip's streams, applied before memberlist sees them: who may open one, how many are open, and how long a frame is.
//!
//! memberlist allocates a buffer of the length that a stream's first bytes state, before it knows whether the sender has the key. So the
//! first bytes are read here. A stream is closed if it is not encrypted as agents do it, or longer than [`MAX_FRAME`], and nothing passes
//! behind the one frame that a stream has each way. The same goes for answers to this node's own calls.
//!
//! All streams together hold at most 2 × [`MAX_OPEN`] × [`MAX_FRAME`], 64 MiB, and for no longer than memberlist's time-out. Half of that is
//! for streams that were announced: only agents can do that, since it takes the key.

use std::collections::HashMap;
use std::io::{Error, ErrorKind, Result};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use memberlist::proto::{ProtoReader, ProtoWriter};
use memberlist::transport::Connection;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

use crate::liveness::allowlist::PeerAllowlist;

/// Most bytes of a frame's contents: the state of 800 members with all the metadata there can be, of thousands with what they
/// usually have.
pub const MAX_FRAME: usize = 512 * 1024;
/// Streams that are open at once without an announcement.
pub(crate) const MAX_OPEN: usize = 64;
/// Limit for those from one address. If Pods' traffic is masqueraded, it has their node's address.
pub const MAX_OPEN_OF_ONE: usize = 4;
/// How long an announced stream may take to come.
const EXPECTED: Duration = Duration::from_secs(2);

/// A frame's head as memberlist writes it: a tag, the algorithm, and the length of what is encrypted, big endian.
pub const HEAD_LEN: usize = 6;
const ENCRYPTED: u8 = 15;
/// AES-GCM without padding, see `options`.
const NO_PADDING: u8 = 1;
/// A nonce before what is encrypted and a tag after it come on top of its length.
const NONCE_AND_TAG: usize = 12 + 16;

/// Why a stream's first bytes are refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadHead {
    /// Not encrypted, or not as agents do it.
    #[error("the stream is not from an agent")]
    Foreign,
    /// Longer than [`MAX_FRAME`].
    #[error("the stream announces {0} bytes, but the limit is {MAX_FRAME}")]
    Long(usize),
}

/// How many bytes follow a frame's head.
///
/// # Errors
/// When it is no frame of an agent's, or too long.
pub fn frame_len(head: [u8; HEAD_LEN]) -> std::result::Result<usize, BadHead> {
    let [ENCRYPTED, NO_PADDING, length @ ..] = head else {
        return Err(BadHead::Foreign);
    };
    match usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX) {
        length @ ..=MAX_FRAME => Ok(length + NONCE_AND_TAG),
        length => Err(BadHead::Long(length)),
    }
}

/// Why a stream is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refused {
    /// Its address belongs to no Node.
    Unknown,
    /// Too many are open.
    Full,
}

/// Decides which streams come in, and counts those that are. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct Admission {
    known: PeerAllowlist,
    open: Arc<Mutex<Open>>,
}

#[derive(Debug, Default)]
struct Open {
    by_address: HashMap<IpAddr, usize>,
    /// Announced streams that are open.
    announced: usize,
    /// Announced streams that have not come yet, and until when they are expected.
    expected: HashMap<SocketAddr, Instant>,
}

impl Admission {
    pub(super) fn new(known: PeerAllowlist) -> Self {
        Self {
            known,
            open: Arc::default(),
        }
    }

    /// Keeps a place for a stream from this address and port. An agent has announced it.
    pub(super) fn expect(&self, stream: SocketAddr) {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        open.expected.retain(|_, until| *until > now);
        if open.expected.len() < MAX_OPEN {
            open.expected.insert(stream, now + EXPECTED);
        }
    }

    pub(super) fn admit(&self, from: SocketAddr) -> std::result::Result<Pass, Refused> {
        let address = from.ip();
        if !self.known.has(address) {
            return Err(Refused::Unknown);
        }
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let is_expected = open.expected.remove(&from).is_some_and(|until| until > Instant::now());
        let all: usize = open.by_address.values().sum();
        let address = if is_expected && open.announced < MAX_OPEN {
            open.announced += 1;
            None
        } else if all < MAX_OPEN
            && open
                .by_address
                .get(&address)
                .is_none_or(|count| *count < MAX_OPEN_OF_ONE)
        {
            *open.by_address.entry(address).or_default() += 1;
            Some(address)
        } else {
            return Err(Refused::Full);
        };
        Ok(Pass {
            address,
            open: Arc::clone(&self.open),
        })
    }
}

/// The place of a stream that is open.
#[derive(Debug)]
pub(super) struct Pass {
    /// `None` for one that was announced.
    address: Option<IpAddr>,
    open: Arc<Mutex<Open>>,
}

impl Drop for Pass {
    fn drop(&mut self) {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(address) = self.address else {
            open.announced -= 1;
            return;
        };
        match open.by_address.get_mut(&address) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = open.by_address.remove(&address),
        }
    }
}

/// A stream of one frame each way.
pub(super) struct Stream {
    reader: Reader<OwnedReadHalf>,
    writer: Writer,
}

impl Stream {
    /// A stream that holds its place, if it came from outside, until both of its halves are gone.
    pub(super) fn new(stream: TcpStream, pass: Option<Pass>) -> Self {
        let pass = pass.map(Arc::new);
        let (reader, writer) = stream.into_split();
        Self {
            reader: Reader::with(reader, pass.clone()),
            writer: Writer {
                half: writer,
                _pass: pass,
            },
        }
    }
}

impl Connection for Stream {
    type Reader = Reader<OwnedReadHalf>;
    type Writer = Writer;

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

/// Reads one frame of limited length, and ends behind it.
#[derive(Debug)]
pub struct Reader<R> {
    inner: R,
    head: [u8; HEAD_LEN],
    /// Bytes of the head that came.
    came: usize,
    /// Bytes of the head that were given on.
    given: usize,
    /// Bytes behind the head that may still come; known when the head is.
    left: Option<usize>,
    _pass: Option<Arc<Pass>>,
}

impl<R: tokio::io::AsyncRead + Unpin + Send + Sync> Reader<R> {
    /// Reads from `inner`.
    pub fn new(inner: R) -> Self {
        Self::with(inner, None)
    }

    fn with(inner: R, pass: Option<Arc<Pass>>) -> Self {
        Self {
            inner,
            head: [0; HEAD_LEN],
            came: 0,
            given: 0,
            left: None,
            _pass: pass,
        }
    }

    /// The part of the head that was not given on yet, once it is there and good, and how many bytes may follow it.
    async fn admitted(&mut self) -> Result<(&[u8], usize)> {
        let left = if let Some(left) = self.left {
            left
        } else {
            while let Some(missing @ [_, ..]) = self.head.get_mut(self.came..) {
                match self.inner.read(missing).await? {
                    0 => return Err(ErrorKind::UnexpectedEof.into()),
                    length => self.came += length,
                }
            }
            let left = frame_len(self.head).map_err(|bad| Error::new(ErrorKind::InvalidData, bad))?;
            *self.left.insert(left)
        };
        Ok((self.head.get(self.given..).unwrap_or_default(), left))
    }
}

/// As many bytes of `from` as fit.
fn copy(from: &[u8], to: &mut [u8]) -> usize {
    let length = from.len().min(to.len());
    for (byte, value) in to.iter_mut().zip(from) {
        *byte = *value;
    }
    length
}

impl<R: tokio::io::AsyncRead + Unpin + Send + Sync> ProtoReader for Reader<R> {
    async fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
        let (head, left) = self.admitted().await?;
        if !head.is_empty() {
            let length = copy(head, buffer);
            self.given += length;
            return Ok(length);
        }
        let wanted = buffer.len().min(left);
        let length = match buffer.get_mut(..wanted) {
            Some(buffer @ [_, ..]) => self.inner.read(buffer).await?,
            _ => 0,
        };
        self.left = Some(left.saturating_sub(length));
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

    /// Of the head only, which is all that is ever looked at before it is read.
    async fn peek(&mut self, buffer: &mut [u8]) -> Result<usize> {
        let (head, _) = self.admitted().await?;
        Ok(copy(head, buffer))
    }

    async fn peek_exact(&mut self, buffer: &mut [u8]) -> Result<()> {
        let wanted = buffer.len();
        match self.peek(buffer).await? {
            length if length == wanted => Ok(()),
            _ => Err(ErrorKind::UnexpectedEof.into()),
        }
    }
}

/// Writes as memberlist asks.
#[derive(Debug)]
pub(super) struct Writer {
    half: OwnedWriteHalf,
    _pass: Option<Arc<Pass>>,
}

impl ProtoWriter for Writer {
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

    fn head(tag: u8, algorithm: u8, length: u32) -> [u8; HEAD_LEN] {
        let [a, b, c, d] = length.to_be_bytes();
        [tag, algorithm, a, b, c, d]
    }

    #[test]
    fn a_head_is_read_as_memberlist_writes_it_and_refused_when_it_is_foreign_or_long() {
        let most = u32::try_from(MAX_FRAME).unwrap();
        let ours = EncryptionAlgorithm::NoPadding;
        assert_eq!(EncryptionAlgorithm::from(NO_PADDING), ours);
        assert_eq!(ours.nonce_size() + ours.encrypted_suffix_len(9), NONCE_AND_TAG);
        for (name, head, expected) in [
            ("empty", head(15, 1, 0), Ok(NONCE_AND_TAG)),
            ("the longest", head(15, 1, most), Ok(MAX_FRAME + NONCE_AND_TAG)),
            ("one more", head(15, 1, most + 1), Err(BadHead::Long(MAX_FRAME + 1))),
            ("4 GiB", head(15, 1, u32::MAX), Err(BadHead::Long(u32::MAX as usize))),
            ("padded", head(15, 2, 100), Err(BadHead::Foreign)),
            ("labelled", head(12, 1, 100), Err(BadHead::Foreign)),
            ("checksummed", head(13, 1, 100), Err(BadHead::Foreign)),
            ("compressed", head(14, 1, 100), Err(BadHead::Foreign)),
            ("plain", head(1, 0xff, u32::MAX), Err(BadHead::Foreign)),
            ("HTTP", *b"GET / ", Err(BadHead::Foreign)),
        ] {
            assert_eq!(frame_len(head), expected, "{name}");
        }
    }

    /// Decodes a stream with memberlist's decoder, through the guard.
    async fn decode(bytes: &[u8]) -> Result<Vec<u8>> {
        let mut decoder = ProtoDecoder::new();
        let keys: Vec<SecretKey> = vec![SecretKey::try_from(&[7_u8; 16][..]).unwrap()];
        decoder.with_encryption(keys).with_verify_incoming(true);
        let mut reader = Reader::new(bytes);
        let contents = decoder.decode_from_reader::<_, TokioRuntime>(&mut reader).await?;
        Ok(contents.to_vec())
    }

    #[tokio::test]
    async fn the_decoder_behind_it_sees_a_whole_frame_and_nothing_of_a_long_one() {
        let frame = |length: u32, follow: usize| [&head(15, 1, length)[..], &vec![0; follow]].concat();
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
    async fn nothing_passes_behind_the_frame() {
        let stream = [&head(15, 1, 2)[..], &[9; 100]].concat();
        let mut reader = Reader::new(&stream[..]);
        let mut first = [0; 1];
        reader.peek_exact(&mut first).await.unwrap();
        assert_eq!(first, [15]);
        let mut frame = [0; HEAD_LEN + 2 + NONCE_AND_TAG];
        reader.read_exact(&mut frame).await.unwrap();
        assert_eq!(frame[..HEAD_LEN], head(15, 1, 2));
        let mut more = [0; 1];
        assert_eq!(ProtoReader::read(&mut reader, &mut more).await.unwrap(), 0);
        assert!(reader.read_exact(&mut more).await.is_err());
        assert!(reader.peek_exact(&mut more).await.is_err());
    }

    fn from(n: usize, port: u16) -> SocketAddr {
        ([127, 0, 1, u8::try_from(n).unwrap()], port).into()
    }

    #[test]
    fn so_many_come_in_of_all_and_of_one_and_strangers_never() {
        let known = PeerAllowlist::default();
        let admission = Admission::new(known.clone());
        let admit = |n| admission.admit(from(n, 1));
        let mut inside = Vec::new();
        for n in 0..MAX_OPEN / MAX_OPEN_OF_ONE {
            for _ in 0..MAX_OPEN_OF_ONE {
                inside.push(admit(n).unwrap());
            }
            assert_eq!(admit(n).unwrap_err(), Refused::Full, "one more of {n}");
        }
        assert_eq!(inside.len(), MAX_OPEN);
        assert_eq!(admit(200).unwrap_err(), Refused::Full, "one more of all");
        drop(inside.pop());
        drop(admit(200).unwrap());
        known.set([from(0, 0).ip()].into());
        inside.clear();
        assert_eq!(admit(1).unwrap_err(), Refused::Unknown);
        drop(admit(0).unwrap());
        assert!(
            admission.open.lock().unwrap().by_address.is_empty(),
            "nothing is kept of those who left"
        );
    }

    #[test]
    fn an_announced_stream_has_a_place_of_its_own_once_and_strangers_have_none() {
        let known = PeerAllowlist::default();
        let admission = Admission::new(known.clone());
        let held: Vec<Pass> = (0..MAX_OPEN_OF_ONE)
            .map(|_| admission.admit(from(1, 1)).unwrap())
            .collect();
        admission.expect(from(1, 2));
        assert_eq!(
            admission.admit(from(1, 3)).unwrap_err(),
            Refused::Full,
            "of another port"
        );
        let announced = admission.admit(from(1, 2)).unwrap();
        assert_eq!(admission.admit(from(1, 2)).unwrap_err(), Refused::Full, "a second time");
        drop(held);
        assert_eq!(admission.open.lock().unwrap().announced, 1);
        drop(announced);
        assert_eq!(admission.open.lock().unwrap().announced, 0);
        known.set([].into());
        admission.expect(from(1, 2));
        assert_eq!(admission.admit(from(1, 2)).unwrap_err(), Refused::Unknown);
        for port in 0..=u16::MAX {
            admission.expect(from(1, port));
        }
        assert_eq!(admission.open.lock().unwrap().expected.len(), MAX_OPEN);
    }

    #[tokio::test]
    async fn a_stream_counts_until_both_of_its_halves_are_gone() {
        let admission = Admission::default();
        let listener = TcpListener::bind(from(1, 0)).await.unwrap();
        let _caller = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, from) = listener.accept().await.unwrap();
        let stream = Stream::new(stream, Some(admission.admit(from).unwrap()));
        let (reader, writer) = stream.split();
        let open = || admission.open.lock().unwrap().by_address.len();
        drop(reader);
        assert_eq!(open(), 1);
        drop(writer);
        assert_eq!(open(), 0);
    }

    proptest! {
        #[test]
        fn whatever_comes_the_guard_lets_through_one_frame_of_ours_at_most(
            bytes in prop_oneof![
                proptest::collection::vec(any::<u8>(), 0..200),
                proptest::collection::vec(any::<u8>(), 0..200).prop_map(|rest| [&[15, 1, 0, 0][..], &rest].concat()),
            ],
            sizes in proptest::collection::vec(1..50_usize, 1..20),
        ) {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let passed = runtime.block_on(async {
                let mut reader = Reader::new(&bytes[..]);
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
            if let Some(head) = passed.first_chunk::<HEAD_LEN>() {
                prop_assert!(passed.len() <= HEAD_LEN + frame_len(*head).unwrap());
            } else {
                prop_assert!(passed.is_empty(), "a part of a head");
            }
        }
    }
}
