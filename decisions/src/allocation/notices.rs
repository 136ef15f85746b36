//! Events for authors of Services, in PureLB's words if PureLB has the event.

use std::net::IpAddr;

use crds::conflict::Mac;
use crds::event::{Notice, Reason};
use crds::service::{MOST_RESERVED, RESERVED, annotation, ingress};
use crds::{Family, ServiceKey, annotations, class};
use k8s_openapi::api::core::v1::Service;

use crate::allocation::condition;
use crate::allocation::decide::{Chosen, Grant};
use crate::allocation::namespaces::ChosenBy;
use crate::allocation::refusal::{self, Refusal};
use crate::allocation::request::Request;
use crate::allocation::sentence::list;
use crate::allocation::strangers::Excess;

/// Events about new addresses.
pub fn granted(service: &Service, request: &Request, grant: &Grant) -> Vec<Notice> {
    let before = ingress(service);
    let added = grant.addresses.iter().filter(|ip| !before.contains(ip)).count();
    let written = annotation(service, annotations::ALLOCATED_FROM).unwrap_or_default();
    let pool = match grant.groups.as_slice() {
        [] => written.to_owned(),
        groups => groups.join(", "),
    };
    let mut notices = Vec::new();
    if let Some(ambiguity) = grant.chosen.as_ref().and_then(|chosen| chosen.ambiguity.as_ref()) {
        let message = format!("{ambiguity}; allocated from \"{pool}\" instead");
        notices.push(Notice::warning(Reason::ConfigurationWarning, message));
    }
    if added > 0 {
        let total = grant.addresses.len();
        let message = if !grant.is_multi_pool {
            let entries = grant
                .addresses
                .iter()
                .map(|ip| format!("{{IP:{ip} Hostname: Ports:[]}}"));
            let entries: Vec<String> = entries.collect();
            let how = grant.chosen.as_ref().map(chosen).unwrap_or_default();
            format!("Assigned {{Ingress:[{}]}} from pool {pool}{how}", entries.join(" "))
        } else if before.is_empty() {
            format!("Multi-pool: assigned {added} IPs from pool {pool}")
        } else {
            format!("Incremental multi-pool: added {added} IPs (total {total}) from pool {pool}")
        };
        notices.push(Notice::normal(Reason::AddressAssigned, message));
    }
    let asked = |ip: &IpAddr| request.families.is_empty() || request.families.contains(&Family::of(*ip));
    let released = before.iter().filter(|ip| !grant.addresses.contains(ip) && !asked(ip));
    let released: Vec<String> = released.map(ToString::to_string).collect();
    if !released.is_empty() {
        let message = format!(
            "Released addresses no longer needed after IP family transition: [{}]",
            released.join(" ")
        );
        notices.push(Notice::normal(Reason::AddressReleased, message));
    }
    let given_up = before.iter().filter(|ip| !grant.addresses.contains(ip) && asked(ip));
    let given_up: Vec<String> = given_up.map(ToString::to_string).collect();
    if request.re_evaluate && !given_up.is_empty() {
        let message = format!("Released [{}], decided about again", given_up.join(" "));
        notices.push(Notice::normal(Reason::AddressReleased, message));
    }
    notices
}

/// How the group of a Service that names none was chosen, to be read after its name. Nothing if it is the usual one.
fn chosen(chosen: &Chosen) -> String {
    let why = match chosen.by {
        ChosenBy::Selector => ", whose serviceSelector selects this Service".to_owned(),
        ChosenBy::Order(order) => format!(", of order {order}"),
        ChosenBy::Namespace | ChosenBy::Default => String::new(),
    };
    if chosen.passed_over.is_empty() {
        return why;
    }
    format!("{why}, because {}", refusal::brief(&chosen.passed_over))
}

/// A Service gets no address.
pub fn refused(service: &Service, refusal: &Refusal) -> Notice {
    let what = match refusal {
        Refusal::MultiPoolBalanced(_) | Refusal::MultiPoolShared if !ingress(service).is_empty() => {
            "Incremental multi-pool allocation refused for"
        }
        _ => "Failed to allocate IP for",
    };
    let message = format!("{what} \"{}\": {refusal}", ServiceKey::of(service));
    Notice::warning(Reason::AllocationFailed, message)
}

