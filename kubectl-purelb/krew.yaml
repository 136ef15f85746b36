# The krew manifest. images/release fills in VERSION, URL and SHA256.
apiVersion: krew.googlecontainertools.github.com/v1alpha2
kind: Plugin
metadata:
  name: purelb
spec:
  version: VERSION
  shortDescription: Inspect and troubleshoot Bellwether VIPs
  description: |
    Inspects Bellwether, a bare metal load balancer that implements PureLB's API.
    It shows each Service's VIP, its owner and standby nodes, pool usage and
    recent failovers, and suggests a fix for each problem that it finds.
    All commands are read-only except drain, undrain, move and check --traffic.
  platforms:
    - selector: {matchLabels: {os: linux, arch: amd64}}
      uri: URL/kubectl-purelb-linux-amd64.tar.gz
      sha256: SHA256
      bin: kubectl-purelb
    - selector: {matchLabels: {os: linux, arch: arm64}}
      uri: URL/kubectl-purelb-linux-arm64.tar.gz
      sha256: SHA256
      bin: kubectl-purelb
    - selector: {matchLabels: {os: darwin, arch: amd64}}
      uri: URL/kubectl-purelb-darwin-amd64.tar.gz
      sha256: SHA256
      bin: kubectl-purelb
    - selector: {matchLabels: {os: darwin, arch: arm64}}
      uri: URL/kubectl-purelb-darwin-arm64.tar.gz
      sha256: SHA256
      bin: kubectl-purelb
    - selector: {matchLabels: {os: windows, arch: amd64}}
      uri: URL/kubectl-purelb-windows-amd64.tar.gz
      sha256: SHA256
      bin: kubectl-purelb.exe
