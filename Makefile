# Everything here works in a fresh clone with make, git and python3 (3.12 or newer, with venv
# and pip). Type `make` for the list.

SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help
.DELETE_ON_ERROR:

BIN := .venv/bin
# Kernels fit one release of Python, so wheels for Debian guests are built with Debian's release.
DEBIAN_PYTHON := 3.13
DEBIAN_VENV := .venv/python-$(DEBIAN_PYTHON)

# Tests start hundreds of processes, which would each compile their modules.
unexport PYTHONDONTWRITEBYTECODE

# make demo: a trace file (JSON lines), how many of its requests, more options of `kvlane replay`.
# ARGS also goes to the tests, bench and conformance.
TRACE ?=
REQUESTS ?= $(if $(TRACE),2000)
ARGS ?=

# make cluster-soak: the number of dense stories. The other kinds grow with it.
SEEDS ?= 300

# Cases often wait for timers and other processes, so there is one worker more than processors.
PYTEST := $(BIN)/pytest -n $$(($$(nproc) + 1)) --dist=worksteal

# make test-nojit leaves out most tests that start whole processes: as plain Python they take half an
# hour and reach the same kernels.
INTERPRETED ?= tests/unit tests/property tests/fuzz tests/integration/driver/test_driver_end_to_end.py
INTERPRETED_QUICK := tests/integration/driver/test_kv_commands.py tests/unit/kvlane/kernels/native/test_rawmem.py \
	tests/unit/dpu_agent/cluster/protocol/directory/test_entry_table.py tests/property/test_store_model.py \
	tests/property/test_policy_models.py tests/property/test_roce_lossy.py \
	tests/property/test_hierarchy_model.py

CHECKED ?= -m 'checked or not (slow or long)' tests/integration/agent/test_agent_model.py \
	$(addprefix tests/integration/,cluster driver nvmeof offload storage transports) tests/fuzz \
	$(addprefix tests/unit/dpu_agent/,cache data nvmeof offload segments tiers) \
	$(addprefix tests/unit/,emulator/roce host_driver/command_queue kvlane/transport)

.PHONY: help setup demo demo-cluster cluster-soak copies-soak test test-quick test-slow test-checked test-long test-nojit test-nojit-quick warm-check install-check entries wheel arm64 conda litmus deploy-check deploy-quick faults lost-agent upgrade-soak systemd store-soak model-soak offload-soak conformance conformance-soak c-programs c-programs-soak engines pyverbs rdma-headers interop interop-upstream roce-soak fuzz-soak crash-soak lint format proto bench bench-peers clean

help: ## List the targets
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "  make %-17s %s\n", $$1, $$2 }' Makefile

# The stamps exist only while .venv is whole; scripts/venv takes them away before it changes it.
.venv/.core: pyproject.toml scripts/venv
	scripts/venv core

.venv/.test: pyproject.toml scripts/venv
	scripts/venv test

$(DEBIAN_VENV)/.test: .venv/.test
	"$$(scripts/python $(DEBIAN_PYTHON))" -m venv $(@D)
	$(@D)/bin/pip install --quiet --disable-pip-version-check --editable '.[test]'
	touch $@

setup: .venv/.test ## Make .venv with everything that the tests need

demo: .venv/.core ## Replay a workload through driver, NIC and agent; TRACE=file REQUESTS=n ARGS=...
	$(BIN)/kvlane replay $(if $(TRACE),'$(TRACE)') $(if $(REQUESTS),--requests $(REQUESTS)) $(ARGS)

demo-cluster: .venv/.core ## Replay over four agents and kill one; TRACE=file REQUESTS=n
	$(BIN)/python -m kvlane_tools.cluster $(if $(TRACE),'$(TRACE)') $(if $(REQUESTS),--requests $(REQUESTS))

# Lint runs beside the tests, and its output follows theirs. A failure of either fails the target.
test: setup ## Run the quick cases, and check lint, types and layers; ARGS=...
	@log=$$(mktemp); trap 'rm "$$log"' EXIT; status=0; \
	$(MAKE) --no-print-directory lint >"$$log" 2>&1 & \
	$(MAKE) --no-print-directory test-quick || status=$$?; \
	wait $$! || status=$$?; \
	cat "$$log"; exit $$status

test-quick: setup ## Run the quick cases without lint; ARGS=...
	$(PYTEST) -m 'not slow and not long' $(ARGS)

