//! What a finding is about.

use std::fmt;

use crds::ServiceKey;
use kube::ResourceExt;

use crate::output::render::join_first;

const MAX_LISTED_NODES: usize = 4;

/// The object that a finding is about. It determines which Services the finding affects, and is shown before the
/// message.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    Service(ServiceKey),
    Group {
        namespace: Option<String>,
        name: String,
    },
    /// One node, or several that have the same problem.
    Nodes(Vec<String>),
    AllNodes,
    /// An object of another kind. `name` includes the namespace, if that matters.
    Object {
        kind: String,
        name: String,
    },
    /// A piece of software, such as Kubernetes, its distribution or another load balancer.
    Software(&'static str),
    /// A file of `check -f`, or a document in it.
    Input(String),
}

impl Subject {
    pub fn group(namespace: &str, name: &str) -> Self {
        Self::Group {
            namespace: Some(namespace.to_owned()),
            name: name.to_owned(),
        }
    }

    pub fn node(name: &str) -> Self {
        Self::nodes([name])
    }

    pub fn nodes<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        Self::Nodes(names.into_iter().map(ToOwned::to_owned).collect())
    }

    pub fn object(kind: &str, name: impl Into<String>) -> Self {
        Self::Object {
            kind: kind.to_owned(),
            name: name.into(),
        }
    }

    /// Returns the subject for an object of any kind.
    pub(crate) fn for_resource(kind: &str, object: &impl ResourceExt) -> Self {
        let name = object.name_any();
        match (kind, object.namespace()) {
            ("Service", Some(namespace)) => Self::Service(ServiceKey::new(namespace, name)),
            ("ServiceGroup", namespace) => Self::Group { namespace, name },
            ("Node", _) => Self::Nodes(vec![name]),
            (_, Some(namespace)) => Self::object(kind, format!("{namespace}/{name}")),
            (_, None) => Self::object(kind, name),
        }
    }
}

impl From<&ServiceKey> for Subject {
    fn from(key: &ServiceKey) -> Self {
        Self::Service(key.clone())
    }
}

impl From<&Self> for Subject {
    fn from(subject: &Self) -> Self {
        subject.clone()
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Service(key) => write!(f, "Service {key}"),
            Self::Group { namespace, name } => match namespace {
                Some(namespace) => write!(f, "ServiceGroup {namespace}/{name}"),
                None => write!(f, "ServiceGroup {name}"),
            },
            Self::Nodes(names) => write!(f, "Node {}", join_first(names, MAX_LISTED_NODES, ", ")),
            Self::AllNodes => f.write_str("Nodes"),
            Self::Object { kind, name } => write!(f, "{kind} {name}"),
            Self::Software(name) => f.write_str(name),
            Self::Input(title) => f.write_str(title),
        }
    }
}
