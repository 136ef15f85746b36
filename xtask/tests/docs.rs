//! The documentation stays short, and agrees with the repository: links, pages, pictures, paths, events, versions and
//! dependencies.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crds::AddressRange;
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};
use regex::Regex;
use xtask::repo_root;

/// Markdown files of the documentation.
fn markdown_files() -> Vec<PathBuf> {
    let root = repo_root();
    let mut pages = Vec::new();
    for directory in ["", "docs", "charts/purelb", "e2e"] {
        for entry in fs::read_dir(root.join(directory)).unwrap() {
            let path = entry.unwrap().path();
            if path.extension().is_some_and(|extension| extension == "md") {
                pages.push(path);
            }
        }
    }
    pages.sort();
    pages
}

struct MarkdownPage {
    links: Vec<String>,
    anchors: BTreeSet<String>,
}

fn parse_page(path: &Path) -> MarkdownPage {
    let text = fs::read_to_string(path).unwrap();
    let (mut links, mut anchors) = (Vec::new(), BTreeSet::new());
    let mut heading: Option<String> = None;
    for event in Parser::new_ext(&text, Options::ENABLE_TABLES) {
        match event {
            Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => links.push(dest_url.to_string()),
            Event::Start(Tag::Heading { .. }) => heading = Some(String::new()),
            Event::Text(text) | Event::Code(text) => {
                if let Some(heading) = &mut heading {
                    heading.push_str(&text);
                }
            }
            Event::End(TagEnd::Heading(_)) => anchors.extend(heading.take().map(|text| heading_anchor(&text))),
            _ => {}
        }
    }
    MarkdownPage { links, anchors }
}

/// Anchor of a heading, as mdBook and GitHub create it.
fn heading_anchor(heading: &str) -> String {
    heading
        .to_lowercase()
        .chars()
        .filter_map(|letter| match letter {
            ' ' => Some('-'),
            letter if letter.is_alphanumeric() || letter == '-' || letter == '_' => Some(letter),
            _ => None,
        })
        .collect()
}

#[test]
fn links_resolve() {
    let mut broken = Vec::new();
    for page in markdown_files() {
        for link in parse_page(&page).links {
            if link.contains("://") || link.starts_with("mailto:") {
                continue;
            }

            let (path, anchor) = link.split_once('#').unwrap_or((&link, ""));
            let target = if path.is_empty() {
                page.clone()
            } else {
                page.parent().unwrap().join(path)
            };
            let is_found = target.exists() && (anchor.is_empty() || parse_page(&target).anchors.contains(anchor));
            if !is_found {
                broken.push(format!("{}: {link}", page.strip_prefix(repo_root()).unwrap().display()));
            }
        }
    }

    assert!(broken.is_empty(), "broken links: {broken:#?}");
}

#[test]
fn summary_lists_every_page() {
    let docs = repo_root().join("docs");
    let listed: BTreeSet<_> = parse_page(&docs.join("SUMMARY.md")).links.into_iter().collect();
    let existing: BTreeSet<_> = markdown_files()
        .iter()
        .filter_map(|page| page.strip_prefix(&docs).ok())
        .map(|page| page.to_string_lossy().into_owned())
        .filter(|page| page != "SUMMARY.md")
        .collect();

    assert_eq!(listed, existing, "docs/SUMMARY.md lists the pages of docs/");
}

/// Look-up tables and the design pages don't count, so that a new field or finding code never shortens a guide.
#[test]
fn pages_for_users_stay_within_the_word_limit() {
    const MAX_WORDS: usize = 44_000;
    const LOOKUP_TABLES: [&str; 4] = ["codes.md", "events.md", "metrics.md", "reference.md"];
    const DESIGN_PAGES: [&str; 3] = ["architecture.md", "design.md", "dsr-protocol.md"];

    let docs = repo_root().join("docs");
    let mut words = 0;
    for page in markdown_files().iter().filter(|page| page.starts_with(&docs)) {
        let name = page.file_name().unwrap().to_str().unwrap();
        if !LOOKUP_TABLES.contains(&name) && !DESIGN_PAGES.contains(&name) {
            words += fs::read_to_string(page).unwrap().split_whitespace().count();
        }
    }

    assert!(
        words <= MAX_WORDS,
        "the pages for users have {words} words, and the limit is {MAX_WORDS}: leave out a topic"
    );
}

#[test]
fn every_picture_is_used() {
    let text: String = markdown_files()
        .iter()
        .map(|page| fs::read_to_string(page).unwrap())
        .collect();
    for entry in fs::read_dir(repo_root().join("docs/pictures")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        assert!(text.contains(&format!("pictures/{name})")), "no page shows {name}");
    }
}

