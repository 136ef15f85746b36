# `make help` lists the targets.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

# Each variable lists the Debian packages that a group of targets needs. `needs-NAME` installs the missing ones from the
# list NAME (.ci/packages).
compile := build-essential ca-certificates
chart := ca-certificates curl jq
images := $(compile) jq
cluster := $(compile) curl iproute2 iptables mount nftables procps util-linux
demo := $(cluster) bird2 frr
unit := $(images) conntrack curl debian-archive-keyring git iproute2 iptables mount nftables openssl procps util-linux
vm := $(cluster) bird2 busybox-static conntrack containernetworking-plugins frr ipset iputils-arping kmod qemu-system-x86 tcpdump
quick := $(demo) $(unit) shellcheck
smoke := $(quick) apt containernetworking-plugins dpkg gobgpd iputils-arping iputils-ping tcpdump
test := $(smoke) $(vm) avahi-daemon chromium containerd ngtcp2-client ngtcp2-server python3-pip runc
load := $(cluster) conntrack nginx wrk
conformance := $(cluster) bird2 containerd containernetworking-plugins jq netcat-openbsd runc wget
failover := $(smoke) keepalived
api := $(cluster) bird2 containerd containernetworking-plugins jq keepalived runc
flannel := $(demo) containernetworking-plugins jq
cilium := $(demo) clang-19 jq
firewalls := $(cluster) dbus-daemon firewalld ufw
arm64 := $(images) busybox-static kmod qemu-system-arm
old-kernel = $(images) busybox-static kmod qemu-system-$(if $(IS_AMD64),x86,arm)
# The packages that `make setup` installs.
PACKAGES := $(test)

# Check that this machine can run the requested targets before spending minutes on compiling.
LAB_TARGETS := demo lab test test-all tests quick-labs smoke smoke-labs slow-tests unit e2e versions conformance calico \
  cilium flannel gateways vm kubeadm firewalls without-dup platforms twins stored-data bench% soak% %-test
ifneq ($(filter $(LAB_TARGETS),$(MAKECMDGOALS)),)
obstacle := $(shell "$(dir $(lastword $(MAKEFILE_LIST))).ci/lab-obstacle" $(MAKECMDGOALS))
else ifneq ($(filter check,$(MAKECMDGOALS)),)
obstacle := $(if $(filter Linux,$(shell uname -s)),,'make check' needs Linux. Here you can test the plugin: cargo test --package kubectl-purelb)
endif
ifneq ($(obstacle),)
$(error $(obstacle))
endif

ifneq ($(shell id -u),0)
# Without root, Cargo cannot replace the files that `sudo make` left in target/. If there are any, build elsewhere.
ifneq ($(shell find target -maxdepth 4 -user root -print -quit 2>/dev/null),)
check check-tests lint rustdoc: export CARGO_TARGET_DIR ?= $(HOME)/.cache/purelb/target
endif
else ifdef SUDO_USER
# sudo resets PATH and HOME, so add the calling user's Rust toolchain and Go's default directory.
caller_home := $(shell getent passwd "$$SUDO_USER" | cut -d: -f6)
export PATH := $(PATH):/usr/local/go/bin
ifneq ($(wildcard $(caller_home)/.cargo/bin/rustup),)
export PATH := $(caller_home)/.cargo/bin:$(PATH)
export RUSTUP_HOME ?= $(caller_home)/.rustup
endif
endif

# Turn off backtraces for Rust errors, because they make the message hard to find. Set RUST_LIB_BACKTRACE=1 to see them.
export RUST_LIB_BACKTRACE ?= 0

# These targets keep going after a failure, so that they report all failures.
ifneq ($(filter test test-all smoke check,$(MAKECMDGOALS)),)
MAKEFLAGS += --keep-going
endif

# The demo, `make test`, `make smoke` and `make twins` accept any Kubernetes version that is available prebuilt
# (e2e/kubernetes/build). All other targets need the newest version.
ifeq ($(filter demo% lab test quick-labs smoke% prepare% twins,$(MAKECMDGOALS)),)
export KUBERNETES ?= newest
endif

# Number of labs that run at a time. A lab is an end-to-end test with its own cluster. Four labs keep two cores busy.
# The targets with debug builds run two, because four can starve an API server for seconds.
THREADS ?= $(if $(filter quick-labs smoke-labs,$(MAKECMDGOALS)),2,4)
# The twin test compares deadlines, so it leaves a third of two cores idle.
TWIN_THREADS ?= 3
# Makes `make e2e` run only some of the labs. For example, 2/3 is the second of three shards. The default is all labs.
SHARD ?=

