//! BGP sessions of other load balancers, as an LBNodeAgent and as the chart's values.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::IpAddr;

use crds::bgp::{BfdTimers, BgpConfig, BgpNeighbor};
use serde_json::{Map, Value, json};

use super::{Draft, Remark, list, text};

/// The hops that are allowed to a neighbor where only multihop itself is switched on: as far as packets go.
pub(super) const FAR: u64 = 255;

/// A session of nodes with a router.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct PeerSettings {
    /// Name by which advertisements refer to it.
    pub(super) name: Option<String>,
    /// Interface that leads to the router, for a session without an address.
    pub(super) interface: Option<String>,
    /// Any AS but that of the nodes will do.
    pub(super) is_external: bool,
    pub(super) has_graceful_restart: bool,
    /// Milliseconds between two packets of BFD, and how many may be missing.
    pub(super) bfd: (Option<u64>, Option<u64>),
    /// Any of these selects a node; none: all nodes.
    pub(super) selectors: Vec<Value>,
    /// The AS number of the nodes.
    pub(super) local_as: Option<u64>,
    /// An IP address, or `gateway`.
    pub(super) address: Option<String>,
    pub(super) peer_as: Option<u64>,
    /// Its TCP port, if it is not that of BGP.
    pub(super) port: Option<u64>,
    /// How many hops away the router may be.
    pub(super) multihop: Option<u64>,
    /// The Secret with the password, and its key.
    pub(super) secret: Option<(String, String)>,
    pub(super) has_bfd: bool,
    /// In seconds.
    pub(super) hold_time: Option<u64>,
    /// The labels of the nodes that have it; empty: all nodes.
    pub(super) nodes: BTreeMap<String, String>,
    /// Settings that the chart has no value for.
    pub(super) others: Vec<String>,
}

impl PeerSettings {
    /// The entry of `bgp.neighbors`; `None` where an address or an AS number is missing, without which there is none.
    fn neighbor(&self) -> Option<Value> {
        let mut neighbor = Map::new();
        neighbor.insert("address".to_owned(), self.address.clone()?.into());
        neighbor.insert("as".to_owned(), self.peer_as.filter(|number| *number > 0)?.into());
        if let Some(port) = self.port.filter(|port| !matches!(port, 0 | 179)) {
            neighbor.insert("port".to_owned(), port.into());
        }
        if self.has_bfd {
            neighbor.insert("bfd".to_owned(), true.into());
        }
        if let Some(hops) = self.multihop {
            neighbor.insert("multihop".to_owned(), hops.into());
        }
        if let Some((name, key)) = &self.secret {
            neighbor.insert("passwordSecret".to_owned(), json!({"name": name, "key": key}));
        }
        Some(neighbor.into())
    }

    /// The entries of `spec.bgp.neighbors`, one for each selector; none without a router or its AS number.
    fn entries(&self) -> Vec<BgpNeighbor> {
        let mut entry = if let Some(Value::Object(entry)) = self.neighbor() {
            entry
        } else {
            let mut entry = Map::new();
            let (key, router) = match (&self.address, &self.interface) {
                (Some(address), _) => ("address", address),
                (None, Some(interface)) => ("interface", interface),
                (None, None) => return Vec::new(),
            };
            entry.insert(key.to_owned(), router.as_str().into());
            let number = self.peer_as.filter(|number| *number > 0 && !self.is_external);
            entry.insert("as".to_owned(), number.map_or_else(|| "external".into(), Value::from));
            if self.has_bfd {
                entry.insert("bfd".to_owned(), true.into());
            }
            if let Some((name, key)) = &self.secret {
                entry.insert("passwordSecret".to_owned(), json!({"name": name, "key": key}));
            }
            entry
        };
        if self.peer_as.is_none() && !self.is_external {
            return Vec::new();
        }
        for (key, value) in [
            ("name", self.name.as_ref().map(|name| json!(label(name)))),
            ("localAS", self.local_as.filter(|number| *number > 0).map(Value::from)),
            ("holdTime", self.hold_time.map(Value::from)),
            (
                "gracefulRestart",
                self.has_graceful_restart.then_some(Value::Bool(true)),
            ),
        ] {
            if let Some(value) = value {
                entry.insert(key.to_owned(), value);
            }
        }
        let selectors: Vec<Option<&Value>> = if self.selectors.is_empty() {
            vec![None]
        } else {
            self.selectors.iter().map(Some).collect()
        };
        let entries = selectors.into_iter().filter_map(|selector| {
            let mut entry = entry.clone();
            if let Some(selector) = selector {
                entry.insert("nodeSelector".to_owned(), selector.clone());
            }
            serde_json::from_value(entry.into()).ok()
        });
        entries.collect()
    }

    /// The values of the chart that do the same, for a remark; empty if there are none.
    fn in_values(&self) -> String {
        let Some(neighbor) = self.neighbor() else {
            return String::new();
        };
        let mut bgp = Map::new();
        bgp.insert("localAS".to_owned(), self.local_as.unwrap_or_default().into());
        bgp.insert("neighbors".to_owned(), json!([neighbor]));
        if let Some(time) = self.hold_time {
            bgp.insert("holdTime".to_owned(), time.into());
        }
        let mut text = format!(". As values of the chart: bgp: {}", flow(&bgp.into()));
        if !self.nodes.is_empty() {
            let _ = write!(text, ", for some nodes alone (bgp.nodes): {}", flow(&json!(self.nodes)));
        }
        text
    }