test-slow: setup ## Run the cases with the marker slow; ARGS=--rotate-for-s=n for a part
	$(PYTEST) -m 'slow and not long' $(ARGS)

# pytest's capture of descriptors would swallow the message of a failed check.
test-checked: setup ## Run the quick cases of the data path and the model test with checks; CHECKED=files
	NUMBA_BOUNDSCHECK=1 $(PYTEST) --capture=sys $(CHECKED) $(ARGS)

test-nojit: setup ## Run most tests with kernels as plain Python; INTERPRETED=tests for all
	NUMBA_DISABLE_JIT=1 $(BIN)/pytest -n auto $(INTERPRETED)

test-nojit-quick: setup ## Run a five-minute subset of test-nojit
	NUMBA_DISABLE_JIT=1 $(BIN)/pytest -q $(INTERPRETED_QUICK)

test-long: warm-check test-nojit interop engines ## Run warm-check, test-nojit, interop, engines and the slow and long cases (root)
	$(BIN)/pytest -n auto --dist=worksteal -m 'slow or long'

warm-check: install-check ## Check that the catalogue is complete, and a warmed agent compiles nothing
	$(BIN)/python -m tests.warm.record --check
	$(BIN)/pytest -ofaulthandler_timeout=1200 tests/warm/warm_agent.py

install-check: setup ## Run the wheel beside three releases of numba, and the engine image's steps
	$(BIN)/pytest -v -ofaulthandler_timeout=1200 tests/warm/platform_wheel.py tests/warm/engine_image.py

entries: setup ## Record the catalogue of kernel entries; TESTS=files for the entries of tests
	$(BIN)/python -m tests.warm.record $(TESTS)

wheel: setup ## Build a wheel with compiled kernels into dist/; ARGS='--arch aarch64'
	$(BIN)/python scripts/wheel $(ARGS)

arm64: $(DEBIAN_VENV)/.test ## Test the Arm wheel in an arm64 Debian under qemu-user (root)
	scripts/install-tools arm64
	$(DEBIAN_VENV)/bin/python -m tests.arm64 $(ARGS)

conda: ## Run the README's example, run and doctor on conda-forge's Pythons; ARGS='3.12 3.15'
	scripts/conda-pythons $(ARGS)

litmus: setup ## Record herd7's verdicts on the memory order of rings and locks
	$(BIN)/python -m tests.litmus

