//! Tests of scripts that change something outside the repository: the machine's packages, the cache of tools, and a
//! forge's releases. Fakes replace the programs that would do so, and log their arguments.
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

#[test]
fn system_without_apt_lists_missing_programs_until_they_are_installed() {
    let tools = FakeTools::new("packages-no-apt");
    let bin = tools.directory.join("bin");
    std::os::unix::fs::symlink("/bin/bash", bin.join("bash")).unwrap();
    tools.add_program("make", ":");
    let check = || {
        let packages = ["build-essential", "imaginary", "imaginary"];
        tools.run(".ci/packages", &packages, &[("PATH", bin.to_str().unwrap())])
    };

    let (passed, output, _) = check();
    let list = ":\n  build-essential: cc stdio.h\n  imaginary: imaginary\n";
    assert!(!passed && output.ends_with(list), "{output}");

    tools.add_program("cc", ":");
    tools.add_program("imaginary", ":");
    let (passed, output, _) = check();
    assert!(passed && output.is_empty(), "{output}");
}

/// The sources with which a script updates apt's lists, on a machine whose only mirror has this label.
fn requested_sources(script: &str, arguments: &[&str], label: &str) -> String {
    let tools = FakeTools::new("debian-mirror");
    let apt = format!(
        r#"case "$*" in
indextargets*'Label: {label}' | indextargets*Packages) echo http://127.0.0.1:1/own ;;
indextargets*) ;;
*SourceList=*update*) for option; do [[ $option != *SourceList=* ]] || cat "${{option#*=}}" >"$log"; done; exit 1 ;;
*) exit 1 ;;
esac"#
    );
    tools.add_program("apt-get", &apt);
    tools.add_program("apt-cache", "exit 1");

    let cache = tools.directory.join("cache");
    let variables = [("PURELB_CACHE", cache.to_str().unwrap()), ("KERNEL_SUITE", "")];
    tools.run(script, arguments, &variables).2
}

#[test]
fn debian_packages_come_from_the_machines_mirror_only_on_debian() {
    let sources = requested_sources("images/routing", &["--lab"], "Debian");
    let is_own = |line: &str| line.contains(":1/own trixie");
    assert!(!sources.is_empty() && sources.lines().all(is_own), "{sources}");

    for (script, arguments) in [("images/routing", &["--lab"][..]), ("e2e/vm/build", &[])] {
        let sources = requested_sources(script, arguments, "Ubuntu");
        let is_official = |line: &str| line.contains(".debian.org/");
        assert!(!sources.is_empty() && sources.lines().all(is_official), "{sources}");
    }
}

#[test]
fn check_pins_lists_only_superseded_packages() {
    let tools = FakeTools::new("check-pins");
    tools.add_program("apt-get", ":");
    tools.add_program(
        "apt-cache",
        r#"awk -v name="${!#}" -v architecture="${2#*=}" '$1 == name && $3 == architecture {
  print "Version: " $2 ($1 ":" $3 == ENVIRON["UPDATED"] ? "+u1" : "") "\nSHA256: " $4 }' images/routing.packages"#,
    );

    let (passed, output, _) = tools.run("images/routing", &["--check-pins"], &[]);
    assert!(passed, "{output}");

    let (passed, output, _) = tools.run("images/routing", &["--check-pins"], &[("UPDATED", "libc6:arm64")]);
    assert!(!passed && output.starts_with("libc6 (arm64): pinned "), "{output}");
    assert_eq!(output.matches(": pinned ").count(), 1, "{output}");
}

