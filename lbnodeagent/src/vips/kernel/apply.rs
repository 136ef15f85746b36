//! Carrying out changes of addresses: idempotent, and many at a time.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crds::Family;
use nix::errno::Errno;
use rtnetlink::AddressMessageBuilder;
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::address::{
    AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage, AddressProtocol, CacheInfo,
};

use super::parse::FOREVER;
use super::{ADDRESS_METRIC, ADDRESS_PROTOCOL, Address, IPVS_INTERFACE};
use super::{Change, Lifetime, VipAddress};
use super::{Kernel, KernelError, Mark, tolerate_existing};

/// Flags of a request for an address that is not there yet.
const ADD: u16 = NLM_F_CREATE | NLM_F_EXCL;

/// The answers that mean that an address is not there to be removed.
const GONE: [Errno; 4] = [Errno::EADDRNOTAVAIL, Errno::ENODEV, Errno::ENOENT, Errno::ENXIO];

/// Result of adding an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Added {
    /// The address was added.
    New,
    /// The address was there already and stays; a finite lifetime begins anew.
    Present,
    /// Our address was there with another prefix or other flags, and was replaced.
    Replaced,
    /// Somebody else put it there: it answers, stays as it is, and will not be removed by this agent.
    Foreign,
}

/// A change and what became of it.
#[derive(Debug)]
pub struct Applied {
    /// The change.
    pub change: Change,
    /// For additions what was found; `None` for replacements and removals.
    pub result: Result<Option<Added>, KernelError>,
}

impl Kernel {
    /// Carries out changes, in the order of [`super::difference`]: all additions, then replacements, then removals,
    /// each many at a time. A change that fails does not hold up the others. Answers in the order given within each
    /// kind.
    pub async fn apply(&self, changes: &[Change]) -> Vec<Applied> {
        let mut applied = Vec::with_capacity(changes.len());
        applied.extend(self.apply_additions(changes).await);
        if let Err(error) = self.spare_secondaries(changes).await {
            tracing::warn!(%error, "cannot list the addresses that the kernel would remove together with a VIP");
        }
        if let Err(error) = self.leave_to_ipvs(changes).await {
            tracing::warn!(%error, "open connections may pause until kube-proxy looks at all addresses");
        }
        for change in changes {
            let result = match change {
                Change::Refresh(vip) => self.request_add(vip, true),
                Change::Replace { old_prefix_len, new } => self.replace(*old_prefix_len, new),
                Change::Add(_) | Change::Remove { .. } => continue,
            };
            let result = result.map(|()| None);
            applied.push(Applied {
                change: *change,
                result,
            });
        }
        let removals = changes.iter().filter_map(|change| match *change {
            Change::Remove { link, ip, prefix_len } => Some((link, ip, prefix_len)),
            _ => None,
        });
        let removals: Vec<_> = removals.collect();
        let results = self.request_removals(&removals);
        let removed = removals.into_iter().zip(results);
        applied.extend(removed.map(|((link, ip, prefix_len), result)| Applied {
            change: Change::Remove { link, ip, prefix_len },
            result: result.map(|()| None),
        }));
        applied
    }

    /// Puts VIPs on their links and marks them. An address that is already there is no error, see [`Added`].
    ///
    /// IPv4 gets a broadcast address as `ip address add … brd +` gives it (none from /31 on). IPv6 skips duplicate
    /// address detection: on a take-over the previous owner may still answer, and the VIP must not wait for it.
    async fn apply_additions(&self, changes: &[Change]) -> Vec<Applied> {
        let vips = changes.iter().filter_map(|change| match change {
            Change::Add(vip) => Some(*vip),
            _ => None,
        });
        let vips: Vec<VipAddress> = vips.collect();
        let results = self.request_additions(&vips, false).into_iter();
        let results = results.map(|result| result.map(|()| Added::New));
        let mut results: Vec<(VipAddress, Result<Added, KernelError>)> = vips.into_iter().zip(results).collect();
        // One dump tells about all that exist already.
        let exists =
            |result: &Result<Added, KernelError>| matches!(result, Err(error) if error.is_any_of(&[Errno::EEXIST]));
        if results.iter().any(|(_, result)| exists(result)) {
            match self.addresses().await {
                Ok(actual) => {
                    for (vip, result) in &mut results {
                        if exists(result) {
                            *result = self.settle_existing(vip, &actual);
                        }
                    }
                }
                Err(error) => tracing::warn!(%error, "cannot check whether this agent added the existing addresses"),
            }
        }
        results
            .into_iter()
            .map(|(vip, result)| Applied {
                change: Change::Add(vip),
                result: result.map(Some),
            })
            .collect()
    }

