# Each target installs what it needs into $(VENV).
# Ray has no build for Python 3.15, which the leg `newest` of test-versions tests.
PYTHON ?= python$(file < .python-version)
VENV ?= .venv
BIN := $(VENV)/bin
INSTALL := $(BIN)/python -m pip install --quiet --disable-pip-version-check
BASE := $(VENV)/.base
STAMP := $(VENV)/.installed
# MosaicML Streaming and what it imports, without its own bounds: they exclude numpy 2.2 and transformers 5, with which it works.
STREAMING := mosaicml-streaming brotli catalogue cramjam python-snappy zstd
# Only their optimizers and schedulers are tested, which do not need torchvision.
OPTIMIZERS := pytorch_optimizer timm
ENGINES := $(VENV)/engines
QUANTISERS := $(VENV)/quantisers
OLDEST := $(VENV)/oldest
PLUGINS := $(VENV)/plugins
RAY := $(VENV)/ray
NVRX := $(VENV)/nvrx
SERVERS := $(VENV)/servers
KUBERNETES := $(VENV)/kubernetes
SLURM := slurmctld slurmd slurm-client munge iproute2 openssl procps
HOSTS := moosefs-master moosefs-chunkserver moosefs-client fuse3 iproute2 nftables openmpi-bin strace
MONITORING := chromium chromium-driver prometheus
WORKERS ?= 2
# Areas that run side by side. Each often waits for other processes.
LANES ?= 3
AREAS = $(shell $(BIN)/python -m tests.tiers)
ONLY := $(if $(filter command line,$(origin AREA)),$(AREA))
PYTEST_ARGS ?=
# What `make test-changed` compares with.
SINCE ?= main
# The time after which `make test-record` and `make test-daily` skip a file's other tests. 0 runs all.
SECONDS_PER_FILE ?=
# The moments of `make test-kills`. Each run draws others, and prints this number.
KILL_SEED ?= $(shell date +%s)
LEGS ?= torch-2.6 torch-2.8 conda lowest newest stacks
# Real and long tests often wait for other processes. A file stays on one worker and shares its fixtures.
BY_FILE := -n $(WORKERS) --dist loadfile --no-loadscope-reorder
DEMO_DIR ?= demo-run
DEMO_ARGS ?=

export OMP_NUM_THREADS ?= 1
# The tests start thousands of processes, which must not compile the same modules again.
unexport PYTHONDONTWRITEBYTECODE

PYTEST := $(BIN)/python $(if $(COVERAGE),-m coverage run) -m pytest $(PYTEST_ARGS)
ifdef COVERAGE
REPORT = $(BIN)/coverage combine --quiet --append && $(BIN)/coverage report > build/coverage/$@.txt && tail -n 1 build/coverage/$@.txt
endif