deploy-check: setup ## Run deploy/ on a real Kubernetes, and check it with its tools (root); ARGS='-k chart'
	scripts/install-tools deploy
	$(BIN)/python -m tests.deployment.images
	scripts/kubernetes $(BIN)/pytest -vs -ofaulthandler_timeout=3600 tests/deployment/*_checks.py $(ARGS)

deploy-quick: setup ## Run the chart's first recipe on Kubernetes, with the clone's code (root)
	scripts/install-tools kubernetes
	$(BIN)/kvlane compile
	KUBE_MOUNTS=$$($(BIN)/python -m tests.deployment.images --mounts) scripts/kubernetes \
		$(BIN)/pytest -qs tests/deployment/kubernetes_checks.py -k $(if $(ARGS),$(ARGS),daemon_set)

faults: setup ## Give an agent bad disks, little memory and a jumping clock (root)
	scripts/install-tools faults
	$(BIN)/pytest -v tests/deployment/machine_faults.py $(ARGS)

lost-agent: setup ## Replay while the agent is killed, frozen and cut off (root); TRACE=file
	$(BIN)/python -m tests.soak.lost_agent $(if $(TRACE),--trace '$(TRACE)') $(ARGS)

upgrade-soak: setup ## Upgrade three agents under load; ARGS='--old REVISION'
	$(BIN)/python -m tests.soak.upgrade $(ARGS)

systemd: $(DEBIAN_VENV)/.test ## Test the systemd unit in a virtual machine (root); ARGS=...
	$(DEBIAN_VENV)/bin/python -m tests.systemd $(ARGS)

store-soak: setup ## Test forked and spawned hosts, then compare stored bytes for an hour
	$(BIN)/python -m tests.soak.processes
	$(BIN)/python -m tests.soak.stored_bytes $(ARGS)

model-soak: setup ## Compare real agents with a dictionary in ten long stories; ARGS='--seed n'
	$(BIN)/python -m tests.soak.model $(ARGS)

offload-soak: setup ## Compare 100,000 offload jobs with the libraries; kill and cancel others
	$(BIN)/python -m tests.soak.offload $(ARGS)

conformance: pyverbs rdma-headers ## Run rdma-core's own tests on the drop-in and the C libraries; ARGS=...
	$(BIN)/python -m tests.conformance $(ARGS)

conformance-soak: pyverbs rdma-headers ## Run conformance twenty times to find flaky tests
	$(BIN)/python -m tests.conformance --repeat 20 $(ARGS)

c-programs: setup ## Run perftest, Mooncake, NIXL and others on emulated devices; update the docs
	scripts/install-c-programs
	$(BIN)/python -m tests.c_programs $(if $(ARGS),$(ARGS),--write-docs)

c-programs-soak: setup ## Start 10,000 RDMA programs, kill a quarter, and look for leaks
	$(BIN)/python -m tests.soak.program_starts $(ARGS)

engines: ## Test vLLM, SGLang, LMCache and transformers; ARGS='vllm|others --newest'
	scripts/engines $(ARGS)

pyverbs: setup ## Build the real pyverbs for conformance and the tests of the hardware backend
	scripts/install-tools pyverbs
	$(BIN)/python -m tests.support.rdma.pyverbs_build

# `kvlane run` builds the C libraries with these.
rdma-headers:
	[[ -e /usr/include/rdma/rdma_cma.h ]] || scripts/install-c-programs --quick

interop: setup ## Test the emulated NIC against Linux soft-RoCE (root); ARGS=...
	scripts/install-interop
	scripts/install-tools pyverbs
	$(BIN)/python -m tests.interop $(ARGS)

interop-upstream: setup ## Run rdma-core's tests on soft-RoCE and the emulator; update the docs
	scripts/install-interop
	scripts/install-tools pyverbs
	$(BIN)/python -m tests.interop.upstream --write-docs $(ARGS)

cluster-soak: setup ## Inject faults into simulated clusters and a real one (root); SEEDS=n TRACE=file
	$(PYTEST) tests/property/test_cluster_*.py -k planted
	$(BIN)/python -m tests.world agents --seeds $(SEEDS) --jobs $$(nproc) --dense
	$(BIN)/python -m tests.world agents --seeds $$((($(SEEDS) + 9) / 10)) --jobs $$(nproc)
	$(BIN)/python -m tests.world faults --seeds $$((($(SEEDS) + 2) / 3))
	$(BIN)/python -m tests.soak.cluster faults $(if $(TRACE),--trace '$(TRACE)') $(ARGS)
	$(BIN)/python -m tests.soak.cluster repair

copies-soak: setup ## Destroy and partition nodes with replicas, and scale a cluster (root); TRACE=file
	$(BIN)/python -m tests.soak.copies destroy $(if $(TRACE),--trace '$(TRACE)')
	$(BIN)/python -m tests.soak.copies destroy --without-etcd $(if $(TRACE),--trace '$(TRACE)')
	$(BIN)/python -m tests.soak.copies partitions
	$(BIN)/python -m tests.soak.copies partitions --planted-bug
	$(BIN)/python -m tests.soak.elastic $(ARGS)

roce-soak: setup ## Run a million operations over faulty links; ARGS='--operations n --seed n'
	$(BIN)/python -m tests.soak.roce $(ARGS)

fuzz-soak: setup ## Fuzz the NIC, TCP and the NVMe target; ARGS='--minutes n --seed n'
	$(BIN)/python -m tests.soak.fuzz $(ARGS)
	$(BIN)/python -m tests.soak.tcp $(ARGS)
	$(BIN)/python -m tests.soak.nvmeof $(ARGS)

crash-soak: setup ## Test the segment log, an agent and backups against kills and power failures
	$(BIN)/python -m tests.crash.segments $(ARGS)
	$(BIN)/python -m tests.crash.agent
	$(BIN)/python -m tests.crash.backups

lint: setup ## Run ruff, mypy and import-linter
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports

format: setup ## Format the code and apply ruff's fixes
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

proto: setup ## Regenerate the gRPC code from proto/
	$(BIN)/python scripts/genproto

bench-peers: ## Install the stores that the benchmarks compare with (root)
	scripts/install-bench-peers

bench: .venv/.core ## Run a study; ARGS='NAME --rounds n', or ARGS=--help
	@$(BIN)/python -m tests.studies $(if $(ARGS),$(ARGS),all)

clean: ## Remove .venv and all build products
	rm -rf .venv .tools build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis \
		.import_linter_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