/// A Service gets a part of what it requests.
pub fn incomplete(shortfall: &Refusal) -> Notice {
    Notice::warning(
        Reason::AllocationIncomplete,
        format!("Only some of the requested addresses are assigned: {shortfall}"),
    )
}

/// An address of it is not its own any more. `instead` are those it has from now on.
pub fn conflict(ip: IpAddr, why: &Refusal, instead: &[IpAddr]) -> Notice {
    let instead: Vec<String> = instead.iter().map(ToString::to_string).collect();
    let way_out = if instead.is_empty() {
        "there is no other address for this Service now".to_owned()
    } else {
        format!("this Service has {} instead", instead.join(" and "))
    };
    let message = match why {
        Refusal::Reserved { why, .. } => format!("{ip} {why} and cannot be assigned: {way_out}"),
        Refusal::Stranger { stranger, .. } => format!(
            "The host {} has {ip} already, as node {} found: {way_out}{}",
            stranger.mac,
            stranger.node,
            if instead.is_empty() {
                ". Remove it from that host, or request another address with purelb.io/addresses"
            } else {
                ""
            },
        ),
        why => format!("Another Service also has {ip} and keeps it: {why}; {way_out}"),
    };
    Notice::warning(Reason::AddressConflict, message)
}

/// Some addresses of a group are given to no Service.
pub fn left_out(what: String) -> Notice {
    Notice::normal(Reason::AddressesLeftOut, what)
}

/// A remote group has addresses of the nodes' own subnets.
pub fn near(what: String) -> Notice {
    Notice::warning(Reason::RemoteInSubnet, what)
}

/// A group's addresses are routed, and no routing daemon is known of.
pub fn unrouted(what: String) -> Notice {
    Notice::normal(Reason::NoRoutingDaemon, what)
}

/// The selector of a group selects no node.
pub fn no_node(what: String) -> Notice {
    Notice::warning(Reason::NoNodeSelected, what)
}

/// Services keep addresses outside of a group's ranges.
pub fn outside(what: String) -> Notice {
    Notice::warning(Reason::AddressesOutside, what)
}

/// Hosts outside the cluster have addresses that Services keep.
pub fn hosts(which: &str) -> String {
    format!(
        "hosts outside the cluster use too many addresses of this group: {which}. These Services keep their addresses, which are not \
         announced. Remove the addresses from the hosts, or from the ranges"
    )
}

/// A host outside the cluster has an address of a pool, and the Service that has it stays where it is.
pub fn unheeded(ip: IpAddr, mac: Mac, node: &str, excess: Excess) -> Notice {
    let spent = match excess {
        Excess::Moves => "the Service has already moved twice in ten minutes",
        Excess::Host => "this host has reached its limit of blocked addresses",
        Excess::Subnet => "the hosts of this subnet have reached their limit of blocked addresses",
    };
    let message = format!(
        "The host {mac} has {ip}, as node {node} found, but {spent}. The Service keeps the address, which is not announced. Remove \
         it from that host, or from the pool. If a router answers for all addresses (proxy ARP), set detectConflicts: false in the \
         LBNodeAgent"
    );
    Notice::warning(Reason::AddressConflict, message)
}

/// Another controller writes into its status. `ours` are the addresses that it was given.
pub fn overwritten(service: &Service, others: &[String], ours: &[IpAddr]) -> Notice {
    Notice::warning(Reason::StatusOverwritten, condition::overwritten(service, others, ours))
}

/// Another controller changed how its addresses are served.
pub fn unserved(addresses: &[IpAddr]) -> Notice {
    let message = format!(
        "Another controller changed the ipMode of {} in the status, so kube-proxy did not serve the address. The allocator set it \
         back to VIP. Only one controller may handle a Service: turn the other one off for this Service",
        list(addresses, " and ")
    );
    Notice::warning(Reason::StatusOverwritten, message)
}

