//! Applies address changes to the kernel. The changes are idempotent, and are sent in batches.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crds::Family;
use decisions::placement::kernel::{
    ADDRESS_METRIC, ADDRESS_PROTOCOL, AddressChange, AddressLifetime, CONTROL_PLANE_VIP_METRIC,
    CONTROL_PLANE_VIP_PROTOCOL, IPVS_INTERFACE, KernelAddress, VipAddress,
};
use nix::errno::Errno;
use rtnetlink::AddressMessageBuilder;
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use rtnetlink::packet_route::RouteNetlinkMessage::{DelAddress, NewAddress};
use rtnetlink::packet_route::address::{
    AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage, AddressProtocol, AddressScope, CacheInfo,
};

use super::netlink_client::{AddressMark, KernelClient, KernelError, ignore_errnos};
use super::parse::INFINITY_LIFE_TIME;

/// The netlink flags for adding an address that must not exist yet.
const CREATE_FLAGS: u16 = NLM_F_CREATE | NLM_F_EXCL;
/// The netlink flags for adding an address, or updating it in place if it exists.
const REPLACE_FLAGS: u16 = NLM_F_CREATE | NLM_F_REPLACE;

/// The errors that mean that an address to be removed is already gone.
const NOT_FOUND_ERRNOS: [Errno; 4] = [Errno::EADDRNOTAVAIL, Errno::ENODEV, Errno::ENOENT, Errno::ENXIO];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddAddressOutcome {
    New,
    /// The address already existed, and was kept. If it has a finite lifetime, that was renewed.
    Present,
    /// A managed address already existed with a different prefix length or flags, and was replaced.
    Replaced,
    /// Another program had already added the address. It is left unchanged, and the agent will never remove it.
    Foreign,
}

/// A change and its result.
#[derive(Debug)]
pub struct AddressChangeResult {
    pub change: AddressChange,
    /// The outcome is `None` for every change except an addition.
    pub result: Result<Option<AddAddressOutcome>, KernelError>,
}

impl KernelClient {
    /// Applies the changes in batches: first all additions, then refreshes, replacements and removals. A failed change
    /// doesn't block the others. Within each group, the results are in the same order as the changes.
    ///
    /// A VIP that becomes an anycast address is removed from its old link first, because the kernel requires that.
    pub async fn apply(&self, changes: &[AddressChange]) -> Vec<AddressChangeResult> {
        let new_anycast = changes.iter().filter_map(|change| match change {
            AddressChange::Add(vip) => vip.anycast_link.map(|_| vip.ip),
            _ => None,
        });
        let new_anycast: BTreeSet<IpAddr> = new_anycast.collect();
        let removals = changes.iter().filter_map(|change| match *change {
            AddressChange::Remove { link, ip, prefix_len } => Some((link, ip, prefix_len)),
            _ => None,
        });
        let (early_removals, removals): (Vec<_>, Vec<_>) = removals.partition(|(_, ip, _)| new_anycast.contains(ip));

        let mut applied = self.apply_removals(&early_removals);
        applied.extend(self.apply_additions(changes));
        if let Err(error) = self.protect_secondaries(changes) {
            tracing::warn!(%error, "cannot list the addresses that the kernel would remove together with a VIP");
        }
        if let Err(error) = self.move_to_ipvs_interface(&removals) {
            tracing::warn!(%error, "open connections may pause until kube-proxy looks at all addresses");
        }

        let refreshed = changes.iter().filter_map(|change| match change {
            AddressChange::Refresh(vip) => Some(*vip),
            _ => None,
        });
        let refreshed: Vec<VipAddress> = refreshed.collect();
        let results = refreshed.iter().zip(self.request_additions(&refreshed, true));
        applied.extend(results.map(|(vip, result)| AddressChangeResult {
            change: AddressChange::Refresh(*vip),
            result: result.map(|()| None),
        }));

        for &change in changes {
            if let AddressChange::Replace { old_prefix_len, new } = change {
                let result = self.replace_address(old_prefix_len, &new).map(|()| None);
                applied.push(AddressChangeResult { change, result });
            }
        }

        self.update_source_routes(&applied, &removals);
        applied.extend(self.apply_removals(&removals));

        self.correct_changed_vips(changes).await;
        applied
    }