    /// Takes the selector of its nodes.
    pub(super) fn select(&mut self, selector: &Value) {
        self.selectors.push(selector.clone());
        let labels = selector
            .get("matchLabels")
            .and_then(Value::as_object)
            .into_iter()
            .flatten();
        self.nodes = labels
            .filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())))
            .collect();
    }

    /// Takes the first of several selectors, any of which selects a node.
    pub(super) fn select_any<'a>(&mut self, selectors: impl Iterator<Item = &'a Value>) {
        let selectors: Vec<&Value> = selectors.collect();
        if let Some(first) = selectors.first() {
            self.select(first);
        }
        self.selectors = selectors.into_iter().cloned().collect();
    }
}

/// Notes a session, and says in a remark which of its settings are lost.
pub(super) fn add(draft: &mut Draft, origin: &str, session: PeerSettings) {
    let is_session = !session.entries().is_empty();
    let mut message = if is_session {
        let what =
            "it becomes a neighbor of the LBNodeAgent bgp, which BIRD or FRR of the chart uses (bird.enabled: true)";
        format!("{what}{}", session.in_values())
    } else {
        "it is a BGP session without a router or its AS number, and is left out".to_owned()
    };
    if let Some((name, _)) = &session.secret {
        let _ = write!(
            message,
            ". Copy the Secret {name} with its password into the namespace of the release, and name it in the chart's bgp.passwordSecrets"
        );
    }
    if !session.others.is_empty() {
        let _ = write!(message, ". Not carried over: {}", session.others.join(", "));
    }
    draft.remark(origin, message);
    if is_session && !draft.sessions.contains(&session) {
        draft.sessions.push(session);
    }
}

/// A value on one line, as people write YAML.
fn flow(value: &Value) -> String {
    match value {
        Value::Object(fields) => {
            let fields: Vec<String> = fields
                .iter()
                .map(|(key, value)| format!("{key}: {}", flow(value)))
                .collect();
            format!("{{{}}}", fields.join(", "))
        }
        Value::Array(items) => format!("[{}]", items.iter().map(flow).collect::<Vec<_>>().join(", ")),
        Value::String(text) => text.clone(),
        value => value.to_string(),
    }
}

/// `spec.bgp` for all sessions.
pub(super) fn config(sessions: &[PeerSettings], remarks: &mut Vec<Remark>) -> Option<BgpConfig> {
    let mut neighbors: Vec<BgpNeighbor> = sessions.iter().flat_map(PeerSettings::entries).collect();
    let asn = neighbors.iter().find_map(|neighbor| neighbor.local_as);
    for neighbor in &mut neighbors {
        neighbor.local_as = neighbor.local_as.filter(|number| Some(*number) != asn);
    }
    if neighbors.is_empty() {
        return None;
    }
    if asn.is_none() {
        let message = "the AS number of the nodes is missing: write it into spec.bgp.as";
        remarks.push(Remark::new("LBNodeAgent bgp", message));
    }
    let with_bfd = || sessions.iter().filter(|session| session.has_bfd);
    let timers: BTreeSet<_> = with_bfd().map(|session| session.bfd).collect();
    if timers.len() > 1 {
        let message = "the sessions have different BFD timers, but an LBNodeAgent has one set: those of the first session are used";
        remarks.push(Remark::new("LBNodeAgent bgp", message));
    }
    let timers = with_bfd()
        .next()
        .map(|session| session.bfd)
        .filter(|timers| *timers != (None, None));
    Some(BgpConfig {
        asn,
        neighbors: Some(neighbors),
        bfd: timers.map(|(interval, multiplier)| BfdTimers {
            interval: interval.and_then(|interval| u16::try_from(interval).ok()),
            multiplier: multiplier.and_then(|multiplier| u8::try_from(multiplier).ok()),
        }),
        ..BgpConfig::default()
    })
}

