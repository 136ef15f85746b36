//! Detects which `nf_tables` features the kernel supports. When the kernel rejects a table, it returns only an error
//! number, so this module tries one rule at a time to find the cause.

use std::io::{self, ErrorKind};
use std::sync::OnceLock;

use crds::Family;
use linux::netfilter::NftBatch;
use linux::netfilter::expr::*;
use linux::netfilter::table::{NftTable, address_bytes};

use super::rules::probe_source;

/// If this environment variable is `true`, the agent acts as if the kernel lacked `dup`. This is for tests.
const WITHOUT_DUP_VARIABLE: &str = "PURELB_WITHOUT_DUP";

/// How a rule sends a copy of a packet to a peer. Both methods end up in the same kernel function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CopyMethod {
    /// The nftables `dup` expression, which can take the peer's address from a map.
    Dup,
    /// The iptables `TEE` target, which needs a separate rule for each peer address. Talos's kernel supports only this
    /// method.
    Tee,
}

/// Returns the packet copy method that this kernel supports, if any. A successful detection is cached for the life of
/// the process.
pub(super) fn copy_method(family: Family) -> Option<CopyMethod> {
    static IPV4: OnceLock<CopyMethod> = OnceLock::new();
    static IPV6: OnceLock<CopyMethod> = OnceLock::new();

    let known = if family == Family::V4 { &IPV4 } else { &IPV6 };
    let method = known.get().copied().or_else(|| detect_copy_method(family))?;
    Some(*known.get_or_init(|| method))
}

fn detect_copy_method(family: Family) -> Option<CopyMethod> {
    let address = address_bytes(probe_source(family));
    let dup = sequence([load_constant(VALUE_REG, &address), duplicate_to(VALUE_REG)]);
    let skips_dup = std::env::var_os(WITHOUT_DUP_VARIABLE).is_some_and(|value| value == "true");
    if !skips_dup && try_rule(family, dup).is_ok() {
        return Some(CopyMethod::Dup);
    }

    try_rule(family, tee_to(&address)).ok()?;
    tracing::info!(%family, "the kernel lacks the nf_tables dup expression: DSR uses the TEE target");
    Some(CopyMethod::Tee)
}

/// Explains why the kernel rejects the DSR table for `family`, and how to fix the problem. Returns `None` if the kernel
/// supports all tested features.
pub(super) fn find_refusal_cause(family: Family) -> Option<String> {
    let lacks = |option: &str| format!("it lacks {option}. Install its module, or use another kernel");
    if let Err(error) = try_rule(family, accept_packet()) {
        return Some(match error.kind() {
            ErrorKind::PermissionDenied => "the agent may not use nf_tables. Check NET_ADMIN and SELinux".to_owned(),
            _ => lacks("CONFIG_NF_TABLES"),
        });
    }

    let load = load_payload(SCRATCH_REG, PacketHeader::Network, 0, 2);
    let write = sequence([load.clone(), write_ip_header(SCRATCH_REG, family, 0, 2)]);
    if try_rule(family, write).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied) {
        let cause = "rules may not change packets in a user namespace, as of unprivileged LXC or rootless kind. Run \
                     the node in a virtual machine or a privileged container";
        return Some(cause.to_owned());
    }

    let suffix = family.to_string().to_uppercase();
    let hash = sequence([load, load_hash(KEY_REG, SCRATCH_REG, 2, 2)]);
    let parts = [
        (format!("CONFIG_NFT_FIB_{suffix}"), is_local_destination()),
        ("CONFIG_NFT_NUMGEN".to_owned(), sample_one_in(2)),
        ("CONFIG_NFT_HASH".to_owned(), hash),
        ("CONFIG_NFT_LIMIT".to_owned(), exceeds_packet_rate(1)),
        ("CONFIG_NFT_CT".to_owned(), skip_conntrack()),
    ];
    if let Some((option, _)) = parts.iter().find(|(_, rule)| try_rule(family, rule.clone()).is_err()) {
        return Some(lacks(option));
    }

    let options = format!("CONFIG_NFT_DUP_{suffix}, or CONFIG_NFT_COMPAT with CONFIG_NETFILTER_XT_TARGET_TEE");
    copy_method(family).is_none().then(|| lacks(&options))
}

/// Tests whether the kernel accepts a rule. The rule is added and removed in one transaction, so it never affects a
/// packet.
fn try_rule(family: Family, rule: NftExpr) -> io::Result<()> {
    let table = NftTable::new("purelb-trial", family);
    let mut batch = NftBatch::new();
    table.add_table(&mut batch);
    table.add_chain(&mut batch, "trial", None);
    table.add_rule(&mut batch, "trial", [rule]);
    table.delete_table(&mut batch);
    batch.commit()
}
