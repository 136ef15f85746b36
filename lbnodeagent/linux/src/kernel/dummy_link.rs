//! Manages `kube-lb0`, the interface for routed VIPs. It is a dummy link, or a veth pair if the node has Cilium or
//! the kernel doesn't support dummy links.

use std::sync::atomic::Ordering;

use crds::lbnodeagent::CALICO_DUMMY_INTERFACE;
use decisions::placement::kernel::Link;
use nix::errno::Errno;
use rtnetlink::packet_core::{DefaultNla, NLM_F_CREATE, NLM_F_EXCL};
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::RouteNetlinkMessage::{DelLink, GetLink, NewLink};
use rtnetlink::packet_route::link::{AfSpecUnspec, LinkAttribute};
use rtnetlink::{LinkDummy, LinkUnspec, LinkVeth};

use super::netlink_client::{KernelClient, KernelError, ignore_errnos};
use super::parse;

/// The maximum length of an interface name in bytes: `IFNAMSIZ` from `linux/if.h`, minus the terminating NUL.
const MAX_INTERFACE_NAME_LEN: usize = 15;

/// The attribute inside `IFLA_AF_SPEC` that holds a link's IPv4 settings (`linux/if_link.h`).
const IFLA_INET_CONF: u16 = 1;

/// The ID of the `promote_secondaries` setting, from `linux/ip.h`.
const IPV4_DEVCONF_PROMOTE_SECONDARIES: u16 = 20;

/// The type of link that is actually used for routed VIPs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DummyKind {
    Dummy,
    /// A veth pair with ARP disabled. [`veth_peer_name`] returns the name of its other end.
    VethPair,
    /// An existing link of another type. The string is its kind, which is empty for a physical NIC.
    Other(String),
}

impl DummyKind {
    fn from_link(link: &Link) -> Self {
        match link.kind.as_str() {
            "dummy" => Self::Dummy,
            "veth" => Self::VethPair,
            other => Self::Other(other.to_owned()),
        }
    }
}

/// The interface for routed VIPs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DummyLink {
    pub index: u32,
    pub kind: DummyKind,
    /// Whether the link was just created.
    pub is_new: bool,
}

/// Returns the name for the other end of a veth pair that replaces a dummy link. The result always differs from `name`,
/// even after truncation.
pub fn veth_peer_name(name: &str) -> String {
    let suffix = if name.ends_with("-peer") { "-twin" } else { "-peer" };
    let (stem, _) = name.split_at(name.floor_char_boundary(MAX_INTERFACE_NAME_LEN - suffix.len()));
    format!("{stem}{suffix}")
}

impl KernelClient {
    /// Makes sure that a link called `name` exists and is up. An existing link is used regardless of its type.
    /// Otherwise a dummy link is created, or a veth pair with ARP disabled if the kernel doesn't support dummy links.
    ///
    /// This also enables `promote_secondaries`, so that removing a subnet's first address doesn't remove the others.
    /// That matters if the aggregation is wider than /32, because the first VIP is then the primary address. The
    /// setting is written over netlink, because a container with only `NET_ADMIN` can't write to `/proc/sys`.
    pub fn ensure_dummy(&self, name: &str) -> Result<DummyLink, KernelError> {
        match self.find_link(name)? {
            Some(link) => self.set_up_dummy(&link, false),
            None => self.set_up_dummy(&self.create_dummy(name)?, true),
        }
    }

    /// Like [`Self::ensure_dummy`], but creates a veth pair. An existing dummy link is removed with its addresses.
    pub fn ensure_veth_pair(&self, name: &str) -> Result<DummyLink, KernelError> {
        match self.find_link(name)? {
            Some(link) if link.kind == "dummy" => self.remove_link(name)?,
            Some(link) => return self.set_up_dummy(&link, false),
            None => {}
        }
        self.create_veth_pair(name)?;
        self.set_up_dummy(&self.find_created_link(name)?, true)
    }

    fn set_up_dummy(&self, link: &Link, is_new: bool) -> Result<DummyLink, KernelError> {
        let (name, kind) = (link.name.as_str(), DummyKind::from_link(link));
        let mut change = LinkUnspec::new_with_index(link.index).up();
        if is_new && kind == DummyKind::VethPair {
            change = change.arp(false);
            // The peer must be up for the interface to have a carrier.
            let peer = LinkUnspec::new_with_name(&veth_peer_name(name)).arp(false).up();
            self.request(format_args!("set the peer of {name} up"), 0, NewLink(peer.build()))?;
        }
        if !link.is_up || is_new {
            self.request(format_args!("set {name} up"), 0, NewLink(change.build()))?;
        }

        if let Err(error) = self.promote_secondaries(link.index) {
            tracing::debug!(%error, link = name, "cannot set promote_secondaries");
        }
        let index = match name {
            CALICO_DUMMY_INTERFACE => &self.calico_dummy_index,
            _ => &self.dummy_index,
        };
        index.store(link.index, Ordering::Relaxed);
        Ok(DummyLink {
            index: link.index,
            kind,
            is_new,
        })
    }

