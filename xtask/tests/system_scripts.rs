//! Tests of scripts that change something outside the repository: the machine's packages, and a forge's releases. Fakes
//! replace the programs that would do so, and log their arguments.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod common;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

/// A directory with fake programs and their log.
struct FakeTools {
    directory: PathBuf,
}

impl FakeTools {
    fn new(name: &str) -> Self {
        let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
        let _ = fs::remove_dir_all(&directory);
        fs::create_dir_all(directory.join("bin")).unwrap();
        Self { directory }
    }

    fn add_program(&self, name: &str, script: &str) {
        let path = self.directory.join("bin").join(name);
        let log = self.directory.join("log");
        let script = format!("#!/bin/bash\nlog='{}'\n{script}\n", log.display());
        common::write_executable(&path, &script);
    }

    /// Runs a script of the repository. Returns whether it succeeded, its output, and the log of the fakes.
    fn run(&self, script: &str, arguments: &[&str], variables: &[(&str, &str)]) -> (bool, String, String) {
        let path = format!(
            "{}:{}",
            self.directory.join("bin").display(),
            std::env::var("PATH").unwrap()
        );

        let mut command = Command::new(xtask::repo_root().join(script));
        command
            .args(arguments)
            .env("PATH", path)
            .envs(variables.iter().copied());
        let output = command.output().unwrap();

        let text = String::from_utf8(output.stdout).unwrap() + &String::from_utf8(output.stderr).unwrap();
        let log = fs::read_to_string(self.directory.join("log")).unwrap_or_default();
        (output.status.success(), text, log)
    }
}

/// An apt whose plan for installing the package `imaginary` also has `extra_plan`.
fn fake_apt(name: &str, extra_plan: &str) -> FakeTools {
    let tools = FakeTools::new(name);
    let plan = format!("echo '{extra_plan}'; echo 'Inst imaginary (1)'");
    tools.add_program(
        "apt-get",
        &format!("case \"$*\" in *--simulate*) {plan} ;; *) echo \"$*\" >>\"$log\" ;; esac"),
    );
    tools.add_program("dpkg", ":");
    tools.add_program("systemctl", ":");
    tools
}

#[test]
fn missing_packages_install_without_removals() {
    let tools = fake_apt("packages", "Inst libimaginary (1)");
    // Docker's package has this program, too.
    tools.add_program("containerd", ":");
    let (passed, output, log) = tools.run(".ci/packages", &["containerd", "imaginary"], &[]);
    assert!(passed, "{output}");
    assert!(
        output.contains("installing imaginary (and what they need: libimaginary)"),
        "{output}"
    );
    let installs: Vec<&str> = log.lines().filter(|line| line.contains("install")).collect();
    let [install] = installs[..] else { panic!("{log}") };
    assert!(
        install.contains("--no-remove") && install.ends_with("-qq imaginary"),
        "{install}"
    );

    let (passed, output, _) = fake_apt("packages-alone", "").run(".ci/packages", &["imaginary"], &[]);
    assert!(passed && output.ends_with("installing imaginary\n"), "{output}");

    let tools = fake_apt("packages-there", "");
    tools.add_program("containerd", ":");
    let (passed, output, log) = tools.run(".ci/packages", &["containerd"], &[]);
    assert!(passed && output.is_empty() && log.is_empty(), "{output}{log}");
}

#[test]
fn conflicting_packages_are_not_installed() {
    let (passed, output, log) =
        fake_apt("packages-conflict", "Remv containerd.io [2]").run(".ci/packages", &["imaginary"], &[]);
    assert!(!passed && !log.contains("install"), "{output}{log}");
    assert!(
        output.contains("apt would remove containerd.io. Nothing was changed."),
        "{output}"
    );
}

