//! Asking other people's address books: what is asked, what may be answered, and what can be wrong.
//!
//! No provider is trusted: an answer counts once [`Query::check`] and the
//! allocator (`decide::offered`) find nothing wrong with it, and what was answered wrongly is given back.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use crds::servicegroup::Source;
use crds::{Family, ServiceKey};

use crate::allocation::sentence::Others;
use crate::allocation::strangers::Stranger;

/// How long a provider may take for one answer.
pub const PATIENCE: Duration = Duration::from_secs(5);

/// Most addresses in an answer.
pub const MOST_ADDRESSES: usize = 16;

/// A request to a provider for a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Query {
    /// Name of the ServiceGroup.
    pub pool: String,
    /// The Service.
    pub service: ServiceKey,
    /// The key with which the Service shares addresses.
    pub sharing_key: Option<String>,
    /// The addresses that other Services of that key have from this provider.
    pub shared: Vec<IpAddr>,
    /// Requested addresses.
    pub want: Want,
    /// Whether the Service has these addresses already, from a PureLB that was there before.
    pub is_held: bool,
    /// Whether a part is better than nothing.
    pub may_degrade: bool,
    /// Addresses that hosts outside the cluster have: others are wanted.
    pub avoid: BTreeSet<IpAddr>,
}

/// Which addresses are asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Want {
    /// These and no others.
    Explicit(Vec<IpAddr>),
    /// At least one of each of these families.
    Families(Vec<Family>),
}

/// A valid answer of a provider.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The addresses, in the order of the answer.
    pub addresses: Vec<IpAddr>,
    /// Why a part is missing, where a part is better than nothing.
    pub missing: Option<Problem>,
}

/// Addresses to give back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Return {
    /// All that the Service has.
    All,
    /// One address, as the provider wrote it.
    One(String),
}

impl Return {
    /// Whether an address is given back.
    pub fn is_of(&self, ip: IpAddr) -> bool {
        match self {
            Self::All => true,
            Self::One(text) => ip.to_string() == *text,
        }
    }
}

/// How full a provider says it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Addresses in use, IPv4 and IPv6, by whomever.
    pub in_use: [u64; 2],
    /// All there are, where that is known.
    pub size: Option<[u64; 2]>,
    /// The ranges, for display.
    pub ranges: Vec<String>,
}

/// A fault of a provider or of its answer. Messages put the provider's name before this text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// Nobody is there.
    #[error("cannot be reached at {at} ({cause}); start it, or correct {field}")]
    Unreachable {
        /// The socket or URL.
        at: String,
        /// Error of the connection.
        cause: String,
        /// The field with that address.
        field: &'static str,
    },
    /// The certificate is not trusted.
    #[error(
        "has a certificate at {at} that is not trusted ({cause}); put the certificate of its authority into the Secret netbox-client, key ca.crt, and restart the allocator"
    )]
    Untrusted {
        /// The URL.
        at: String,
        /// Fault of the certificate.
        cause: String,
    },
    /// The provider takes too long.
    #[error("did not answer within {} s; the allocator will try again", PATIENCE.as_secs())]
    Slow,
    /// Somebody else has changed an address while it was being changed.
    #[error("reports that another client changed {0} at the same time; the allocator will try again")]
    Changed(String),
    /// The provider has no free address.
    #[error("has no address left ({0}); add some there or delete a Service")]
    Exhausted(String),
    /// The provider refuses.
    #[error("refused ({0}); see its log")]
    Refused(String),
    /// The answer is malformed.
    #[error("gave an answer that cannot be read ({0}); check its version")]
    Unreadable(String),
    /// No address, or more than a Service can have.
    #[error("answered with {0} addresses, but only 1 to {most} are allowed", most = MOST_ADDRESSES)]
    Count(usize),
    /// Something that is no address.
    #[error("answered with \"{0}\", which is not an IP address")]
    NoAddress(String),
    /// The same address more than once.
    #[error("answered with {0} twice")]
    Twice(IpAddr),
    /// An address of a family nobody asked for.
    #[error("answered with {ip}, an {family} address, which was not requested", ip = .0, family = Family::of(*.0))]
    WrongFamily(IpAddr),
    /// Another address than the one asked for.
    #[error("answered with {0}, which is not one of the requested addresses")]
    NotAsked(IpAddr),
    /// An address asked for is missing.
    #[error("did not assign the requested address {0}")]
    Withheld(IpAddr),
    /// A family asked for is missing.
    #[error("gave no {0} address; change spec.ipFamilyPolicy or spec.ipFamilies, or add some there")]
    Lacks(Family),
    /// An address another Service has.
    #[error("gave {0}, which is in use by {1}; correct its records")]
    Taken(IpAddr, Others),
    /// An address that a host outside the cluster has.
    #[error("gave {0}, which is in use by {1}; take it off that host, or correct its records")]
    Strangers(IpAddr, Stranger),
    /// An address that another group gives out.
    #[error("gave {0}, which is in a range of ServiceGroup \"{1}\"; take it out of one of them")]
    InPoolOf(IpAddr, String),
}

impl Problem {
    /// Whether there was no answer.
    pub const fn is_silence(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Slow)
    }

    /// Whether it may be over in a moment, without anybody doing anything.
    pub const fn is_passing(&self) -> bool {
        self.is_silence() || matches!(self, Self::Exhausted(_) | Self::Changed(_))
    }

    /// How the sentence begins that tells this problem from others; what follows may change without being news.
    pub fn cause(&self) -> String {
        match self {
            Self::Unreachable { at, .. } => format!("cannot be reached at {at}"),
            Self::Untrusted { at, .. } => format!("has a certificate at {at} that is not trusted"),
            Self::Exhausted(_) => "has no address left".to_owned(),
            Self::Refused(_) => "refused".to_owned(),
            Self::Strangers(ip, stranger) => {
                format!(
                    "gave {ip}, which is in use by a host outside the cluster, MAC {}",
                    stranger.mac
                )
            }
            Self::Unreadable(_) => "gave an answer that cannot be read".to_owned(),
            other => other.to_string(),
        }
    }
}