/// The chart's values for all sessions: those of all nodes, and those of some by their labels.
pub(super) fn values(sessions: &[PeerSettings], remarks: &mut Vec<Remark>) -> Option<Value> {
    if !sessions.iter().any(|session| session.neighbor().is_some()) {
        return None;
    }
    let mut remark = |message: &str| remarks.push(Remark::new("the chart's values", message));
    let is_plain = |session: &PeerSettings| {
        let mut expressions = session
            .selectors
            .iter()
            .flat_map(|selector| list(selector, "/matchExpressions"));
        session.neighbor().is_some() && session.selectors.len() < 2 && expressions.next().is_none()
    };
    if !sessions.iter().all(is_plain) {
        remark(
            "they lack neighbors by interface, and some node selectors: apply the LBNodeAgent bgp, which has all of them",
        );
    }
    let neighbors = |of: &BTreeMap<String, String>| -> Vec<Value> {
        let of_nodes = sessions.iter().filter(|session| session.nodes == *of);
        of_nodes.filter_map(PeerSettings::neighbor).collect()
    };
    let numbers = |of: Option<&BTreeMap<String, String>>| -> BTreeSet<u64> {
        let of_nodes = sessions
            .iter()
            .filter(|session| of.is_none_or(|of| session.nodes == *of));
        of_nodes.filter_map(|session| session.local_as).collect()
    };
    let (all, everywhere) = (numbers(None), BTreeMap::new());
    let of_all_nodes = numbers(Some(&everywhere));
    let number = of_all_nodes.first().or(all.first()).copied().unwrap_or_default();
    let mut bgp = Map::new();
    bgp.insert("localAS".to_owned(), number.into());
    if all.is_empty() {
        remark("the AS number of the nodes is missing: write it into bgp.localAS");
    }
    bgp.insert("neighbors".to_owned(), neighbors(&everywhere).into());
    let kinds: BTreeSet<&BTreeMap<String, String>> = sessions.iter().map(|session| &session.nodes).collect();
    let kinds: Vec<_> = kinds.into_iter().filter(|labels| !labels.is_empty()).collect();
    let mut nodes = Vec::new();
    for (labels, number) in kinds.into_iter().zip(1..) {
        let own = numbers(Some(labels));
        let mut kind = Map::new();
        kind.insert("name".to_owned(), format!("nodes{number}").into());
        kind.insert("nodeSelector".to_owned(), json!(labels));
        if let Some(own) = own.first().filter(|_| all.len() > 1) {
            kind.insert("localAS".to_owned(), (*own).into());
        }
        kind.insert("neighbors".to_owned(), neighbors(labels).into());
        nodes.push(Value::from(kind));
        if own.len() > 1 {
            remark(
                "some nodes use several local AS numbers, but the chart allows one for each node: the lowest is used",
            );
        }
    }
    if nodes.is_empty() {
        if all.len() > 1 {
            remark("the nodes have several AS numbers, but the chart allows one: the lowest is used");
        }
    } else {
        bgp.insert("nodes".to_owned(), nodes.into());
        remark(
            "only nodes that bgp.nodes selects run a routing daemon: add an entry for the others if they should announce, too",
        );
    }
    let times: BTreeSet<u64> = sessions.iter().filter_map(|session| session.hold_time).collect();
    if let Some(time) = times.first() {
        bgp.insert("holdTime".to_owned(), (*time).into());
        if times.len() > 1 {
            remark("the sessions have several hold times, and the chart has one: the shortest is used");
        }
    }
    Some(json!({"bird": {"enabled": true}, "bgp": bgp}))
}

/// Settings of an object that say something and are none of `known`, as `name: value`, for a remark. Passwords are only named.
pub(super) fn others(settings: Option<&Value>, known: &[&str]) -> Vec<String> {
    let says = |value: &Value| match value {
        Value::Null | Value::Bool(false) => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
        Value::Number(number) => number.as_u64() != Some(0),
        Value::Bool(true) => true,
    };
    let shown = |(key, value): (&String, &Value)| {
        let is_secret = key.to_lowercase().contains("pass");
        match value {
            Value::String(text) if !is_secret && text.len() <= 64 => format!("{key}: {text}"),
            Value::Number(number) => format!("{key}: {number}"),
            _ => key.clone(),
        }
    };
    let settings = settings.and_then(Value::as_object).into_iter().flatten();
    settings
        .filter(|(key, value)| !known.contains(&key.as_str()) && says(value))
        .map(shown)
        .collect()
}

/// A number that is written as one or as a text.
pub(super) fn number(settings: &Value, key: &str) -> Option<u64> {
    let value = settings.get(key)?;
    value.as_u64().or_else(|| value.as_str()?.trim().parse().ok())
}

/// Seconds, also of a time such as `90s`, `1m30s` or `3m`.
pub(super) fn seconds(settings: &Value, key: &str) -> Option<u64> {
    if let Some(number) = number(settings, key) {
        return Some(number);
    }
    let mut rest = text(settings, &format!("/{key}"))?;
    let mut seconds = 0_u64;
    while !rest.is_empty() {
        let end = rest.find(|letter: char| !letter.is_ascii_digit())?;
        let (digits, unit) = rest.split_at(end);
        let (factor, after) = match unit.split_at_checked(1)? {
            ("h", after) => (3_600, after),
            ("m", after) if !after.starts_with('s') => (60, after),
            ("s", after) => (1, after),
            _ => return None,
        };
        seconds = seconds.checked_add(digits.parse::<u64>().ok()?.checked_mul(factor)?)?;
        rest = after;
    }
    Some(seconds)
}

/// The address of a router, without the prefix length that some write behind it.
pub(super) fn address(settings: &Value, key: &str) -> Option<String> {
    let text = text(settings, &format!("/{key}"))?;
    let address: IpAddr = text.split('/').next()?.trim().parse().ok()?;
    Some(address.to_string())
}

/// The name of a neighbor, as long as LBNodeAgents and ServiceGroups allow.
pub(super) fn label(name: &str) -> String {
    name.chars().take(63).collect()
}
