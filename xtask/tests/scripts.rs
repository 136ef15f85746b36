//! Scripts of the repository: the test tiers report their results, dependencies are checked, images name their source,
//! and forges run targets of the Makefile.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test may panic")]

mod common;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::{Value, json};
use xtask::repo_root;

/// Creates an empty directory for a test.
fn temp_dir(name: &str) -> PathBuf {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let _ = fs::remove_dir_all(&path);
    fs::create_dir_all(&path).unwrap();
    path
}

/// Writes a program for /bin/sh.
fn write_script(path: &Path, script: &str) {
    common::write_executable(path, &format!("#!/bin/sh\n{script}\n"));
}

fn combined_output(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

/// Cargo compiles the workspace anew for each other wrapper, selection of packages, or choice of incremental builds.
#[test]
fn test_commands_share_one_build() {
    let bin = temp_dir("one-build");
    let script = r#"echo "$RUSTC_WORKSPACE_WRAPPER $CARGO_INCREMENTAL $*" >>"${0%/*}/log""#;
    write_script(&bin.join("cargo"), script);
    let path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap());

    let wrapper = repo_root().join(".cargo/lint").canonicalize().unwrap();
    let prefix = format!("{}  ", wrapper.display());
    for command in [
        "make check",
        "make test PARTS='prepare-tests tests run-simulation run-controller-all-seeds unit'",
        "e2e/labs",
    ] {
        let mut shell = Command::new("sh");
        shell.args(["-c", command]).current_dir(repo_root());
        let output = shell.env_clear().env("PATH", &path).output().unwrap();
        assert!(output.status.success(), "{}", combined_output(&output));

        let log = fs::read_to_string(bin.join("log")).unwrap();
        let builds = log.lines().filter(|line| line.contains("--locked"));
        let is_shared = |line: &str| line.starts_with(&prefix) && line.contains("--workspace");
        assert!(
            builds.clone().count() > 1 && builds.clone().all(is_shared),
            "{command}: {log}"
        );
        fs::remove_file(bin.join("log")).unwrap();
    }
}

/// The names of the tests with `#[ignore]` in a file, as its test program lists them.
fn ignored_tests(file: &str) -> Vec<String> {
    let module = file
        .strip_prefix("e2e/tests/")
        .and_then(|path| path.strip_suffix(".rs"));
    let prefix = module.map_or_else(String::new, |module| module.replace('/', "::") + "::");

    let source = fs::read_to_string(repo_root().join(file)).unwrap();
    let pattern = regex::Regex::new(r"(?ms)^ *#\[ignore.*?fn (\w+)").unwrap();
    pattern
        .captures_iter(&source)
        .map(|name| format!("{prefix}{}", &name[1]))
        .collect()
}

#[test]
fn every_ignored_test_has_a_target() {
    let read = |file| fs::read_to_string(repo_root().join(file)).unwrap();
    let commands = read("Makefile") + &read("images/test-release");
    let arguments = commands.lines().filter_map(|line| line.split_once(" --ignored "));
    let filters: Vec<&str> = arguments
        .flat_map(|(_, arguments)| arguments.split(' '))
        .filter(|word| word.contains(['_', ':']))
        .collect();

    // `make simulation` runs all ignored tests of its program, and labs of the harness run their `child_lab` tests.
    let git = ["grep", "-l", "^ *#.ignore", "--", "*.rs", ":!*/simulation/*"];
    let output = Command::new("git").args(git).current_dir(repo_root()).output().unwrap();
    let tests: Vec<String> = combined_output(&output).lines().flat_map(ignored_tests).collect();
    assert!(tests.len() > 30, "{tests:?}");
    for test in tests.iter().filter(|test| !test.starts_with("harness::child_lab")) {
        assert!(
            filters.iter().any(|filter| test.contains(filter)),
            "no target runs {test}"
        );
    }
}