    /// Adds the control-plane VIP, or refreshes its lifetime. It is marked differently from Service VIPs.
    pub fn add_control_plane_vip(&self, vip: &VipAddress) -> Result<(), KernelError> {
        let mark = self
            .mark
            .attribute(CONTROL_PLANE_VIP_PROTOCOL, CONTROL_PLANE_VIP_METRIC);
        let request = NewAddress(vip_message(vip, mark));
        let operation = format_args!("add {}/{} on link {}", vip.ip, vip.prefix_len, vip.link);
        self.request(operation, REPLACE_FLAGS, request).map(drop)
    }

    /// Adds VIPs to their links, and marks them as managed. It isn't an error if an address already exists: see
    /// [`AddAddressOutcome`].
    ///
    /// An IPv4 VIP gets a broadcast address, as with `ip address add … brd +`, unless it is a /31 or /32. An IPv6 VIP
    /// skips duplicate address detection, because the previous owner may still answer during a takeover.
    fn apply_additions(&self, changes: &[AddressChange]) -> Vec<AddressChangeResult> {
        let vips = changes.iter().filter_map(|change| match change {
            AddressChange::Add(vip) => Some(*vip),
            _ => None,
        });
        let vips: Vec<VipAddress> = vips.collect();
        let results = self.request_additions(&vips, false);

        // If some addresses already exist, list them once to find out who added them.
        let mut actual = None;
        if results.iter().any(is_existing_error) {
            match self.list_addresses_on(&vips.iter().map(|vip| vip.link).collect()) {
                Ok(addresses) => actual = Some(addresses),
                Err(error) => tracing::warn!(%error, "cannot check whether this agent added the existing addresses"),
            }
        }

        let applied = vips.into_iter().zip(results).map(|(vip, result)| AddressChangeResult {
            change: AddressChange::Add(vip),
            result: match &actual {
                Some(actual) if is_existing_error(&result) => self.reconcile_existing(&vip, actual).map(Some),
                _ => result.map(|()| Some(AddAddressOutcome::New)),
            },
        });
        applied.collect()
    }

    fn apply_removals(&self, removals: &[(u32, IpAddr, u8)]) -> Vec<AddressChangeResult> {
        let removed = removals.iter().zip(self.request_removals(removals));
        let applied = removed.map(|(&(link, ip, prefix_len), result)| AddressChangeResult {
            change: AddressChange::Remove { link, ip, prefix_len },
            result: result.map(|()| None),
        });
        applied.collect()
    }

    /// Replaces a managed address. An IPv6 address with an unchanged prefix length and anycast link is updated in place.
    /// If an IPv4 prefix length changes, the new address is added before the old one is removed, because IPv4 allows
    /// both at once. In all other cases, the old address must be removed first.
    fn replace_address(&self, old_prefix_len: u8, new: &VipAddress) -> Result<(), KernelError> {
        let same_prefix = old_prefix_len == new.prefix_len;
        let same_anycast_link = self.lock_anycast().uplink_of(new.link, new.ip) == new.anycast_link;
        if new.ip.is_ipv6() && same_prefix && same_anycast_link {
            self.request_add(new, true)
        } else if new.ip.is_ipv4() && !same_prefix {
            ignore_errnos(self.request_add(new, false), &[Errno::EEXIST])?;
            self.request_remove(new.link, new.ip, old_prefix_len)
        } else {
            self.request_remove(new.link, new.ip, old_prefix_len)?;
            self.request_add(new, false)
        }
    }

    /// Handles `EEXIST` by updating the existing address, unless another program added it.
    fn reconcile_existing(&self, vip: &VipAddress, actual: &[KernelAddress]) -> Result<AddAddressOutcome, KernelError> {
        let is_same = |address: &&KernelAddress| (address.link, address.ip) == (vip.link, vip.ip);
        match actual
            .iter()
            .filter(is_same)
            .find(|address| vip.ip.is_ipv6() || address.prefix_len == vip.prefix_len)
        {
            // The address has been removed since the request failed.
            None => self.request_add(vip, false).map(|()| AddAddressOutcome::New),
            Some(address) if !address.is_managed => Ok(AddAddressOutcome::Foreign),
            Some(address) if !vip.has_same_flags(address) => {
                self.replace_address(address.prefix_len, vip)?;
                Ok(AddAddressOutcome::Replaced)
            }
            Some(address) if vip.valid == AddressLifetime::Forever && vip.is_satisfied_by(address) => {
                self.cache.add(vip);
                Ok(AddAddressOutcome::Present)
            }
            // Update the address in place, which refreshes its lifetimes.
            Some(_) => self.request_add(vip, true).map(|()| AddAddressOutcome::Present),
        }
    }

