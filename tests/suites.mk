# The suites, and the parts of the Makefile's targets. The Makefile includes this file, so paths begin at the root of
# the checkout. Suites that drive mökv with other programs install these first (tests/tools/install.sh).

# The unoptimised build of `make test`. Any other selection of packages would change the features of dependencies.
# The Python package is left out, so that the tests compile no PyO3.
PLAIN := --locked --workspace --exclude mokv-python
QUICK := target/quick
# The build for tests under load.
CHECKED := $(PLAIN) --features mokv-sim/searches --config .cargo/checked.toml
BUILT := target/checked
# The server of the suites, and that of those which measure or run long. MOKV_BINARY replaces both.
SERVER := $(or $(MOKV_BINARY),$(BUILT)/mokv)
RELEASE_SERVER := $(or $(MOKV_BINARY),target/release/mokv)
ON_RELEASE := MOKV_BINARY=$(abspath $(RELEASE_SERVER))
# Tests that this machine cannot run add their reasons to this file (tests/support/skip.rs).
export SKIPPED_TESTS := $(CURDIR)/target/skipped-tests
# nft and tc are in /usr/sbin, which only root has in its PATH on Debian.
ifeq ($(shell command -v nft),)
export PATH := $(PATH):/usr/sbin
endif

# Lets PyO3 build without an interpreter, and without linking to one.
WITHOUT_PYTHON := PYO3_NO_PYTHON=1 PYO3_BUILD_EXTENSION_MODULE=1
WHEELS := target/wheels

CARGO_DENY_VERSION := 0.19.0
CARGO_FUZZ_VERSION := 0.13.2
CARGO_FUZZ := $(abspath $(TOOLS))/cargo-fuzz-$(CARGO_FUZZ_VERSION)/bin/cargo-fuzz

# Cargo writes the programs of both builds to target/debug, so each keeps its own: $(call programs,FLAGS,DIRECTORY)
programs = $(CARGO) build $(1) --bin mokv --bin sim --example quickstart && \
	mkdir -p $(2) && cp --remove-destination target/debug/{mokv,sim} $(2)
