//! Reads the kernel's network sysctls.

/// Reads a numeric sysctl. `name` is its path relative to `/proc/sys/net`.
pub fn read_sysctl(name: &str) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/sys/net/{name}"));
    text.ok()?.trim().parse().ok()
}

/// The `arp_ignore` value that applies to an interface: the greater of its own and that of `all`.
pub fn read_arp_ignore(interface: &str) -> Option<u64> {
    let [all, own] = ["all", interface].map(|name| read_sysctl(&format!("ipv4/conf/{name}/arp_ignore")));
    all.max(own)
}

/// Whether the kernel ignores an interface's ARP requests for a hidden VIP. The values 1 and 2 require the address to
/// be on that interface, and 8 stops all replies.
pub fn ignores_arp_for_hidden_vips(interface: &str) -> bool {
    matches!(read_arp_ignore(interface), Some(1 | 2 | 8))
}
