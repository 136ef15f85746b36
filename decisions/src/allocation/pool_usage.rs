//! How full a group is.

/// How full a group is, by family.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PoolUsage {
    /// Addresses that Services have.
    pub used: u64,
    /// Addresses free, saturating.
    pub free: u64,
    /// Reserved and quarantined addresses, saturating.
    pub excluded: u64,
}