/// Paths in backquotes that begin with a directory of the repository.
#[test]
fn mentioned_paths_exist() {
    let directories = [
        "allocator/",
        "charts/",
        "crds/",
        "daemon/",
        "decisions/",
        "e2e/",
        "images/",
        "kubectl-purelb/",
        "lbnodeagent/",
        "xtask/",
    ];

    let mut missing = BTreeSet::new();
    for page in markdown_files() {
        let text = fs::read_to_string(&page).unwrap();
        for path in text
            .split('`')
            .filter(|path| directories.iter().any(|directory| path.starts_with(directory)))
        {
            let is_path = path
                .chars()
                .all(|letter| letter.is_ascii_alphanumeric() || "/._-".contains(letter));
            if is_path && !repo_root().join(path).exists() {
                missing.insert(format!("{}: {path}", page.strip_prefix(repo_root()).unwrap().display()));
            }
        }
    }

    assert!(
        missing.is_empty(),
        "the text names files that do not exist: {missing:#?}"
    );
}

/// Source files of a program.
fn source_files(directory: &Path) -> Vec<PathBuf> {
    let (directories, files): (Vec<_>, Vec<_>) = fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .partition(|path| path.is_dir());
    files
        .into_iter()
        .chain(directories.iter().flat_map(|path| source_files(path)))
        .collect()
}

/// Without an API group, kubectl silently picks one of the resources with that name, such as Calico's `bgppeers`.
#[test]
fn commands_name_foreign_resources_with_their_group() {
    let command = Regex::new(concat!(
        r"kubectl[\s\\]+(?:get|describe|delete|patch|edit|label|annotate|wait)[\s\\]+",
        r"(?:(?:-n \S+|--namespace \S+|-A|--overwrite|--\S+=\S+) )*([a-z][a-z0-9.,]*)",
    ))
    .unwrap();
    let built_in_or_own = Regex::new(concat!(
        "^(clusterrole|clusterrolebinding|configmap|crd|daemonset|deployment|endpointslice|event|job|lease|",
        "namespace|node|pod|role|rolebinding|secret|service|serviceaccount|svc|lbna|lbnode|lbnodeagent|servicegroup|sg)s?$",
    ))
    .unwrap();

    let mut files = markdown_files();
    for program in ["allocator", "crds", "decisions", "kubectl-purelb", "lbnodeagent"] {
        files.extend(source_files(&repo_root().join(program).join("src")));
    }
    files.extend(source_files(&repo_root().join("charts/purelb")));

    let mut ambiguous = Vec::new();
    for file in files {
        let bytes = fs::read(&file).unwrap();
        for found in command.captures_iter(&String::from_utf8_lossy(&bytes)) {
            for name in found[1].trim_end_matches(['.', ',']).split(',') {
                if !name.contains('.') && !built_in_or_own.is_match(name) {
                    ambiguous.push(format!("{}: {name}", file.display()));
                }
            }
        }
    }
    assert!(ambiguous.is_empty(), "add the API group to {ambiguous:#?}");
}

/// Compares the events in the sources with the list.
#[test]
fn emitted_events_are_documented() {
    let mut emitted = BTreeSet::new();
    for source in ["allocator/src", "decisions/src", "lbnodeagent"]
        .iter()
        .flat_map(|path| source_files(&repo_root().join(path)))
    {
        let text = fs::read_to_string(source).unwrap();
        for part in text.split("Notice::").skip(1) {
            let kind = part.split('(').next().unwrap();
            let argument = part.split(['(', ',']).nth(1).unwrap().trim();
            let reason = argument.split_once("::").map(|(_, reason)| reason);
            if let ("normal" | "warning", Some(reason)) = (kind, reason) {
                emitted.insert((kind.to_owned(), reason.to_owned()));
            }
        }
    }
    assert!(emitted.len() > 12, "only {emitted:?}");

    let listed: BTreeSet<(String, String)> = xtask::events::EVENT_SECTIONS
        .iter()
        .flat_map(|section| section.events)
        .map(|event| (event.kind.name().to_lowercase(), event.reason.to_string()))
        .collect();
    let missing: Vec<_> = emitted.difference(&listed).collect();
    assert!(missing.is_empty(), "not in xtask/src/events.rs: {missing:?}");
}