#[test]
fn help_begins_with_everyday_targets() {
    let mut make = Command::new("make");
    make.args(["--no-print-directory", "help"]).current_dir(repo_root());
    let help = combined_output(&make.env_remove("MAKEFLAGS").output().unwrap());

    let first_group = help.lines().take_while(|line| !line.is_empty()).skip(1);
    let targets: Vec<_> = first_group.filter_map(|line| line.split_whitespace().next()).collect();
    assert_eq!(targets, ["demo", "kind", "test", "check", "lab", "test-all"], "{help}");
}

#[test]
fn silent_build_prints_progress_into_a_pipe() {
    let build = r"printf '   Compiling a v1\nerror: one'; sleep 3; echo ' line'";
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("({build}) | e2e/progress crates 2")]);
    let output = shell.current_dir(repo_root()).env("PROGRESS_INTERVAL", "1").output();

    let text = combined_output(&output.unwrap());
    assert!(text.contains("crates: 1 of 2, after "), "{text}");
    assert!(
        text.contains("\nerror: one line\n") && !text.contains("Compiling"),
        "{text}"
    );
}

/// The progress line of `make demo` would otherwise count past its total.
#[test]
fn demo_counts_the_crates_of_every_program_that_it_builds() {
    let mut make = Command::new("make");
    make.args(["--dry-run", "demo-programs"]).current_dir(repo_root());
    let recipe = combined_output(&make.env_remove("MAKEFLAGS").output().unwrap());

    let words: Vec<&str> = recipe.split_whitespace().collect();
    let values = |flag: &'static str| words.windows(2).filter(move |pair| pair[0] == flag).map(|pair| pair[1]);
    assert!(values("--bin").next().is_some(), "{recipe}");
    for program in values("--bin") {
        // Each program has its own package, except for the development tools.
        let package = if repo_root().join(program).join("Cargo.toml").exists() {
            program
        } else {
            "e2e"
        };
        assert!(
            values("--package").any(|counted| counted == package),
            "{program}: {recipe}"
        );
    }
}

#[test]
fn make_test_lists_parts_after_failure() {
    let mut make = Command::new("make");
    make.args(["--no-print-directory", "test", "PARTS=missing help"])
        .current_dir(repo_root());
    let output = make.env_remove("MAKEFLAGS").output().unwrap();

    let text = String::from_utf8_lossy(&output.stdout);
    let lines: Vec<&str> = text.lines().rev().take(3).collect();
    assert!(!output.status.success() && lines.len() == 3, "{text}");
    for (line, start) in lines
        .iter()
        .zip(["total", "help         passed", "missing      failed"])
    {
        assert!(line.starts_with(start) && line.contains(" min "), "{text}");
    }
}

#[test]
fn make_test_ends_with_tests_that_did_not_run() {
    let makefile = temp_dir("not-run").join("Makefile");
    fs::write(&makefile, "limited:\n\t@.ci/not-run 'it rains' one two\n").unwrap();
    let mut make = Command::new("make");
    make.args(["--no-print-directory", "test", "PARTS=limited help"])
        .current_dir(repo_root());
    let output = make
        .env_remove("MAKEFLAGS")
        .env("MAKEFILES", makefile)
        .output()
        .unwrap();

    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{}", combined_output(&output));
    assert_eq!(text.lines().last(), Some("NOT RUN, because it rains: one two"));
}

/// The test program ignores a name that it does not have.
#[test]
fn listed_labs_exist_and_are_in_one_tier() {
    let read = |file| fs::read_to_string(repo_root().join(file)).unwrap();
    let (quick, smoke) = (read("e2e/quick.txt"), read("e2e/smoke.txt"));

    for lab in quick.lines().filter(|line| !line.starts_with('#')) {
        assert!(!smoke.lines().any(|line| line == lab), "both lists have {lab}");
    }

    for lab in quick.lines().chain(smoke.lines()).filter(|line| !line.starts_with('#')) {
        let (module, test) = lab.rsplit_once("::").unwrap();
        let file = format!("e2e/tests/{}.rs", module.replace("::", "/"));
        let source = fs::read_to_string(repo_root().join(&file)).unwrap_or_default();
        assert!(source.contains(&format!("#[test]\nfn {test}(")), "{file} lacks {test}");
    }
}

