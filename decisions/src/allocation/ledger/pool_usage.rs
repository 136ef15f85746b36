//! Address usage statistics for a ServiceGroup.

/// The numbers of used, free and excluded addresses that a group has in one IP family.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PoolUsage {
    /// Addresses that are assigned to Services.
    pub used: u64,
    /// Free addresses, saturating at `u64::MAX`.
    pub free: u64,
    /// Reserved and quarantined addresses that no Service holds, saturating at `u64::MAX`.
    pub excluded: u64,
}