/// A file of the repository.
fn read_repo_file(path: &str) -> String {
    fs::read_to_string(repo_root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

#[test]
fn supported_kubernetes_versions_are_tested() {
    let mut minors: Vec<u32> = fs::read_dir(repo_root().join("e2e/kubernetes"))
        .unwrap()
        .filter_map(|entry| entry.unwrap().file_name().to_str()?.strip_prefix("v1.")?.parse().ok())
        .collect();
    minors.sort_unstable();
    let [oldest, newest] = minors[..] else {
        panic!("the oldest and the newest are tested, not {minors:?}");
    };

    for (path, text) in [
        (
            "charts/purelb/Chart.yaml",
            format!("kubeVersion: \">=1.{oldest}.0-0\"\n"),
        ),
        ("charts/purelb/README.md", format!("Kubernetes 1.{oldest} or later")),
        ("README.md", format!("Kubernetes 1.{oldest} or later")),
        ("docs/quick-start.md", format!("Kubernetes 1.{oldest} or later")),
        (
            "docs/install.md",
            format!("Kubernetes 1.{oldest} or later: tested on 1.{oldest} and 1.{newest}."),
        ),
        // `make e2e` runs the newest, `make versions` the oldest, and `make test-all` both.
        ("Makefile", format!("\nVERSIONS := 1.{oldest}\n")),
        ("e2e/kubernetes/build", format!("\nusual=1.{newest}\n")),
    ] {
        assert!(read_repo_file(path).contains(&text), "{path} does not say {text:?}");
    }

    let makefile = read_repo_file("Makefile");
    let test = makefile.lines().find(|line| line.starts_with("test-all:")).unwrap();
    assert!(test.contains(" e2e ") && test.contains(" versions "), "{test}");
}

/// The IPv4 pools of a page, each with its group. A pool outside a manifest is an edit of the group `default`.
fn example_pools(page: &Path) -> Vec<(String, AddressRange)> {
    let name_pattern = Regex::new(r"^metadata: \{name: ([a-z0-9-]+)|^  name: ([a-z0-9-]+)").unwrap();
    let pool_pattern = Regex::new(r"\bpool: ([0-9./-]+)").unwrap();

    let mut pools = Vec::new();
    let mut group = "default";
    let text = fs::read_to_string(page).unwrap();
    for line in text.lines() {
        if line.starts_with("```") {
            group = "default";
        } else if let Some(captures) = name_pattern.captures(line) {
            group = captures.extract::<1>().1[0];
        }
        for (_, [pool]) in pool_pattern.captures_iter(line).map(|captures| captures.extract()) {
            pools.push((group.to_owned(), pool.parse().unwrap()));
        }
    }
    pools
}

/// The allocator rejects a group that overlaps an older one.
#[test]
fn example_groups_do_not_overlap_the_first_group() {
    let first_pages = ["README.md", "docs/quick-start.md"].map(|page| example_pools(&repo_root().join(page)));
    assert_eq!(first_pages[0], first_pages[1], "README and the Quick start");

    let pools: Vec<_> = markdown_files().iter().flat_map(|page| example_pools(page)).collect();
    let (default, others): (Vec<_>, Vec<_>) = pools.iter().partition(|(group, _)| group == "default");
    assert!(default.len() > 5 && others.len() > 3, "only {pools:?}");
    for (group, pool) in others {
        let overlapping = default.iter().find(|(_, range)| range.overlaps(pool));
        assert_eq!(overlapping, None, "the group {group} overlaps the group default");
    }
}

/// External crates in the manifests of the workspace.
fn member_dependencies() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let directories = [repo_root().to_owned(), repo_root().join("lbnodeagent")];
    for entry in directories.iter().flat_map(|path| fs::read_dir(path).unwrap()) {
        let manifest = entry.unwrap().path().join("Cargo.toml");
        let Ok(text) = fs::read_to_string(manifest) else {
            continue;
        };
        let mut in_dependencies = false;
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            if line.starts_with('[') {
                in_dependencies = line.ends_with("dependencies]");
            } else if let Some((name, source)) = line.split_once(['.', ' ']).filter(|_| in_dependencies) {
                assert!(
                    source.contains("workspace = true") || source.contains("path = "),
                    "{name}: its version belongs into [workspace.dependencies]"
                );
                names.insert(name.to_owned());
            }
        }
    }
    names
}

#[test]
fn dependency_table_matches_manifests() {
    let manifest = read_repo_file("Cargo.toml");
    let (_, shared) = manifest.split_once("[workspace.dependencies]\n").unwrap();
    let (members, external): (Vec<_>, Vec<_>) = shared
        .lines()
        .take_while(|line| !line.starts_with('['))
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .partition(|line| line.contains("path = "));

    let dependency_name = |line: &str| line.split(' ').next().unwrap().to_owned();
    let members: BTreeSet<_> = members
        .into_iter()
        .map(dependency_name)
        .chain(["allocator", "kubectl-purelb", "lbnodeagent"].map(str::to_owned))
        .collect();
    let external: BTreeSet<_> = external.into_iter().map(dependency_name).collect();
    let used: BTreeSet<_> = member_dependencies().difference(&members).cloned().collect();
    assert_eq!(used, external, "what the members name, and [workspace.dependencies]");

    let page = read_repo_file("CONTRIBUTING.md");
    let table = page.split("\n### ").find(|part| part.starts_with("Crates")).unwrap();
    let rows = table.lines().filter(|line| line.starts_with("| `"));
    let mut listed = BTreeSet::new();
    for row in rows {
        let cells: Vec<_> = row.trim_matches('|').split(" | ").map(str::trim).collect();
        assert!(cells.len() == 3 && cells.iter().all(|cell| !cell.is_empty()), "{row}");
        listed.extend(cells.first().unwrap().split('`').skip(1).step_by(2).map(str::to_owned));
    }
    assert_eq!(listed, external, "CONTRIBUTING.md, and [workspace.dependencies]");
}