/// The status has addresses of another controller, though the class is ours.
pub fn foreign(service: &Service, others: &[String]) -> Notice {
    let way_out = class::of(service).map_or_else(
        || {
            "Switch that controller off (K3s: --disable=servicelb), create the Service again with spec.loadBalancerClass \
             purelb.io/purelb, or empty status.loadBalancer"
                .to_owned()
        },
        condition::only_one,
    );
    let message = format!(
        "The status has {}, which another controller or a person wrote, so this Service gets no address. {way_out}. To take over the \
         address: kubectl purelb move {}",
        condition::some(others),
        ServiceKey::of(service)
    );
    Notice::warning(Reason::StatusOverwritten, message)
}

/// Its Pods were ready, and most agents hear nothing of the node.
pub fn pods_marked(node: &str, by: usize, of: usize, pods: usize) -> Notice {
    let pods = if pods == 1 { "the Pod" } else { "the Pods" };
    let message = format!(
        "{by} of {of} agents cannot reach node {node}. The allocator marked {pods} on it as not ready (condition Ready, reason \
         NodeDead), so Services send them no traffic. If the node returns, its kubelet marks them as ready again"
    );
    Notice::warning(Reason::PodsMarkedNotReady, message)
}

/// The type of the Service has changed, and its addresses are released.
pub fn released(type_: &str) -> Notice {
    Notice::normal(
        Reason::AddressReleased,
        format!("Service is Type {type_}, not LoadBalancer"),
    )
}

/// The Service is being deleted, and its addresses go back to their provider first.
pub fn leaving() -> Notice {
    Notice::normal(Reason::AddressReleased, "Service is being deleted")
}

/// Addresses cannot be returned to their provider: the group was rejected, and may yet become good, or it is gone. `finalizer` is
/// what keeps a deleted Service until then.
pub fn unreleasable(group: &str, is_rejected: bool, finalizer: &str) -> Notice {
    let message = if is_rejected {
        format!(
            "Addresses of ServiceGroup \"{group}\" cannot be returned, because the group is invalid. Correct it, or remove the \
             finalizer {finalizer} from this Service and release them at the provider by hand"
        )
    } else {
        format!(
            "ServiceGroup \"{group}\" is gone, or its addresses come from elsewhere now, so the allocator cannot return \
             this Service's address to the provider: free it there by hand"
        )
    };
    Notice::warning(Reason::ReleaseFailed, message)
}

/// Somebody has made up finalizers of ours, so that nobody can tell who has something reserved for the Service.
pub fn made_up() -> Notice {
    let message = format!(
        "This Service has more than {MOST_RESERVED} finalizers that begin with {RESERVED}, which only the allocator writes. Remove them, \
         and the Service gets its address"
    );
    Notice::warning(Reason::AllocationFailed, message)
}

/// A provider did not take back what it gave. `is_deleted`: the Service waits for that.
pub fn not_released(refusal: &Refusal, is_deleted: bool) -> Notice {
    let stays = if is_deleted {
        "; until then this Service stays"
    } else {
        ""
    };
    let message = format!("Failed to return addresses to the provider, will try again{stays}: {refusal}");
    Notice::warning(Reason::ReleaseFailed, message)
}

/// The API server refuses what is written about a Service.
pub fn not_written(error: &impl std::fmt::Display) -> Notice {
    let message = format!(
        "The allocator cannot update this Service, so its addresses do not change: {error}. It tries again at least once a minute. Look \
         for the admission policy, webhook or role that refuses the update"
    );
    Notice::warning(Reason::NotWritten, message)
}

/// Whether a reason why nobody announces an address is told by that event: nodes tell of the others themselves.
pub fn is_told_here(reason: &str) -> bool {
    ["NoAgent", "NoSubnet", "NoEndpoint", "NoInterface", "LinkDown"].contains(&reason)
}

/// Nobody announces addresses of a Service: each with a word for programs and a sentence for people.
pub fn not_announced(silences: &[(IpAddr, &str, &str)]) -> Notice {
    let sentences = silences
        .iter()
        .map(|(ip, _, why)| format!("{ip} is not announced: {why}"));
    Notice::warning(Reason::NotAnnounced, sentences.collect::<Vec<_>>().join(". "))
}

#[cfg(test)]
mod tests {
    use crds::event::Kind;
    use serde_json::json;