/// Runs the script of `make kind`, expects it to fail before it builds or changes anything, and returns its output.
/// The fake Docker has one node, on kind's shared network.
fn kind_refusal(name: &str, arguments: &[&str], variables: &[(&str, &str)]) -> String {
    let tools = FakeTools::new(name);
    let record = r#"echo "$0 $*" >>"$log"; exit 1"#;
    let queries = "info | port* | 'buildx version') ;; ps*) echo node ;; inspect*) echo kind ;;";
    tools.add_program("docker", &format!("case $* in {queries} *) {record} ;; esac"));
    for program in ["kind", "kubectl", "helm"] {
        tools.add_program(program, record);
    }

    let defaults = [
        ("XDG_CACHE_HOME", tools.directory.to_str().unwrap()),
        ("PORT", "1"),
        ("ARCHIVES", ""),
        ("REGISTRY", ""),
    ];
    let (passed, output, log) = tools.run("e2e/kind", arguments, &[&defaults, variables].concat());
    assert!(!passed && log.is_empty(), "{output}{log}");
    output
}

#[test]
fn kind_rejects_bad_settings_before_building() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken_port = listener.local_addr().unwrap().port().to_string();

    for (variables, expected) in [
        (
            &[("PORT", taken_port.as_str())][..],
            "is in use. Choose another: make kind PORT=",
        ),
        (&[("PORT", "65536")], "must be a number"),
        (&[("ARCHIVES", "/nowhere")], "has no allocator.tar"),
        (&[("ARCHIVES", "."), ("REGISTRY", "localhost/x")], "not both"),
    ] {
        let output = kind_refusal("kind-settings", &[], variables);
        assert!(output.contains(expected), "{output}");
    }
}

#[test]
fn kind_leaves_a_foreign_cluster_with_its_name_alone() {
    for arguments in [&[][..], &["--delete"]] {
        let output = kind_refusal("kind-foreign", arguments, &[]);
        assert!(output.contains("this command didn't create it"), "{output}");
    }
}

#[test]
fn kind_names_every_missing_program() {
    let tools = FakeTools::new("kind-missing");
    let bin = tools.directory.join("bin");
    for program in ["bash", "dirname"] {
        std::os::unix::fs::symlink(Path::new("/bin").join(program), bin.join(program)).unwrap();
    }
    tools.add_program("kubectl", ":");

    let (passed, output, _) = tools.run("e2e/kind", &[], &[("PATH", bin.to_str().unwrap())]);
    assert!(!passed && output.ends_with("first: docker kind helm\n"), "{output}");
}

/// Serves the releases of Kubernetes and etcd. A program's content is its name, except for the file `CORRUPT`.
const RELEASE_SERVER: &str = r#"for last; do url=$last; done
while [ "$1" != --output ]; do shift; done
file=${url##*/}; release=$(basename "${file%.sha256}" .tar.gz)
mkdir -p "$2.d/$release"; echo "$release" >"$2.d/$release/etcd"
pack() { tar --create --gzip --directory "$2" --mtime @0 "$1"; }
case $file in
SHA256SUMS) release=$(echo "$url" | sed 's,.*/download/\(.*\)/SHA256SUMS,etcd-\1-linux-amd64,')
  mkdir -p "$2.d/$release"; echo "$release" >"$2.d/$release/etcd"
  pack "$release" "$2.d" | sha256sum | sed "s/-$/$release.tar.gz/" >"$2" ;;
*.tar.gz) pack "$release" "$2.d" >"$2" ;;
*.sha256) echo "$release" | sha256sum | cut -d ' ' -f 1 >"$2" ;;
CORRUPT) echo other >"$2" ;;
*) echo "$file" >"$2" ;;
esac
rm -r "$2.d""#;

/// A micromamba that has the programs of Kubernetes and Helm.
const CONDA: &str = r#"echo "conda $*" >>"$log"
while [ "$1" != --prefix ]; do shift; done
mkdir -p "$2/bin"
for name in etcd kube-apiserver kube-controller-manager kube-proxy kubectl helm; do cp /bin/true "$2/bin/$name"; done"#;

const KUBERNETES_PROGRAMS: [&str; 5] = [
    "etcd",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-proxy",
    "kubectl",
];

