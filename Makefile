# The commands that a newcomer needs; `make help` lists them. Rust itself comes from https://rustup.rs.
# tests/suites.mk has their parts and the single suites, which `make help-all` lists too.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
.NOTPARALLEL:

CARGO ?= cargo
# .ci/run keeps the tools in its cache.
TOOLS := $(or $(CI_TOOLS),target/tools)

# Starts a step of a suite, with the seconds since make began. .ci/run sets BEGAN, and reads these lines.
BEGAN := $(shell date +%s)
step = @echo; echo "== $(1) (at $$(( $$(date +%s) - $(BEGAN) )) s)"
# Fails, saying what is missing: $(call need,command,where it comes from)
need = @command -v $(1) >/dev/null || { echo 'make $@ needs $(1): $(2)' >&2; exit 1; }
define need_compilers
$(call need,cc,Debian package build-essential)
$(call need,git,Debian package git)
endef
# Begins a command that calls the functions of tests/tools/install.sh.
with_tools := tools=$(abspath $(TOOLS)); source tests/tools/install.sh;

include tests/suites.mk
.PHONY: $(shell sed -n 's/^\([a-z0-9-]*\):.*/\1/p' $(MAKEFILE_LIST))

##@ Build and run

# Prints the targets of some makefiles, below their groups.
list = @awk -F ':.*\#\# ' '/^\#\#@/ { print "\n" substr($$0, 5) } /^[a-z0-9-]+:.*\#\# / { printf "  make %-19s %s\n", $$1, $$2 }' $(1)

help: ## List the targets that a newcomer needs
	$(call list,Makefile)

help-all: ## List all targets
	$(call list,$(MAKEFILE_LIST))

# With an example, the dependencies get their features of `make test`, which reuses them. One of the client adds no crate.
dev: ## Build target/debug/mokv, unoptimised, and run a three-node cluster on this machine
	$(need_compilers)
	$(CARGO) build --locked --bin mokv --example quickstart
	target/debug/mokv dev

build: ## Build target/release/mokv
	$(need_compilers)
	$(CARGO) build --release --locked --package mokv

dist: ## Write a release to target/dist: static binary, completions, systemd unit, chart, checksums; PGO=off is quicker
	rm -rf target/dist
	packaging/dist target/dist

fmt: ## Format the sources
	$(CARGO) fmt --all

clean: ## Remove everything that was built, the downloaded tools too
	$(CARGO) clean

##@ Test

check: format-check lint unit ## Before a commit: format, clippy, unit and tidy tests
	$(call step,check passed)

test: clear-skipped unit quick-sim quick-process ## Unit tests, a few seeds and real clusters, unoptimised; needs only Rust, git, make and cc
	$(call step,test passed)
	$(list_skipped)

test-all: test process process-long sim scenarios doc-tests ## The same, and the other Rust tests on an optimised build
	$(call step,test-all passed)
	$(list_skipped)

interop: tool-checks scripts clients ## The checks and suites that need other programs, which they install
	$(call step,interop passed)

interop-full: $(FULL) ## The same, and the suites that take too long for CI
	$(call step,interop-full passed)

release-check: ## Run `make dist` and the suites that every release needs; resumes; CHECKS selects; needs root
	@packaging/release-check --background '$(RELEASE_BACKGROUND)' target/release-check $(RELEASE_SUITES)

ROTATION_MINUTES ?= 120
rotation: ## Run the other long suites, least recently passed first, for ROTATION_MINUTES (120); CHECKS selects; needs root
	@packaging/release-check --rotate tests/rotation.txt $(ROTATION_MINUTES) target/release-check $(ROTATED_SUITES)

##@ Measure

bench: release-server $(if $(BENCH_NEEDS_WHEEL),wheel) ## Measure mökv beside etcd or MOKV_BASELINE=/path/to/mokv; PARTS selects, BENCH_ARGS=--help explains
	@$(if $(filter slow-% cloud% overload%,$(PARTS)),$(with_tools) install_programs mkfs.ext4:e2fsprogs mkfs.xfs:xfsprogs ss:iproute2)
	$(with_tools) [[ -n $${MOKV_BASELINE:-} && -z "$(filter --with-etcd migrate% mirror%,$(BENCH_ARGS) $(PARTS))" ]] || install_etcd; \
		$(if $(filter mirror%,$(PARTS)),install_etcd_tool etcdctl;) $(if $(filter commands trips-dev,$(PARTS)),install_programs strace:strace;) \
		$(if $(filter ghz%,$(PARTS)),install_ghz;) $(if $(filter workloads%,$(PARTS)),install_go;) $(if $(filter go-%,$(PARTS)),install_go; install_nats;) \
		$(if $(BENCH_NEEDS_WHEEL),install_bench_python $(WHEELS)/*.whl;) install_valkey || true; $(BENCH) -- $(PARTS) $(BENCH_ARGS)

##@ Containers and Kubernetes

image: ## Build the container image for this machine, or with ARCH=arm64 for another
	deploy/docker/build

image-etcd: ## Build the image that takes the place of etcd's, with etcdctl and etcdutl
	VARIANT=etcd deploy/docker/build

kind: ## Run mökv on a local Kubernetes: make the cluster if it is missing, build, load, install, wait
	deploy/kind/local up

kind-clean: ## Remove the cluster of `make kind` and its data
	deploy/kind/local clean
