//! Reads the commands of `docs/migrate.md`, and runs them in a lab.

use anyhow::{Context, Result, bail, ensure};
use e2e::Lab;
use e2e::product_launcher::CHART_DIR;

const GUIDE: &str = include_str!("../../../docs/migrate.md");

/// The text from the heading that begins with `heading` to the next one.
fn section(heading: &str) -> Result<&'static str> {
    let (_, rest) = GUIDE
        .split_once(&format!("\n{heading}"))
        .with_context(|| format!("the guide has no heading {heading}"))?;
    Ok(rest.split_once("\n#").map_or(rest, |(section, _)| section))
}

/// The lines of a section's code blocks.
pub(super) fn commands(heading: &str) -> Result<Vec<&'static str>> {
    let lines = section(heading)?.lines();
    Ok(lines.filter_map(|line| line.strip_prefix("    ")).collect())
}

/// The first inline code of a section that begins with `start`.
pub(super) fn inline_code(heading: &str, start: &str) -> Result<&'static str> {
    let mut spans = section(heading)?.split('`').skip(1).step_by(2);
    spans
        .find(|code| code.starts_with(start))
        .with_context(|| format!("{heading} has no `{start}`"))
}

/// Runs a command, which must succeed, and returns its output. Its files are in `/run/lab`.
pub(super) async fn run(lab: &Lab, command: &str) -> Result<String> {
    let command = command
        .replace("charts/purelb", CHART_DIR)
        .replace("-f ", "-f /run/lab/");
    let (command, file) = command.split_once(" > ").unwrap_or((&command, ""));
    let words: Vec<&str> = command.split_whitespace().map(|word| word.trim_matches('\'')).collect();

    let (stdout, stderr) = match words.as_slice() {
        // The lab has no kubelet for hooks.
        ["helm", arguments @ ..] => (lab.helm(arguments.iter().chain(&["--no-hooks"])).await?, String::new()),
        ["kubectl", "purelb", arguments @ ..] => {
            let output = lab.run_plugin(arguments).await?;
            ensure!(output.status.success(), "{command}: {}{}", output.stdout, output.stderr);
            (output.stdout, output.stderr)
        }
        ["kubectl", arguments @ ..] => (lab.kubectl(arguments).await?, String::new()),
        _ => bail!("unknown command: {command}"),
    };

    if !file.is_empty() {
        std::fs::write(lab.host_path(&format!("/run/lab/{file}")), &stdout)?;
    }
    Ok(stdout + &stderr)
}