/// Runs `e2e/labs` in `work` with a cargo that has five labs, prints its arguments, and records two times. The labs in
/// `failing` fail.
fn run_labs(work: &Path, shard: &str, arguments: &[&str], failing: &str) -> Output {
    let script = r#"case "$*" in
        build*) ;;
        *--list*--exact*) all=$*; printf '%s: test\n' ${all##*--exact} ;;
        *--list*) printf '%s: test\n' a b c d e ;;
        *) echo "$*"; printf '12 s  long\n3 s  short\n' >>"$E2E_TIMES"
           [ -z "$FAILING" ] || { printf 'failures:\n    e\nfailures:\n'; printf '    %s\n' $FAILING; exit 7; } ;;
        esac"#;
    write_script(&work.join("cargo"), script);

    let path = format!("{}:{}", work.display(), std::env::var("PATH").unwrap());
    let mut labs = Command::new(repo_root().join("e2e/labs"));
    labs.args(arguments).env("PATH", path).env("CARGO_TARGET_DIR", work);
    labs.env("SHARD", shard).env("FAILING", failing).output().unwrap()
}

#[test]
fn failed_labs_are_repeated_and_a_pass_is_flaky() {
    let work = temp_dir("failed-labs");
    let run = |arguments, failing| {
        let output = run_labs(&work, "", arguments, failing);
        (output.status.code().unwrap(), combined_output(&output))
    };

    let (code, text) = run(&[], "b d");
    assert!(code == 7 && text.contains("FAILED: b\nFAILED: d\nTo repeat"), "{text}");

    // A run of other labs doesn't forget the failures.
    let (code, text) = run(&["--exact", "a"], "");
    assert!(code == 0 && !text.contains("FLAKY"), "{text}");

    let (code, text) = run(&["--failed"], "d");
    assert!(code == 7 && text.contains("--exact b d\n"), "{text}");
    assert!(text.contains("FLAKY, passed on retry: b\nFAILED: d\n"), "{text}");

    let (code, text) = run(&["--failed"], "");
    assert!(code == 0 && text.contains("--exact d\n"), "{text}");
    assert_eq!(run(&["--failed"], ""), (0, "no lab failed when it last ran\n".into()));
}

#[test]
fn shards_run_each_lab_once_and_print_times() {
    let work = temp_dir("shards");
    for (shard, labs) in [("1/3", "a d"), ("2/3", "b e"), ("3/3", "c")] {
        let output = run_labs(&work, shard, &[], "");
        let text = combined_output(&output);
        let end = format!(" -- --exact {labs}\n3 s  short\n12 s  long\n");
        assert!(output.status.success() && text.ends_with(&end), "{text}");
    }

    for shard in ["0/3", "4/3", "2", "6/6"] {
        let output = run_labs(&work, shard, &[], "");
        assert!(!output.status.success() && output.stdout.is_empty(), "{shard}");
    }
}

#[test]
fn forges_run_all_parts_of_make_test_all() {
    let makefile = fs::read_to_string(repo_root().join("Makefile")).unwrap();
    let parts = makefile
        .lines()
        .find_map(|line| line.strip_prefix("test-all: PARTS := "));
    // Each part fetches its own tools.
    let expected: BTreeSet<&str> = parts.unwrap().split(' ').filter(|part| *part != "fetch").collect();

    for file in [".github/workflows/test.yml", ".gitlab-ci.yml"] {
        let text = fs::read_to_string(repo_root().join(file)).unwrap();
        let jobs = text.lines().filter_map(|line| line.split_once("{PARTS: "));
        let actual: BTreeSet<&str> = jobs
            .flat_map(|(_, job)| job.split([',', '}']).next().unwrap().split(' '))
            .collect();
        assert_eq!(actual, expected, "{file}");
        for word in ["1/3", "2/3", "3/3", "make rights", "make new-seeds", "make check-pins"] {
            assert!(text.contains(word), "{file} lacks {word}");
        }
    }
}

