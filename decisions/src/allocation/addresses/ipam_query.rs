//! Queries to external IPAM providers, their responses, and their errors.
//!
//! Providers aren't trusted. A response is accepted only after [`IpamQuery::validate_response`] and `decide::offered`
//! have checked it. If a response is invalid, its addresses are returned to the provider.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crds::servicegroup::Source;
use crds::{AddressRange, Family, ServiceKey};

use super::foreign_hosts::ForeignHost;
use crate::allocation::message_parts::RedactedServices;

/// Timeout for a single request to a provider.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of addresses in a response.
pub const MAX_RESPONSE_ADDRESSES: usize = 16;

/// A request that asks an IPAM provider for a Service's addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IpamQuery {
    /// Name of the ServiceGroup.
    pub pool: String,
    pub service: ServiceKey,
    /// The Service's sharing key.
    pub sharing_key: Option<String>,
    /// Addresses from this provider that other Services with the same sharing key use.
    pub shared: Vec<IpAddr>,
    pub requested: RequestedAddresses,
    /// Whether the Service already has the requested addresses from a previous PureLB installation.
    pub is_held: bool,
    /// Whether a response with only some of the requested addresses is accepted.
    pub may_degrade: bool,
    pub avoid: AvoidedAddresses,
}

/// Addresses that the allocator would refuse. The provider must choose others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AvoidedAddresses {
    pub(crate) foreign_hosts: BTreeSet<IpAddr>,
    /// Ranges that the cluster itself uses. All queries share one list, because the list grows with the cluster and
    /// thousands of queries can be waiting.
    pub(crate) reserved: Arc<[AddressRange]>,
    /// The pools of other groups, and the external IPs of other Services.
    pub(crate) claimed: Vec<AddressRange>,
    /// Addresses that the Service may keep or share even if they are in `reserved` or `claimed`.
    pub(crate) exempt: Vec<IpAddr>,
}

impl AvoidedAddresses {
    pub fn contains(&self, ip: &IpAddr) -> bool {
        let is_taken = self
            .reserved
            .iter()
            .chain(&self.claimed)
            .any(|range| range.contains(*ip));
        self.foreign_hosts.contains(ip) || (is_taken && !self.exempt.contains(ip))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestedAddresses {
    /// Exactly these addresses.
    Explicit(Vec<IpAddr>),
    /// At least one address in each of these families.
    Families(Vec<Family>),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IpamResponse {
    /// The addresses, in response order.
    pub addresses: Vec<IpAddr>,
    /// Set if the response contains only some of the requested addresses.
    pub missing: Option<IpamError>,
}

/// Addresses to release at a provider.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReleaseTarget {
    /// All of the Service's addresses.
    All,
    /// One address. This is a string so that a malformed address from the provider can be released too.
    One(String),
}

impl ReleaseTarget {
    /// Whether `ip` is one of the addresses to release.
    pub fn includes(&self, ip: IpAddr) -> bool {
        match self {
            Self::All => true,
            Self::One(text) => ip.to_string() == *text,
        }
    }
}

/// Usage that a provider reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IpamStats {
    /// The number of addresses in use by all of the provider's clients, as `[IPv4, IPv6]`.
    pub in_use: [u64; 2],
    /// The pool size as `[IPv4, IPv6]`, if known.
    pub size: Option<[u64; 2]>,
    /// The ranges, for display.
    pub ranges: Vec<String>,
}

/// A provider failure or an invalid response. Each error text completes a sentence that starts with the provider's
/// name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IpamError {
    /// The connection failed.
    #[error("cannot be reached at {endpoint} ({cause}); start it, or correct {field}")]
    Unreachable {
        /// The provider's socket path or URL.
        endpoint: String,
        cause: String,
        /// The spec field that configures `endpoint`.
        field: &'static str,
    },
    /// The allocator doesn't trust the provider's TLS certificate.
    #[error(
        "has a certificate at {endpoint} that is not trusted ({cause}); put its CA certificate into the Secret \
         netbox-client, key ca.crt, and restart the allocator"
    )]
    Untrusted {
        /// The provider's URL.
        endpoint: String,
        cause: String,
    },
    #[error("did not answer within {} s; the allocator will try again", REQUEST_TIMEOUT.as_secs())]
    Timeout,
    /// Another client changed an address at the same time.
    #[error("reports that another client changed {0} at the same time; the allocator will try again")]
    ConcurrentChange(String),
    /// The provider has no free address.
    #[error("has no address left ({0}); add some there or delete a Service")]
    Exhausted(String),
    #[error("refused ({0}); see its log")]
    Refused(String),
    #[error("returned an unreadable response ({0}); check its version")]
    MalformedResponse(String),
    /// The response contains no addresses, or too many.
    #[error("answered with {0} addresses, but only 1 to {max} are allowed", max = MAX_RESPONSE_ADDRESSES)]
    BadAddressCount(usize),
    #[error("answered with \"{0}\", which is not an IP address")]
    InvalidAddress(String),
    #[error("answered with {0} twice")]
    DuplicateAddress(IpAddr),
    #[error("answered with {ip}, an {family} address, which was not requested", ip = .0, family = Family::of(*.0))]
    WrongFamily(IpAddr),
    #[error("answered with {0}, which is not one of the requested addresses")]
    UnrequestedAddress(IpAddr),
    #[error("did not assign the requested address {0}")]
    MissingAddress(IpAddr),
    #[error("gave no {0} address; change spec.ipFamilyPolicy or spec.ipFamilies, or add some there")]
    MissingFamily(Family),
    /// The response contains an address that another Service holds.
    #[error("gave {0}, which is in use by {1}; correct its records")]
    UsedByService(IpAddr, RedactedServices),
    /// The response contains an address that a host outside the cluster uses.
    #[error("gave {0}, which is in use by {1}; remove it from that host, or correct the provider's records")]
    UsedByForeignHost(IpAddr, ForeignHost),
    /// The response contains an address from another group's range.
    #[error("gave {0}, which is in a range of ServiceGroup \"{1}\"; remove it from that range or from the provider")]
    InOtherGroup(IpAddr, String),
}

