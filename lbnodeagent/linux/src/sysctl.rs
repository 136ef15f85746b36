//! Reads the kernel's network sysctls.

/// Reads a numeric sysctl. `name` is its path relative to `/proc/sys/net`.
pub fn read_sysctl(name: &str) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/sys/net/{name}"));
    text.ok()?.trim().parse().ok()
}
