//! The protocol of external IPAM providers: client, server and messages. They are generated from
//! `proto/purelb/ipam/v1/ipam.proto`, which states what each side may rely on.
#![warn(missing_docs)]

// Checked in, since the generator takes longer to compile than the allocator.
#[allow(
    missing_docs,
    unreachable_pub,
    clippy::pedantic,
    reason = "generated; the definition has the comments"
)]
mod generated;

pub use generated::*;

/// Where a provider listens unless its ServiceGroup says otherwise.
pub const SOCKET: &str = "/var/run/purelb/ipam.sock";

/// No response of type [`generated::AllocateResponse`] has more addresses than this; neither has a Service.
pub const MOST_ADDRESSES: usize = 16;

#[cfg(test)]
mod tests {
    use sha2::{Digest, Sha256};

    #[test]
    fn generated_code_is_up_to_date() {
        let digest = Sha256::digest(include_bytes!("../proto/purelb/ipam/v1/ipam.proto"));
        let digest = digest
            .iter()
            .fold(String::new(), |text, byte| text + &format!("{byte:02x}"));
        let code = include_str!("generated.rs");
        assert!(code.contains(&digest), "ipam.proto has changed: `make protocol`");
    }
}
