//! Determines which finding explains a Service's symptom. Each code lists the symptoms that it can cause, and the rules
//! here check whether a particular finding applies.

use crds::lbnode::{AnnouncementProblem, UnadvertisedReason};
use crds::{Family, ServiceKey, conflict};

use super::codes::{CodeProperty, PLB305};
use super::model::{Finding, Scope};
use super::severity::Severity;
use crate::view::verdict::PortVerdict;
use crate::view::{AssignedVip, ClusterView, ServiceView, Symptom};

/// A Service with its symptom.
pub(crate) struct Diagnosis<'a> {
    pub(crate) view: &'a ClusterView<'a>,
    pub(crate) key: &'a ServiceKey,
    pub(crate) managed: &'a ServiceView<'a>,
    pub(crate) port: PortVerdict<'a>,
    pub(crate) symptom: Symptom,
}

impl<'a> Diagnosis<'a> {
    pub(crate) fn new(view: &'a ClusterView<'a>, key: &'a ServiceKey, managed: &'a ServiceView<'a>) -> Self {
        let port = view.service_verdict(key);
        let symptom = view.symptom(key, &port);
        Self {
            view,
            key,
            managed,
            port,
            symptom,
        }
    }

    /// The finding that explains the symptom best, if any can.
    pub(crate) fn find_cause<'f>(&self, findings: &'f [Finding]) -> Option<&'f Finding> {
        let causes = findings.iter().filter(|finding| self.is_caused_by(finding));
        causes.min_by_key(|finding| (finding.severity, !is_specific(finding)))
    }

    /// Returns the most severe finding other than `cause`. Findings that only restate the symptom are skipped.
    pub(crate) fn find_other<'f>(&self, findings: &'f [Finding], cause: Option<&Finding>) -> Option<&'f Finding> {
        let repeats_symptom = |finding: &Finding| {
            finding.code.has(CodeProperty::RestatesAnySymptom) || finding.code.has(CodeProperty::Restates(self.symptom))
        };
        let others = findings
            .iter()
            .filter(|it| cause.is_none_or(|cause| cause.code != it.code) && !repeats_symptom(it));
        others.min_by_key(|finding| finding.severity)
    }

    fn is_caused_by(&self, finding: &Finding) -> bool {
        let is_own = matches!(finding.scope, Scope::Service(_));
        let mut vips = self.managed.vips.iter();
        match self.symptom {
            _ if !finding.can_cause(self.symptom) => false,
            // For a group in the wrong namespace, the allocator reports only that no pool is usable. With that refusal,
            // accept PLB305 as the cause, because it names the real problem and says how to move the group.
            Symptom::NoAddress if finding.code == PLB305 && self.managed.has_own_obstacle() => {
                self.managed.refusal().is_some_and(|it| it.reason == "NoUsablePool")
            }
            // If the Service's request is refused or it has another controller's address, fixing the rest of the
            // cluster wouldn't help. Only the Service's own findings count then.
            Symptom::NoAddress => is_own || !self.managed.has_own_obstacle(),
            Symptom::NotAnnounced => is_own || vips.any(|vip| vip.is_unannounced() && self.withholds(finding, vip)),
            Symptom::NoPackets => vips.any(|vip| self.blocks_all_packets(finding, vip)),
            Symptom::NoReply | Symptom::RepliesLost => self.concerns_failing_family(finding),
            Symptom::NoEndpoints | Symptom::Refused | Symptom::Answered | Symptom::Unknown => true,
        }
    }

    /// Whether a finding about a group, a node or the cluster can explain why a VIP isn't announced. The finding must
    /// fit the reason that the nodes report for the VIP.
    fn withholds(&self, finding: &Finding, vip: &AssignedVip) -> bool {
        use AnnouncementProblem::{Failed, InUse, Misrouted, NoEndpoint};

        let reason = vip.announcement.reason().unwrap_or_default();
        let problem = AnnouncementProblem::from_name(reason);
        let unadvertised = UnadvertisedReason::from_name(reason);
        match &finding.scope {
            _ if reason == conflict::REASON => finding.is_split_brain(),
            _ if finding.is_split_brain() || self.managed.ownership.has_foreign_entries() => false,
            _ if matches!(problem, Some(NoEndpoint | InUse | Failed | Misrouted)) => false,
            Scope::NextHop(..) => !self.has_bgp_session(vip),
            _ => unadvertised != Some(UnadvertisedReason::NotExported),
        }
    }

    /// Whether a finding explains why none of a VIP's packets arrive. A fault on some nodes does so only if no other
    /// node receives the VIP's traffic.
    fn blocks_all_packets(&self, finding: &Finding, vip: &AssignedVip) -> bool {
        let faulty = match &finding.scope {
            Scope::NextHop(..) => return !self.has_bgp_session(vip),
            Scope::Announcers(nodes) | Scope::DataPath(nodes) => nodes.as_slice(),
            Scope::Subnets(node, _) => std::slice::from_ref(node),
            _ => return true,
        };
        let is_faulty = |node: &str| faulty.iter().any(|it| it == node);
        match vip.announcement.owner() {
            Some(owner) => is_faulty(owner),
            None => self.view.next_hops(vip.ip).all(|(node, _)| is_faulty(node)),
        }
    }

    fn has_bgp_session(&self, vip: &AssignedVip) -> bool {
        let daemons = self
            .view
            .agents_routing(vip.ip)
            .filter_map(|(_, it)| it.routing_daemon());
        let mut sessions = daemons.flat_map(|daemon| &daemon.sessions);
        sessions.any(|session| {
            let family = session.neighbor.parse().ok().map(Family::of);
            session.is_established() && family.is_none_or(|family| family == Family::of(vip.ip))
        })
    }

    fn concerns_failing_family(&self, finding: &Finding) -> bool {
        match (&finding.scope, self.port.family) {
            (Scope::Addresses(ips), Some(family)) => ips.iter().any(|ip| Family::of(*ip) == family),
            // No single family stands out. If the families are counted separately, that means that both fail, which a
            // finding about particular addresses doesn't explain.
            (Scope::Addresses(_), None) => !self.view.counts_families_apart(self.key),
            _ => true,
        }
    }
}

impl Finding {
    /// Whether this kind of problem can lead to a symptom.
    pub fn can_cause(&self, symptom: Symptom) -> bool {
        use Symptom::{NoPackets, NoReply, Refused, RepliesLost, Unknown};

        if symptom == Unknown {
            // Without counters, any fault that breaks traffic is a possible cause.
            let breaks_traffic = |it: &Symptom| matches!(it, NoPackets | NoReply | Refused | RepliesLost);
            return self.severity != Severity::Note && self.symptoms.iter().any(breaks_traffic);
        }
        self.symptoms.contains(&symptom)
    }
}

/// Whether a finding is specific enough to be preferred as the cause. A general fault on some node ranks lower, because
/// it may have nothing to do with the Service.
fn is_specific(finding: &Finding) -> bool {
    matches!(finding.scope, Scope::Group(_) | Scope::NextHop(..))
        || finding.is_split_brain()
        || finding.code.has(CodeProperty::Specific)
}