    /// Removes the link called `name`, with its addresses and the other end of a veth pair. It isn't an error if the
    /// link doesn't exist. A link that the agent can't have created, such as a bond or a VLAN, is left alone.
    pub fn remove_dummy(&self, name: &str) -> Result<(), KernelError> {
        match self.find_link(name)? {
            Some(link) if link.kind == "dummy" || (link.kind == "veth" && link.is_noarp) => self.remove_link(name),
            _ => Ok(()),
        }
    }

    fn remove_link(&self, name: &str) -> Result<(), KernelError> {
        let request = DelLink(LinkUnspec::new_with_name(name).build());
        let result = self.request(format_args!("remove {name}"), 0, request);
        ignore_errnos(result.map(drop), &[Errno::ENODEV])
    }

    pub(super) fn find_link(&self, name: &str) -> Result<Option<Link>, KernelError> {
        match self.request("find a link", 0, GetLink(LinkUnspec::new_with_name(name).build())) {
            Ok(Some(NewLink(message))) => Ok(Some(parse::link(&message))),
            Err(error) if !error.has_errno(&[Errno::ENODEV]) => Err(error),
            _ => Ok(None),
        }
    }

    pub(super) fn create_dummy(&self, name: &str) -> Result<Link, KernelError> {
        let dummy = NewLink(LinkDummy::new(name).build());
        let result = self.request(
            format_args!("create dummy link {name}"),
            NLM_F_CREATE | NLM_F_EXCL,
            dummy,
        );
        match result {
            Err(error) if error.has_errno(&[Errno::EOPNOTSUPP]) => self.create_veth_pair(name)?,
            result => ignore_errnos(result.map(drop), &[Errno::EEXIST])?,
        }
        self.find_created_link(name)
    }

    fn create_veth_pair(&self, name: &str) -> Result<(), KernelError> {
        // If an earlier veth pair was renamed, its other end still has the name that the new pair needs.
        let orphan = self.find_link(&veth_peer_name(name))?;
        if orphan.is_some_and(|link| DummyKind::from_link(&link) == DummyKind::VethPair) {
            self.remove_link(&veth_peer_name(name))?;
        }

        let pair = NewLink(LinkVeth::new(name, &veth_peer_name(name)).build());
        let result = self.request(format_args!("create veth pair {name}"), NLM_F_CREATE | NLM_F_EXCL, pair);
        ignore_errnos(result.map(drop), &[Errno::EEXIST])
    }

    fn find_created_link(&self, name: &str) -> Result<Link, KernelError> {
        let created = self.find_link(name)?;
        created.ok_or_else(|| KernelError::refused(format_args!("find {name}"), Errno::ENODEV.into()))
    }

    pub fn promote_secondaries(&self, index: u32) -> Result<(), KernelError> {
        self.enable_ipv4_setting(index, IPV4_DEVCONF_PROMOTE_SECONDARIES, "promote secondary addresses")
    }

    /// Sets one of a link's IPv4 settings to 1. `operation` describes the change for error messages.
    pub(super) fn enable_ipv4_setting(&self, index: u32, setting: u16, operation: &str) -> Result<(), KernelError> {
        // Encode the request by hand. The kernel dumps these settings as an array, but expects one attribute per
        // setting in a request, and the netlink library can't write that format.
        let setting = encode_attribute(setting, &1_u32.to_ne_bytes());
        let family = u8::from(AddressFamily::Inet).into();
        let inet = DefaultNla::new(family, encode_attribute(IFLA_INET_CONF, &setting));
        let attribute = LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Other(inet)]);
        let change = LinkUnspec::new_with_index(index).append_extra_attribute(attribute);
        self.request(operation, 0, NewLink(change.build())).map(drop)
    }
}

/// Encodes a netlink attribute (`struct nlattr` in `linux/netlink.h`) as its length, type and value. No padding is
/// added, so the value's length must be a multiple of four.
fn encode_attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    const HEADER_LEN: usize = 4;
    let length = u16::try_from(HEADER_LEN + value.len()).unwrap_or(u16::MAX);
    [&length.to_ne_bytes(), &kind.to_ne_bytes(), value].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn veth_peer_name_fits_ifnamsiz() {
        for (name, expected) in [
            ("kube-lb0", "kube-lb0-peer"),
            ("a", "a-peer"),
            ("kube-lb0-a-peer", "kube-lb0-a-twin"),
            ("exactly-15-long", "exactly-15-peer"),
            ("loadbäläncér", "loadbälä-peer"),
        ] {
            assert_eq!(veth_peer_name(name), expected);
            assert!(veth_peer_name(name).len() <= MAX_INTERFACE_NAME_LEN, "{name}");
        }
    }
}
