//! Findings about Services that another load balancer serves or writes to.

use crds::ServiceKey;
use crds::service::ingress;
use decisions::allocation::service_status::other_balancers::OtherBalancer;
use k8s_openapi::api::core::v1::Service;

use crate::cluster::snapshot::{ClusterSnapshot, ForeignBalancer};
use crate::finding::codes::{PLB421, PLB428};
use crate::finding::model::Finding;
use crate::output::render::{join_all, text_if};

/// The load balancers that always run Pods in the cluster, so that the plugin can tell whether they are installed. Each
/// entry has a substring of the product's usual `loadBalancerClass`, and the product's name.
const CLASS_OWNERS: [(&str, &str); 2] = [("metallb", "MetalLB"), ("kube-vip", "kube-vip")];

/// The load balancer whose annotations or conditions a Service has.
fn marked_by(service: &Service) -> Option<&'static str> {
    OtherBalancer::managing(service).map(|balancer| balancer.name)
}

fn find_running<'a>(cluster: &'a ClusterSnapshot, name: &str) -> Option<&'a ForeignBalancer> {
    cluster.foreign_balancers.iter().find(|it| it.name.starts_with(name))
}

/// Returns the running load balancer that is most likely to be changing a Service's status. The one that the Service's
/// annotations or conditions point to is preferred, but only if it is running, because they can be left over from a
/// load balancer that has been removed.
pub(crate) fn find_writer<'a>(cluster: &'a ClusterSnapshot, service: &Service) -> Option<&'a ForeignBalancer> {
    let marked = OtherBalancer::likely_writer(service, None).and_then(|it| find_running(cluster, it.name));
    marked.or(cluster.foreign_balancers.first())
}

/// Returns a hint for a finding about a BGP session, or an empty string if neither MetalLB nor kube-vip is running. A
/// router accepts only one session from each address, so their sessions can block the node's own.
pub(crate) fn session_hint(cluster: &ClusterSnapshot) -> String {
    let mut speakers = CLASS_OWNERS.iter().filter_map(|(_, name)| find_running(cluster, name));
    speakers.next().map_or_else(String::new, |speaker| {
        format!(
            ". {} also runs in the cluster. If it has a session with this neighbour, the router rejects a second one: \
             see docs/migrate.md",
            speaker.name
        )
    })
}

pub(crate) fn check_foreign_address(cluster: &ClusterSnapshot, service: &Service, ips: &[String]) -> Finding {
    let key = ServiceKey::of(service);
    let name = marked_by(service);
    let is_running = name.map_or(!cluster.foreign_balancers.is_empty(), |name| {
        find_running(cluster, name).is_some()
    });
    // The message doesn't claim that the controller has been removed, because the plugin can't detect some controllers,
    // such as a cloud provider's or Tailscale's.
    let outage = text_if(
        cluster.knows_foreign_balancers && !is_running,
        " That controller wasn't found: if it has been removed, no node announces this address.",
    );

    let message = format!(
        "{} gave it {}, so it gets no address here.{outage} To have it handled here: kubectl purelb move {key}. To \
         leave it to the other controller, create it again with that controller's loadBalancerClass",
        name.unwrap_or("another controller"),
        ips.join(", ")
    );
    PLB421.finding(&key, message)
}

/// Finds a Service with the class of a load balancer that isn't in the cluster.
pub(crate) fn check_abandoned_class(cluster: &ClusterSnapshot, service: &Service) -> Option<Finding> {
    let class = service.spec.as_ref()?.load_balancer_class.as_ref()?;
    let (_, name) = CLASS_OWNERS.iter().find(|(part, _)| class.contains(part))?;
    let ips = ingress(service);
    if !cluster.knows_foreign_balancers || find_running(cluster, name).is_some() || ips.is_empty() {
        return None;
    }

    let message = format!(
        "it has the class {class}, but {name} wasn't found. If it has been removed, no node announces {}. Add the \
         class to the chart's loadBalancerClasses, and run kubectl purelb move",
        join_all(ips, " and ")
    );
    Some(PLB428.finding(&ServiceKey::of(service), message))
}
