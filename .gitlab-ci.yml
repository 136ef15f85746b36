# All commands are targets of the Makefile, which do the same anywhere.
#
# The runner must be privileged, because labs create network namespaces and mount file systems. Two tests need br_netfilter: load it on
# the runner's host, or they are reported as not run. The project's CI/CD variables override BUILDER and THREADS.
#
# Each job has its own timeout: one under `default` has no effect.
default:
  image: $BUILDER
  # A push cancels the previous pipeline for its branch.
  interruptible: true

variables:
  BUILDER: rust:1.95-bookworm
  # The default runner's 8 GB of memory fit two labs at a time.
  THREADS: "2"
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
      - {PARTS: twins}
      - {PARTS: versions vm simulation}
  # Releases are built from their commits, to test upgrades.
  variables: {GIT_DEPTH: 0}
  rules:
    - if: $CI_PIPELINE_SOURCE == "merge_request_event"
    - if: $CI_COMMIT_BRANCH == $CI_DEFAULT_BRANCH
    - if: $CI_COMMIT_TAG =~ /^v[0-9]/
  cache:
    # The names of these jobs contain slashes, which a key must not.
    - key:
        prefix: test-$CI_NODE_INDEX
        files: [Cargo.lock, Cargo.toml]
      paths: [target/debug, "target/*-*-*/debug", target/optimised]
    - key:
        prefix: fetched-$CI_NODE_INDEX
        files: [e2e/kubernetes/build, images/routing.packages]
      paths: [.cache/purelb]
  artifacts:
    paths: [target/e2e-rights]
    expire_in: 1 day
  script:
    - make ci-go cgroups
    - make test-all PARTS="$PARTS" SHARD="$SHARD"

# Compares the chart's roles with the requests of all shards.
rights:
  needs: [test]
  timeout: 30m
  rules:
    - if: $CI_PIPELINE_SOURCE == "merge_request_event"
    - if: $CI_COMMIT_BRANCH == $CI_DEFAULT_BRANCH
    - if: $CI_COMMIT_TAG =~ /^v[0-9]/
  cache: [*rust-cache]
  script:
    - make rights

# GitLab keeps schedules in the project's settings. Add a weekly one for the default branch under Build > Pipeline schedules: 17 2 * * 0.
platforms:
  timeout: 4h
  interruptible: false
  # Releases are built from their commits, to test upgrades.
  variables: {GIT_DEPTH: 0}
  rules:
    - if: $CI_PIPELINE_SOURCE == "schedule"
  script:
    - make ci-go cgroups
    - make platforms

pins:
  timeout: 15m
  rules:
    - if: $CI_PIPELINE_SOURCE == "schedule"
  script:
    - make check-pins

new-seeds:
  timeout: 150m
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
    - make ci-go cgroups
    - make release-test

# Publishes a tag like v1.2.3: images and chart in the project's container registry, the plugin and install.yaml in its package registry. It
# is unsigned. CONTRIBUTING.md shows how to sign the published digests.
publish:
  needs: [test, rights, release-test]
  interruptible: false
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