impl IpamError {
    /// Whether the provider was unreachable or timed out.
    pub const fn is_unanswered(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Timeout)
    }

    /// Whether the error may clear up soon without intervention.
    pub const fn is_transient(&self) -> bool {
        self.is_unanswered() || matches!(self, Self::Exhausted(_) | Self::ConcurrentChange(_))
    }

    /// The stable prefix of the message, which identifies the error. If only the rest of the message changes, no new
    /// event is emitted.
    pub fn message_prefix(&self) -> String {
        match self {
            Self::Unreachable { endpoint, .. } => format!("cannot be reached at {endpoint}"),
            Self::Untrusted { endpoint, .. } => format!("has a certificate at {endpoint} that is not trusted"),
            Self::Exhausted(_) => "has no address left".to_owned(),
            Self::Refused(_) => "refused".to_owned(),
            Self::UsedByForeignHost(ip, ForeignHost { mac, .. }) => {
                format!("gave {ip}, which is in use by a host outside the cluster, MAC {mac}")
            }
            Self::MalformedResponse(_) => "returned an unreadable response".to_owned(),
            other => other.to_string(),
        }
    }
}

impl IpamQuery {
    /// Parses a response, and checks that it matches this query.
    ///
    /// # Errors
    /// Returns the first problem found in the response.
    pub fn validate_response(&self, texts: &[String]) -> Result<IpamResponse, IpamError> {
        if texts.is_empty() || texts.len() > MAX_RESPONSE_ADDRESSES {
            return Err(IpamError::BadAddressCount(texts.len()));
        }

        let mut addresses: Vec<IpAddr> = Vec::new();
        for text in texts {
            let ip = text.parse::<IpAddr>().ok();
            let ip = ip.filter(|ip| !ip.is_unspecified() && !ip.is_multicast() && !ip.is_loopback());
            let ip = ip.ok_or_else(|| IpamError::InvalidAddress(sanitize_provider_text(text)))?;
            if addresses.contains(&ip) {
                return Err(IpamError::DuplicateAddress(ip));
            }
            match &self.requested {
                RequestedAddresses::Explicit(wanted) if !wanted.contains(&ip) => {
                    return Err(IpamError::UnrequestedAddress(ip));
                }
                RequestedAddresses::Families(wanted) if !wanted.contains(&Family::of(ip)) => {
                    return Err(IpamError::WrongFamily(ip));
                }
                _ => addresses.push(ip),
            }
        }

        let missing = match &self.requested {
            RequestedAddresses::Explicit(wanted) => wanted
                .iter()
                .find(|ip| !addresses.contains(ip))
                .map(|ip| IpamError::MissingAddress(*ip)),
            RequestedAddresses::Families(wanted) => wanted
                .iter()
                .find(|family| !addresses.iter().any(|ip| Family::of(*ip) == **family))
                .map(|family| IpamError::MissingFamily(*family)),
        };

        match missing {
            Some(error) if !self.may_degrade => Err(error),
            missing => Ok(IpamResponse { addresses, missing }),
        }
    }
}