/// The files of a release, and a curl that logs requests and answers them with `script`.
fn fake_release_api(name: &str, script: &str) -> (FakeTools, String) {
    let tools = FakeTools::new(name);
    let release = tools.directory.join("release");
    fs::create_dir_all(release.join("krew")).unwrap();
    for file in [
        "kubectl-purelb-linux-amd64.tar.gz",
        "krew/purelb.yaml",
        "purelb-1.2.3.tgz",
        "install.yaml",
        "crds.yaml",
        "SHA256SUMS",
    ] {
        fs::write(release.join(file), file).unwrap();
    }
    fs::write(release.join("NOTES.md"), "# 1.2.3").unwrap();

    // The method, the URL, and the data of requests that are JSON.
    let parse_arguments = r#"for argument; do
  case $previous in --request) method=$argument ;; --data) data=$(jq -c . "${argument#@}") ;; esac
  case $argument in http*) url=$argument ;; secret) exit 9 ;; esac
  previous=$argument
done
echo "$method $url $data" >>"$log""#;
    tools.add_program("curl", &format!("{parse_arguments}\n{script}"));

    let release = release.to_string_lossy().into_owned();
    (tools, release)
}

#[test]
fn upload_creates_github_release() {
    let responses = r#"case "$method $url" in
"GET "*/tags/*) [ -e "$log.there" ] || exit 22; cat "$log.there" ;;
"POST "*/releases) echo '{"upload_url": "http://127.0.0.1:1/up{?name,label}", "assets": []}' ;;
"POST "*) echo '{"browser_download_url": "'"$url"'"}' ;;
esac"#;
    let variables = [
        ("GITHUB_ACTIONS", "true"),
        ("GITHUB_API_URL", "http://127.0.0.1:1"),
        ("GITHUB_REPOSITORY", "owner/repository"),
        ("GITHUB_REF_NAME", "v1.2.3"),
        ("GITHUB_TOKEN", "secret"),
    ];
    let (tools, release) = fake_release_api("github", responses);

    let (passed, output, log) = tools.run("images/upload", &[&release], &variables);
    assert!(passed, "{output}");

    let created = log
        .lines()
        .find_map(|line| line.strip_prefix("POST http://127.0.0.1:1/repos/owner/repository/releases "));
    let created: Value = serde_json::from_str(created.unwrap()).unwrap();
    assert_eq!(created["tag_name"], "v1.2.3");
    assert_eq!(created["body"], "# 1.2.3");

    let uploads = log
        .lines()
        .filter(|line| line.starts_with("POST http://127.0.0.1:1/up?name="))
        .count();
    assert_eq!(uploads, 6, "{log}");

    // A second upload replaces the existing files.
    let existing_release =
        r#"{"upload_url": "http://127.0.0.1:1/up{?name,label}", "assets": [{"id": 7, "name": "install.yaml"}]}"#;
    fs::write(tools.directory.join("log.there"), existing_release).unwrap();
    let (passed, output, log) = tools.run("images/upload", &[&release], &variables);
    assert!(passed, "{output}");
    assert!(
        log.contains("DELETE http://127.0.0.1:1/repos/owner/repository/releases/assets/7"),
        "{log}"
    );
}

#[test]
fn upload_fills_gitlab_package_registry() {
    let (tools, release) = fake_release_api("gitlab", r#"[ "$method" != GET ] || exit 22"#);
    let variables = [
        ("GITHUB_ACTIONS", ""),
        ("CI_API_V4_URL", "http://127.0.0.1:1/api/v4"),
        ("CI_PROJECT_ID", "5"),
        ("CI_COMMIT_TAG", "v1.2.3"),
        ("CI_JOB_TOKEN", "secret"),
    ];

    let (passed, output, log) = tools.run("images/upload", &[&release], &variables);
    assert!(passed, "{output}");
    let package = "http://127.0.0.1:1/api/v4/projects/5/packages/generic/purelb/1.2.3/install.yaml";
    assert!(log.contains(&format!("PUT {package}")), "{log}");

    let created = log
        .lines()
        .find_map(|line| line.strip_prefix("POST http://127.0.0.1:1/api/v4/projects/5/releases "));
    let created: Value = serde_json::from_str(created.unwrap()).unwrap();
    let links = created["assets"]["links"].as_array().unwrap();
    assert_eq!(links.len(), 6);
    let link = links.iter().find(|link| link["name"] == "install.yaml").unwrap();
    assert_eq!(
        (link["url"].as_str(), link["direct_asset_path"].as_str()),
        (Some(package), Some("/install.yaml"))
    );
}