    use super::*;
    use crate::allocation::decide::tests::request;
    use crate::allocation::ledger::tests::ip;
    use crate::allocation::refusal::Ambiguity;
    use crate::allocation::sentence::Others;

    fn service(addresses: &[&str]) -> Service {
        let ingress: Vec<_> = addresses.iter().map(|ip| json!({"ip": ip, "ipMode": "VIP"})).collect();
        serde_json::from_value(json!({
            "metadata": {"namespace": "default", "name": "web"},
            "status": {"loadBalancer": {"ingress": ingress}},
        }))
        .unwrap()
    }

    fn grant(addresses: &[&str], is_multi_pool: bool) -> Grant {
        Grant {
            addresses: addresses.iter().map(|text| ip(text)).collect(),
            origins: Vec::new(),
            groups: vec!["g".into(), "h".into()],
            announce: None,
            skip_ipv6_dad: false,
            is_multi_pool,
            chosen: None,
            shortfall: None,
        }
    }

    /// Events of an IPv4 Service that had the addresses `before` and gets `grant`.
    fn told(before: &[&str], grant: &Grant) -> Vec<(Kind, &'static str, String)> {
        let notices = granted(&service(before), &request("web", "g", &[Family::V4]), grant);
        let parts = notices
            .into_iter()
            .map(|said| (said.kind, said.reason.name(), said.message));
        parts.collect()
    }

    #[test]
    fn what_is_granted_is_told_in_the_words_users_know() {
        let one = ["10.0.0.1"].as_slice();
        let two = ["10.0.0.1", "10.0.1.1"].as_slice();
        for (name, before, now, is_multi_pool, reason, message) in [
            (
                "one",
                &[][..],
                one,
                false,
                "AddressAssigned",
                "Assigned {Ingress:[{IP:10.0.0.1 Hostname: Ports:[]}]} from pool g, h",
            ),
            (
                "both families",
                &[],
                &["10.0.0.1", "fd00::1"],
                false,
                "AddressAssigned",
                "Assigned {Ingress:[{IP:10.0.0.1 Hostname: Ports:[]} {IP:fd00::1 Hostname: Ports:[]}]} from pool g, h",
            ),
            (
                "multi-pool",
                &[],
                two,
                true,
                "AddressAssigned",
                "Multi-pool: assigned 2 IPs from pool g, h",
            ),
            (
                "a range more",
                one,
                two,
                true,
                "AddressAssigned",
                "Incremental multi-pool: added 1 IPs (total 2) from pool g, h",
            ),
            (
                "a family less",
                &["10.0.0.1", "fd00::1"],
                one,
                false,
                "AddressReleased",
                "Released addresses no longer needed after IP family transition: [fd00::1]",
            ),
        ] {
            let expected = vec![(Kind::Normal, reason, message.to_owned())];
            assert_eq!(told(before, &grant(now, is_multi_pool)), expected, "{name}");
        }
        assert_eq!(told(one, &grant(one, false)), [], "nothing new");
        let asked = Request {
            re_evaluate: true,
            ..request("web", "g", &[Family::V4])
        };
        let moved = granted(&service(one), &asked, &grant(&["10.0.1.1"], false));
        let moved: Vec<_> = moved
            .into_iter()
            .map(|said| (said.reason.name(), said.message))
            .collect();
        assert_eq!(moved.len(), 2);
        assert_eq!(
            moved[1],
            ("AddressReleased", "Released [10.0.0.1], decided about again".to_owned())
        );
        let ambiguous = Grant {
            groups: vec!["default".into()],
            chosen: Some(Chosen {
                by: ChosenBy::Default,
                passed_over: Vec::new(),
                ambiguity: Some(Ambiguity::None {
                    namespace: "default".into(),
                    groups: vec!["g".into(), "h".into()],
                }),
            }),
            ..grant(one, false)
        };
        let message = "namespace \"default\" is served by [g h] and none sets namespaceDefault; exactly one must; allocated from \"default\" instead";
        let warning = (Kind::Warning, "ConfigurationWarning", message.to_owned());
        assert_eq!(told(one, &ambiguous), [warning]);
    }