    /// Makes an address of ours what it should be. IPv4 holds the same address with two masks, so the new one comes
    /// first; IPv6 does not, but changes everything except the prefix in place.
    fn replace(&self, old_prefix_len: u8, new: &VipAddress) -> Result<(), KernelError> {
        let same_prefix = old_prefix_len == new.prefix_len;
        if new.ip.is_ipv6() && same_prefix {
            self.request_add(new, true)
        } else if new.ip.is_ipv4() && !same_prefix {
            tolerate_existing(self.request_add(new, false))?;
            self.request_remove(new.link, new.ip, old_prefix_len)
        } else {
            self.request_remove(new.link, new.ip, old_prefix_len)?;
            self.request_add(new, false)
        }
    }

    /// The kernel says the address exists already: makes it as wanted if it is ours.
    fn settle_existing(&self, vip: &VipAddress, actual: &[Address]) -> Result<Added, KernelError> {
        let same = |address: &&Address| (address.link, address.ip) == (vip.link, vip.ip);
        let found = actual
            .iter()
            .filter(same)
            .find(|address| vip.ip.is_ipv6() || address.prefix_len == vip.prefix_len);
        match found {
            // Gone again in the meantime.
            None => self.request_add(vip, false).map(|()| Added::New),
            Some(address) if !address.is_ours => Ok(Added::Foreign),
            Some(address) if vip.valid == Lifetime::Forever && !vip.is_met_by(address) => {
                self.replace(address.prefix_len, vip)?;
                Ok(Added::Replaced)
            }
            Some(_) if vip.valid == Lifetime::Forever => {
                self.held.add(vip);
                Ok(Added::Present)
            }
            // Refreshes the lifetime.
            Some(_) => self.request_add(vip, true).map(|()| Added::Present),
        }
    }

    /// Makes sure that no other address goes with one of ours. When the primary IPv4 address of a subnet is removed the
    /// kernel removes the others as well, the node's own among them, unless the link has `promote_secondaries`.
    async fn spare_secondaries(&self, changes: &[Change]) -> Result<(), KernelError> {
        let is_v4 = |change: &&Change| matches!(change.key().1, IpAddr::V4(_));
        // One with a whole subnet to itself has nobody beside it.
        let goes = |change: &&Change| match change {
            Change::Add(_) | Change::Refresh(_) => false,
            Change::Replace { old_prefix_len, .. } => *old_prefix_len < 32,
            Change::Remove { prefix_len, .. } => *prefix_len < 32,
        };
        let going: BTreeSet<(u32, IpAddr)> = changes.iter().filter(is_v4).filter(goes).map(Change::key).collect();
        if going.is_empty() {
            return Ok(());
        }
        let actual = self.addresses().await?;
        let primaries = actual
            .iter()
            .filter(|address| !address.is_secondary && going.contains(&(address.link, address.ip)));
        let has_others = |primary: &&Address| {
            actual
                .iter()
                .any(|other| other.is_secondary && other.is_beside(primary))
        };
        let links: BTreeSet<u32> = primaries.filter(has_others).map(|address| address.link).collect();
        for link in links {
            self.promote_secondaries(link).await?;
        }
        Ok(())
    }

    /// Where kube-proxy is in IPVS mode, puts addresses that go where it puts those that no other interface has. It does so itself when it
    /// next looks at all of them, within half a minute; until then the kernel would send on what comes by connections that are open here.
    /// Of what no Service has any more it takes them off there.
    async fn leave_to_ipvs(&self, changes: &[Change]) -> Result<(), KernelError> {
        let going: Vec<IpAddr> = changes
            .iter()
            .filter(|change| is_removal(change))
            .map(|change| change.key().1)
            .collect();
        if going.is_empty() {
            return Ok(());
        }
        let Some(link) = self.find_link(IPVS_INTERFACE).await? else {
            return Ok(());
        };
        let requests = going.iter().map(|ip| {
            let message = plain_message(link.index, *ip, Family::of(*ip).bits());
            RouteNetlinkMessage::NewAddress(message)
        });
        let results = self.requests.carry_out(ADD, requests).into_iter();
        let refused = |(ip, result): (&IpAddr, io::Result<()>)| {
            let result =
                result.map_err(|reason| KernelError::refused(format_args!("add {ip} to {IPVS_INTERFACE}"), reason));
            tolerate_existing(result)
        };
        going.iter().zip(results).try_for_each(refused)
    }

    fn request_add(&self, vip: &VipAddress, in_place: bool) -> Result<(), KernelError> {
        self.request_additions(std::slice::from_ref(vip), in_place)
            .pop()
            .unwrap_or(Ok(()))
    }

