//! Bytes that agents receive from each other, or from any host that reaches their ports.

use std::net::SocketAddr;

use futures::FutureExt;
use hmac::{Hmac, KeyInit, Mac};
use liveness::detector::packet::{DetectorPacket, PACKET_LEN, PacketKeys};
use liveness::gossip::stream_limits::{FRAME_HEADER_LEN, GossipReader, MAX_FRAME_LEN, frame_len};
use liveness::gossip::{GossipKeys, HolderMessage, MAX_META_LEN, NodeMeta};
use memberlist::bytes::BytesMut;
use memberlist::proto::{Data, EncryptionAlgorithm, Message, MessagesDecoder, ProtoDecoder, ProtoReader, SecretKey};
use memberlist::tokio::TokioRuntime;
use sha2::Sha256;

const GOSSIP_KEY: [u8; 16] = *b"8sb7ikA5qHwQQqxc";

/// Encrypts bytes into a frame, as an agent with the key does.
fn encrypt_frame(plain: &[u8]) -> Vec<u8> {
    let nonce = [7; 12];
    let mut body = plain.to_vec();
    let key = SecretKey::Aes128(GOSSIP_KEY);
    EncryptionAlgorithm::NoPadding
        .encrypt(key, nonce, &[], &mut body)
        .unwrap();
    let length = u32::try_from(plain.len()).unwrap();
    [&[15, 1], &length.to_be_bytes()[..], &nonce, &body].concat()
}

fn new_decoder() -> ProtoDecoder {
    let mut decoder = ProtoDecoder::new();
    // Nothing is handed to another thread.
    decoder.with_offload_size(usize::MAX).with_verify_incoming(true);
    decoder.with_encryption(vec![SecretKey::Aes128([9; 16]), SecretKey::Aes128(GOSSIP_KEY)]);
    decoder
}

/// Decrypted bytes of a stream, as memberlist gets them.
fn decrypt_stream(stream: &[u8]) -> Option<Vec<u8>> {
    let mut reader = GossipReader::new(stream);
    let decoder = new_decoder();
    let decoding = decoder.decode_from_reader::<_, TokioRuntime>(&mut reader);
    decoding
        .now_or_never()
        .expect("all bytes are there")
        .ok()
        .map(Into::into)
}

/// The admission reader passes one valid frame of a stream and nothing more. memberlist accepts it if it has the key.
pub(crate) fn fuzz_stream(bytes: &[u8]) {
    let head = bytes.first_chunk::<FRAME_HEADER_LEN>();
    let length = head.and_then(|head| frame_len(*head).ok());
    assert!(length.is_none_or(|length| length <= MAX_FRAME_LEN + 28));

    // In pieces of any length.
    let mut reader = GossipReader::new(bytes);
    let mut passed: Vec<u8> = Vec::new();
    let chunk_size = bytes.last().map_or(1, |byte| usize::from(*byte) + 1);
    let mut buffer = vec![0; chunk_size];
    while let Ok(count @ 1..) = ProtoReader::read(&mut reader, &mut buffer).now_or_never().unwrap() {
        passed.extend(&buffer[..count]);
    }
    let expected = length.map_or(0, |length| bytes.len().min(FRAME_HEADER_LEN + length));
    assert_eq!(passed, bytes[..expected]);

    if decrypt_stream(bytes).is_some() {
        assert!(length.is_some_and(|length| bytes.len() >= FRAME_HEADER_LEN + length));
    }

    // Bytes behind a frame are ignored.
    let frame = encrypt_frame(bytes);
    let with_trailer = [&frame, bytes].concat();
    assert_eq!(decrypt_stream(&frame), decrypt_stream(&with_trailer));
    if bytes.first().is_some_and(|tag| *tag < 10) {
        assert_eq!(decrypt_stream(&frame).as_deref(), Some(bytes));
    }
}

