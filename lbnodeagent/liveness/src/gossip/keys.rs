//! Parses the gossip encryption keys, and keeps them out of debug output.

use std::fmt;

use memberlist::proto::{SecretKey, SecretKeys};

/// The key has a length that AES does not support.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the gossip key ML_GROUP must have 16, 24 or 32 bytes (AES-128, -192 or -256), this one has {0}")]
pub struct KeyLengthError(
    /// The key's length in bytes.
    pub usize,
);

/// The primary key, which this node encrypts with, and the secondary keys that it also accepts during a key rotation.
#[derive(Clone, PartialEq, Eq)]
pub struct GossipKeys {
    pub(super) primary: SecretKey,
    pub(super) secondary: SecretKeys,
}

impl GossipKeys {
    /// Parses raw keys. To rotate the key in a running cluster, first give all nodes the new key as a secondary key.
    /// Then make it the primary key, with the old one as a secondary key. Finally, remove the old key.
    pub fn new<'a>(primary: &[u8], secondary: impl IntoIterator<Item = &'a [u8]>) -> Result<Self, KeyLengthError> {
        Ok(Self {
            primary: parse_key(primary)?,
            secondary: secondary.into_iter().map(parse_key).collect::<Result<_, _>>()?,
        })
    }

    /// Returns all keys, starting with the primary key. Other protocols derive their keys from these.
    pub(crate) fn raw_keys(&self) -> impl Iterator<Item = &[u8]> {
        std::iter::once(&self.primary).chain(&self.secondary).map(AsRef::as_ref)
    }
}

fn parse_key(bytes: &[u8]) -> Result<SecretKey, KeyLengthError> {
    SecretKey::try_from(bytes).map_err(|_| KeyLengthError(bytes.len()))
}

impl fmt::Debug for GossipKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Keys(1 primary, {} secondary)", self.secondary.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_must_have_16_24_or_32_bytes() {
        for length in 0..40 {
            let key = vec![7; length];
            let result = GossipKeys::new(&key, []);
            if matches!(length, 16 | 24 | 32) {
                result.unwrap();
                continue;
            }

            let error = result.unwrap_err();
            assert_eq!(error, KeyLengthError(length));
            assert!(error.to_string().contains("ML_GROUP"));
            assert!(
                GossipKeys::new(&[7; 16], [key.as_slice()]).is_err(),
                "secondary keys are checked too"
            );
        }
    }

    #[test]
    fn debug_output_hides_keys() {
        let keys = GossipKeys::new(b"8sb7ikA5qHwQQqxc", [[9_u8; 32].as_slice()]).unwrap();
        assert_eq!(format!("{keys:?}"), "Keys(1 primary, 1 secondary)");
    }
}
