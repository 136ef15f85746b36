//! Decides which load-balancer classes (`spec.loadBalancerClass`) a Bellwether installation serves.
//!
//! A *custom class* is any class that isn't in [`LOAD_BALANCER_CLASSES`]. When the allocator serves a Service with a
//! custom class, it adds the [`SERVED`] condition to the Service's status.
//!
//! The Helm chart passes the class names only to the allocator, and the agents read the condition instead. The agents
//! therefore agree with the allocator even while an upgrade changes the class names.
//!
//! The condition names the installation's namespace, so that other installations in the cluster ignore the Service.

use std::str::FromStr;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::Timestamp;

use crate::annotations::LOAD_BALANCER_CLASSES;
use crate::record::NAMESPACE_SEPARATOR;
pub use crate::record::SERVED;
use crate::service::{has_foreign_class, is_load_balancer};
use crate::{record, selector};

/// The error for a string that isn't a valid load-balancer class name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} cannot be a load-balancer class: use names such as example.org/internal, separated by commas")]
pub struct InvalidClass(String);

/// The load-balancer classes that an installation serves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Classes {
    names: Vec<String>,
    is_default: bool,
}

impl Default for Classes {
    /// By default, an installation serves the classes in [`LOAD_BALANCER_CLASSES`], and also Services without a class.
    fn default() -> Self {
        Self {
            names: LOAD_BALANCER_CLASSES.map(ToOwned::to_owned).into(),
            is_default: true,
        }
    }
}

impl FromStr for Classes {
    type Err = InvalidClass;

    /// Parses a comma-separated list of class names and drops duplicates. An empty list selects the default classes.
    fn from_str(text: &str) -> Result<Self, InvalidClass> {
        let mut names: Vec<String> = Vec::new();
        for name in text.split(',').map(str::trim).filter(|name| !name.is_empty()) {
            if !is_valid_class(name) {
                return Err(InvalidClass(name.to_owned()));
            }
            if !names.iter().any(|known| known == name) {
                names.push(name.to_owned());
            }
        }

        let default = Self::default();
        Ok(if names.is_empty() {
            default
        } else {
            Self { names, ..default }
        })
    }
}

impl Classes {
    /// Sets whether Services without a class are served too.
    #[must_use]
    pub fn with_default(self, is_default: bool) -> Self {
        Self { is_default, ..self }
    }

    /// The served class names, in the order in which they were configured.
    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// Whether the installation serves Services with this class. `None` stands for Services without a class.
    pub fn serves(&self, class: Option<&str>) -> bool {
        class.map_or(self.is_default, |class| self.names.iter().any(|name| name == class))
    }

    /// Whether `service` is a LoadBalancer Service with a class that this installation doesn't serve. Always false for
    /// a Service without a class.
    pub fn excludes(&self, service: &Service) -> bool {
        is_load_balancer(service) && of(service).is_some_and(|class| !self.serves(Some(class)))
    }
}

/// Validates a class name as the API server does. The name must be a valid label key, and its prefix, if any, must be a
/// lower-case DNS name.
fn is_valid_class(name: &str) -> bool {
    let is_dns_label = |part: &str| {
        let is_allowed = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || letter == '-';
        !part.is_empty() && part.chars().all(is_allowed) && !part.starts_with('-') && !part.ends_with('-')
    };
    let prefix = name.split_once('/').map(|(prefix, _)| prefix);
    selector::is_label_name(name) && prefix.is_none_or(|prefix| prefix.split('.').all(is_dns_label))
}

/// Returns the Service's `spec.loadBalancerClass`.
pub fn of(service: &Service) -> Option<&str> {
    service.spec.as_ref()?.load_balancer_class.as_deref()
}

/// Builds the [`SERVED`] condition, which records that the installation in `namespace` serves `service`. Returns `None`
/// unless `service` is a LoadBalancer Service with a custom class.
pub fn condition(service: &Service, namespace: &str, now: Timestamp) -> Option<Condition> {
    let class = of(service).filter(|_| has_foreign_class(service))?;
    let message = format!("{class}{NAMESPACE_SEPARATOR}{namespace}");
    let existing = record::conditions(service);
    Some(record::updated_condition(
        existing,
        SERVED,
        true,
        "LoadBalancerClass",
        message,
        now,
    ))
}

/// Returns the namespace of the installation that serves `service`, according to the [`SERVED`] condition. Returns
/// `None` if the condition is missing or names a different class than the Service has now.
///
/// If the Service's type is no longer LoadBalancer, the class isn't compared, and the result identifies the
/// installation that served the Service last.
pub fn serving_namespace(service: &Service) -> Option<&str> {
    let (class, namespace) = record::ServiceRecord::read(service).served_class()?;
    (!is_load_balancer(service) || of(service) == Some(class)).then_some(namespace)
}

