//! Manifests of the documentation are accepted by an API server, and its Helm commands by the chart.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use e2e::product_launcher::CHART_DIR;
use e2e::{Lab, LabOptions, cni_dir, wait_until};

use crate::fixtures::SHORT_TIMEOUT;

/// API groups that this cluster does not have. `make cilium` applies the manifests for Cilium and the Gateway API.
/// `v1alpha1` is the configuration of Talos.
const UNSERVED_API_GROUPS: [&str; 5] = [
    "fluxcd.io/",
    "v1alpha1",
    "projectcalico.org/",
    "gateway.networking.k8s.io/",
    "cilium.io/",
];

#[test]
fn manifests_and_helm_commands_are_accepted() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        // Only the definitions: an installation has selectors that cannot change.
        lab.kubectl(["apply", "--server-side", "-f", &format!("{CHART_DIR}/crds/")])
            .await?;
        for namespace in ["purelb", "purelb-system"] {
            lab.kubectl(["create", "namespace", namespace]).await?;
        }
        wait_until("the definitions are served", SHORT_TIMEOUT, async || {
            lab.kubectl(["get", "sg,lbna", "-A"]).await
        })
        .await?;

        let (mut manifests, mut commands) = (0, 0);
        for page in doc_pages()? {
            let text = std::fs::read_to_string(&page)?;
            for manifest in extract_manifests(&text) {
                dry_run(&lab, &manifest)
                    .await
                    .with_context(|| format!("{} says to apply\n{manifest}", page.display()))?;
                manifests += 1;
            }
            for command in extract_helm_commands(&text) {
                let rendered = lab.helm(helm_template_args(&command)?).await;
                let rendered = rendered.with_context(|| format!("{} says {command}", page.display()))?;
                dry_run(&lab, &rendered)
                    .await
                    .with_context(|| format!("what {command} of {} installs", page.display()))?;
                commands += 1;
            }
        }

        println!("{manifests} manifests, {commands} commands");
        ensure!(
            manifests >= 20 && commands >= 8,
            "{manifests} manifests and {commands} commands are too few: are they found?"
        );
        Ok(())
    })
}

#[test]
fn command_in_chart_notes_creates_a_group() -> Result<()> {
    let options = LabOptions {
        dedicated_api_server: true,
        ..LabOptions::one_node()
    };
    Lab::run(options, async |lab| {
        let install = [
            "install",
            "purelb",
            CHART_DIR,
            "--namespace=purelb",
            "--create-namespace",
            "--no-hooks",
        ];
        let output = lab.helm(install).await?;
        let (_, notes) = output.split_once("\nNOTES:\n").context("Helm prints no notes")?;
        ensure!(!notes.contains("upgrade steps"), "{notes}");
        let command = notes
            .split("\n\n")
            .find(|paragraph| paragraph.contains("kubectl apply"));
        let command = command.with_context(|| format!("no command in {notes}"))?;

        // The second command runs only if the here-document ends.
        let script = format!("{command}\nkubectl get servicegroup default -n purelb -o jsonpath={{.kind}}");
        let output = lab.kubectl_script(&script).await?;
        ensure!(output.ends_with("ServiceGroup"), "{output}");

        // The group outlives the release, and the example would overwrite it.
        lab.helm(["uninstall", "purelb", "--namespace=purelb"]).await?;
        let output = lab.helm(install).await?;
        ensure!(!output.contains("kubectl apply"), "{output}");
        Ok(())
    })
}

#[test]
#[ignore = "needs the definitions of the Gateway API: make cilium"]
fn gateway_manifests_are_accepted() -> Result<()> {
    let definitions = cni_dir("gateway")?.join("source/config/crd/standard/gateway.networking.k8s.io_gateways.yaml");
    Lab::run(LabOptions::one_node(), async |lab| {
        lab.kubectl(["apply", "--server-side", "-f", &definitions.to_string_lossy()])
            .await?;

        let mut manifests = Vec::new();
        for page in doc_pages()? {
            manifests.extend(extract_yaml_blocks(&std::fs::read_to_string(page)?));
        }
        manifests.retain(|manifest| manifest.starts_with("apiVersion: gateway.networking.k8s.io/"));
        ensure!(!manifests.is_empty(), "the manual has no Gateway");
        for manifest in &manifests {
            wait_until("the Gateway is accepted", SHORT_TIMEOUT, || dry_run(&lab, manifest)).await?;
        }
        Ok(())
    })
}