# The same for tests of real servers. They run without cargo, whose lock a build in the background may have:
# $(call test_programs,FLAGS,DIRECTORY,TARGET...)
test_programs = mkdir -p $(2) && $(CARGO) test $(1) $(addprefix --test ,$(3)) --no-run --message-format json-render-diagnostics | \
	sed -n 's/.*"executable":"\([^"]*\)".*/\1/p' | while read -r file; do \
	name=$${file\#\#*/}; cp --remove-destination "$$file" $(2)/$${name%-*}; done
# With PREBUILT=1, the suites use the programs that are in target/checked, and wait for no cargo: $(call built,TARGET)
built = $(if $(PREBUILT),,$(1))
# These run tests with the arguments that follow, and fail if a pattern selects none. TIMED=1 prints the time of each test.
# $(call run_tests,PROGRAM...)
run_tests = tests/tools/run-selected $(foreach program,$(1),"$(if $(TIMED),tests/tools/run-timed )$(program)") --
# $(call cargo_test,FLAGS)
cargo_test = tests/tools/run-selected "$(CARGO) test $(1)$(if $(TIMED), --config .cargo/timed.toml) --" --

server: $(if $(MOKV_BINARY),,$(call built,binaries))
release-server: $(if $(MOKV_BINARY),,build)

define list_skipped
@echo "$$(sort -u $(SKIPPED_TESTS) | wc -l) tests were skipped on this machine"
@sort -u $(SKIPPED_TESTS) | sed 's/^/  /'
endef

clear-skipped:
	@mkdir -p target && : >$(SKIPPED_TESTS)

# The suites of `make interop-full`.
FULL := interop package lower-bounds sim scenarios process-long process-matrix monitoring install-test upgrade x509 chart-units \
	control-plane-slice kubernetes-storage envtest import-kubernetes import-keys import-histories \
	migrate move undo-kubernetes mixin-alerts patroni traefik events curl recipes examples tutorial proxies go-client-etcd go-client-proxies python-install console console-firefox archive azurite large-puts
FULL += $(if $(filter 0,$(shell id -u)),production publish-test slow-links)

# The suites of `make release-check`. Most of them wait more than they compute, so the work that has no deadlines runs
# in the background. `upgrade` and `chaos` need the process tests, and `fresh-machine` needs all cores, so they come last.
RELEASE_BACKGROUND := process-tests mutations
RELEASE_SUITES := $(RELEASE_BACKGROUND) tutorial curl examples recipes move migrate production ghz power-loss jepsen \
	events nodes upgrade chaos fresh-machine
# The suites of `make rotation`. Of those that CI runs, it repeats only the ones that the settings below extend.
ROTATED_SUITES := fuzz model etcd-compat chart $(filter-out interop scenarios $(RELEASE_SUITES),$(FULL)) \
	age kernels hosts control-plane kubeadm migrate-kubeadm migrate-statefulset

interop-full rotation: export SEEDS = 500
interop-full rotation: export OTHER_HELM = v4.3.3
interop-full rotation: export SUITES = .|e2e
interop-full rotation: export E2E_TEST_MINIMAL = false
rotation: export FUZZ_SECONDS = 60
# Profile-guided optimisation takes two more optimised builds, which do not fit into three hours on two cores.
release-check rotation: export PGO ?= off
release-check: override export CHAOS_MINUTES = 8
release-check: override export JEPSEN_ARGS = test-all --only-mixed --time-limit 20

##@ Static checks

rust-checks: lint lint-fuzz doc ## Run clippy and rustdoc

format-check: ## Check the formatting
	$(call step,$@)
	$(CARGO) fmt --all --check

lint: ## Run clippy over every target; a warning is an error
	$(call step,$@)
	$(WITHOUT_PYTHON) $(CARGO) clippy --locked --workspace --features mokv-sim/searches --all-targets -- -D warnings

# clippy links nothing, so CUSTOM_LIBFUZZER_PATH spares it the build of libFuzzer, which needs C++.
lint-fuzz: ## Run clippy over the fuzz targets
	$(call step,$@)
	CUSTOM_LIBFUZZER_PATH=$(CURDIR)/fuzz/libunused.a \
		$(CARGO) clippy --locked --manifest-path fuzz/Cargo.toml --target-dir target -- -D warnings

# With an example, the dependencies are those of `make lint`.
doc: ## Build the documentation; a warning is an error
	$(call step,$@)
	RUSTDOCFLAGS='-D warnings' $(CARGO) doc $(PLAIN) --features mokv-sim/searches --no-deps --document-private-items \
		--lib --bin sim --bin mutations --example quickstart

package: ## Package the crates, and build the client from its package
	$(call step,$@)
	$(CARGO) package --locked --package mokv --package mokv-client --allow-dirty --quiet --no-verify
	$(CARGO) package --locked --package mokv-client --allow-dirty --quiet

lower-bounds: ## Check that the client compiles with the oldest direct dependencies that its Cargo.toml allows
	$(call step,$@)
	tests/interop/lower-bounds target/lower-bounds

##@ Parts of `make test`

# The default members, and the checker.
UNIT := $(PLAIN) $(addprefix --exclude mokv-,sim bench test-support smoke-tests process-tests long-tests)
unit: ## Run unit, golden, property and tidy tests, and those of the checker, unoptimised; TESTS selects by name
	$(call step,$@)
	$(need_compilers)
	$(call cargo_test,$(UNIT) --tests) $(TESTS)

quick-binaries: ## Build the unoptimised server, simulator and smoke tests, in target/quick
	$(call step,$@)
	$(need_compilers)
	$(call programs,$(PLAIN),$(QUICK))
	$(call test_programs,$(PLAIN),$(QUICK),smoke)

# `make sim` begins at seed 0.
quick-sim: quick-binaries ## Run four seeds of the simulated cluster
	$(call step,$@)
	$(QUICK)/sim --start 1000 --seeds 4 --minutes 1

quick-process: quick-binaries ## Run tests/smoke: real clusters serve, fail over, restart and restore
	$(call step,$@)
	MOKV_BINARY=$(CURDIR)/$(QUICK)/mokv $(call run_tests,$(QUICK)/smoke) --test-threads 1

##@ Further parts of `make test-all`

setup: ## Install the Debian packages without which `make test-all` skips tests
	tests/tools/setup $(TOOLS)

binaries: ## Build the optimised server and simulator, in target/checked
	$(call step,$@)
	$(need_compilers)
	$(call programs,$(CHECKED),$(BUILT))

doc-tests: ## Run the examples in the documentation
	$(call step,$@)
	$(CARGO) test $(CHECKED) --doc

scenarios: ## Run the simulator's scenarios and tests, and the searches of Raft and membership; TESTS selects by name
	$(call step,$@)
	$(call cargo_test,$(CHECKED) $(addprefix --exclude ,mokv mokv-checker mokv-client mokv-test-support) --lib --bin sim --test searches) $(TESTS)

SEEDS ?= 50
sim: $(call built,binaries) ## Run SEEDS (50) seeds of the simulated cluster, with a minute of faults each
	$(call step,$@)
	$(BUILT)/sim --seeds $(SEEDS) --minutes 1

process-tests: ## Build tests/smoke, tests/process and tests/long, in target/checked
	$(call step,$@)
	$(call test_programs,$(CHECKED),$(BUILT),smoke process long)

PROCESS := $(call run_tests,$(BUILT)/smoke $(BUILT)/process)
LONG_TESTS := $(call run_tests,$(BUILT)/long)
ANY_PROCESS := $(call run_tests,$(BUILT)/smoke $(BUILT)/process $(BUILT)/long)

# These measure time or need all cores. The others mostly wait, so they share the machine.
ALONE := back_end:: bad_input::scrapers clocks:: crash:: endpoints:: executors:: flood:: machine:: memory:: \
	pause:: disk_space::full serving:: shutdown::
# Of the others, these give each server four executors on epoll. `make process-matrix` runs the other combinations.
SHARDED := backup:: bad_input:: check:: commands:: coordination:: credentials:: failover:: pipelines:: recovery:: tls::
TOGETHER := CONCURRENT_CLUSTERS=1 $(PROCESS) --test-threads 4 $(addprefix --skip ,$(ALONE))
# With more threads, the time of a test would include its wait for another's cluster.
ONE_BY_ONE := $(PROCESS) --test-threads 1 $(ALONE)

process: server $(call built,process-tests) ## Run tests/smoke and tests/process, on io_uring where it is allowed and on epoll; TESTS selects by name, also in tests/long
ifdef TESTS
	$(ANY_PROCESS) $(TESTS)
else
	$(call step,$@: together)
	$(TOGETHER) $(addprefix --skip ,$(SHARDED))
	$(call step,$@: four executors on epoll)
	MOKV_SHARDS=4 MOKV_IO=epoll $(TOGETHER) $(SHARDED)
	$(call step,$@: one by one)
	$(ONE_BY_ONE)
	$(call step,$@: crashes on epoll)
	MOKV_IO=epoll $(PROCESS) --test-threads 1 crash::
endif

process-long: server $(call built,process-tests) ## Run tests/long: floods, full memory, fifty restarts and a million keys
	$(call step,$@)
	$(LONG_TESTS) --test-threads 1

##@ Parts of `make interop`

tool-checks: lint-scripts deny ## Run the static checks that need other programs than Rust

clients: conformance etcd-compat go-client python chart ## Run the suites that need a server

deny: ## Check licences, banned crates and sources of dependencies (deny.toml)
	$(call step,$@)
	$(with_tools) install_conda cargo-deny $(CARGO_DENY_VERSION); \
		cargo-deny --locked check --hide-inclusion-graph licenses bans sources

lint-scripts: ## Run shellcheck, ruff, mypy, go vet, staticcheck, eslint and tsc
	$(call step,$@)
	tests/tools/lint/run $(TOOLS)

scripts: ## Check the scripts of deploy/ and packaging/, with stand-ins for docker, kind, kubectl, helm and cargo
	$(call step,$@)
	$(with_tools) install_python3; tests/deploy/scripts/run

conformance: server ## Drive a cluster with stock gRPC clients: Python's grpcio, and ghz
	$(call step,$@)
	tests/interop/conformance/run $(TOOLS) $(SERVER)

etcd-compat: server ## Run the tests of etcd and python-etcd3, a comparison with etcd, and its client during restarts; SUITES selects
	$(call step,$@)
	tests/interop/etcd/run $(TOOLS) $(SERVER) '$(SUITES)'

go-client: server ## Test the Go package with the race detector: random requests, faults, logins, etcd and its README; TESTS selects
	$(call step,$@)
	tests/interop/go/run $(TOOLS) $(SERVER) package

# CI has run `make test`. PyO3 adds no feature to another crate, so the whole workspace reuses all of that build.
PYTHON_BUILD := $(if $(CI),--workspace --lib --example quickstart,--package mokv-python)
python-module: ## Build the extension module of the Python package, unoptimised, in client/python/mokv
	$(call step,$@)
	$(need_compilers)
	$(WITHOUT_PYTHON) $(CARGO) build --locked $(PYTHON_BUILD)
	cp --remove-destination $(or $(CARGO_TARGET_DIR),target)/debug/libmokv_python.so client/python/mokv/_native.abi3.so

python: server $(call built,python-module) ## Check the Python package with ruff, mypy and stubtest, and test it with real clusters, etcd and gunicorn; TESTS selects
	$(call step,$@)
	client/python/tests/run $(TOOLS) $(SERVER) package '$(TESTS)'

chart: server ## Test the Helm chart: lint, bad values, and Kubernetes' schemas; OTHER_HELM=v4.3.3 must render the same
	$(call step,$@)
	tests/deploy/chart/run $(TOOLS) $(SERVER) $(OTHER_HELM)

##@ Further parts of `make interop-full`

LONGEST := chaos:: executors:: healing:: memory:: releases:: machine:: salvage:: typed_input::
# Of two executors, the first also serves clients. Of four, it does not.
process-matrix: server process-tests ## Run the process tests with the executors and the back end that `make process` does not give them
	$(call step,$@)
	MOKV_SHARDS=1 $(TOGETHER) $(SHARDED)
	MOKV_SHARDS=2 $(TOGETHER) $(SHARDED)
	MOKV_SHARDS=4 $(TOGETHER) $(addprefix --skip ,$(LONGEST))
	MOKV_SHARDS=4 $(ONE_BY_ONE) $(addprefix --skip ,$(LONGEST))
	MOKV_SHARDS=4 $(LONG_TESTS) --test-threads 1 $(addprefix --skip ,executors:: memory:: snapshot::)
	MOKV_IO=epoll $(LONG_TESTS) snapshot::

monitoring: server ## Check metrics, alerts and dashboard with promtool and a real cluster
	$(call step,$@)
	tests/deploy/monitoring/run $(TOOLS) $(SERVER)

chart-units: ## Run the unit tests of the chart's templates; builds helm-unittest the first time
	$(call step,$@)
	$(with_tools) install_unittest; "$$UNITTEST" deploy/mokv

install-test: dist ## Install from the archive, the packaged crates and a git URL, and run `mokv dev` of each
	tests/deploy/install/run $(TOOLS) target/dist

wheel: ## Write the optimised wheel and the source distribution of the Python package to target/wheels
	$(call step,$@)
	rm -rf $(WHEELS)
	$(with_tools) install_package_tools; \
		maturin sdist --manifest-path client/python/Cargo.toml --out $(WHEELS); \
		maturin build --locked --manifest-path client/python/Cargo.toml --out $(WHEELS)

python-install: server $(call built,wheel python-module) ## Install the Python package from its wheel, its source distribution and the last commit, and run its README's example
	$(call step,$@)
	client/python/tests/run $(TOOLS) $(SERVER) install $(WHEELS)

upgrade: server $(call built,process-tests) ## Upgrade clusters of the previous release and go back, and refuse older ones; builds three releases the first time
	tests/interop/upgrade $(TOOLS) $(PROCESS) releases:: archive::released --ignored --skip record --nocapture

CHAINS := $(CURDIR)/target/chains.jsonl
x509: ## Compare the verdicts on 30,000 certificate chains with those of Go's crypto/x509
	mkdir -p $(dir $(CHAINS))
	$(with_tools) install_go; go -C tests/interop/x509 run . -seed $(or $(SEED),1) >$(CHAINS)
	MOKV_CHAINS=$(CHAINS) $(call cargo_test,--locked --lib) outcomes_agree_with_go --ignored --nocapture
	rm $(CHAINS)

kubernetes-storage: server ## Run the storage tests of Kubernetes against real servers; builds them the first time
	tests/interop/etcd/kubernetes/run $(TOOLS) $(SERVER)

envtest: server ## Start controller-runtime's envtest with mökv as its etcd; builds it the first time
	tests/interop/etcd/envtest/run $(TOOLS) $(SERVER)

control-plane-slice: ## Roll 200 pods over on a real Kubernetes control plane, and kill the leader once
migrate: ## Migrate clusters of etcd 3.4 to 3.7 in place, with TLS and users, and roll back in each way
move: ## Move a registry, an election, counters and transactions from etcd 3.4 to 3.7, with `mokv mirror`
import-kubernetes: ## Move a real Kubernetes control plane from etcd to three members and back, by snapshots
undo-kubernetes: ## Delete objects in the store of a real Kubernetes control plane, and undo that while it runs
import-keys: ## Import 0, 100,000 and 1,000,000 keys, compare them with etcd's, and export them for etcdutl
import-histories: ## Move random histories from etcd and back, and compare with an etcd that restored the same files
mixin-alerts: ## Check the alerts of etcd's mixin with promtool, on a healthy and on a failing cluster
patroni: ## Check that Patroni fails PostgreSQL over, but not when only mökv's leader dies
traefik: ## Check that Traefik follows a changed key, also while a member is down
large-puts: ## Send large puts from Java's HTTP client and grpc-java, and bursts of them through Traefik and HAProxy
curl: ## Use /kv/KEY with curl, over HTTP/1.1 and HTTP/2
recipes: ## Run the programs of docs/recipes.md and docs/patterns.md through crashes, compactions and restores
examples: ## Run the first commands of the README, and the programs in examples/ by those of docs/clients.md
tutorial: ## Run the commands of docs/tutorial.md, and compare their output
production: ## Run the commands of docs/production.md, and those for users against etcd (needs root)
recipes examples: $(call built,python-module)
control-plane-slice migrate move import-kubernetes undo-kubernetes import-keys \
	import-histories mixin-alerts patroni traefik large-puts curl recipes examples tutorial production: server
	$(call step,$@)
	tests/interop/programs/run $(TOOLS) $(SERVER) $@

events: server ## Keep real programs running through crashes, an upgrade, a migration and a restore, beside etcd; ONLY selects
	$(call step,$@)
	$(if $(RELEASED_BINARY),,tests/interop/upgrade $(TOOLS)) tests/interop/events/run $(TOOLS) $(SERVER) $(ONLY)

SLOW_LINKS_ARGS ?=
slow-links: server ## Time the commands that move data over links of 1 and 10 Mbit/s; SLOW_LINKS_ARGS=--help explains; needs root
	$(call step,$@)
	tests/faults/slow-links/run $(TOOLS) $(SERVER) $(SLOW_LINKS_ARGS)

proxies: server process-tests ## Run the Rust client, etcd's Go client and curl behind nginx and HAProxy
	$(call step,$@)
	tests/interop/etcd/proxies $(TOOLS) $(BUILT)/long

go-client-etcd: ## Run etcd's integration tests of KV, Txn, namespace and concurrency through the Go package
go-client-proxies: ## Run the Go package behind HAProxy, nginx, Traefik and etcd's gRPC proxy
go-client-etcd go-client-proxies: server
	$(call step,$@)
	tests/interop/go/run $(TOOLS) $(SERVER) $(@:go-client-%=%)

MINIO_VERSION := 2025.01.20.14.49.07
archive: server process-tests ## Kill archivers, leaders of mökv and etcd, and MinIO, and compare restores with the source; also undo, encryption, object lock, and the commands for keys on etcd
	$(call step,$@)
	$(with_tools) install_etcd; install_etcd_tool etcdutl; install_conda minio-server $(MINIO_VERSION); \
		install_etcd_3_4; install_programs curl:curl; MINIO=$$(command -v minio) $(PROCESS) archive:: on_etcd:: --skip archive::released --skip azurite:: --ignored

azurite: server process-tests ## Archive to Azure's emulator with each kind of credentials, in a namespace that reaches nothing else
	$(call step,$@)
	$(with_tools) install_azurite; install_programs curl:curl ip:iproute2; \
		unshare --net --map-root-user sh -ec 'ip link set lo up; $(PROCESS) azurite:: --ignored'

publish-test: ## Publish the images and the chart to a registry on loopback, and read them back; needs root
	$(call step,$@)
	tests/deploy/publish $(TOOLS)

console: server ## Use the console in headless Chromium against three members; screenshots in target/console
	tests/interop/console/run $(TOOLS) $(SERVER)

console-firefox: server ## Test the console's dialogs and downloads in Debian's Firefox
	FIREFOX=firefox-esr tests/interop/console/run $(TOOLS) $(SERVER)

##@ Longer searches for bugs

advisories: ## Check the dependencies against RustSec's advisories, which it downloads
	$(with_tools) install_conda cargo-deny $(CARGO_DENY_VERSION); cargo-deny --locked check advisories

fresh-machine: ## Run `make test` on the last commit, in a new, minimal Debian; needs root
	$(with_tools) install_programs debootstrap:debootstrap; tests/tools/fresh-machine

SOAK_MINUTES ?= 60
soak: binaries ## Run seeds that no soak has run before for SOAK_MINUTES (60), with 10 minutes of faults each
	$(BUILT)/sim --soak $(SOAK_MINUTES)

MUTATIONS := $(CARGO) build --locked --bin mutations --example quickstart && target/debug/mutations
mutations: ## Check that the simulator finds each mistake of sim/mutations.toml, and write target/mutations.md
	$(MUTATIONS)

model: ## Explore Raft exhaustively within larger bounds than `make scenarios` does
	$(call cargo_test,$(CHECKED) --test searches) model:: --include-ignored --nocapture

FUZZ_SECONDS ?= 600
# Begins with the inputs of fuzz/corpus.tar.gz, which earlier runs found, and adds to them in
# target/fuzz-corpus. An input that crashes stays in fuzz/artifacts.
fuzz: $(CARGO_FUZZ) ## Fuzz each decoder that reads the network or the disk for FUZZ_SECONDS (600)
	$(call need,c++,Debian package build-essential)
	mkdir -p target/fuzz-corpus
	tar -xzf fuzz/corpus.tar.gz -C target/fuzz-corpus
	for target in $$($(CARGO_FUZZ) list); do \
		mkdir -p target/fuzz-corpus/$$target; \
		$(CARGO_FUZZ) run --release --sanitizer none --target-dir target/fuzz $$target \
			$(CURDIR)/target/fuzz-corpus/$$target -- -max_total_time=$(FUZZ_SECONDS) -timeout=90; \
	done

$(CARGO_FUZZ):
	CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0 $(CARGO) install cargo-fuzz --version $(CARGO_FUZZ_VERSION) --locked --debug \
		--root $(dir $(@D)) --target-dir $(TOOLS)/build

CHAOS_MINUTES ?= 60
CHAOS_SEED ?= $(shell date +%s)
chaos: setup release-server process-tests ## Run clusters under faults for CHAOS_MINUTES (60), from a new seed or CHAOS_SEED; reports in target/chaos
	rm -rf target/chaos
	MOKV_CHAOS_MINUTES=$(CHAOS_MINUTES) MOKV_CHAOS_SEED=$(CHAOS_SEED) \
		CONCURRENT_CLUSTERS=1 $(ON_RELEASE) $(PROCESS) chaos::clusters --nocapture --test-threads 2
	$(with_tools) install_go; cd tests/faults/porcupine && go run . -expect valid $(CURDIR)/target/chaos/*/history.jsonl

chaos-mutations: setup process-tests ## Check that the faults and checks of `make chaos` find mistakes in servers
	$(MUTATIONS) --build
	MOKV_BINARY=$(CURDIR)/target/mutations/release/mokv $(PROCESS) chaos::mutations:: --ignored --nocapture

AGE_ARGS ?=
age: server ## Age a cluster by twelve months, and compare it with its fourth month and a restored twin; needs root
	tests/faults/age/run $(TOOLS) $(SERVER) $(AGE_ARGS)

POWER_LOSS_ARGS ?=
power-loss: release-server ## Cut the power of a member's disk under concurrent writes, on ext4 and XFS; needs root
	tests/faults/power-loss/run $(TOOLS) $(RELEASE_SERVER) $(POWER_LOSS_ARGS)

kernels: release-server ## Kill members under load on Debian's Linux 6.1 and 6.12, in qemu
	tests/faults/kernels/run $(TOOLS) $(RELEASE_SERVER)

kernels-arm64: release-server ## The same, and on arm64 with the directories that x86-64 wrote; cross-compiles first
	tests/faults/kernels/build-arm64 $(TOOLS) target/arm64
	tests/faults/kernels/run $(TOOLS) $(RELEASE_SERVER) target/arm64/aarch64-unknown-linux-gnu/debug/mokv

HOSTS_ARGS ?=
hosts: release-server ## Follow the production guide on three guests with systemd, in qemu, and fail them; HOSTS_ARGS selects parts; needs root
	tests/faults/hosts/run $(TOOLS) $(RELEASE_SERVER) $(HOSTS_ARGS)

sanitizer: ## Run the tests of the store's unsafe code under AddressSanitizer
	tests/faults/sanitizer/run target/sanitizer

JEPSEN_ARGS ?=
jepsen: release-server ## Run the Jepsen tests on five nodes on this machine; needs root, Java and Leiningen
	jepsen/run $(RELEASE_SERVER) target/jepsen $(JEPSEN_ARGS)

##@ Further measurements

BENCH := $(ON_RELEASE) $(CARGO) run --release --locked --package mokv-bench
BENCH_ARGS ?=
BENCH_NEEDS_WHEEL := $(if $(MOKV_BENCH_PYTHON),,$(filter python%,$(PARTS)))

ghz: release-server ## Load a cluster with ghz: each member of one that it starts, or HOST=host:port; reports in target/ghz
	benches/ghz/run $(TOOLS) $(RELEASE_SERVER) target/ghz $(HOST)

failover: release-server ## Kill and freeze leaders of mökv, and of etcd or MOKV_BASELINE: how long writes wait, and whether calls fail
	$(with_tools) install_etcd; $(BENCH) -- failover $(BENCH_ARGS)

idle: release-server process-tests ## Leave a cluster with 3 million keys alone for half an hour, load it for as long, and run one beside busy neighbours
	$(ON_RELEASE) $(ANY_PROCESS) idle:: failover:: --ignored --nocapture --test-threads 1

large: release-server process-tests ## Measure writes beside snapshots and lists of ten million keys, and deletes of a million; needs 12 GB of memory
	$(ON_RELEASE) $(LONG_TESTS) large:: --ignored --nocapture --test-threads 1

##@ Further targets for containers and Kubernetes

seccomp: ## Write deploy/docker/seccomp.json: Docker's default profile and io_uring
	$(with_tools) install_python3; deploy/docker/seccomp/generate

containers: ## Test the image: confined, and as three members that are cut off, killed and moved
	$(with_tools) install_python3; tests/deploy/containers/run

CONTROL_PLANE_ARGS ?=
control-plane: release-server ## Run Kubernetes with 500 kwok nodes and 5,000 pods: under leader kills, and beside etcd
	tests/interop/programs/run $(TOOLS) $(RELEASE_SERVER) $@ $(CONTROL_PLANE_ARGS)

NODES_ARGS ?=
nodes: setup release-server ## Run the Helm chart on three real Kubernetes nodes, in namespaces; needs root
	tests/deploy/kubernetes/run $(TOOLS) $(RELEASE_SERVER) $(NODES_ARGS)
	$(if $(NODES_ARGS),,tests/deploy/kubernetes/run $(TOOLS) $(RELEASE_SERVER) --secure passwords lost-majority)

kubeadm: ## Have kubeadm bootstrap, grow and shrink a control plane on three real nodes, with mökv as its etcd; needs root
migrate-kubeadm: ## Migrate the etcd of a kubeadm control plane in place, during a rollout; needs root
migrate-statefulset: ## Migrate a StatefulSet of etcd on three real nodes, by the commands of the manual; needs root
kubeadm migrate-kubeadm migrate-statefulset: setup release-server
	tests/deploy/kubernetes/run $(TOOLS) $(RELEASE_SERVER) $@

redeploy: ## Build the image again and replace the pods of `make kind`
	deploy/kind/local redeploy

docker-build: image ## Build the image, as `make image` does

kind-load: ## Load that image into the kind cluster; `kubectl rollout restart statefulset mokv` then runs it
	deploy/kind/local load
