//! A difference that the test has found.

use super::events::Step;
use super::services::{ServiceOption, TestService};
use super::setups::Setups;
use super::traffic::Path;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    /// New connections failed for a part of the step.
    Outage,
    /// New connections still fail, or are refused more slowly, at the end of the step.
    WorseThanTwin,
    BrokenConnection,
    /// A UDP session went without a live Pod for a part of the step.
    UdpOutage,
    /// A UDP session still has no live Pod ten seconds after the step.
    WorseUdpSession,
    /// A stranger got a reply.
    Exposure,
    WrongPod,
    /// Clients keep failing, and `check` reports neither their Service, nor its group, nor a node.
    SilentCheck,
    NeedlessWarning,
}

pub(super) struct Alarm {
    pub(super) setups: Setups,
    pub(super) step: Step,
    pub(super) fault: Fault,
    /// A needless warning has no path.
    pub(super) path: Option<Path>,
    pub(super) detail: String,
}

impl Alarm {
    pub(super) fn service(&self) -> Option<TestService> {
        self.path.map(|path| path.service)
    }

    /// Whether a host port's Pod replied, but not in more than two rounds.
    pub(super) fn is_brief_host_port_reply(&self) -> bool {
        self.detail.starts_with("ingress-") && self.detail.matches(['S', 'L']).count() <= 2
    }

    pub(super) fn service_is(&self, test: impl Fn(TestService) -> bool) -> bool {
        self.service().is_some_and(test)
    }

    pub(super) fn service_has(&self, option: ServiceOption) -> bool {
        self.service_is(|service| service.has(option))
    }

    /// Whether it is about admitted clients that don't reach a Pod.
    pub(super) const fn is_about_failures(&self) -> bool {
        matches!(
            self.fault,
            Fault::Outage | Fault::WorseThanTwin | Fault::UdpOutage | Fault::WorseUdpSession
        )
    }
}