# `make vm` needs an amd64 host, because it runs the host's programs on an amd64 kernel.
IS_AMD64 := $(filter x86_64,$(shell uname -m))

# `make e2e`, `twins`, `vm` and `simulation` all use these Cargo options, so that they share one build. If they
# selected different packages, Cargo would recompile the dependencies with different features.
optimised := --quiet --locked --profile optimised --package allocator --package lbnodeagent --test simulation
build_optimised := cargo build $(optimised) --bins

# Expands to the directory of the programs that go into the images, and compiles them if necessary.
image_programs = $${PURELB_BIN_DIR:-$$(images/compile "$$(uname -m)-unknown-linux-musl" allocator lbnodeagent)}

# Selects the programs that `make twins` tests.
twin_programs = PURELB_BIN_DIR=$(if $(RELEASED),$$(e2e/released/build | tail -n 1),$(abspath $(or $(PURELB_BIN_DIR),target/optimised)))

# All tests and e2e/labs share one debug build. Clippy runs as part of that build, because a separate run would check
# all dependencies again. Each command passes --workspace, because selecting fewer packages would make Cargo recompile
# the dependencies with different features.
lint_wrapper := RUSTC_WORKSPACE_WRAPPER="$(CURDIR)/.cargo/lint"
cargo_test := $(lint_wrapper) cargo test --locked --workspace

# The simulations and the controller tests generate scenarios from random seeds, and by default run only 20% of them.
# This setting runs all of them and prints the counts.
all_seeds := SIMULATION_PERCENT=100