/// A machine with an empty cache, these two sources of tools, and a Go and a Helm that fail.
fn fake_sources(name: &str, curl: &str, micromamba: &str) -> FakeTools {
    let tools = FakeTools::new(name);
    tools.add_program("curl", curl);
    tools.add_program("micromamba", micromamba);
    tools.add_program("go", r#"echo "go $1" >>"$log"; exit 1"#);
    tools.add_program("helm", "exit 1");
    tools.add_program("uname", "echo x86_64");
    tools
}

/// Runs a script that fetches a tool, with this value of `KUBERNETES`.
fn fetch(tools: &FakeTools, script: &str, kubernetes: &str) -> (bool, String, String) {
    let cache = tools.directory.join("cache");
    let variables = [
        ("PURELB_CACHE", cache.to_str().unwrap()),
        ("KUBERNETES", kubernetes),
        ("KUBEBUILDER_ASSETS", ""),
        ("PREBUILT", ""),
        ("HELM", ""),
    ];
    tools.run(script, &[], &variables)
}

/// The directories of the cache, each with its files.
fn cached_files(tools: &FakeTools) -> Vec<(String, Vec<String>)> {
    let list = |directory: &Path| {
        let mut names: Vec<_> = fs::read_dir(directory)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .filter(|name| !name.starts_with('.'))
            .collect();
        names.sort();
        names
    };

    let cache = tools.directory.join("cache");
    list(&cache)
        .into_iter()
        .map(|name| (name.clone(), list(&cache.join(name))))
        .collect()
}

#[test]
fn kubernetes_is_downloaded_if_possible() {
    let tools = fake_sources("kubernetes-released", RELEASE_SERVER, CONDA);
    let (passed, output, log) = fetch(&tools, "e2e/kubernetes/build", "");
    assert!(passed && log.is_empty(), "{output}{log}");
    assert!(matches!(&cached_files(&tools)[..], [(_, files)] if files == &KUBERNETES_PROGRAMS));
}

#[test]
fn bad_kubernetes_download_falls_back_to_build() {
    let server = RELEASE_SERVER.replace("CORRUPT", "kube-proxy");
    let tools = fake_sources("kubernetes-corrupt", &server, "exit 1");
    let (passed, output, _) = fetch(&tools, "e2e/kubernetes/build", "");

    assert!(!passed, "Go does not work: {output}");
    assert!(matches!(&cached_files(&tools)[..], [(_, files)] if !files.contains(&"kube-proxy".into())));
    assert!(output.contains("kube-proxy is not what its checksum says"), "{output}");
    assert!(
        output.contains("building kube-proxy, kubectl of Kubernetes"),
        "{output}"
    );
}

#[test]
fn packaged_kubernetes_replaces_the_build_unless_newest_is_required() {
    let tools = fake_sources("kubernetes-packaged", "exit 6", CONDA);
    let (passed, output, log) = fetch(&tools, "e2e/kubernetes/build", "");
    assert!(passed && !log.contains("go "), "{output}{log}");
    assert!(matches!(&cached_files(&tools)[..], [(_, files)] if files == &KUBERNETES_PROGRAMS));

    let (passed, output, log) = fetch(&tools, "e2e/kubernetes/build", "newest");
    assert!(!passed && log.ends_with("go list\n"), "{output}{log}");
}

#[test]
fn tool_directory_names_the_version_in_it() {
    for (script, package) in [
        ("e2e/kubernetes/build", "kubernetes-server=="),
        ("charts/helm/build", "kubernetes-helm=="),
        ("charts/helm/build3", "kubernetes-helm=="),
    ] {
        let tools = fake_sources("tool-version", "exit 6", CONDA);
        let (passed, output, log) = fetch(&tools, script, "");
        assert!(passed, "{output}");

        let version = log.split_whitespace().find_map(|word| word.strip_prefix(package));
        let files = cached_files(&tools);
        assert!(
            matches!(&files[..], [(name, _)] if name.ends_with(version.unwrap())),
            "{files:?}"
        );
    }
}

#[test]
fn helm_comes_from_path_if_its_version_suits() {
    for (script, version, expected) in [
        ("charts/helm/build3", "v3.100.2", "helm-path-3.100.2"),
        ("charts/helm/build3", "v3.9.0", "helm-3.19.0"),
        ("charts/helm/build3", "v4.3.0", "helm-3.19.0"),
        ("charts/helm/build", "v4.3.0", "helm-path-4.3.0"),
    ] {
        let tools = fake_sources("helm-path", "exit 6", CONDA);
        tools.add_program("helm", &format!("echo {version}"));
        let (passed, output, _) = fetch(&tools, script, "");
        assert!(passed && output.contains(&format!("/{expected}/helm\n")), "{output}");
    }
}

/// Serves the releases of Helm.
const HELM_SERVER: &str = r#"while [ "$1" != --output ]; do shift; done
mkdir -p "$log.d/linux-amd64"; echo official >"$log.d/linux-amd64/helm"
pack() { tar --create --gzip --directory "$log.d" --mtime @0 linux-amd64; }
case $3 in
*-linux-amd64.tar.gz.sha256sum) pack | sha256sum >"$2" ;;
*-linux-amd64.tar.gz) pack >"$2" ;;
esac"#;

