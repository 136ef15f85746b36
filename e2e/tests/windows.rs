//! The release's Windows plugin works against a cluster. It runs in Wine, whose drive Z: is the root directory.

use std::fs;

use anyhow::{Context, Result, ensure};
use e2e::{Lab, LabOptions, ROOT, ServiceManifest, join_manifests, wait_until};

use crate::fixtures::{VERY_LONG_TIMEOUT, local_group, web_pod_on_w12};

const WINE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/wine");

const METALLB_POOL: &str = "\
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: office, namespace: metallb-system}
spec: {addresses: [192.168.1.200-192.168.1.230]}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: office, namespace: metallb-system}
";

#[test]
#[ignore = "images/test-release runs it, with the plugin that krew has installed"]
fn plugin_works_in_wine() -> Result<()> {
    let plugin = std::env::var("PURELB_WINDOWS_PLUGIN").context("images/test-release sets PURELB_WINDOWS_PLUGIN")?;

    Lab::run(LabOptions::default(), async |lab| {
        check_import(&lab, &plugin).await?;

        lab.install().await?;
        let _product = lab.start_product().await?;
        lab.apply(&join_manifests(&[
            &local_group(),
            &web_pod_on_w12(),
            &ServiceManifest::web("web"),
        ]))
        .await?;

        for (command, expected) in [("status", "1 in use"), ("check", "all is well")] {
            wait_until(
                &format!("{command} prints {expected:?}"),
                VERY_LONG_TIMEOUT,
                async || {
                    let output = run_in_wine(&lab, &[&plugin, command]).await?;
                    ensure!(output.contains(expected), "{output}");
                    Ok(())
                },
            )
            .await?;
        }

        run_in_wine(&lab, &[&plugin, "report", r"Z:\run\lab\report.tar.gz"]).await?;
        let files = lab.exec(ROOT, ["tar", "tf", "/run/lab/report.tar.gz"]).await?;
        ensure!(files.contains("/check.txt"), "{files}");

        check_ui_opens_browser(&lab, &plugin).await
    })
}

/// `KUBECONFIG` works only if it is split at semicolons, and not at the colons of its drives.
fn wine_command(lab: &Lab, arguments: &[&str]) -> Vec<String> {
    let kubeconfig = format!(r"KUBECONFIG=C:\missing;Z:{}", lab.admin_kubeconfig().replace('/', r"\"));
    // The user name is part of the temporary directory's path.
    let wine = ["env", "WINEPREFIX=/run/lab/wine", "USER=R&D team", &kubeconfig, WINE];
    wine.iter().chain(arguments).map(|&word| word.to_owned()).collect()
}

async fn run_in_wine(lab: &Lab, arguments: &[&str]) -> Result<String> {
    lab.exec(ROOT, wine_command(lab, arguments)).await
}

async fn check_import(lab: &Lab, plugin: &str) -> Result<()> {
    fs::write(
        lab.host_path("/run/lab/my pool.yaml"),
        METALLB_POOL.replace('\n', "\r\n"),
    )?;
    let import = [
        plugin,
        "import",
        "-f",
        r"Z:\run\lab\my pool.yaml",
        "--subnet",
        "192.168.1.0/24",
    ];

    let groups = run_in_wine(lab, &import).await?;
    ensure!(
        groups.contains("kind: ServiceGroup") && groups.contains("192.168.1.200-192.168.1.230"),
        "{groups}"
    );
    Ok(())
}

/// Registers a browser that only saves the file that it is given, and follows the link in that file.
async fn check_ui_opens_browser(lab: &Lab, plugin: &str) -> Result<()> {
    for (key, value) in [
        (r"HKCR\.html", "saved"),
        (
            r"HKCR\saved\shell\open\command",
            r#"cmd /c copy "%1" Z:\run\lab\opened.html"#,
        ),
    ] {
        run_in_wine(lab, &["reg", "add", key, "/f", "/ve", "/d", value]).await?;
    }

    let _ui = lab.start_process(ROOT, "ui", wine_command(lab, &[plugin, "ui", "--open"]), &[])?;
    wait_until(
        "the browser gets a link to the dashboard",
        VERY_LONG_TIMEOUT,
        async || {
            let redirect = fs::read_to_string(lab.host_path("/run/lab/opened.html"))?;
            let url = redirect.split('"').find(|part| part.starts_with("http://127.0.0.1:"));
            let url = url.with_context(|| format!("no link in {redirect}"))?;
            lab.exec(ROOT, ["curl", "--fail", "--max-time", "5", url])
                .await
                .map(drop)
        },
    )
    .await
}
