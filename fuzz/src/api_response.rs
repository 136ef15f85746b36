//! The way from the bytes of a listing and a watch into the agent's cache.

use std::convert::Infallible;

use crds::ServiceKey;
use crds::parsed::with_text_repair;
use daemon::{WatchSelector, WatchedKind, spawn_watch};
use decisions::placement::api_cache::{ApiCache, WatchEvent};
use futures::{StreamExt, stream};
use http_body_util::StreamBody;
use hyper::body::{Bytes, Frame};
use kube::client::Body;
use kube::runtime::watcher::Event;
use kube::{Api, Client, ResourceExt};
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::sync::mpsc;

/// Stands for the input in the text of an object.
const PLACEHOLDER: &str = "INPUT";
const MANAGED_FIELDS: &str = "/metadata/managedFields/0/fieldsV1";
/// The fields of an object that the input may replace.
const FIELDS: [&str; 9] = [
    MANAGED_FIELDS,
    "/metadata/annotations",
    "/metadata/annotations/purelb.io~1addresses",
    "/metadata/labels/app",
    "/spec",
    "/spec/ports",
    "/status",
    "/status/conditions/0/message",
    "/endpoints",
];

/// The first three bytes select the kind, a field and the size of frames. The rest is the field's value in one object,
/// which must not keep any object from the cache.
pub(crate) fn fuzz_response(bytes: &[u8]) {
    let [kind, field, frame_len, value @ ..] = bytes else {
        return;
    };
    let object = object_with_value(FIELDS[usize::from(*field) % FIELDS.len()], value);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();

    runtime.unwrap().block_on(async {
        let client = with_text_repair(fake_api_server(&object, usize::from(*frame_len) + 1));
        match kind % 5 {
            0 => {
                let cache = fill_cache(client, WatchEvent::Service).await;
                for name in ["before", "after", "watched"] {
                    let service = cache.managed_services().get(&ServiceKey::new("purelb", name));
                    assert!(service.is_some(), "{name} has no address");
                }
            }
            1 => drop(fill_cache(client, WatchEvent::Node).await),
            2 => drop(fill_cache(client, WatchEvent::Slice).await),
            3 => drop(fill_cache(client, WatchEvent::Group).await),
            _ => drop(fill_cache(client, WatchEvent::Agent).await),
        }
    });
}

/// Watches a kind, and checks that each object arrives once, with one listing.
async fn fill_cache<K: WatchedKind<DynamicType = ()>>(client: Client, wrap: fn(Event<K>) -> WatchEvent) -> ApiCache {
    let (sender, mut events) = mpsc::unbounded_channel();
    spawn_watch(
        Api::all(client),
        WatchSelector::default(),
        &sender,
        |event: Event<K>| event,
    );

    let mut cache = ApiCache::new("node", "purelb");
    for expected in ["Init", "before", "odd", "after", "InitDone", "odd", "watched"] {
        let event = events.recv().await.unwrap();
        let received = match &event {
            Event::Init => "Init".to_owned(),
            Event::InitDone => "InitDone".to_owned(),
            Event::InitApply(object) | Event::Apply(object) | Event::Delete(object) => object.name_any(),
        };
        assert_eq!(received, expected);
        cache.apply_event(wrap(event));
    }
    cache
}

/// An object with the fields of all kinds. As a Service it has an address.
fn example_object(name: &str) -> Value {
    let granted = json!({
        "type": crds::record::GRANTED, "status": "True", "reason": "Local", "message": "10.0.0.1 from default",
        "lastTransitionTime": "2026-01-01T00:00:00Z",
    });
    json!({
        "metadata": {
            "name": name, "namespace": "purelb", "uid": name, "resourceVersion": "1", "labels": {"app": "web"},
            "annotations": {"purelb.io/addresses": "10.0.0.1"}, "managedFields": [{"fieldsV1": {}}],
        },
        "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]},
        "status": {"conditions": [granted]},
        "addressType": "IPv4",
        "endpoints": [],
    })
}

fn object_with_value(field: &str, input: &[u8]) -> Vec<u8> {
    let mut object = example_object("odd");
    *object.pointer_mut(field).unwrap() = PLACEHOLDER.into();

    let text = object.to_string();
    let (before, after) = text.split_once(&format!("\"{PLACEHOLDER}\"")).unwrap();
    [before.as_bytes(), &to_json_value(field, input), after.as_bytes()].concat()
}

/// The input itself if it is JSON, whatever its encoding. Otherwise a string of its bytes.
fn to_json_value(field: &str, input: &[u8]) -> Vec<u8> {
    // The API server keeps managed fields as text. All other numbers have passed through an `f64`.
    let is_json = serde_json::from_slice::<IgnoredAny>(input).is_ok();
    if is_json && (field == MANAGED_FIELDS || !has_infinite_number(input)) {
        return input.iter().copied().filter(|byte| *byte != b'\n').collect();
    }

    let content = input.iter().filter(|byte| !matches!(byte, ..b' ' | b'"' | b'\\'));
    b"\"".iter().chain(content).chain(b"\"").copied().collect()
}

fn has_infinite_number(json: &[u8]) -> bool {
    let text = String::from_utf8_lossy(json);
    text.split(|c: char| !c.is_ascii_digit() && !"+-.eE".contains(c))
        .any(|word| word.parse().is_ok_and(f64::is_infinite))
}

/// Lists an object between two others. Then it sends the object and a third one in a watch that stays open.
fn fake_api_server(object: &[u8], frame_len: usize) -> Client {
    let [before, after, watched] = ["before", "after", "watched"].map(example_object);
    let list_start = format!(r#"{{"metadata":{{"resourceVersion":"1"}},"items":[{before},"#);
    let list = [list_start.as_bytes(), object, format!(",{after}]}}").as_bytes()].concat();
    let last_event = format!("}}\n{{\"type\":\"ADDED\",\"object\":{watched}}}\n");
    let events = [br#"{"type":"MODIFIED","object":"#, object, last_event.as_bytes()].concat();

    let respond = move |request: http::Request<Body>| {
        let is_watch = request.uri().query().is_some_and(|query| query.contains("watch=true"));
        let body = Bytes::copy_from_slice(if is_watch { &events } else { &list });
        let frames = (0..body.len())
            .step_by(frame_len)
            .map(move |start| body.slice(start..body.len().min(start + frame_len)));

        let frames = stream::iter(frames).chain(stream::pending().take(is_watch.into()));
        let body = StreamBody::new(frames.map(|data| Ok::<_, Infallible>(Frame::data(data))));
        std::future::ready(Ok::<_, Infallible>(http::Response::new(body)))
    };
    Client::new(tower::service_fn(respond), "default")
}