#[test]
fn helm_is_downloaded_without_go_or_conda_if_its_checksum_matches() {
    for script in ["charts/helm/build", "charts/helm/build3"] {
        let tools = fake_sources("helm-released", HELM_SERVER, "exit 1");
        let (passed, output, log) = fetch(&tools, script, "");
        assert!(passed && log.is_empty(), "{output}{log}");
        let program = output.lines().next().unwrap();
        assert_eq!(fs::read_to_string(program).unwrap(), "official\n");

        let server = HELM_SERVER.replace("pack | sha256sum", "echo | sha256sum");
        let tools = fake_sources("helm-corrupt", &server, "exit 1");
        let (passed, output, _) = fetch(&tools, script, "");
        assert!(!passed && output.contains("is not what its checksum says"), "{output}");
        assert_eq!(cached_files(&tools), []);
    }
}

#[test]
fn ci_installs_go_only_if_its_checksum_matches() {
    for (checksummed, is_valid) in [("pack", true), ("echo", false)] {
        let server = format!(
            r#"while [ "$1" != --output ]; do shift; done
mkdir -p "$log.d/go/bin"; touch "$log.d/go/bin/go"
pack() {{ tar --create --gzip --directory "$log.d" --mtime @0 go; }}
case $3 in *.sha256) {checksummed} | sha256sum | head -c 64 ;; *) pack ;; esac >"$2""#
        );
        let tools = fake_sources("ci-go", &server, "exit 1");
        let directory = tools.directory.to_str().unwrap();

        let (passed, output, _) = tools.run(".ci/go", &[directory], &[("PURELB_CACHE", directory)]);
        assert_eq!([passed, tools.directory.join("go").exists()], [is_valid; 2], "{output}");
    }
}

#[test]
fn concurrent_callers_fetch_a_tool_once() {
    let tools = fake_sources("tool-lock", "exit 6", &format!("sleep 0.5\n{CONDA}"));
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| assert!(fetch(&tools, "charts/helm/build", "").0));
        }
    });

    let (passed, output, log) = fetch(&tools, "charts/helm/build", "");
    assert!(passed && log.lines().count() == 1, "{output}{log}");
}

#[test]
fn failed_build_leaves_no_tool() {
    let tools = fake_sources("tool-failure", "exit 6", "exit 1");
    tools.add_program("go", r#"echo half >"$GOBIN/helm"; exit 1"#);
    let (passed, output, _) = fetch(&tools, "charts/helm/build", "");
    assert!(!passed && cached_files(&tools).is_empty(), "{output}");
}

/// The files of a release, and a curl that logs requests and responds to them with `script`.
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
