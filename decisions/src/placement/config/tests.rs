use serde_json::json;

use super::*;

fn lbnodeagent(name: &str, spec: &serde_json::Value) -> LBNodeAgent {
    serde_json::from_value(json!({
        "apiVersion": "purelb.io/v2", "kind": "LBNodeAgent",
        "metadata": {"namespace": "purelb", "name": name}, "spec": spec,
    }))
    .unwrap()
}

fn parse_labels(text: &str) -> BTreeMap<String, String> {
    text.split(',')
        .filter_map(|label| label.split_once('='))
        .map(|(key, value)| (key.into(), value.into()))
        .collect()
}

#[test]
fn matching_selector_beats_catch_all() {
    let catch_all = lbnodeagent("a-all", &json!({"local": {}}));
    let rack = lbnodeagent(
        "rack",
        &json!({"local": {}, "nodeSelector": {"matchLabels": {"rack": "1"}}}),
    );
    let empty = lbnodeagent("nothing", &json!({}));
    let agents = [&catch_all, &rack, &empty];

    let name = |text: &str| select_agent(agents, &parse_labels(text)).0.map(ResourceExt::name_any);
    assert_eq!(name("rack=1").as_deref(), Some("rack"));
    assert_eq!(name("rack=2").as_deref(), Some("a-all"));
    assert_eq!(select_agent([&rack, &empty], &parse_labels("rack=2")).0, None);
}

#[test]
fn tied_agent_is_reported_as_ignored() {
    let agents = [
        lbnodeagent("b", &json!({"local": {}})),
        lbnodeagent("a", &json!({"local": {}})),
    ];
    let rack = lbnodeagent(
        "rack",
        &json!({"local": {}, "nodeSelector": {"matchLabels": {"rack": "1"}}}),
    );

    let (chosen, ignored) = select_agent(&agents, &parse_labels("rack=1"));
    assert_eq!(chosen.map(ResourceExt::name_any).as_deref(), Some("a"));
    let ignored: Vec<_> = ignored
        .iter()
        .map(|(agent, error)| (agent.name_any(), error.to_string()))
        .collect();
    assert_eq!(
        ignored,
        [("b".to_owned(), "LBNodeAgent purelb/a takes precedence".to_owned())]
    );
    assert_eq!(select_agent([&agents[0], &rack], &parse_labels("rack=1")).1, []);
}

#[test]
fn invalid_selector_is_skipped_and_reported() {
    let expression = json!([{"key": "rack", "operator": "Near", "values": ["1"]}]);
    let bad = lbnodeagent(
        "bad",
        &json!({"local": {}, "nodeSelector": {"matchExpressions": expression}}),
    );

    let (chosen, ignored) = select_agent([&bad], &parse_labels("rack=1"));
    assert_eq!(chosen, None);
    assert!(
        ignored[0]
            .1
            .to_string()
            .starts_with("nodeSelector could not be evaluated (")
    );
}

#[test]
fn announcements_are_enabled_by_default() {
    let schedule_for = |spec| {
        NodeConfig::from_spec(&serde_json::from_value(spec).unwrap())
            .unwrap()
            .announcements
    };

    let defaults = schedule_for(json!({})).unwrap();
    assert_eq!((defaults.initial_delay, defaults.count), (Duration::ZERO, 3));
    assert!(
        schedule_for(json!({"sendgarp": false})).is_some(),
        "earlier releases stored false unasked"
    );
    assert!(schedule_for(json!({"garpConfig": {"enabled": false}})).is_none());

    let custom = schedule_for(json!({"garpConfig": {"initialDelay": "100ms", "interval": "1s", "count": 5}})).unwrap();
    assert_eq!(
        (
            custom.initial_delay.as_millis(),
            custom.interval.as_secs(),
            custom.count
        ),
        (100, 1, 5)
    );
}