    /// Makes sure that removing a VIP doesn't remove other addresses too. Unless the link has `promote_secondaries`
    /// set, removing a subnet's primary IPv4 address also removes all of its secondary addresses, which can include the
    /// node IP.
    fn protect_secondaries(&self, changes: &[AddressChange]) -> Result<(), KernelError> {
        // A /32 has no secondaries.
        let removed = changes.iter().filter(|change| match change {
            AddressChange::Add(_) | AddressChange::Refresh(_) => false,
            AddressChange::Replace { old_prefix_len, .. } => *old_prefix_len < 32,
            AddressChange::Remove { prefix_len, .. } => *prefix_len < 32,
        });
        let removed: BTreeSet<_> = removed.map(AddressChange::key).filter(|(_, ip)| ip.is_ipv4()).collect();
        if removed.is_empty() {
            return Ok(());
        }

        let actual = self.list_addresses_on(&removed.iter().map(|(link, _)| *link).collect())?;
        let primaries = actual
            .iter()
            .filter(|address| !address.is_secondary)
            .filter(|address| removed.contains(&(address.link, address.ip)));
        let secondaries = || actual.iter().filter(|address| address.is_secondary);
        let has_secondaries = |primary: &&KernelAddress| secondaries().any(|other| other.is_in_same_subnet(primary));
        let links: BTreeSet<u32> = primaries.filter(has_secondaries).map(|address| address.link).collect();

        for link in links {
            self.promote_secondaries(link)?;
        }
        Ok(())
    }

    /// If kube-proxy runs in IPVS mode, adds the VIPs that are about to be removed to its interface. kube-proxy would
    /// do that itself in its next full sync, up to 30 s later. Until then, the kernel would route the packets of open
    /// connections away instead of handling them locally. kube-proxy cleans up any addresses that no Service uses.
    fn move_to_ipvs_interface(&self, removals: &[(u32, IpAddr, u8)]) -> Result<(), KernelError> {
        if removals.is_empty() {
            return Ok(());
        }
        let Some(link) = self.find_link(IPVS_INTERFACE)? else {
            return Ok(());
        };

        let ips = removals.iter().map(|(_, ip, _)| *ip);
        let to_request = |ip| NewAddress(base_message(link.index, ip, Family::of(ip).bits()));
        let requests = ips.clone().map(to_request);
        for (ip, result) in ips.zip(self.requests.send_batched(CREATE_FLAGS, requests)) {
            let operation = format_args!("add {ip} to {IPVS_INTERFACE}");
            let result = result.map_err(|reason| KernelError::refused(operation, reason));
            ignore_errnos(result, &[Errno::EEXIST])?;
        }
        Ok(())
    }

    fn request_add(&self, vip: &VipAddress, in_place: bool) -> Result<(), KernelError> {
        self.request_additions(&[*vip], in_place).pop().unwrap_or(Ok(()))
    }

    /// Adds addresses, or updates existing ones if `in_place` is set. Returns one result per address, in the same
    /// order.
    fn request_additions(&self, vips: &[VipAddress], in_place: bool) -> Vec<Result<(), KernelError>> {
        let joins: Vec<_> = vips.iter().map(|vip| self.join_anycast(vip)).collect();
        let ready = vips.iter().zip(&joins).filter(|(_, join)| join.is_ok());
        let ready: Vec<VipAddress> = ready.map(|(vip, _)| *vip).collect();
        let mut additions = self.send_additions(&ready, in_place).into_iter();

        let results = vips.iter().zip(joins).map(|(vip, join)| {
            let is_newly_joined = join?;
            let result = additions.next().unwrap_or(Ok(()));
            if !is_newly_joined {
                return result;
            }
            let result = result.and_then(|()| self.remove_anycast_route(vip));
            result.inspect_err(|_| self.lock_anycast().leave(vip.link, vip.ip))
        });
        results.collect()
    }