    #[test]
    fn an_event_says_why_a_pool_was_chosen_and_not_another() {
        let disabled = |name: &str| Refusal::Disabled(name.into());
        for (by, passed_over, expected) in [
            (ChosenBy::Default, vec![], "from pool g"),
            (ChosenBy::Namespace, vec![], "from pool g"),
            (ChosenBy::Order(2), vec![], "from pool g, of order 2"),
            (
                ChosenBy::Selector,
                vec![],
                "from pool g, whose serviceSelector selects this Service",
            ),
            (
                ChosenBy::Default,
                vec![disabled("a"), disabled("b")],
                "from pool g, because \"a\" is disabled, \"b\" is disabled",
            ),
        ] {
            let grant = Grant {
                groups: vec!["g".into()],
                chosen: Some(Chosen {
                    by,
                    passed_over,
                    ambiguity: None,
                }),
                ..grant(&["10.0.0.1"], false)
            };
            let told = told(&[], &grant);
            assert_eq!(told.len(), 1);
            let expected = format!("Assigned {{Ingress:[{{IP:10.0.0.1 Hostname: Ports:[]}}]}} {expected}");
            assert_eq!(told[0].2, expected);
        }
    }

    #[test]
    fn what_is_refused_or_taken_is_told_with_its_reason() {
        let refusal = Refusal::MultiPoolBalanced("g".into());
        let full = Refusal::RangesFull {
            group: "g".into(),
            ranges: vec!["10.0.0.0/24".into()],
        };
        let taken = Refusal::PortInUse {
            port: crate::allocation::ledger::Port {
                protocol: "TCP".into(),
                number: 80,
            },
            ip: ip("10.0.0.1"),
            holder: Others::seen_by(
                &ServiceKey::new("default", "web"),
                [&ServiceKey::new("default", "other")],
            ),
        };
        for (notice, kind, reason, message) in [
            (
                refused(&service(&[]), &refusal),
                Kind::Warning,
                "AllocationFailed",
                "Failed to allocate IP for \"default/web\": multi-pool and balancePools allocation are mutually exclusive for pool g: ",
            ),
            (
                refused(&service(&["10.0.0.1"]), &refusal),
                Kind::Warning,
                "AllocationFailed",
                "Incremental multi-pool allocation refused for \"default/web\": multi-pool and balancePools ",
            ),
            (
                incomplete(&full),
                Kind::Warning,
                "AllocationIncomplete",
                "Only some of the requested addresses are assigned: no free address in 10.0.0.0/24 of pool \"g\"; add a range ",
            ),
            (
                conflict(ip("10.0.0.1"), &taken, &[ip("10.0.0.2")]),
                Kind::Warning,
                "AddressConflict",
                "Another Service also has 10.0.0.1 and keeps it: port TCP/80 on \"10.0.0.1\" is already in use by default/other",
            ),
            (
                released("ClusterIP"),
                Kind::Normal,
                "AddressReleased",
                "Service is Type ClusterIP, not LoadBalancer",
            ),
            (leaving(), Kind::Normal, "AddressReleased", "Service is being deleted"),
            (
                unreleasable("g", true, "purelb.io/ipam.g"),
                Kind::Warning,
                "ReleaseFailed",
                "Addresses of ServiceGroup \"g\" cannot be returned, because the group is invalid. Correct it, or remove the \
                 finalizer purelb.io/ipam.g from this Service and release them at the provider by hand",
            ),
            (
                unreleasable("g", false, "purelb.io/ipam.g"),
                Kind::Warning,
                "ReleaseFailed",
                "ServiceGroup \"g\" is gone, or its addresses come from elsewhere now, so the allocator cannot return this \
                 Service's address to the provider: free it there by hand",
            ),
            (
                not_released(&full, true),
                Kind::Warning,
                "ReleaseFailed",
                "Failed to return addresses to the provider, will try again; until then this Service stays: no free address in ",
            ),
            (
                not_released(&full, false),
                Kind::Warning,
                "ReleaseFailed",
                "Failed to return addresses to the provider, will try again: no free address in ",
            ),
        ] {
            assert_eq!((notice.kind, notice.reason.name()), (kind, reason), "{message}");
            assert!(notice.message.starts_with(message), "{}", notice.message);
        }
    }
}