#[test]
fn address_lifetimes_are_clamped() {
    let settings_for = |options: serde_json::Value| {
        let config = json!({"addressConfig": {"localInterface": options.clone(), "dummyInterface": options}});
        let config = NodeConfig::from_spec(&serde_json::from_value(config).unwrap()).unwrap();
        let local = config
            .local_addresses
            .apply_to_local(VipAddress::local(2, "fd00::1".parse().unwrap(), 64));
        let routed = config
            .routed_addresses
            .apply_to_routed(VipAddress::routed(3, "fd00::1".parse().unwrap(), 64));

        assert!(local.is_deprecated, "whatever is configured");
        let is_configured = config.routed_addresses.valid.is_some();
        let expected = if is_configured {
            local.valid
        } else {
            AddressLifetime::Forever
        };
        assert_eq!(routed.valid, expected);
        let no_route = (local.no_prefix_route, routed.no_prefix_route);
        (local.valid, local.preferred, routed.is_deprecated, no_route)
    };

    let (forever, seconds) = (AddressLifetime::Forever, AddressLifetime::Seconds);
    let default = seconds(1200);
    for (name, options, expected) in [
        ("nothing", json!({}), (default, default, true, (true, false))),
        (
            "never",
            json!({"validLifetime": 0, "preferredLifetime": 0}),
            (forever, forever, true, (true, false)),
        ),
        (
            "upstream's",
            json!({"validLifetime": 300}),
            (seconds(300), seconds(300), true, (true, false)),
        ),
        (
            "short",
            json!({"validLifetime": 5}),
            (seconds(60), seconds(60), true, (true, false)),
        ),
        (
            "preferred for longer than valid",
            json!({"validLifetime": 100, "preferredLifetime": 200}),
            (seconds(100), seconds(100), false, (true, false)),
        ),
        (
            "preferred for a while, valid for ever",
            json!({"validLifetime": 0, "preferredLifetime": 200}),
            (forever, seconds(200), false, (true, false)),
        ),
        (
            "only preferred",
            json!({"preferredLifetime": 200}),
            (default, default, false, (true, false)),
        ),
        (
            "a route",
            json!({"noPrefixRoute": false}),
            (forever, forever, true, (false, false)),
        ),
        (
            "no route",
            json!({"noPrefixRoute": true}),
            (default, default, true, (true, true)),
        ),
    ] {
        assert_eq!(settings_for(options), expected, "{name}");
    }
}

#[test]
fn invalid_pattern_is_named_in_error() {
    let error = NodeConfig::from_spec(&serde_json::from_value(json!({"localint": "eth["})).unwrap()).unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with("localInterface \"eth[\" is neither default nor"),
        "{error}"
    );
}

#[test]
fn unusable_dummy_interface_is_replaced_by_the_default() {
    let mut kernel = KernelSnapshot::default();
    for (index, name) in (1..).zip(["eth0", "vlan7", "spare0", "lo", "vlan-lb"]) {
        kernel.links.push(Link {
            index,
            name: name.into(),
            is_loopback: name == "lo",
            is_noarp: name == "vlan-lb",
            ..Link::default()
        });
    }
    let node_ip = IpAddr::from([192, 0, 2, 1]);
    let addresses = [1, 4].map(|link| crate::placement::kernel::KernelAddress::new(link, node_ip, 32));
    kernel.addresses.extend(addresses);

    let usable = ["kube-lb0", "lb1", "exactly-15-long", "spare0", "lo", "vlan-lb"];
    let unusable = ["lo:vip", "a/b", "a b", "lb%d", "default", "all", "..", "eth0", "vlan7"];
    for name in usable.into_iter().chain(unusable) {
        let spec = json!({"localInterface": "vlan", "dummyInterface": name});
        let mut config = NodeConfig::from_spec(&serde_json::from_value(spec).unwrap()).unwrap();
        let problem = config.replace_unusable_dummy(&kernel, &[node_ip]);

        assert_eq!(problem.is_none(), usable.contains(&name), "{name}: {problem:?}");
        assert_eq!(config.dummy_interface, problem.map_or(name, |_| "kube-lb0"));
    }
}
