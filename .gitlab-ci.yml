# All commands are targets of the Makefile, which do the same anywhere.
#
# BUILDER, a variable of the project's settings, is an image of Debian bookworm with make, git, Go 1.26, and Rust 1.95 with rustfmt and
# clippy or with rustup. The runner is privileged: labs make network namespaces and mount file systems. Two tests need br_netfilter:
# load it on the runner's host, or they are reported as not run.
#
# Each job has its own timeout: one under `default` has no effect.
default:
  image: $BUILDER

variables:
  PURELB_CACHE: $CI_PROJECT_DIR/.cache/purelb
  # Incremental state would only enlarge the caches.
  CARGO_INCREMENTAL: "0"

# The compiled dependencies of a job.
.rust-cache: &rust-cache
  key:
    prefix: $CI_JOB_NAME
    files: [Cargo.lock, Cargo.toml]
  paths: [target/debug, target/optimised]

check:
  timeout: 45m
  rules:
    - if: $CI_PIPELINE_SOURCE == "merge_request_event"
    - if: $CI_COMMIT_BRANCH == $CI_DEFAULT_BRANCH
  cache: [*rust-cache]
  script:
    - make check

# The parts of `make test-all`, side by side.
test:
  timeout: 90m
  parallel:
    matrix:
      - {PARTS: format shellcheck deny unit cross-check chart}
      - {PARTS: e2e, SHARD: [1/3, 2/3, 3/3]}
      - {PARTS: versions vm simulation}
  # Releases are built from their commits, to test upgrades.
  variables: {GIT_DEPTH: 0}
  rules:
    - if: $CI_PIPELINE_SOURCE == "merge_request_event"
    - if: $CI_COMMIT_BRANCH == $CI_DEFAULT_BRANCH
  cache:
    # The names of these jobs contain slashes, which a key must not.
    - key:
        prefix: test-$CI_NODE_INDEX
        files: [Cargo.lock, Cargo.toml]
      paths: [target/debug, target/optimised]
    - key:
        prefix: fetched-$CI_NODE_INDEX
        files: [e2e/kubernetes/build, images/routing.packages]
      paths: [.cache/purelb]
  artifacts:
    paths: [target/e2e-rights]
    expire_in: 1 day
  script:
    - make cgroups
    - make test-all PARTS="$PARTS" SHARD="$SHARD"

# Compares the chart's roles with the requests of all shards.
rights:
  needs: [test]
  timeout: 30m
  rules:
    - if: $CI_PIPELINE_SOURCE == "merge_request_event"
    - if: $CI_COMMIT_BRANCH == $CI_DEFAULT_BRANCH
  cache: [*rust-cache]
  script:
    - make rights

# GitLab keeps schedules in the project's settings. Add a weekly one for the default branch under Build > Pipeline schedules: 17 2 * * 0.
platforms:
  timeout: 4h
  # 0.1 is built from its commit, to test the upgrade.
  variables: {GIT_DEPTH: 0}
  rules:
    - if: $CI_PIPELINE_SOURCE == "schedule"
  script:
    - make cgroups
    - make platforms

new-seeds:
  timeout: 90m
  rules:
    - if: $CI_PIPELINE_SOURCE == "schedule"
  script:
    - make new-seeds

book:
  timeout: 30m
  rules:
    - if: $CI_PIPELINE_SOURCE == "merge_request_event"
    - if: $CI_COMMIT_BRANCH == $CI_DEFAULT_BRANCH
  script:
    - make docs rustdoc

release-test:
  timeout: 3h
  rules:
    - if: $CI_COMMIT_TAG =~ /^v[0-9]/
  script:
    - make cgroups
    - make release-test

# Publishes a tag like v1.2.3: images and chart in the project's container registry, the plugin and install.yaml in its package registry. It
# is unsigned. Whoever has the key builds the same files from the same commit, and adds the signatures with make release and make publish.
publish:
  needs: [release-test]
  timeout: 3h
  rules:
    - if: $CI_COMMIT_TAG =~ /^v[0-9]/
  variables:
    REGISTRY: $CI_REGISTRY_IMAGE
    REGISTRY_USER: $CI_REGISTRY_USER
    REGISTRY_PASSWORD: $CI_REGISTRY_PASSWORD
    DOWNLOAD: $CI_PROJECT_URL/-/releases/$CI_COMMIT_TAG/downloads
  script:
    - make release VERSION="${CI_COMMIT_TAG#v}"
    - make publish FROM="target/release-${CI_COMMIT_TAG#v}"
