//! Limits on how much of a Node or Service the programs read and store.
//!
//! The limits protect the programs' memory from objects that kubelets and users control. Exceeding one is reported as
//! `LimitExceeded`: by a node's agent as a problem in its LBNode, and by the allocator as an event on a Service.
//! docs/limits.md lists them all.

/// A maximum, and the words that report it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit {
    /// The largest count that is within the limit.
    pub max: usize,
    /// A plural noun for the counted items, such as "gateways".
    subject: &'static str,
    /// The consequence of exceeding the limit.
    effect: &'static str,
}

impl Limit {
    /// Describes the limit and the effect of exceeding it.
    pub fn describe(self) -> String {
        format!("more than {} {}, so {}", self.max, self.subject, self.effect)
    }

    /// Describes the limit if `count` exceeds it.
    pub fn check(self, count: usize) -> Option<String> {
        (count > self.max).then(|| self.describe())
    }
}

/// Joins the descriptions of the limits that `object` exceeds into one message. Returns `None` if there are none.
pub fn exceeded_message(object: &str, exceeded: impl IntoIterator<Item = Option<String>>) -> Option<String> {
    let exceeded: Vec<String> = exceeded.into_iter().flatten().collect();
    (!exceeded.is_empty()).then(|| format!("{object} has {}. See docs/limits.md", exceeded.join(". It also has ")))
}

macro_rules! limits {
    ($($name:ident = $max:expr, $subject:literal, $effect:literal;)*) => {
        $(
            #[doc = concat!("The maximum number of ", $subject, ".")]
            pub const $name: Limit = Limit { max: $max, subject: $subject, effect: $effect };
        )*

        #[cfg(test)]
        const ALL: &[Limit] = &[$($name),*];
    };
}

limits! {
    // Programs that detect hardware features add a few hundred labels.
    NODE_LABELS = 4096, "Node labels", "selectors ignore the labels that sort last";
    // Kubelets normally list two or three. A compromised kubelet must not be able to reserve a whole pool.
    NODE_ADDRESSES = 16, "addresses in the Node's status", "the last ones aren't reserved";
    HOST_ADDRESSES = 1024, "addresses on its interfaces", "the highest ones aren't reserved";
    GATEWAYS = 64, "gateways", "the highest ones aren't reserved";
    // This is memberlist's `META_MAX_SIZE`.
    GOSSIP_BYTES = 512, "bytes of gossip metadata",
        "other nodes miss its health checks, then its MAC addresses, and then its last subnets, whose VIPs can get \
         several holders. Select fewer interfaces in its LBNodeAgent";
    LISTED_VIPS = 10_000, "VIPs in one list of its LBNode", "the status of the remaining Services is incomplete";
    DEAD_NODES = 1000, "dead peers", "the remaining peers' Pods aren't marked as not ready";
    BGP_SESSIONS = 1024, "BGP sessions", "events omit the remaining sessions";
    API_SERVER_ADDRESSES = 64, "API server addresses", "agents don't treat the last ones as reserved";
    VIP_PORTS = 1000, "ports on one VIP", "the remaining ports get no direct server return (DSR)";
    // The kubelet's default limit is 110 Pods, and large nodes raise it to 250.
    LOCAL_PODS = 256, "Pods behind one port", "kube-proxy chooses a Pod on any node";
    LOCAL_TARGETS_PER_VIP = 4096, "pairs of port and Pod on one VIP", "kube-proxy chooses a Pod on any node";
    LOCAL_TARGETS = 32_768, "pairs of port and Pod on all VIPs", "kube-proxy chooses a Pod on any node";
    TUNNEL_PEERS = 128, "peers with the tunnel between racks",
        "connections that routers move from the last nodes in other subnets are reset";
    // The kernel charges about 130 bytes per entry to the agent's memory limit, or twice as much while the table is
    // being replaced.
    BYPASS_ENTRIES = 131_072, "bypass entries, or an eighth of that for one Service",
        "some ports still send connections to a dead node's Pods";

    SERVICE_LABELS = 64, "Service labels", "a serviceSelector ignores the labels that sort last";
    SELECTOR_LABELS = 32, "labels in its Pod selector", "it can't share an address with externalTrafficPolicy: Local";
    SERVICE_PORTS = 1000, "Service ports",
        "it can't share an address, and the remaining ports get no direct server return (DSR), bypass or counters";
    EXTERNAL_IPS = 64, "externalIPs", "the last ones aren't reserved";
    STATIC_IPS = 16, "static IPs", "other Services can take the last ones while it waits";
    SOURCE_RANGES = 256, "loadBalancerSourceRanges", "a hostPort with the same port number can admit other clients";
    ANNOTATED_RANGES = 256, "ranges in the source ranges annotation",
        "the last ones admit nobody. Use spec.loadBalancerSourceRanges";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_names_only_exceeded_limits() {
        assert_eq!(exceeded_message("node a", [GATEWAYS.check(GATEWAYS.max)]), None);
        assert_eq!(
            exceeded_message("node a", [NODE_LABELS.check(5000), None, GATEWAYS.check(65)]).unwrap(),
            "node a has more than 4096 Node labels, so selectors ignore the labels that sort last. It also has more \
             than 64 gateways, so the highest ones aren't reserved. See docs/limits.md"
        );
    }

    #[test]
    fn manual_states_every_limit() {
        let plain = |text: &str| text.replace([',', '`'], "");
        let page = plain(include_str!("../../docs/limits.md"));
        for limit in ALL {
            let row = plain(&format!("| {} {}", limit.max, limit.subject));
            assert!(page.contains(&row), "{row}");
        }
    }
}