/// Shortens a provider's text for a message, and removes control characters.
pub fn sanitize_provider_text(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(64).collect()
}

/// The name to use for the provider in messages.
pub fn provider_name(source: &Source) -> &str {
    match source {
        Source::External(external) => &external.provider,
        Source::Netbox(_) => "Netbox",
        Source::Pools(_) => "its provider",
    }
}

/// Whether two address sources refer to the same external provider.
pub fn is_same_provider(source: &Source, other: &Source) -> bool {
    match (source, other) {
        (Source::External(source), Source::External(other)) => {
            source.socket == other.socket && source.provider == other.provider
        }
        (Source::Netbox(source), Source::Netbox(other)) => source.url == other.url && source.tenant == other.tenant,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use Family::{V4, V6};

    use super::*;
    use crate::fixtures::{ip, service_key};

    fn query_for(requested: RequestedAddresses) -> IpamQuery {
        IpamQuery {
            pool: "ext".into(),
            service: service_key("a"),
            sharing_key: None,
            shared: Vec::new(),
            requested,
            is_held: false,
            may_degrade: false,
            avoid: AvoidedAddresses::default(),
        }
    }

    fn validate_addresses(query: &IpamQuery, texts: &[&str]) -> Result<Vec<String>, String> {
        let texts: Vec<String> = texts.iter().map(ToString::to_string).collect();
        let response = query.validate_response(&texts).map_err(|error| error.to_string())?;
        Ok(response.addresses.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn response_must_match_the_query() {
        let ipv4 = RequestedAddresses::Families(vec![V4]);
        let dual_stack = RequestedAddresses::Families(vec![V4, V6]);
        let explicit = RequestedAddresses::Explicit(vec![ip("10.0.0.1")]);
        let many: Vec<String> = (1..=17).map(|n| format!("10.0.0.{n}")).collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();

        for (name, requested, texts, expected) in [
            ("one", &ipv4, &["10.0.0.1"][..], Ok(1)),
            ("sixteen", &ipv4, &many[..16], Ok(16)),
            ("both", &dual_stack, &["fd00::1", "10.0.0.1"], Ok(2)),
            ("the one", &explicit, &["10.0.0.1"], Ok(1)),
            (
                "none",
                &ipv4,
                &[],
                Err("answered with 0 addresses, but only 1 to 16 are allowed"),
            ),
            (
                "seventeen",
                &ipv4,
                &many,
                Err("answered with 17 addresses, but only 1 to 16 are allowed"),
            ),
            (
                "no address",
                &ipv4,
                &["10.0.0.1/24"],
                Err("answered with \"10.0.0.1/24\", which is not an IP address"),
            ),
            (
                "nowhere",
                &ipv4,
                &["0.0.0.0"],
                Err("answered with \"0.0.0.0\", which is not an IP address"),
            ),
            (
                "twice",
                &ipv4,
                &["10.0.0.1", "10.0.0.1"],
                Err("answered with 10.0.0.1 twice"),
            ),
            (
                "other family",
                &ipv4,
                &["fd00::1"],
                Err("answered with fd00::1, an IPv6 address, which was not requested"),
            ),
            (
                "half",
                &dual_stack,
                &["10.0.0.1"],
                Err("gave no IPv6 address; change spec.ipFamilyPolicy or spec.ipFamilies, or add some there"),
            ),
            (
                "other address",
                &explicit,
                &["10.0.0.2"],
                Err("answered with 10.0.0.2, which is not one of the requested addresses"),
            ),
        ] {
            let result = validate_addresses(&query_for(requested.clone()), texts).map(|ips| ips.len());
            assert_eq!(result, expected.map_err(str::to_owned), "{name}");
        }
    }

    #[test]
    fn partial_response_is_accepted_if_allowed() {
        let query = IpamQuery {
            may_degrade: true,
            ..query_for(RequestedAddresses::Families(vec![V4, V6]))
        };
        let response = query.validate_response(&["fd00::1".into()]).unwrap();
        assert_eq!(
            (response.addresses.len(), response.missing),
            (1, Some(IpamError::MissingFamily(V4)))
        );
    }
}