/// Whether the agents installed in `namespace` must ignore `service`. They ignore a Service with a custom class unless
/// its [`SERVED`] condition names their namespace.
pub fn is_ignored_by_agents(service: &Service, namespace: &str) -> bool {
    has_foreign_class(service) && serving_namespace(service) != Some(namespace)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn service(type_: &str, class: Option<&str>) -> Service {
        serde_json::from_value(json!({"spec": {"type": type_, "loadBalancerClass": class}})).unwrap()
    }

    #[test]
    fn class_list_is_split_and_deduplicated() {
        for (text, expected) in [
            ("", &LOAD_BALANCER_CLASSES[..]),
            (" , ", &LOAD_BALANCER_CLASSES),
            ("example.org/lb", &["example.org/lb"]),
            ("a, metallb.io/metallb,a,", &["a", "metallb.io/metallb"]),
        ] {
            let classes: Classes = text.parse().unwrap();
            assert_eq!(classes.names(), expected, "{text:?}");
            assert!(classes.serves(None) && !classes.serves(Some("")), "{text:?}");
        }
    }

    #[test]
    fn invalid_class_names_are_rejected() {
        for name in [
            "my class",
            "Example.org/lb",
            "example..org/lb",
            "-example.org/lb",
            "example.org/",
            "/lb",
            "a/b/c",
            "lb-",
            "größe",
            &"x".repeat(64),
        ] {
            let error = format!("a,{name}").parse::<Classes>().unwrap_err();
            assert!(error.to_string().starts_with(&format!("{name:?} cannot be")), "{error}");
        }

        for name in ["lb", "LB", "example.org/My_lb.v2", "1.2/3", &"x".repeat(63)] {
            assert!(name.parse::<Classes>().is_ok(), "{name}");
        }
    }

    #[test]
    fn class_selects_served_services() {
        let custom: Classes = "example.org/lb".parse().unwrap();
        let custom_only = custom.clone().with_default(false);
        for (class, by_default, by_custom, by_custom_only) in [
            (None, true, true, false),
            (Some("purelb.io/purelb"), true, false, false),
            (Some("purelb.io/purelbv2"), true, false, false),
            (Some("example.org/lb"), false, true, true),
            (Some("example.org/lb2"), false, false, false),
        ] {
            let served = [&Classes::default(), &custom, &custom_only].map(|classes| classes.serves(class));
            assert_eq!(served, [by_default, by_custom, by_custom_only], "{class:?}");
            // A Service without a class is never excluded, because this installation may later become the default load
            // balancer.
            let is_another = custom.excludes(&service("LoadBalancer", class));
            assert_eq!(is_another, class.is_some() && !by_custom, "{class:?}");
            assert!(!custom.excludes(&service("ClusterIP", class)));
        }
    }

    #[test]
    fn custom_class_needs_served_condition() {
        let with_served = |service: &Service, class: &str, namespace: &str| {
            let mut service = service.clone();
            let with_class = self::service("LoadBalancer", Some(class));
            let served = condition(&with_class, namespace, Timestamp::UNIX_EPOCH).unwrap();
            service.status.get_or_insert_default().conditions = Some(vec![served]);
            service
        };

        for class in [None, Some("purelb.io/purelb"), Some("purelb.io/purelbv2")] {
            let service = service("LoadBalancer", class);
            assert_eq!(condition(&service, "purelb", Timestamp::UNIX_EPOCH), None);
            assert!(!is_ignored_by_agents(&service, "purelb"), "{class:?}");
            // A condition left over from when the Service had a custom class has no effect.
            assert!(
                !is_ignored_by_agents(&with_served(&service, "a", "second"), "purelb"),
                "{class:?}"
            );
        }

        let balancer = service("LoadBalancer", Some("example.org/lb"));
        for (marked, served_by) in [
            (balancer.clone(), None),
            (with_served(&balancer, "example.org/lb", "purelb"), Some("purelb")),
            (with_served(&balancer, "example.org/lb", "second"), Some("second")),
            (with_served(&balancer, "example.org/l", "purelb"), None),
            (with_served(&balancer, "example.org/lb2", "purelb"), None),
        ] {
            assert_eq!(serving_namespace(&marked), served_by);
            assert_eq!(
                is_ignored_by_agents(&marked, "purelb"),
                served_by != Some("purelb"),
                "{served_by:?}"
            );
        }

        let former = with_served(&service("ClusterIP", None), "example.org/lb", "second");
        assert_eq!(serving_namespace(&former), Some("second"));
    }
}
