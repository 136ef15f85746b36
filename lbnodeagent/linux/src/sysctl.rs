//! Reads the kernel's network sysctls.

/// Reads a numeric sysctl. `name` is its path relative to `/proc/sys/net`.
pub fn read_sysctl(name: &str) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/sys/net/{name}"));
    text.ok()?.trim().parse().ok()
}

/// Whether the kernel's reverse path filter is on for an interface, in strict or loose mode.
pub fn has_reverse_path_filter(interface: &str) -> bool {
    read_ipv4_setting(interface, "rp_filter") > Some(0)
}

/// The value of an IPv4 setting that applies to an interface: the greater of its own and that of `all`.
fn read_ipv4_setting(interface: &str, setting: &str) -> Option<u64> {
    let [all, own] = ["all", interface].map(|name| read_sysctl(&format!("ipv4/conf/{name}/{setting}")));
    all.max(own)
}

pub fn read_arp_ignore(interface: &str) -> Option<u64> {
    read_ipv4_setting(interface, "arp_ignore")
}

/// Whether a sysctl would break ARP for a hidden VIP on an interface.
///
/// The `arp_ignore` values 1 and 2 require the address to be on that interface, and 8 stops all replies. With
/// `arp_announce`, an interface without an IPv4 address sends its requests from the node IP, which strict neighbours
/// ignore.
pub fn breaks_arp_for_hidden_vips(interface: &str, is_numbered: bool) -> bool {
    matches!(read_arp_ignore(interface), Some(1 | 2 | 8))
        || (!is_numbered && read_ipv4_setting(interface, "arp_announce") > Some(0))
}