#[test]
fn tags_publish_only_after_the_tests() {
    let read =
        |file| -> Value { serde_saphyr::from_str(&fs::read_to_string(repo_root().join(file)).unwrap()).unwrap() };

    let github = &read(".github/workflows/release.yml")["jobs"];
    assert_eq!(github["publish"]["needs"], json!(["test", "release-test"]));
    assert_eq!(github["test"]["uses"], "./.github/workflows/test.yml");
    assert!(github["release-test"].to_string().contains("make release-test"));

    let gitlab = read(".gitlab-ci.yml");
    assert!(gitlab["release-test"].to_string().contains("make release-test"));
    let needed = ["test", "rights", "release-test"];
    assert_eq!(gitlab["publish"]["needs"], json!(needed));
    for job in needed {
        let rules = gitlab[job]["rules"].as_array().unwrap();
        assert!(rules.contains(&gitlab["publish"]["rules"][0]), "{job} skips tags");
    }
}

/// Runs the Makefile in `work` as the user `uid`, who has the home directory `work` and a cargo that prints its
/// environment.
fn make_as(work: &Path, uid: u32, arguments: &[&str]) -> Output {
    let (bin, cargo_bin) = (work.join("bin"), work.join(".cargo/bin"));
    fs::create_dir_all(&bin).unwrap();
    fs::create_dir_all(&cargo_bin).unwrap();
    write_script(&bin.join("id"), &format!("echo {uid}"));
    write_script(
        &bin.join("getent"),
        &format!("echo 'caller:x:1:1::{}:'", work.display()),
    );
    write_script(&cargo_bin.join("rustup"), ":");
    write_script(
        &cargo_bin.join("cargo"),
        "echo \"rustup=$RUSTUP_HOME target=$CARGO_TARGET_DIR.\"",
    );

    let mut make = Command::new("make");
    make.arg("--file").arg(repo_root().join("Makefile")).args(arguments);
    make.current_dir(work).env_clear();
    let path = format!("{}:/usr/bin:/bin", bin.display());
    if uid == 0 {
        make.env("PATH", path).env("SUDO_USER", "caller");
    } else {
        make.env("PATH", format!("{}:{path}", cargo_bin.display()));
        make.env("HOME", work);
    }
    make.output().unwrap()
}

#[test]
fn sudo_make_uses_callers_rust() {
    let work = temp_dir("sudo");
    let output = combined_output(&make_as(&work, 0, &["format"]));
    let expected = format!("rustup={}/.rustup ", work.display());
    assert!(output.contains(&expected), "{output}");
}

#[test]
fn labs_without_root_fail_before_compiling() {
    let work = temp_dir("no-root");
    for target in ["demo", "test", "test-all", "smoke", "bench-failover"] {
        let output = make_as(&work, 1000, &[target]);
        let text = combined_output(&output);
        assert!(!output.status.success() && output.stdout.is_empty(), "{text}");
        assert!(text.contains(&format!("sudo make {target}")), "{text}");
    }
}

#[test]
fn labs_without_linux_or_namespaces_fail_before_compiling() {
    let cases = [
        ("uname", "echo Darwin", ["needs Linux", "cargo install"]),
        ("unshare", "echo denied >&2; exit 1", ["(denied)", "make check"]),
        ("unshare", "echo 'CapEff: 200000'", ["CAP_NET_ADMIN", "make check"]),
    ];

    for (program, script, expected) in cases {
        let work = temp_dir("lab-obstacle");
        fs::create_dir(work.join("bin")).unwrap();
        write_script(&work.join("bin").join(program), script);
        for target in ["demo", "test"] {
            let output = make_as(&work, 0, &[target]);
            let text = combined_output(&output);
            assert!(!output.status.success() && output.stdout.is_empty(), "{text}");
            assert!(expected.iter().all(|words| text.contains(words)), "{text}");
        }
    }
}