/// Random bytes are rejected. Any bytes that are encrypted with the key are decrypted.
pub(crate) fn fuzz_packet(bytes: &[u8]) {
    let decoder = new_decoder();
    let decrypt = |bytes: &[u8]| {
        let decoding = decoder.decode::<TokioRuntime>(BytesMut::from(bytes));
        decoding.now_or_never().unwrap().ok()
    };
    decrypt(bytes);

    let frame = encrypt_frame(bytes);
    let decrypted = decrypt(&frame);
    for bit in [0, frame.len() * 4, frame.len() * 8 - 1] {
        let mut corrupted = frame.clone();
        corrupted[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(decrypt(&corrupted), None);
    }

    if let Some(decrypted) = decrypted {
        assert_eq!(decrypted, bytes);
        if let Ok(messages) = MessagesDecoder::<String, SocketAddr, _>::new(decrypted) {
            let parsed = messages
                .iter()
                .map_while(Result::ok)
                .filter_map(|message| Message::<String, SocketAddr>::from_ref(message).ok());
            assert!(parsed.count() <= 255);
        }
    }
}

/// Metadata of a node.
pub(crate) fn fuzz_node_metadata(bytes: &[u8]) {
    let Ok(meta) = NodeMeta::decode(bytes) else { return };
    assert!(meta.subnets.len() * 5 <= bytes.len());
    assert!(
        meta.macs
            .keys()
            .all(|ip| meta.subnets.iter().any(|subnet| subnet.addr() == *ip))
    );

    let encoded = meta.encode();
    assert!(encoded.bytes.len() <= MAX_META_LEN);
    let decoded = NodeMeta::decode(&encoded.bytes).unwrap();
    assert_eq!(decoded.encode().bytes, encoded.bytes);
    if bytes.len() <= MAX_META_LEN && encoded.omitted_subnets == 0 && decoded.macs.len() == meta.macs.len() {
        let expected = NodeMeta {
            moved_to: decoded.moved_to,
            has_proxy_rules: decoded.has_proxy_rules,
            ..meta.clone()
        };
        assert_eq!(decoded, expected, "all but what there may be no room for");
    }

    // The input may lack the extensions that are always written, and have subnets in their place.
    let without_subnets = NodeMeta {
        subnets: [].into(),
        ..meta.clone()
    };
    if bytes.len() + without_subnets.encode().bytes.len() <= MAX_META_LEN {
        assert_eq!(encoded.omitted_subnets, 0);
    }
}

/// Probe packets of the failure detector.
pub(crate) fn fuzz_probe_packet(bytes: &[u8]) {
    let keys = PacketKeys::new(&GossipKeys::new(&[9; 16], [&GOSSIP_KEY[..]]).unwrap());
    let signing_keys = PacketKeys::new(&GossipKeys::new(&GOSSIP_KEY, []).unwrap());
    let unsigned = DetectorPacket::decode(bytes, &keys);

    // Sign as much of the input as fits.
    let mut body = [0; 36];
    body.iter_mut().zip(bytes).for_each(|(byte, value)| *byte = *value);
    let key = Hmac::<Sha256>::new_from_slice(&GOSSIP_KEY).unwrap();
    let derived = key.chain_update(b"purelb.io standby watch 1").finalize().into_bytes();
    let tag = Hmac::<Sha256>::new_from_slice(&derived)
        .unwrap()
        .chain_update(body)
        .finalize()
        .into_bytes();
    let signed = [&body[..], &tag[..16]].concat();

    if unsigned.is_some() {
        assert_eq!(bytes.len(), PACKET_LEN);
    }
    let decoded = DetectorPacket::decode(&signed, &keys);
    assert_eq!(decoded.is_some(), body[0] == 1 && matches!(body[1], 1..=3));

    // A shortened signature could be guessed, so only the full length is accepted.
    let fully_signed = [&body[..], &tag].concat();
    let wrong_lengths = (0..=fully_signed.len()).filter(|length| *length != PACKET_LEN);
    for length in wrong_lengths {
        assert_eq!(DetectorPacket::decode(&fully_signed[..length], &keys), None);
    }

    let bit = bytes.last().map_or(0, |byte| usize::from(*byte)) % (PACKET_LEN * 8);
    let mut corrupted = signed.clone();
    corrupted[bit / 8] ^= 1 << (bit % 8);
    assert_eq!(DetectorPacket::decode(&corrupted, &keys), None);

    if let Some(packet) = decoded {
        let written = packet.encode(&signing_keys);
        assert_eq!(DetectorPacket::decode(&written, &keys), Some(packet));
        // Bits that mean nothing are not written.
        assert_eq!(written[..2], signed[..2]);
        assert_eq!(written[4..36], signed[4..36]);
    }
}

/// A decoded list of held VIPs survives encoding.
pub(crate) fn fuzz_holder_message(bytes: &[u8]) {
    if let Some(message) = HolderMessage::decode(bytes) {
        assert_eq!(HolderMessage::decode(&message.encode()), Some(message));
    }
}