    /// Asks for addresses, or for those that exist to become as wanted. Answers in their order.
    fn request_additions(&self, vips: &[VipAddress], in_place: bool) -> Vec<Result<(), KernelError>> {
        // First: the kernel tells of them before it answers.
        let before: Vec<_> = vips.iter().map(|vip| self.held.add(vip)).collect();
        let flags = if in_place { NLM_F_CREATE | NLM_F_REPLACE } else { ADD };
        let requests = vips
            .iter()
            .map(|vip| RouteNetlinkMessage::NewAddress(message(vip, self.mark)));
        let results = self.requests.carry_out(flags, requests).into_iter();
        let answered = vips.iter().zip(before).zip(results).map(|((vip, before), result)| {
            result.map_err(|reason| {
                self.held.set(vip.link, vip.ip, before);
                let what = format_args!("add {}/{} on link {}", vip.ip, vip.prefix_len, vip.link);
                KernelError::refused(what, reason)
            })
        });
        answered.collect()
    }

    fn request_remove(&self, link: u32, ip: IpAddr, prefix_len: u8) -> Result<(), KernelError> {
        self.request_removals(&[(link, ip, prefix_len)]).pop().unwrap_or(Ok(()))
    }

    /// Asks for addresses of links, with the lengths of their prefixes, to be taken off. One that is not there is no error. Answers in
    /// their order.
    fn request_removals(&self, removals: &[(u32, IpAddr, u8)]) -> Vec<Result<(), KernelError>> {
        let before: Vec<_> = removals
            .iter()
            .map(|(link, ip, prefix_len)| self.held.remove(*link, *ip, *prefix_len))
            .collect();
        let requests = removals
            .iter()
            .map(|(link, ip, prefix_len)| RouteNetlinkMessage::DelAddress(plain_message(*link, *ip, *prefix_len)));
        let results = self.requests.carry_out(0, requests).into_iter();
        let answered = removals.iter().zip(before).zip(results);
        let answered = answered.map(|(((link, ip, prefix_len), before), result)| {
            let what = format_args!("remove {ip}/{prefix_len} from link {link}");
            match result.map_err(|reason| KernelError::refused(what, reason)) {
                Err(error) if error.is_any_of(&GONE) => Ok(()),
                Err(error) => {
                    if before.is_some() {
                        self.held.set(*link, *ip, before);
                    }
                    Err(error)
                }
                Ok(()) => Ok(()),
            }
        });
        answered.collect()
    }
}

const fn is_removal(change: &Change) -> bool {
    matches!(change, Change::Remove { .. })
}

/// Index, address, prefix and, for IPv4 wider than /31, the broadcast address.
fn plain_message(link: u32, ip: IpAddr, prefix_len: u8) -> AddressMessage {
    match ip {
        IpAddr::V4(ip) => AddressMessageBuilder::<Ipv4Addr>::new()
            .index(link)
            .address(ip, prefix_len)
            .build(),
        IpAddr::V6(ip) => AddressMessageBuilder::<Ipv6Addr>::new()
            .index(link)
            .address(ip, prefix_len)
            .build(),
    }
}

fn message(vip: &VipAddress, mark: Mark) -> AddressMessage {
    let mut message = plain_message(vip.link, vip.ip, vip.prefix_len);
    let mut flags = AddressFlags::empty();
    if vip.ip.is_ipv6() {
        flags |= AddressFlags::Nodad;
    }
    if vip.no_prefix_route {
        flags |= AddressFlags::Noprefixroute;
    }
    if !flags.is_empty() {
        // Flags that fit the header's byte are read from there by kernels that do not know the attribute.
        let low = flags.bits().to_le_bytes()[0];
        message.header.flags = AddressHeaderFlags::from_bits_retain(low);
        message.attributes.push(AddressAttribute::Flags(flags));
    }
    let seconds = |lifetime| match lifetime {
        Lifetime::Forever => FOREVER,
        Lifetime::Seconds(seconds) => seconds,
    };
    let valid = seconds(vip.valid);
    let preferred = if vip.ip.is_ipv6() && vip.is_deprecated {
        0
    } else {
        seconds(vip.preferred).min(valid)
    };
    let mut cache = CacheInfo::default();
    cache.ifa_valid = valid;
    cache.ifa_preferred = preferred;
    message.attributes.push(AddressAttribute::CacheInfo(cache));
    message.attributes.push(match mark {
        Mark::Protocol => AddressAttribute::Protocol(AddressProtocol::Other(ADDRESS_PROTOCOL)),
        Mark::Metric => AddressAttribute::RoutePriority(ADDRESS_METRIC),
    });
    message
}
