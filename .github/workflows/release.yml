# Publishes a release when a tag like v1.2.3 is pushed: images and chart in ghcr.io/OWNER/REPOSITORY, the plugin and install.yaml on the
# tag's page. It needs no settings and no secrets.
#
# The release is unsigned. CONTRIBUTING.md shows how to sign the published digests.
name: release
on:
  push: {tags: ["v[0-9]*"]}
permissions: {contents: read}
env:
  # The checkout belongs to the runner's user, and jobs run as root in their container: without this git refuses to read it.
  GIT_CONFIG_COUNT: 1
  GIT_CONFIG_KEY_0: safe.directory
  GIT_CONFIG_VALUE_0: "*"
jobs:
  # All parts of `make test-all`.
  test:
    uses: ./.github/workflows/test.yml
  release-test:
    runs-on: ubuntu-24.04
    container:
      image: rust:1.95-bookworm
      options: --privileged
      volumes: ["/usr/local/lib/android:/unused-sdks/android", "/usr/share/dotnet:/unused-sdks/dotnet"]
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - run: make ci-disk
      - uses: actions/setup-go@b7ad1dad31e06c5925ef5d2fc7ad053ef454303e # v7.0.0
        with: {go-version: "1.26"}
      - run: make cgroups
      - run: make release-test
  publish:
    needs: [test, release-test]
    runs-on: ubuntu-24.04
    container:
      image: rust:1.95-bookworm
      options: --privileged
      volumes: ["/usr/local/lib/android:/unused-sdks/android", "/usr/share/dotnet:/unused-sdks/dotnet"]
    timeout-minutes: 180
    permissions: {contents: write, packages: write}
    env:
      TAG: ${{ github.ref_name }}
      REGISTRY: ghcr.io/${{ github.repository }}
      DOWNLOAD: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - run: make ci-disk
      - uses: actions/setup-go@b7ad1dad31e06c5925ef5d2fc7ad053ef454303e # v7.0.0
        with: {go-version: "1.26"}
      - run: make release VERSION="${TAG#v}"
      - run: make publish FROM="target/release-${TAG#v}"
        env:
          REGISTRY_USER: ${{ github.actor }}
          REGISTRY_PASSWORD: ${{ github.token }}
          GITHUB_TOKEN: ${{ github.token }}