#[test]
fn check_avoids_target_directory_of_root() {
    let work = temp_dir("root-target");
    let output = combined_output(&make_as(&work, 1000, &["check"]));
    assert!(output.contains("target=.") && !output.contains("/target."), "{output}");

    // This test runs as root.
    fs::create_dir(work.join("target")).unwrap();
    let output = combined_output(&make_as(&work, 1000, &["check"]));
    assert!(output.contains("/target.") && !output.contains("target=."), "{output}");
}

#[test]
fn ci_uses_a_temporary_empty_cache() {
    let bin = temp_dir("ci");
    let record = bin.join("seen");
    let script =
        "echo \"$PURELB_CACHE\"; ls -A \"$PURELB_CACHE\" | wc -l; touch \"$PURELB_CACHE/x\"; echo \"$@\"; exit 7";
    write_script(&bin.join("make"), &format!("{{ {script}; }} >'{}'", record.display()));

    let path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap());
    let run = Command::new(repo_root().join(".ci/run"))
        .env("PATH", path)
        .env("PURELB_CACHE", repo_root())
        .output()
        .unwrap();

    assert_eq!(run.status.code(), Some(7), "{}", combined_output(&run));
    let record = fs::read_to_string(record).unwrap();
    let [cache, entries, arguments] = record.lines().collect::<Vec<_>>()[..] else {
        panic!("{record}");
    };
    assert_eq!((entries.trim(), arguments), ("0", "test smoke"));
    assert!(
        !cache.is_empty() && !Path::new(cache).exists() && Path::new(cache) != repo_root(),
        "{cache}"
    );
}

#[test]
fn ci_reuses_only_compiled_dependencies() {
    let work = temp_dir("ci-dependencies");
    let checkout = work.join("checkout");
    for (name, rest) in [("library", ""), ("checkout", "library.path = '../library'")] {
        let manifest = format!("[workspace]\n[package]\nname = '{name}'\nedition = '2024'\n[dependencies]\n{rest}");
        fs::create_dir_all(work.join(name).join("src")).unwrap();
        fs::write(work.join(name).join("Cargo.toml"), manifest).unwrap();
        fs::write(work.join(name).join("src/lib.rs"), "").unwrap();
    }

    fs::write(
        checkout.join("Makefile"),
        "smoke:\ntest:\n\tcargo build --offline --color never\n",
    )
    .unwrap();
    fs::create_dir(checkout.join(".ci")).unwrap();
    for script in [".ci/run", ".ci/dependency-cache"] {
        std::os::unix::fs::symlink(repo_root().join(script), checkout.join(script)).unwrap();
    }

    let compiled_crates = || {
        let run = Command::new(checkout.join(".ci/run"))
            .env("XDG_CACHE_HOME", work.join("cache"))
            .env_remove("CARGO_TARGET_DIR")
            .env_remove("MAKEFLAGS")
            .output()
            .unwrap();
        let output = combined_output(&run);
        assert!(run.status.success(), "{output}");

        fs::remove_dir_all(checkout.join("target")).unwrap();
        ["library", "checkout"].map(|name| output.contains(&format!("Compiling {name} ")))
    };
    assert_eq!(compiled_crates(), [true, true]);
    assert_eq!(compiled_crates(), [false, true]);
}

/// Runs the script of `make deny` with `script` in place of cargo-deny.
fn run_deny(name: &str, script: &str) -> (bool, String) {
    let stub = temp_dir(name).join("cargo-deny");
    write_script(&stub, script);
    let output = Command::new(repo_root().join(".ci/deny"))
        .env_remove("NOT_RUN_LIST")
        .env("CARGO_DENY", stub)
        .output()
        .unwrap();
    (output.status.success(), combined_output(&output))
}

#[test]
fn unreachable_advisory_db_only_warns() {
    let (passed, text) = run_deny(
        "deny-offline",
        r#"case "$*" in *"fetch db"*) echo 'no such host' >&2; exit 1;; esac; echo "did $*""#,
    );
    assert!(passed, "{text}");
    assert!(text.contains("check licenses bans sources"), "{text}");
    assert!(
        text.contains("NOT RUN, because ") && text.contains("(no such host): advisories"),
        "{text}"
    );
    assert!(!text.contains("check advisories"), "{text}");
}