# Every test program that needs no cluster. `make run-NAME` runs one. Test files are found by their paths, so a new one
# needs no entry.
test_names = $(notdir $(basename $(patsubst %/main.rs,%,$(wildcard $(1:%=%/tests/*.rs) $(1:%=%/tests/*/main.rs)))))
TEST_FILES := $(call test_names,$(filter-out e2e,$(patsubst %/Cargo.toml,%,$(wildcard */Cargo.toml */*/Cargo.toml))))
TESTS := doc libraries chart dsr-without-dup $(TEST_FILES)
# The tests of the agent's crates use the real kernel, and have deadlines.
KERNEL_TESTS := dsr-without-dup $(call test_names,lbnodeagent/*)

# `make test` leaves these programs to `make smoke`, because they are the slowest.
SLOW_TESTS := chart dsr-without-dup limits simulation

# Number of kernel test programs that run at a time. It can exceed the number of cores, because they spend most of their
# time waiting.
TEST_JOBS ?= 3

# Rounds of `make bench-failover`.
ROUNDS ?= 20

# Duration of the soak tests (`make soak` and `make soak-api`).
MINUTES ?= 30
# Number of busy threads that `make soak-api` starts to load the machine (default: one per CPU).
BUSY ?=

# The oldest supported Kubernetes version. `make e2e` runs on the newest one (e2e/kubernetes/build).
VERSIONS := 1.31

# How long `make fuzz` runs each parser, and which parsers it runs (default: all).
SECONDS ?= 20
TARGET ?=

# Number of Services in `make bench` (default: 2000) and `make bench-scale` (default: 10000).
SERVICES ?=
# Number of nodes in `make bench-scale` (default: 3) and `make bench-watch` (default: 60).
NODES ?=
# Number of VIPs in `make bench-watch`.
VIPS ?=
# The pool's `aggregation` setting in `make bench-scale`.
AGGREGATION ?=
# If set, `make bench-scale` uses local VIPs instead of routed ones.
LOCAL ?=

# Declare every target in this file as phony.
.PHONY: $(shell sed -nE 's/^([a-z][a-z0-9-]*):.*/\1/p' $(lastword $(MAKEFILE_LIST)))

# Runs each target in PARTS, even if an earlier one fails. Then prints their results and durations, the tests that could
# not run (.ci/not-run), and the text in LEFT_OUT.
define run_parts
summary=; status=0; began=$$SECONDS; \
NOT_RUN_LIST=$$(mktemp); export NOT_RUN_LIST; trap 'rm "$$NOT_RUN_LIST"' EXIT; \
line() { printf '\n%-12s %-6s %3d min %2d s' "$$1" "$$2" $$(($$3 / 60)) $$(($$3 % 60)); }; \
for part in $(PARTS); do \
  started=$$SECONDS; result=passed; \
  $(MAKE) --no-print-directory $$part || { result=failed; status=1; }; \
  summary+=$$(line $$part $$result $$((SECONDS - started))); \
done; \
echo "$$summary$$(line total '' $$((SECONDS - began)))"; \
cat "$$NOT_RUN_LIST"; \
$(if $(filter file,$(origin PARTS)),$(if $(LEFT_OUT),printf '%s\n' $(LEFT_OUT);)) \
exit $$status
endef

# Runs the test programs in $(1), even if some fail. The kernel tests run first and alone, so that nothing else makes them
# miss a deadline.
define run_tests
status=0; \
$(MAKE) --no-print-directory --keep-going --output-sync -j $(TEST_JOBS) $(addprefix run-,$(filter $(KERNEL_TESTS),$(1))) || status=1; \
$(MAKE) --no-print-directory --keep-going $(addprefix run-,$(filter-out $(KERNEL_TESTS),$(1))) || status=1; \
exit $$status
endef

# Runs two targets in parallel. They share one progress line on the terminal (e2e/progress).
define side_by_side
PROGRESS=$$(mktemp -d); export PROGRESS; trap 'rm -r "$$PROGRESS"' EXIT; \
$(MAKE) --no-print-directory -j 2 $(1)
endef

##@ Every day

demo: demo-build ## Show a cluster with six Services and a node failure (KEEP=1 leaves it running)
	@KEEP=$(KEEP) target/debug/demo

# This target must work with make 3.81, which macOS ships. It doesn't pass PORT and the other options to the script,
# because make exports command-line variables to the environment.
kind: ## Show a failover in a kind cluster: needs Docker, but no root or Rust (PORT=8080; ARCHIVES=DIR or REGISTRY=HOST/PATH skips the build)
	@e2e/kind

test: PARTS := prepare format shellcheck tests quick-labs
test: LEFT_OUT := '' \
  'Left out: the slowest test programs ($(SLOW_TESTS)), most seeds, and all but a few labs.' \
  'The next tier: sudo make smoke. Everything: sudo make test-all'
test: needs-quick ## Run the lints, the tests that need no cluster apart from the slowest, and the labs of e2e/quick.txt
	+@$(run_parts)

check: format check-tests ## Check format and lints, and run the tests that need only Rust: no root, no cluster

lab: demo-build ## Open a shell in a cluster with Bellwether installed
	@target/debug/demo --shell

test-all: PARTS := fetch format shellcheck deny unit cross-check chart e2e twins versions vm simulation
test-all: LEFT_OUT := '' 'Left out: other network plugins, firewalls, kubeadm, conformance and the slow tests. To run them: sudo make platforms'
test-all: ## Run all tests and labs on the newest Kubernetes (PARTS="unit chart" runs some parts, also with `make test`)
	+@$(run_parts)

check-tests: needs-rust
	@$(cargo_test) --no-run 2>&1 | e2e/progress "crates compiled"
	$(cargo_test) --quiet --no-fail-fast

# Builds only the programs that `make demo` and `make lab` need.
demo-build: needs-demo
	+@$(call side_by_side,demo-kubernetes demo-programs)

demo-kubernetes:
	@e2e/kubernetes/build >/dev/null

demo-programs:
	@unset MAKEFLAGS; \
	crates=$$(cargo tree --quiet --locked --package allocator --package lbnodeagent --package e2e --edges normal,build --prefix none --no-dedupe | sort -u | wc -l); \
	SKIP_LINT=1 $(lint_wrapper) cargo build --locked --workspace --bin allocator --bin lbnodeagent --bin e2e-backend --bin demo 2>&1 | \
	  e2e/progress "crates compiled" "$$crates"

##@ Parts of the tests

smoke: PARTS := prepare prepare-tools cross-check rustdoc smoke-tests smoke-labs
smoke: LEFT_OUT := '' \
  'Left out: what make test runs; the labs that e2e/smoke.txt lacks, such as those of upgrades, kubelets and the browser; most seeds of' \
  'the simulation; the oldest Kubernetes; the virtual machine; and the check of the dependencies. To run them: sudo make test-all'
smoke: needs-smoke ## Run the tier after `make test`: the slowest test programs, more seeds, and the labs of e2e/smoke.txt
	+@$(run_parts)

lint: format rustdoc ## Check formatting, and run rustdoc and clippy, also on the tests that need root
	cargo clippy --quiet --locked --workspace --all-targets -- -D warnings

rustdoc: needs-rust
	RUSTDOCFLAGS='-D warnings' cargo doc --quiet --locked --workspace --lib --no-deps --document-private-items

format: needs-rust
	cargo fmt --all --check

cross-check: needs-compile ## Type-check the plugin for macOS and Windows, and both daemons for arm64
	@.ci/cross-check

shellcheck: ## Check the shell scripts
	@.ci/packages shellcheck
	git grep -l -E '^#!(/usr/bin/env |/bin/)(ba)?sh|^# shellcheck shell=' -- ':!*.rs' ':!*.md' ':!*.yaml' | xargs shellcheck --severity warning

# Compiles the tests while Kubernetes is being fetched.
prepare: needs-quick needs-rust
	+@$(call side_by_side,demo-kubernetes prepare-tests)

# Compiles all tests and the programs of the labs, so that nothing compiles while a test with deadlines runs.
prepare-tests:
	@unset MAKEFLAGS; $(cargo_test) --lib --bin demo $(TEST_FILES:%=--test %) --test labs --bench decisions --no-run 2>&1 | \
	  e2e/progress "crates compiled"

prepare-tools: needs-smoke
	@e2e/kubernetes/build >/dev/null
	@charts/helm/build >/dev/null
	@charts/monitoring/promtool >/dev/null
	@charts/monitoring/prometheus >/dev/null
	@images/routing --lab >/dev/null

tests:
	+@$(call run_tests,$(filter-out $(SLOW_TESTS),$(TESTS)))

smoke-tests:
	+@$(call run_tests,$(SLOW_TESTS) controller-all-seeds)

# `make test-all` has parts of their own for the chart and the optimised simulation.
unit: export SEEDS = $(all_seeds)
unit: needs-unit needs-rust prepare-tests ## Run unit and property tests with all seeds, and test the node agent against the kernel
	+@$(call run_tests,$(filter-out chart simulation,$(TESTS)))

# MAKEFLAGS is cleared because Cargo would otherwise warn that it cannot reach make's job server.
run_cargo_test := MAKEFLAGS= $(SEEDS) $(cargo_test) --quiet --no-fail-fast

run-%:
	$(run_cargo_test) --test $*

# The demo also contains tests.
run-libraries:
	$(run_cargo_test) --lib --bin demo

run-doc:
	$(run_cargo_test) --doc

run-dsr-without-dup:
	PURELB_WITHOUT_DUP=true $(run_cargo_test) --test dsr

run-controller-all-seeds:
	$(all_seeds) $(run_cargo_test) --test controller

run-chart: chart

quick-labs: needs-quick needs-rust demo-kubernetes
	@e2e/labs --test-threads $(THREADS) --exact $$(grep -v '^#' e2e/quick.txt)

chart: needs-chart ## Test the chart, and check that install.yaml matches it
	charts/test

simulation: needs-compile ## Run clusters of agents in virtual time, with all seeds
	$(all_seeds) cargo test $(optimised) -- --include-ignored

smoke-labs: prepare-tools needs-rust
	@e2e/labs --test-threads $(THREADS) --exact $$(grep -v '^#' e2e/smoke.txt)

# These labs build an earlier release, so they need its commit in the Git history.
RELEASE_TESTS := alerts::upgrade distributions::last_release gitops::last_release hidden_vips::last_release install::released_charts \
  routing::rack_tunnel::faults::last_release subnets::last_release upgrade::upgrade_and_rollback vlan::upgrade_and_rollback \
  vlan::marks::connections_outlive hidden_vips::ipv6::rollback yielding::last_release

lab-tools: needs-test kubernetes
	@e2e/kubernetes/build --all >/dev/null
	@charts/helm/build3 >/dev/null
	@charts/monitoring/prometheus >/dev/null
	@charts/monitoring/promtool >/dev/null

e2e: lab-tools ## Test on real clusters in network namespaces, as root (KUBERNETES=1.31: the oldest version; SHARD=2/3: a third)
	$(if $(PURELB_BIN_DIR),,$(build_optimised))
	rm -rf target/e2e-rights
	@last=$$(e2e/released/build | tail -n 1); skipped=; status=0; \
	if [[ ! $$last ]]; then \
	  skipped='$(RELEASE_TESTS:%=--skip %)'; \
	  .ci/not-run 'this clone lacks the releases (git fetch --unshallow)' $(RELEASE_TESTS); \
	fi; \
	PURELB_BIN_DIR=$(abspath $(or $(PURELB_BIN_DIR),target/optimised)) SHARD=$(SHARD) \
	  e2e/labs --test-threads $(THREADS) --skip twins::cluster_ $$skipped $$(.ci/bridge-netfilter) $(if $(SHARD),,&& target/debug/e2e-rights) || status=1; \
	KEEP= target/debug/demo | tail -n 20 || status=1; \
	$(if $(SHARD),.ci/not-run 'it needs target/e2e-rights of all shards' make rights;) \
	exit $$status

rights: needs-compile ## Check that the labs have used every permission of the chart, once all shards have filled target/e2e-rights
	cargo run --quiet --locked --package e2e --bin e2e-rights

versions: needs-test kubernetes ## Test the API and the walkthrough on the oldest supported Kubernetes
	for version in $(VERSIONS); do KUBERNETES=$$version e2e/kubernetes/build >/dev/null; done
	for version in $(VERSIONS); do echo "Kubernetes $$version"; \
	  KUBERNETES=$$version e2e/labs --test-threads $(THREADS) crd_validation:: docs_examples:: walkthrough::; done

vm: needs-vm kubernetes ## Test the dummy driver, IPVS, a bond and a VLAN on a virtual machine (KERNEL_SUITE=sid: the newest kernel)
	@$(MAKE) --no-print-directory fetch-vm
ifdef IS_AMD64
	$(if $(PURELB_BIN_DIR),,$(build_optimised))
	e2e/labs --ignored --nocapture --test-threads 1 vm::
else
	@.ci/not-run 'the virtual machine needs an amd64 host' vm::
endif

deny: needs-compile ## Check licences and sources of the dependencies, and known vulnerabilities if their database is reachable
	@.ci/deny

##@ Further tests

# The targets of `make platforms`.
PLATFORMS := cilium flannel gateways kubeadm calico firewalls without-dup conformance arm64 old-kernel slow-tests

platforms: PARTS = $(PLATFORMS)
platforms: ## Run what `make test-all` leaves out: the next eleven targets
	+@$(run_parts)

# The cilium, flannel and gateways targets need third-party programs. See e2e/README.md.
cilium: $(if $(CNI_PLUGINS),needs-cilium kubernetes) ## Test beside real Cilium: with kube-proxy, in its place, and with DSR (CNI_PLUGINS=DIR)
ifdef CNI_PLUGINS
	e2e/labs --ignored --nocapture --test-threads 1 cni::cilium_ docs_examples::gateway_
else
	@.ci/not-run 'CNI_PLUGINS names no directory with Cilium and the Gateway API' cni::cilium_ docs_examples::gateway_
endif

flannel: $(if $(CNI_PLUGINS),needs-flannel kubernetes) ## Test beside real Flannel (CNI_PLUGINS=DIR)
ifdef CNI_PLUGINS
	e2e/labs --ignored --nocapture --test-threads 1 cni::flannel_
else
	@.ci/not-run 'CNI_PLUGINS names no directory with Flannel' cni::flannel_
endif

gateways: $(if $(GATEWAY_PROGRAMS),needs-test kubernetes) ## Test with the real Envoy Gateway controller and external-dns (GATEWAY_PROGRAMS=DIR)
ifdef GATEWAY_PROGRAMS
	e2e/labs --ignored --nocapture --test-threads 1 gateways::
else
	@.ci/not-run 'GATEWAY_PROGRAMS names no directory with Envoy Gateway and external-dns' gateways::
endif

kubeadm: needs-test kubernetes ## Test the control-plane VIP with real kubeadm: init, join, upgrade, reset and a cold start
	@e2e/kubernetes/build --all --kubeadm >/dev/null
	e2e/labs --ignored --nocapture --test-threads 1 kubeadm::

calico: needs-test kubernetes ## Test moves and failures with Calico's routing: direct, VXLAN and IP-in-IP (needs an idle machine), and beside real Calico (CNI_PLUGINS=DIR)
	e2e/labs --ignored --nocapture --test-threads 1 routing::calico_pods::
ifdef CNI_PLUGINS
	e2e/labs --ignored --nocapture --test-threads 1 cni::calico_ rack_tunnel::connections_survive_beside_calico
else
	@.ci/not-run 'CNI_PLUGINS names no directory with Calico' cni::calico_ rack_tunnel::connections_survive_beside_calico
endif

firewalls: needs-firewalls kubernetes ## Test behind real ufw and firewalld, which run only in the lab's namespaces
	e2e/labs --ignored --test-threads 1 vlan::firewalls::

without-dup: needs-test kubernetes ## Run the DSR labs with the target TEE, as on the kernel of Talos
	PURELB_WITHOUT_DUP=true e2e/labs --test-threads $(THREADS) $$(.ci/bridge-netfilter) dsr::

conformance: needs-conformance ## Run Kubernetes' own load-balancer tests on the lab, as root (12 minutes; needs Go)
	@e2e/conformance/run

arm64: needs-arm64 ## Run the kernel tests for addresses and DSR on Debian's arm64 kernel, in QEMU
	e2e/vm/kernel-tests arm64

old-kernel: needs-old-kernel needs-rust ## Run the kernel tests on Debian 11's Linux 5.10, in QEMU
	e2e/vm/kernel-tests old

slow-tests: needs-test kubernetes ## Test the log of `api-address` after minutes without an API server
	$(cargo_test) --quiet --test control_plane_vip -- --ignored minutes_without_ready_server

twins: needs-smoke needs-rust demo-kubernetes ## Compare Services with plain twins in every pair of setups (SEED=1: other combinations; RELEASED=1: the last release)
	$(if $(RELEASED)$(PURELB_BIN_DIR),,$(build_optimised))
ifdef TWIN_SETUPS
	$(twin_programs) e2e/labs --nocapture --ignored twins::chosen
else
	$(twin_programs) TWIN_SEED=$(SEED) e2e/labs --test-threads $(TWIN_THREADS) twins::cluster_
endif

new-seeds: first_seed := $(or $(SEED),$(shell date +%s))
new-seeds: $(if $(filter 0,$(shell id -u)),needs-unit,needs-compile) needs-rust ## Run property tests and the twin test with a new seed, and the simulations with five times as many new ones (SEED=1 repeats a run)
	export SIMULATION_FIRST_SEED=$(first_seed) PROPTEST_RNG_SEED=$(first_seed) SIMULATION_PERCENT=500; status=0; \
	$(cargo_test) --quiet --no-fail-fast --lib || status=1; \
	if unshare --net true 2>/dev/null; then DSR_NETWORKS=600 DSR_NODES=300 $(cargo_test) --quiet --test dsr -- random_networks:: single_node:: || status=1; \
	  $(MAKE) --no-print-directory twins SEED=$(first_seed) || status=1; \
	else .ci/not-run 'it needs root' random_networks:: single_node:: twins::; fi; \
	cargo test $(optimised) --no-fail-fast --test controller || status=1; \
	cargo test $(optimised) -- --ignored every_single_fault everyday_pairs || status=1; \
	exit $$status

fuzz: needs-compile ## Fuzz the parsers of untrusted input (SECONDS=20 for each, TARGET=pool for one)
	fuzz/run $(SECONDS) $(TARGET)

# The soak test uses optimised programs. It gives the agents only the CPU share that they get with the chart's CPU
# request, which is too little for a debug build.
soak: needs-smoke kubernetes ## Check failovers next to busy Pods at the chart's CPU weight, then apply random faults (MINUTES=30 each, SEED=1)
	@cargo build --quiet --locked --workspace --bins
	programs=$(image_programs); PURELB_BIN_DIR=$$programs target/debug/soak $(MINUTES)
	MINUTES=$(MINUTES) e2e/labs --ignored --nocapture ill_nodes::soak

soak-api: api-build ## Check that the control-plane VIP stays while all processors are busy (MINUTES=30; BUSY=0 adds no load)
	PURELB_BIN_DIR=$${PURELB_BIN_DIR:-target/release} target/debug/bench-api --soak $(MINUTES) $(BUSY:%=--busy-threads %)

images-test: needs-test kubernetes ## Check that the images are reproducible, and install them on real kubelets (two optimised builds)
	images/test --install

release-test: needs-test kubernetes ## Build a release twice, push it to a registry on loopback, and install it from there on kubelets
	images/test-release --install

##@ Benchmarks

bench: kubernetes ## Measure the allocator's throughput and the time of one decision (SERVICES=2000)
	cargo build --quiet --locked --release --workspace --bin allocator --bin bench-allocator --bin e2e-backend --bin kubectl-purelb
	PURELB_BIN_DIR=target/release target/release/bench-allocator --services $(or $(SERVICES),2000)
	cargo bench --quiet --locked --package allocator --bench decisions
	@e2e/released/build >/dev/null
	e2e/labs --ignored --nocapture gitops::burst_rate

# This benchmark runs the same musl builds as the images. A glibc build would use more memory than users see.
bench-scale: kubernetes ## Measure processor time and memory with many Services (SERVICES=10000 NODES=3 AGGREGATION=/32; LOCAL=1)
	cargo build --quiet --locked --workspace --bin bench-scale --bin e2e-backend --bin kubectl-purelb
	programs=$(image_programs); PURELB_BIN_DIR=$$programs target/debug/bench-scale $(if $(LOCAL),--local) \
	  --services $(or $(SERVICES),10000) --nodes $(or $(NODES),3) --aggregation $(or $(AGGREGATION),/32)

bench-growth: needs-test kubernetes ## Compare costs on large nodes, in router outages and with many groups to those without
	cargo build --quiet --locked --workspace --bin bench-growth --bin e2e-backend --bin kubectl-purelb
	programs=$(image_programs); PURELB_BIN_DIR=$$programs target/debug/bench-growth
	cargo bench --quiet --locked --package kubectl-purelb --bench check_files

bench-load: needs-load kubernetes ## Measure short connections from wrk to nginx, and compare them with plain layer 2, the last release and no counters
	@e2e/released/build >/dev/null
	e2e/labs --ignored --nocapture --test-threads 1 dsr::load_benchmark
	$(cargo_test) --quiet --test traffic -- --ignored --nocapture measure_reading

bench-failover: needs-failover kubernetes ## Measure the outage of an address, and compare it with the last release and keepalived (ROUNDS=20)
	@e2e/released/build >/dev/null
	@cargo build --quiet --locked --workspace --bins
	@target/debug/bench-failover $(ROUNDS)
	e2e/labs --nocapture --test-threads 1 ill_nodes::

bench-gossip: needs-unit needs-rust ## Measure how soon gossip detects a dead node, and its false alarms (2 minutes)
	$(cargo_test) --quiet --test gossip -- --ignored --nocapture measure_detection_time

bench-service: needs-test kubernetes ## Count failed connections when the node of a Pod or of the address dies (ROUNDS=10)
	@e2e/released/build >/dev/null
	ROUNDS=$(if $(filter command line,$(origin ROUNDS)),$(ROUNDS),10) e2e/labs --ignored --nocapture --test-threads 1 dead_nodes::benchmarks dsr::benchmarks vlan::benchmark
	$(cargo_test) --quiet --test dsr -- --ignored --nocapture --test-threads 1 measured_tenfold measured_budget

bench-routing: needs-test kubernetes ## Measure outages and broken connections when next hops fail, leave or join
	@e2e/kubernetes/build --all >/dev/null
	e2e/labs --ignored --nocapture --test-threads 1 routing::benchmarks
	$(cargo_test) --quiet --test dsr -- --ignored --nocapture --test-threads 1 measured_a_packet measured_search

bench-watch: needs-test kubernetes ## Measure monitoring cost and failover time with many nodes (NODES=60 VIPS=100 MINUTES=1)
	$(if $(PURELB_BIN_DIR),,cargo build --quiet --locked --release --workspace --bin allocator --bin lbnodeagent)
	PURELB_BIN_DIR=$(abspath $(or $(PURELB_BIN_DIR),target/release)) NODES=$(or $(NODES),60) VIPS=$(or $(VIPS),100) e2e/labs --ignored --nocapture many_nodes::bench

bench-api: api-build ## Measure the control-plane VIP's failover time, and compare it with keepalived (6 minutes)
	PURELB_BIN_DIR=$${PURELB_BIN_DIR:-target/release} target/debug/bench-api

api-build: needs-api
	@e2e/kubernetes/build --all >/dev/null
	cargo build --quiet --locked --release --workspace --bin lbnodeagent
	cargo build --quiet --locked --workspace --bin bench-api

##@ Build and release

build: needs-compile ## Build the two programs, optimised
	cargo build --release --locked --package allocator --package lbnodeagent

plugin: needs-compile ## Build kubectl-purelb, optimised, for this machine: target/release/kubectl-purelb
	cargo build --release --locked --package kubectl-purelb
	@echo "target/release/kubectl-purelb: put it into a directory of PATH, and kubectl purelb finds it"

images: needs-images ## Build the images of the two programs, without Docker: OCI archives in target/images
	images/build

images-routing: needs-images ## Build the images of BIRD and FRR from Debian's packages: OCI archives in target/images
	images/routing

check-pins: ## Fail if Debian has updated a package that the BIRD and FRR images pin
	@images/routing --check-pins

# Version, registry and signing key of a release, and the URL of the plugin's archives (images/release).
VERSION ?=
REGISTRY ?=
KEY ?=
DOWNLOAD ?=
# Directory of the release to publish.
FROM ?=

release: needs-images ## Build a release for amd64 and arm64 in target/release-VERSION (VERSION=1.2.3 REGISTRY=HOST/PATH KEY=FILE)
	@REGISTRY="$(REGISTRY)" KEY="$(KEY)" DOWNLOAD="$(DOWNLOAD)" images/release "$(VERSION)"

publish: needs-images ## Push a release to the registry that it names (FROM=target/release-1.2.3), or another one (REGISTRY=HOST/PATH)
	@REGISTRY="$(REGISTRY)" images/publish "$(FROM)"

# The base URL for links from the book to files in the repository, such as
# https://github.com/OWNER/REPOSITORY/blob/main.
SOURCES ?= ../..

docs: ## Build the book in target/book (and mdBook itself, once: some minutes); unit tests check its links
	"$$(docs/mdbook | tail -n 1)" build docs
	@sed -i 's#href="\.\./#href="$(SOURCES)/#g' target/book/*.html
	@rm -f target/book/mdbook target/book/book.toml

##@ Generated files

crds: ## Generate crds/*.yaml, install.yaml and the reference pages of the manual from the Rust sources
	cargo run --quiet --locked --package xtask
	charts/render >install.yaml
	charts/test --golden

manifest: ## Write install.yaml and charts/golden from the chart
	charts/render >install.yaml
	charts/test --golden

ruleset: ## Write the DSR rules to lbnodeagent/dataplane/golden
	UPDATE_GOLDEN=1 $(lint_wrapper) cargo test --quiet --locked --workspace --lib nft::golden

stored-data: needs-quick kubernetes ## Save what the last release stores in e2e/released/stored, as root
	$(lint_wrapper) cargo build --quiet --locked --workspace --bin capture-stored --bin e2e-backend
	release=$$(e2e/released/build | tail -n 1); \
	PURELB_BIN_DIR=$$release target/debug/capture-stored e2e/released/stored/$${release##*/released-}

protocol: ## Generate ipam/src/generated.rs from ipam.proto
	cargo run --quiet --locked --package ipam --features generate
	cargo fmt --package ipam

##@ The machine

setup: ## Install the system packages of `make test-all` that are missing (apt, as root). Other targets install their own
	@.ci/packages $(PACKAGES)

NEEDS := $(addprefix needs-,compile chart images cluster demo quick unit smoke test conformance failover load api vm cilium flannel firewalls arm64 old-kernel)
.PHONY: $(NEEDS)

$(NEEDS): needs-%:
	@.ci/packages $($*)
	@command -v cargo >/dev/null || { echo "make: cargo is missing: install Rust 1.95 (rustup.rs)" >&2; exit 1; }

# Rust's container images don't include rustfmt and clippy.
needs-rust:
	@command -v cargo >/dev/null || { echo "make: cargo is missing: install Rust 1.95 (rustup.rs)" >&2; exit 1; }
	@{ cargo fmt --version && cargo clippy --version; } >/dev/null 2>&1 || rustup component add rustfmt clippy

# Labs have no Internet access, so their tools must be in the cache (PURELB_CACHE, or ~/.cache/purelb by default) before
# they start. Two jobs run at a time, and their order matters: the Kubernetes build starts first, and the jobs that run
# alongside it don't use Go. Two parallel Go builds would each compile Go's standard library.
fetch: needs-test ## Download or build the tools of the tests, which then need no network
	@$(MAKE) --no-print-directory -j 2 fetch-kubernetes fetch-images fetch-advisories fetch-released fetch-promtool fetch-helm fetch-vm $(VERSIONS:%=fetch-kubernetes-%)

.PHONY: $(VERSIONS:%=fetch-kubernetes-%)

fetch-kubernetes:
	@e2e/kubernetes/build --all >/dev/null

$(VERSIONS:%=fetch-kubernetes-%): fetch-kubernetes-%:
	@KUBERNETES=$* e2e/kubernetes/build >/dev/null

fetch-images:
	@images/routing --lab >/dev/null

fetch-helm:
	@charts/helm/build >/dev/null
	@charts/helm/build3 >/dev/null

fetch-promtool:
	@charts/monitoring/promtool >/dev/null
	@charts/monitoring/prometheus >/dev/null

fetch-released:
	@e2e/released/build >/dev/null

fetch-vm:
	@[[ ! "$(IS_AMD64)" ]] || e2e/vm/build >/dev/null

fetch-advisories:
	@.ci/deny --fetch

kubernetes: needs-cluster needs-images needs-rust ## Download or build the newest Kubernetes, Helm and the routing images, once
	@e2e/kubernetes/build >/dev/null
	@charts/helm/build >/dev/null
	@images/routing --lab >/dev/null

cgroups: ## Prepare the control groups of a CI container for the labs
	@.ci/cgroups

ci-go: ## Install Go in a CI container that lacks it
	@.ci/go

ci-disk: ## Free disk space on a GitHub runner, by emptying the SDKs that the job has mounted below /unused-sdks
	find /unused-sdks -mindepth 2 -delete

kind-clean: ## Remove the cluster of `make kind`
	@e2e/kind --delete

clean: ## Remove target/ (the Kubernetes programs stay in their cache)
	cargo clean

help: ## List the targets
	@sed -nE 's/^##@ (.*)/\n\1/p; s/^([a-z][a-z0-9-]*):.*## /  \1\t/p' $(MAKEFILE_LIST) | expand -t 18 | tail -n +2