fn doc_pages() -> Result<Vec<PathBuf>> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut pages = vec![root.join("README.md"), root.join("charts/purelb/README.md")];
    for entry in std::fs::read_dir(root.join("docs"))? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "md") {
            pages.push(path);
        }
    }
    pages.sort();
    Ok(pages)
}

/// Blocks of YAML with whole objects, of kinds that this cluster has.
pub(crate) fn extract_manifests(page: &str) -> Vec<String> {
    let is_served = |line: &str| {
        let version = line.strip_prefix("apiVersion: ");
        version.is_some_and(|version| !UNSERVED_API_GROUPS.iter().any(|group| version.contains(group)))
    };
    let mut blocks = extract_yaml_blocks(page);
    blocks.retain(|block| block.lines().any(is_served));
    blocks
}

/// Blocks in lists are indented.
pub(crate) fn extract_yaml_blocks(page: &str) -> Vec<String> {
    let mut manifests = Vec::new();
    let mut block: Option<(&str, Vec<&str>)> = None;
    for line in page.lines() {
        match &mut block {
            None => block = line.strip_suffix("```yaml").map(|indent| (indent, Vec::new())),
            Some((indent, lines)) => {
                let line = line.strip_prefix(*indent).unwrap_or(line);
                if line != "```" {
                    lines.push(line);
                    continue;
                }

                manifests.push(lines.join("\n"));
                block = None;
            }
        }
    }
    manifests
}

/// Indented lines that begin with `helm install` or `helm upgrade`, with their continuations.
fn extract_helm_commands(page: &str) -> Vec<String> {
    let mut commands = Vec::new();
    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        let Some(line) = line.strip_prefix("    ") else {
            continue;
        };

        let mut command = line.trim().to_owned();
        let is_install_or_upgrade = ["helm install ", "helm upgrade "]
            .iter()
            .any(|verb| command.starts_with(verb));
        if !(is_install_or_upgrade && command.contains("charts/purelb")) {
            continue;
        }

        while let Some(part) = command.strip_suffix('\\') {
            command = format!("{} {}", part.trim_end(), lines.next().unwrap_or_default().trim());
        }
        commands.push(command);
    }
    commands
}

/// The command's values, for `helm template`.
fn helm_template_args(command: &str) -> Result<Vec<String>> {
    let mut arguments = vec!["template".to_owned()];
    // Quotes protect other characters than blanks.
    for word in command.split_whitespace().skip(2).take_while(|word| *word != "#") {
        ensure!(
            word.matches('\'').count() % 2 == 0,
            "{command}: this test does not support quoted blanks"
        );
        let word = word.replace('\'', "");
        match word.as_str() {
            // The reader writes such a file. The routing tests and `make chart` cover these values.
            "--values" | "bgp.yaml" => {}
            _ if word.ends_with("charts/purelb") => arguments.push(CHART_DIR.to_owned()),
            "--install" | "--reuse-values" | "--reset-then-reuse-values" | "--reset-values" | "--take-ownership" => {}
            _ => arguments.push(word),
        }
    }
    arguments.push("--no-hooks".to_owned());
    Ok(arguments)
}

/// Lets the API server validate manifests without storing them.
async fn dry_run(lab: &Lab, manifests: &str) -> Result<String> {
    const FILE: &str = "/run/lab/manifests.yaml";
    std::fs::write(lab.host_path(FILE), manifests)?;
    lab.kubectl(["apply", "--dry-run=server", "-f", FILE]).await
}