impl Query {
    /// Reads an answer and sees whether it is one to this query.
    ///
    /// # Errors
    /// The first thing wrong with it.
    pub fn check(&self, texts: &[String]) -> Result<Answer, Problem> {
        if texts.is_empty() || texts.len() > MOST_ADDRESSES {
            return Err(Problem::Count(texts.len()));
        }
        let mut addresses: Vec<IpAddr> = Vec::new();
        for text in texts {
            let ip: IpAddr = text.parse().map_err(|_| Problem::NoAddress(cut(text)))?;
            if ip.is_unspecified() || ip.is_multicast() || ip.is_loopback() {
                return Err(Problem::NoAddress(cut(text)));
            }
            if addresses.contains(&ip) {
                return Err(Problem::Twice(ip));
            }
            match &self.want {
                Want::Explicit(asked) if !asked.contains(&ip) => return Err(Problem::NotAsked(ip)),
                Want::Families(asked) if !asked.contains(&Family::of(ip)) => return Err(Problem::WrongFamily(ip)),
                _ => addresses.push(ip),
            }
        }
        let missing = match &self.want {
            Want::Explicit(asked) => asked
                .iter()
                .find(|ip| !addresses.contains(ip))
                .map(|ip| Problem::Withheld(*ip)),
            Want::Families(asked) => asked
                .iter()
                .find(|family| !addresses.iter().any(|ip| Family::of(*ip) == **family))
                .map(|family| Problem::Lacks(*family)),
        };
        match missing {
            Some(problem) if !self.may_degrade => Err(problem),
            missing => Ok(Answer { addresses, missing }),
        }
    }
}

/// As much of a text as fits into a sentence.
pub fn cut(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(64).collect()
}

/// How messages name where addresses come from.
pub fn name(source: &Source) -> &str {
    match source {
        Source::External(external) => &external.provider,
        Source::Netbox(_) => "Netbox",
        Source::Pools(_) => "its provider",
    }
}

/// Whether two groups have one provider.
pub fn is_same(one: &Source, other: &Source) -> bool {
    match (one, other) {
        (Source::External(one), Source::External(other)) => {
            one.socket == other.socket && one.provider == other.provider
        }
        (Source::Netbox(one), Source::Netbox(other)) => one.url == other.url && one.tenant == other.tenant,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use Family::{V4, V6};

    use super::*;
    use crate::allocation::ledger::tests::{ip, service};

    fn query(want: Want) -> Query {
        Query {
            pool: "ext".into(),
            service: service("a"),
            sharing_key: None,
            shared: Vec::new(),
            want,
            is_held: false,
            may_degrade: false,
            avoid: BTreeSet::new(),
        }
    }

    fn check(query: &Query, texts: &[&str]) -> Result<Vec<String>, String> {
        let texts: Vec<String> = texts.iter().map(ToString::to_string).collect();
        let answer = query.check(&texts).map_err(|problem| problem.to_string())?;
        Ok(answer.addresses.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn an_answer_is_what_was_asked_for_or_it_is_none() {
        let four = Want::Families(vec![V4]);
        let both = Want::Families(vec![V4, V6]);
        let this = Want::Explicit(vec![ip("10.0.0.1")]);
        let many: Vec<String> = (1..=17).map(|n| format!("10.0.0.{n}")).collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        for (name, want, texts, expected) in [
            ("one", &four, &["10.0.0.1"][..], Ok(1)),
            ("sixteen", &four, &many[..16], Ok(16)),
            ("both", &both, &["fd00::1", "10.0.0.1"], Ok(2)),
            ("the one", &this, &["10.0.0.1"], Ok(1)),
            (
                "none",
                &four,
                &[],
                Err("answered with 0 addresses, but only 1 to 16 are allowed"),
            ),
            (
                "seventeen",
                &four,
                &many,
                Err("answered with 17 addresses, but only 1 to 16 are allowed"),
            ),
            (
                "no address",
                &four,
                &["10.0.0.1/24"],
                Err("answered with \"10.0.0.1/24\", which is not an IP address"),
            ),
            (
                "nowhere",
                &four,
                &["0.0.0.0"],
                Err("answered with \"0.0.0.0\", which is not an IP address"),
            ),
            (
                "twice",
                &four,
                &["10.0.0.1", "10.0.0.1"],
                Err("answered with 10.0.0.1 twice"),
            ),
            (
                "other family",
                &four,
                &["fd00::1"],
                Err("answered with fd00::1, an IPv6 address, which was not requested"),
            ),
            (
                "half",
                &both,
                &["10.0.0.1"],
                Err("gave no IPv6 address; change spec.ipFamilyPolicy or spec.ipFamilies, or add some there"),
            ),
            (
                "other address",
                &this,
                &["10.0.0.2"],
                Err("answered with 10.0.0.2, which is not one of the requested addresses"),
            ),
        ] {
            let got = check(&query(want.clone()), texts).map(|ips| ips.len());
            assert_eq!(got, expected.map_err(str::to_owned), "{name}");
        }
    }

    #[test]
    fn half_an_answer_is_one_where_half_is_better_than_nothing() {
        let query = Query {
            may_degrade: true,
            ..query(Want::Families(vec![V4, V6]))
        };
        let answer = query.check(&["fd00::1".into()]).unwrap();
        assert_eq!((answer.addresses.len(), answer.missing), (1, Some(Problem::Lacks(V4))));
    }
}
