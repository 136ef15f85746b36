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

/// The number of connections that the kernel tracks.
pub fn read_conntrack_count() -> Option<u64> {
    read_sysctl("netfilter/nf_conntrack_count")
}

/// Whether connection tracking is active on this node. The kernel turns it on as soon as any rule needs it, as
/// kube-proxy's rules do.
pub fn is_conntrack_active() -> bool {
    read_conntrack_count().is_some_and(|count| count > 0)
}

/// The value of an IPv4 setting that applies to an interface: the greater of its own and that of `all`.
fn read_ipv4_setting(interface: &str, setting: &str) -> Option<u64> {
    let [all, own] = ["all", interface].map(|name| read_sysctl(&format!("ipv4/conf/{name}/{setting}")));
    Some(all?.max(own?))
}

/// Which ARP requests the kernel ignores on an interface (see `arp_ignore` in its ip-sysctl documentation).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ArpIgnore {
    Nothing,
    /// Requests for the addresses of other interfaces.
    OtherInterfaces,
    /// Those, and requests from senders outside the address's subnet.
    OtherSubnets,
    /// Requests for addresses with host scope, which VIPs never have.
    HostScope,
    Everything,
}

/// Returns `None` if the interface doesn't exist, or has a reserved value.
fn read_arp_ignore(interface: &str) -> Option<ArpIgnore> {
    match read_ipv4_setting(interface, "arp_ignore")? {
        0 => Some(ArpIgnore::Nothing),
        1 => Some(ArpIgnore::OtherInterfaces),
        2 => Some(ArpIgnore::OtherSubnets),
        3 => Some(ArpIgnore::HostScope),
        8 => Some(ArpIgnore::Everything),
        _ => None,
    }
}

/// Whether the kernel answers ARP requests on an interface for all of the node's addresses.
pub fn answers_arp_for_any_address(interface: &str) -> bool {
    read_arp_ignore(interface) == Some(ArpIgnore::Nothing)
}

/// Whether the kernel ignores ARP requests for an interface's /32 addresses, whose subnet contains no sender.
pub fn ignores_arp_for_host_addresses(interface: &str) -> bool {
    matches!(
        read_arp_ignore(interface),
        Some(ArpIgnore::OtherSubnets | ArpIgnore::Everything)
    )
}

/// Whether a sysctl would break ARP on an interface for a hidden VIP, which is on another interface.
///
/// With `arp_announce`, an interface without an IPv4 address sends its requests from the node IP, which strict
/// neighbours ignore.
pub fn breaks_arp_for_hidden_vips(interface: &str, is_numbered: bool) -> bool {
    use ArpIgnore::{Everything, OtherInterfaces, OtherSubnets};

    matches!(
        read_arp_ignore(interface),
        Some(OtherInterfaces | OtherSubnets | Everything)
    ) || (!is_numbered && read_ipv4_setting(interface, "arp_announce") > Some(0))
}