    fn send_additions(&self, vips: &[VipAddress], in_place: bool) -> Vec<Result<(), KernelError>> {
        // Update the cache first, because the kernel sends its notifications before it responds to the request.
        let cached: Vec<_> = vips.iter().map(|vip| self.cache.add(vip)).collect();

        let flags = if in_place { REPLACE_FLAGS } else { CREATE_FLAGS };
        let mark = self.mark.attribute(ADDRESS_PROTOCOL, ADDRESS_METRIC);
        let requests = vips.iter().map(|vip| NewAddress(vip_message(vip, mark.clone())));
        let results = self.requests.send_batched(flags, requests).into_iter();

        let results = vips.iter().zip(cached).zip(results).map(|((vip, cached), result)| {
            result.map_err(|reason| {
                self.cache.restore(vip.link, vip.ip, cached);
                let operation = format_args!("add {}/{} on link {}", vip.ip, vip.prefix_len, vip.link);
                KernelError::refused(operation, reason)
            })
        });
        results.collect()
    }

    pub fn request_remove(&self, link: u32, ip: IpAddr, prefix_len: u8) -> Result<(), KernelError> {
        self.request_removals(&[(link, ip, prefix_len)]).pop().unwrap_or(Ok(()))
    }

    /// Removes addresses, each given as a link index, IP and prefix length. It isn't an error if an address is already
    /// gone. Returns one result per address, in the same order.
    fn request_removals(&self, removals: &[(u32, IpAddr, u8)]) -> Vec<Result<(), KernelError>> {
        let uncache = |&(link, ip, prefix_len)| self.cache.remove(link, ip, prefix_len);
        let cached: Vec<_> = removals.iter().map(uncache).collect();

        let to_request = |&(link, ip, prefix_len)| DelAddress(base_message(link, ip, prefix_len));
        let results = self.requests.send_batched(0, removals.iter().map(to_request));

        let results = removals
            .iter()
            .zip(cached)
            .zip(results)
            .map(|(((link, ip, prefix_len), cached), result)| {
                let operation = format_args!("remove {ip}/{prefix_len} from link {link}");
                let result = result.map_err(|reason| KernelError::refused(operation, reason));
                let result = ignore_errnos(result, &NOT_FOUND_ERRNOS);
                if result.is_ok() {
                    self.lock_anycast().leave(*link, *ip);
                } else if cached.is_some() {
                    self.cache.restore(*link, *ip, cached);
                }
                result
            });
        results.collect()
    }
}

impl AddressMark {
    fn attribute(self, protocol: u8, metric: u32) -> AddressAttribute {
        match self {
            Self::Protocol => AddressAttribute::Protocol(AddressProtocol::Other(protocol)),
            Self::Metric => AddressAttribute::RoutePriority(metric),
        }
    }
}

fn is_existing_error(result: &Result<(), KernelError>) -> bool {
    matches!(result, Err(error) if error.has_errno(&[Errno::EEXIST]))
}

/// Builds an address message with the link index, IP and prefix length. For IPv4 prefixes shorter than /31, it includes
/// the broadcast address.
fn base_message(link: u32, ip: IpAddr, prefix_len: u8) -> AddressMessage {
    let mut message = match ip {
        IpAddr::V4(ip) => AddressMessageBuilder::<Ipv4Addr>::new().address(ip, prefix_len).build(),
        IpAddr::V6(ip) => AddressMessageBuilder::<Ipv6Addr>::new().address(ip, prefix_len).build(),
    };
    message.header.index = link;
    message
}

fn vip_message(vip: &VipAddress, mark: AddressAttribute) -> AddressMessage {
    let mut message = base_message(vip.link, vip.ip, vip.prefix_len);
    if vip.is_link_scoped {
        message.header.scope = AddressScope::Link;
    }

    let mut flags = AddressFlags::empty();
    flags.set(AddressFlags::Nodad, vip.ip.is_ipv6());
    flags.set(AddressFlags::Noprefixroute, vip.no_prefix_route);
    if !flags.is_empty() {
        // Also put the low eight flag bits in the header, for kernels that don't support the flags attribute.
        let low = flags.bits().to_le_bytes()[0];
        message.header.flags = AddressHeaderFlags::from_bits_retain(low);
        message.attributes.push(AddressAttribute::Flags(flags));
    }

    let seconds = |lifetime| match lifetime {
        AddressLifetime::Forever => INFINITY_LIFE_TIME,
        AddressLifetime::Seconds(seconds) => seconds,
    };
    let valid = seconds(vip.valid);
    let preferred = seconds(vip.preferred).min(valid);
    let mut cache = CacheInfo::default();
    cache.ifa_valid = valid;
    cache.ifa_preferred = if vip.is_deprecated { 0 } else { preferred };
    message.attributes.push(AddressAttribute::CacheInfo(cache));

    message.attributes.push(mark);
    message
}