# A part of `make test-all` is remembered if it has passed whole, in an unmodified checkout.
COMMIT := $(if $(PYTEST_ARGS)$(COVERAGE)$(shell git status --porcelain 2>&1),,$(shell git rev-parse HEAD))
PASSED := $(if $(COMMIT),$(notdir $(wildcard build/passed/$(COMMIT)/*)))
remember = $(if $(COMMIT),@if [ "$$(git rev-parse HEAD; git status --porcelain)" = $(COMMIT) ]; \
	then mkdir -p build/passed/$(COMMIT) && touch build/passed/$(COMMIT)/$1; fi)
AREAS_LEFT = $(filter-out $(PASSED),$(or $(AREAS),$(error `python -m tests.tiers` has not listed the areas)))
LONG_TESTS_NEED := $(STAMP) $(ENGINES) $(QUANTISERS) $(OLDEST) $(PLUGINS) $(RAY) megatron servers hosts schedulers monitoring

.DEFAULT_GOAL := help
.PHONY: setup servers hosts schedulers monitoring demo test test-kills test-cuda test-changed test-daily test-record test-all megatron stacks test-stacks test-versions check docs bench campaign help

setup: $(STAMP) ## Make .venv and install everything that is needed, pinned.

$(BASE): pyproject.toml constraints.txt
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(INSTALL) -c constraints.txt -e '.[torch]'
	touch $@

$(STAMP): $(BASE)
	$(INSTALL) -c constraints.txt 'pip>=25.1'
	$(INSTALL) -c constraints.txt -e '.[torch,loggers,predict,web]' --group dev
	$(INSTALL) --no-deps -c constraints.txt $(STREAMING) $(OPTIMIZERS)
	touch $@

$(PLUGINS): $(wildcard examples/unbroken-mmengine/*.py examples/unbroken-mmengine/*.toml)

$(ENGINES) $(QUANTISERS) $(OLDEST) $(PLUGINS): $(VENV)/%: $(STAMP) tests/%.txt
	rm -rf $@
	$(INSTALL) --no-deps --target $@ -r tests/$*.txt
# These have no build for this Python. The tests use nothing of them that is compiled.
	sed -n 's/^# wheel: //p' tests/$*.txt | xargs -r $(INSTALL) --no-deps --target $@ --python-version 3.12 --only-binary :all:
# At its first import, yapf writes a cache that ranks which start together can read half-written.
	test ! -d $@/yapf || PYTHONPATH=$@ $(BIN)/python -c 'import yapf'
	touch $@

$(RAY): $(STAMP)
	rm -rf $@
	$(INSTALL) --constraint constraints.txt --target $@ "ray[train]==2.61.0"
	touch $@

servers: $(SERVERS)/bin/etcd ## Install the S3 and etcd servers for tests from conda-forge (needs micromamba).

$(SERVERS)/bin/etcd: | $(BASE)
ifeq ($(shell command -v micromamba),)
	@echo "micromamba was not found, so SeaweedFS and etcd are not installed. The tests against real servers need them."
else
	micromamba create --quiet --yes --prefix $(abspath $(SERVERS)) --override-channels --channel conda-forge seaweedfs=4.18 etcd=3.4.16
endif

hosts: ## Install the file server and the tools for the long tests of several nodes (needs root and apt). Each test starts its own server.
	@if dpkg -s $(HOSTS) >/dev/null 2>&1; then :; \
	elif [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null; then apt-get update -qq && apt-get install -y -qq --no-install-recommends $(HOSTS); \
	else echo "The tests of several nodes need root and these packages: $(HOSTS)"; fi

schedulers: $(KUBERNETES)/bin/kube-apiserver ## Install Kubernetes (needs micromamba) and Slurm (needs root and apt) for the long tests.
	@if command -v slurmctld >/dev/null; then :; \
	elif [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null; then apt-get update -qq && apt-get install -y -qq --no-install-recommends $(SLURM); \
	else echo "The Slurm tests need root and these packages: $(SLURM)"; fi

$(KUBERNETES)/bin/kube-apiserver: | $(BASE)
ifeq ($(shell command -v micromamba),)
	@echo "micromamba was not found, so Kubernetes is not installed. The tests of the manifests need it."
else
	micromamba create --quiet --yes --prefix $(abspath $(KUBERNETES)) --override-channels --channel conda-forge \
		kubernetes-server=1.34 kubernetes-client=1.34 etcd=3.4.16
endif

monitoring: ## Install Chromium and Prometheus (needs root and apt) for the long tests of the dashboard.
	@if command -v chromedriver >/dev/null && command -v promtool >/dev/null; then :; \
	elif [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null; then apt-get update -qq && apt-get install -y -qq --no-install-recommends $(MONITORING); \
	else echo "The dashboard's tests need these packages: $(MONITORING)"; fi

demo: $(BASE) ## Attach to a small GPT's script, inject seven faults, and compare with the plain command. About 3 minutes on 2 cores.
	rm -rf $(DEMO_DIR)
	$(BIN)/unbroken demo --dir $(DEMO_DIR) $(DEMO_ARGS)

test: $(STAMP) $(ENGINES) ## Run the in-process tests, then the real scenarios. COVERAGE=1 also reports line coverage, in build/coverage.
	@rm -rf build/coverage
	$(PYTEST) --tier in-process -n $(WORKERS) --dist worksteal --junit-xml build/tests/in-process.xml
	$(PYTEST) $(BY_FILE) --tier real --junit-xml build/tests/real.xml
	$(call remember,test)
	$(REPORT)

test-kills: $(STAMP) $(ENGINES) $(OLDEST) $(PLUGINS) megatron ## Start each stack's unchanged command cold, kill it at a random moment, and compare with the plain command. KILL_SEED repeats the moments.
	KILL_SEED=$(KILL_SEED) $(PYTEST) -n $(WORKERS) --dist load --maxschedchunk 1 --junit-xml build/tests/kills.xml tests/e2e/trainers/test_cold_kills.py

test-cuda: $(STAMP) $(ENGINES) ## Run jobs on the CUDA build of torch: on real GPUs, or else on the emulator in tests/rigs/cuda (needs g++). QUICK=1 runs three.
	$(PYTEST) -n $(WORKERS) --dist load --maxschedchunk 1 --tier long --area cuda --junit-xml build/tests/cuda.xml $(if $(QUICK),-k 'data_parallel or one_rank or ddp-illegal')
ifndef QUICK
	TEST_DEVICE=cuda CUDA_EMULATOR_DEVICES=3 $(BIN)/python -m tests.rigs.cuda $(PYTEST) --junit-xml build/tests/cuda-contract.xml tests/contract/test_device*.py
endif

test-changed: $(if $(LIST),$(BASE),$(LONG_TESTS_NEED)) ## Run the long tests that the changes SINCE=main need, by the rule in tests/changed.py. LIST=1 only prints them.
	@$(BIN)/python -m tests.changed $(SINCE) $(if $(LIST),,$(PYTEST) $(BY_FILE) --tier long --timeout 900 --junit-xml build/tests/changed.xml)

test-daily: $(if $(LIST),$(BASE),$(LONG_TESTS_NEED)) ## Run a sample of the end-to-end files that reach 95 % of the recorded functions. LIST=1 only prints them.
	@files="$$($(BIN)/python -m tests.daily)" && $(if $(LIST),echo "$$files",$(PYTEST) $(BY_FILE) --tier long --seconds-per-file $(or $(SECONDS_PER_FILE),30) --timeout 900 --junit-xml build/tests/daily.xml $$files)

test-record: $(LONG_TESTS_NEED) ## Run long tests, and record the functions that they run, for test-changed. FILES=... selects, and SECONDS_PER_FILE=30 takes a sample.
	$(BIN)/python -m tests.recording --seconds-per-file $(or $(SECONDS_PER_FILE),0) $(PYTEST_ARGS) $(BY_FILE) --tier long --timeout 900 $(FILES)

test-all: $(if $(ONLY)$(filter test,$(PASSED)),,test) $(LONG_TESTS_NEED) ## Run `make test` and every long test, except the areas that have passed at this commit. AREA=cluster runs one area.
	$(if $(ONLY),,$(if $(PASSED),@echo "Passed at this commit already: $(PASSED)"))
	@test -z "$(ONLY)$(AREAS_LEFT)" || $(MAKE) --no-print-directory --keep-going $(if $(ONLY),,--jobs $(LANES) --output-sync) $(addprefix area-,$(or $(ONLY),$(AREAS_LEFT)))
	$(REPORT)

area-%:
	$(PYTEST) $(if $(ONLY),$(BY_FILE)) --tier long --area $* --timeout 900 --junit-xml build/tests/$*.xml
	$(call remember,$*)

STACKS ?= trl llamafactory swift axolotl torchtitan megatron sentence-transformers open_clip litgpt torchtune verl \
	flagembedding lingua automodel bridge
megatron stacks: $(BIN)/uv
	PATH="$(abspath $(BIN)):$$PATH" sh tests/stacks/install.sh $(if $(filter stacks,$@),$(STACKS),$@)

$(BIN)/uv: $(STAMP)
	$(INSTALL) -c constraints.txt uv
	touch $@

test-stacks: stacks ## Kill the unchanged commands of the public programs in STACKS, installed from PyPI and GitHub. Downloads a 270 MB model.
	$(BIN)/python -m pytest $(BY_FILE) tests/stacks/kills.py tests/stacks/megatron_kills.py tests/stacks/program_kills.py tests/stacks/verl_kills.py $(STACKS_ARGS)

test-versions: $(STAMP) ## Test on old versions of Python, torch and transformers, and on the newest release of each library. LEGS selects. Needs micromamba and 30 GB.
	$(INSTALL) -c constraints.txt uv
	for leg in $(LEGS); do VENV="$(abspath $(VENV))" PATH="$$PATH:$(abspath $(BIN))" sh tests/versions/run.sh $$leg || exit 1; done

check: $(STAMP) ## Format, lint, types, import order.
	$(BIN)/ruff format --no-cache --check .
	$(BIN)/ruff check --no-cache .
	$(BIN)/mypy
	$(BIN)/lint-imports --no-cache
	$(BIN)/lint-imports --no-cache tests/import_circles.toml

# Some shells export a NAME of their own.
CHOSEN := $(if $(filter command line,$(origin NAME)),$(NAME))

bench: bench-$(or $(CHOSEN),short-steps) ## Run the benchmark NAME.

campaign: campaign-$(or $(CHOSEN),all) ## Run the fault campaign NAME.

docs: $(STAMP) ## Write the reference pages again, and build the manual into build/docs. A broken link or an outdated page fails.
	$(INSTALL) -c constraints.txt --group docs
	$(BIN)/python docs/reference.py
	PATH="$(abspath $(BIN)):$$PATH" NO_MKDOCS_2_WARNING=1 mkdocs build --strict

include bench/recipes.mk

bench-% campaign-%:
	$(error There is no $@. `make help` lists the names)

help: ## This list.
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {if (FILENAME ~ /recipes/) sub(/-/, " NAME=", $$1); printf "make %-27s %s\n", $$1, $$2}' $(MAKEFILE_LIST)
