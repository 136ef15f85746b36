# All commands are targets of the Makefile, which do the same anywhere.
name: test
on:
  push: {branches: [main]}
  pull_request:
  schedule: [{cron: "17 2 * * 0"}]
  # A release runs this workflow before it publishes its tag.
  workflow_call:
permissions: {contents: read}
# A push cancels the previous run for its branch, but not the weekly run.
concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true
env:
  # The checkout belongs to the runner's user, and jobs run as root in their container: without this git refuses to read it.
  GIT_CONFIG_COUNT: 1
  GIT_CONFIG_KEY_0: safe.directory
  GIT_CONFIG_VALUE_0: "*"
  # Incremental state would only enlarge the caches.
  CARGO_INCREMENTAL: 0
jobs:
  check:
    runs-on: ubuntu-24.04
    container: {image: "rust:1.95-bookworm"}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          path: |
            /usr/local/cargo/registry
            target/debug
          key: rust-${{ github.job }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.github/workflows/test.yml') }}
      - run: make check
  # The parts of `make test-all`, side by side.
  test:
    strategy:
      fail-fast: false
      matrix:
        include:
          - {PARTS: format shellcheck deny unit cross-check chart}
          - {PARTS: e2e, SHARD: 1/3}
          - {PARTS: e2e, SHARD: 2/3}
          - {PARTS: e2e, SHARD: 3/3}
          - {PARTS: twins}
          - {PARTS: versions vm simulation}
    runs-on: ubuntu-24.04
    # The tests create network namespaces, mount file systems and load br_netfilter. They need more than the 14 GB that a runner promises.
    container:
      image: rust:1.95-bookworm
      options: --privileged --volume /lib/modules:/lib/modules:ro
      volumes: ["/usr/local/lib/android:/unused-sdks/android", "/usr/share/dotnet:/unused-sdks/dotnet"]
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        # Releases are built from their commits, to test upgrades.
        with: {fetch-depth: 0}
      - run: make ci-disk
      - uses: actions/setup-go@b7ad1dad31e06c5925ef5d2fc7ad053ef454303e # v7.0.0
        with: {go-version: "1.26"}
      # What make fetch keeps: Kubernetes, Helm and so on, of the versions that these files name.
      - uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          path: ~/.cache/purelb
          key: fetched-${{ matrix.PARTS }}-${{ hashFiles('e2e/kubernetes/**', 'e2e/released/**', 'e2e/vm/**', 'charts/helm/**', 'charts/monitoring/**', 'images/routing*', '.ci/deny', '.ci/tools.sh') }}
      - uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          path: |
            /usr/local/cargo/registry
            target/debug
            target/*-*-*/debug
            target/optimised
          key: rust-${{ matrix.PARTS }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.github/workflows/test.yml') }}
      - run: make cgroups
      - run: make test-all PARTS="${{ matrix.PARTS }}" SHARD=${{ matrix.SHARD }}
      # Passes the requests of this shard to the job rights.
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        if: matrix.SHARD
        with:
          name: rights-${{ strategy.job-index }}
          path: target/e2e-rights
          if-no-files-found: error
          overwrite: true
          retention-days: 7
  # Compares the chart's roles with the requests of all shards.
  rights:
    needs: test
    runs-on: ubuntu-24.04
    container: {image: "rust:1.95-bookworm"}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          path: |
            /usr/local/cargo/registry
            target/debug
          key: rust-${{ github.job }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.github/workflows/test.yml') }}
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: {pattern: "rights-*", path: target/e2e-rights, merge-multiple: true}
      - run: make rights
  # Builds the Dockerfile. The runner has Docker, kind, kubectl and Helm.
  kind:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - run: make kind
      - name: Rerun over the existing cluster
        run: make kind
      - run: make kind-clean
  pins:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    container: {image: "rust:1.95-bookworm"}
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - run: make check-pins
  new-seeds:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    container:
      image: rust:1.95-bookworm
      options: --privileged --volume /lib/modules:/lib/modules:ro
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - run: make new-seeds
  platforms:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    container:
      image: rust:1.95-bookworm
      options: --privileged --volume /lib/modules:/lib/modules:ro
      volumes: ["/usr/local/lib/android:/unused-sdks/android", "/usr/share/dotnet:/unused-sdks/dotnet"]
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        # Releases are built from their commits, to test upgrades.
        with: {fetch-depth: 0}
      - run: make ci-disk
      - uses: actions/setup-go@b7ad1dad31e06c5925ef5d2fc7ad053ef454303e # v7.0.0
        with: {go-version: "1.26"}
      - run: make cgroups
      - run: make platforms
  book:
    runs-on: ubuntu-24.04
    container: {image: "rust:1.95-bookworm"}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - run: make docs rustdoc