#[test]
fn advisory_or_forbidden_license_fails() {
    for failing in ["check advisories", "check licenses bans sources"] {
        let (passed, text) = run_deny(
            "deny-fails",
            &format!(r#"echo "did $*"; case "$*" in *"{failing}"*) exit 1;; esac"#),
        );
        assert!(!passed, "{failing}: {text}");
        assert!(!text.contains("not checked"), "{text}");
    }
    let (passed, text) = run_deny("deny-passes", r#"echo "did $*""#);
    assert!(passed && text.contains("check advisories"), "{text}");
}

fn read_json_entry(archive: &Path, entry: &str) -> Value {
    let mut tar = Command::new("tar");
    tar.args(["--extract", "--to-stdout", "--file"]).arg(archive).arg(entry);
    serde_json::from_slice(&tar.output().unwrap().stdout).unwrap()
}

/// Packs an image of one file and returns its archive's index, its manifest and the directory it is in.
fn pack_image(name: &str, variables: &[(&str, &str)]) -> (Value, Value, PathBuf) {
    let work = temp_dir(name);
    fs::create_dir(work.join("root")).unwrap();
    fs::write(work.join("root/daemon"), "x").unwrap();

    let archive = work.join("daemon.tar");
    let mut pack = Command::new(repo_root().join("images/pack"));
    pack.arg("registry.example:5000/purelb/daemon:1")
        .arg(work.join("root"))
        .arg(&archive);
    let output = pack.envs(variables.iter().copied()).output().unwrap();
    assert!(output.status.success(), "{}", combined_output(&output));

    let index = read_json_entry(&archive, "./index.json");
    let digest = index["manifests"][0]["digest"].as_str().unwrap();
    let manifest = read_json_entry(&archive, &format!("./blobs/{}", digest.replace(':', "/")));
    (index, manifest, work)
}

#[test]
fn image_provenance_names_commit_and_digest() {
    let commit = "0123456789abcdef0123456789abcdef01234567";
    let materials = r#"[{"uri": "pkg:deb/debian/libc6@2", "digest": {"sha256": "00"}}]"#;
    let variables = [
        ("REVISION", commit),
        ("MATERIALS", materials),
        ("LABELS", r#"{"a": "b"}"#),
    ];
    let (index, manifest, work) = pack_image("pack", &variables);

    let annotations = &manifest["annotations"];
    assert_eq!(annotations["org.opencontainers.image.revision"], commit);
    assert_eq!(annotations["a"], "b");

    let statement = fs::read_to_string(work.join("daemon.intoto.json")).unwrap();
    let statement: Value = serde_json::from_str(&statement).unwrap();
    let subject = &statement["subject"][0];
    assert_eq!(subject["name"], "registry.example:5000/purelb/daemon");
    let digest = format!("sha256:{}", subject["digest"]["sha256"].as_str().unwrap());
    assert_eq!(index["manifests"][0]["digest"], digest);
    let dependencies = &statement["predicate"]["buildDefinition"]["resolvedDependencies"];
    assert_eq!(dependencies[0]["digest"]["gitCommit"], commit);
    assert_eq!(dependencies[1]["uri"], "pkg:deb/debian/libc6@2");

    // Packed again it is the same image.
    assert_eq!(pack_image("pack", &variables).0, index);
}

#[test]
fn dirty_image_claims_no_commit() {
    let (_, manifest, work) = pack_image("pack-dirty", &[("REVISION", "0123-dirty"), ("MATERIALS", "[]")]);
    assert_eq!(
        manifest["annotations"]["org.opencontainers.image.revision"],
        "0123-dirty"
    );
    let statement = fs::read_to_string(work.join("daemon.intoto.json")).unwrap();
    assert!(
        !statement.contains("gitCommit") && statement.contains("0123-dirty"),
        "{statement}"
    );
}

/// Commands that a forge runs: after `run:` in GitHub's files, and in the list `script:` of GitLab's.
fn ci_commands(text: &str) -> Vec<String> {
    let mut commands = Vec::new();
    let mut in_script = None;
    for line in text.lines() {
        let trimmed = line.trim_start();
        let indent = line.len() - trimmed.len();
        if let Some(command) = trimmed
            .strip_prefix("- run: ")
            .or_else(|| trimmed.strip_prefix("run: "))
        {
            commands.push(command.to_owned());
        } else if trimmed == "script:" {
            in_script = Some(indent);
        } else if in_script.is_some_and(|script| indent > script) {
            commands.extend(trimmed.strip_prefix("- ").map(str::to_owned));
        } else {
            in_script = None;
        }
    }
    commands
}

#[test]
fn ci_workflows_run_only_make_targets() {
    let makefile = fs::read_to_string(repo_root().join("Makefile")).unwrap();
    for file in [
        ".github/workflows/test.yml",
        ".github/workflows/release.yml",
        ".gitlab-ci.yml",
    ] {
        let text = fs::read_to_string(repo_root().join(file)).unwrap();
        let commands = ci_commands(&text);
        assert!(!commands.is_empty() && !text.contains("before_script"), "{file}");
        for command in commands {
            let target = command.strip_prefix("make ").and_then(|rest| rest.split(' ').next());
            let target = target.unwrap_or_else(|| panic!("{file} runs {command}"));
            assert!(
                makefile.contains(&format!("\n{target}: ")),
                "{file}: make has no target {target}"
            );
        }
    }
}

/// Runs a script of `images/` that must fail, and returns its output.
fn run_failing_script(script: &str, arguments: &[&str], variables: &[(&str, &str)]) -> String {
    let mut command = Command::new(repo_root().join("images").join(script));
    let output = command
        .args(arguments)
        .envs(variables.iter().copied())
        .output()
        .unwrap();
    assert!(
        !output.status.success(),
        "{script} {arguments:?}: {}",
        combined_output(&output)
    );
    combined_output(&output)
}

#[test]
fn invalid_release_fails_before_building() {
    let version = env!("CARGO_PKG_VERSION");
    let cases = [
        (vec!["1.2"], vec![], "must look like 1.2.3"),
        (vec!["99.0.0"], vec![], "change it to 99.0.0"),
        (
            vec![version],
            vec![("REGISTRY", "registry.example")],
            "must look like registry.example:5000/bellwether",
        ),
        (
            vec![version],
            vec![("REGISTRY", "https://registry.example/x")],
            "must look like",
        ),
        (
            vec![version],
            vec![("REVISION", "x"), ("KEY", "/dev/null")],
            "is not a P-256 private key",
        ),
    ];

    for (arguments, variables, expected) in cases {
        let text = run_failing_script("release", &arguments, &variables);
        assert!(text.contains(expected), "{arguments:?} {variables:?}: {text}");
    }
}

#[test]
fn publish_rejects_bad_checksum_or_registry() {
    let release = temp_dir("publish");
    fs::create_dir(release.join("images")).unwrap();
    fs::write(release.join("images/allocator.tar"), "").unwrap();
    let sums = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855  images/allocator.tar\n";
    fs::write(release.join("SHA256SUMS"), sums.replace('e', "0")).unwrap();
    let path = release.to_string_lossy().into_owned();

    assert!(run_failing_script("publish", &[&path], &[]).contains("does not match its SHA256SUMS"));
    assert!(
        run_failing_script("publish", &["/nowhere"], &[]).contains("REGISTRY"),
        "its usage"
    );

    let (index, _, work) = pack_image("publish-named", &[]);
    assert!(index["manifests"][0]["annotations"].is_object());
    fs::rename(work.join("daemon.tar"), release.join("images/allocator.tar")).unwrap();
    let sum = Command::new("sha256sum")
        .arg("images/allocator.tar")
        .current_dir(&release)
        .output()
        .unwrap();
    fs::write(release.join("SHA256SUMS"), sum.stdout).unwrap();
    let text = run_failing_script("publish", &[&path], &[("REGISTRY", "localhost/bellwether")]);
    assert!(text.contains("is a placeholder, not a registry"), "{text}");
}
