//! Reads fields of objects as `kubectl get -o jsonpath` does. Tests poll fields, and each start of kubectl takes a
//! tenth of a processor second.

use anyhow::{Context, Result};
use jsonpath_rust::JsonPath;
use serde_json::Value;

use crate::lab::Lab;

impl Lab {
    /// Evaluates a `jsonpath` template on `KIND/NAME`, or on the list `KIND`. Rare kinds and templates go to kubectl.
    pub async fn read_field(&self, namespace: &str, object: &str, template: &str) -> Result<String> {
        let is_plain = !["\\", "{range", "{\"", "{'"].iter().any(|part| template.contains(part));
        let Some(url) = object_url(namespace, object).filter(|_| is_plain) else {
            let output = format!("--output=jsonpath={template}");
            return self.kubectl(["get", object, "--namespace", namespace, &output]).await;
        };

        let request = hyper::Request::get(&url).body(Vec::new())?;
        let mut value: Value = self.client().request(request).await.context(url)?;
        value.sort_all_objects();
        render(template, &value).with_context(|| format!("evaluating {template}"))
    }
}

fn object_url(namespace: &str, object: &str) -> Option<String> {
    let (kind, name) = object.split_at(object.find('/').unwrap_or(object.len()));
    let (api, resource) = match kind.trim_end_matches('s') {
        "service" => ("api/v1", "services"),
        "pod" => ("api/v1", "pods"),
        "event" => ("api/v1", "events"),
        "lbnode" => ("apis/purelb.io/v2", "lbnodes"),
        "lbna" | "lbnodeagent" => ("apis/purelb.io/v2", "lbnodeagents"),
        "sg" | "servicegroup" => ("apis/purelb.io/v2", "servicegroups"),
        _ => return None,
    };
    Some(format!("/{api}/namespaces/{namespace}/{resource}{name}"))
}

/// Replaces each `{PATH}` by its results, with blanks between them. Strings have no quotes.
fn render(template: &str, object: &Value) -> Result<String> {
    let mut output = String::new();
    let mut rest = template;
    while let Some((text, after)) = rest.split_once('{') {
        let (path, after) = after.split_once('}').context("a path without its end")?;
        let results = object
            .query(&format!("${path}"))?
            .into_iter()
            .map(|value| value.as_str().map_or_else(|| value.to_string(), str::to_owned));

        output += text;
        output += &results.collect::<Vec<_>>().join(" ");
        rest = after;
    }
    Ok(output + rest)
}
