# Each target installs what it needs into $(VENV).
PYTHON ?= python3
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
AREA ?= $(shell $(BIN)/python -m tests.tiers)
PYTEST_ARGS ?=
LEGS ?= torch-2.6 torch-2.8 conda lowest newest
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

BENCH := $(BIN)/python -W ignore -m bench
# $(call record,NAME[,MODULE AND ARGUMENTS[,VARIABLES]]) runs a benchmark and writes bench/results/NAME.json with its commit.
record = $3 $(BENCH).record $1 $2

.DEFAULT_GOAL := help
.PHONY: setup servers hosts schedulers monitoring demo test test-all stacks test-stacks bench-stacks test-versions bench-bounds check bench docs campaign-exact campaign-programs campaign-crash campaign-corruption campaign-diagnosis campaign-fleet campaign-rescue campaign-sharded campaign-integrations bench-random-kills bench-real-restart bench-lost-time bench-steering campaigns soak bench-nodes fuzz bench-ettr bench-policies bench-planner bench-dashboard bench-many-runs bench-recovery bench-overhead bench-snapshots bench-store bench-scale bench-predict help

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

demo: $(BASE) ## Train a small GPT through seven faults, and certify the result. Under 3 minutes on 2 cores.
	rm -rf $(DEMO_DIR)
	$(BIN)/unbroken demo --dir $(DEMO_DIR) $(DEMO_ARGS)

test: $(STAMP) $(ENGINES) ## Run the in-process tests, then the real scenarios. COVERAGE=1 also reports line coverage, in build/coverage.
	@rm -rf build/coverage
	$(PYTEST) --tier in-process -n $(WORKERS) --dist worksteal --junit-xml build/tests/in-process.xml
	$(PYTEST) $(BY_FILE) --tier real --junit-xml build/tests/real.xml
	$(REPORT)

test-all: $(if $(filter command line,$(origin AREA)),$(STAMP) $(ENGINES),test) $(QUANTISERS) $(OLDEST) $(PLUGINS) $(RAY) servers hosts schedulers monitoring ## Run `make test` and the long tests. AREA=cluster runs the long tests of one area.
	@failed=; for area in $(AREA); do \
		echo "Area $$area"; $(PYTEST) $(BY_FILE) --tier long --area $$area --junit-xml build/tests/$$area.xml || failed="$$failed $$area"; \
	done; test -z "$$failed" || { echo "Failed areas:$$failed"; exit 1; }
	$(REPORT)

STACKS ?= trl llamafactory swift axolotl torchtitan megatron sentence-transformers open_clip litgpt torchtune
stacks: $(STAMP)
	$(INSTALL) -c constraints.txt uv
	PATH="$(abspath $(BIN)):$$PATH" sh tests/stacks/install.sh $(STACKS)

test-stacks: stacks ## Kill the unchanged commands of TRL, LLaMA-Factory, ms-swift, Axolotl, torchtitan, Megatron-LM, open_clip, litgpt and torchtune, installed from PyPI. Downloads a 270 MB model.
	$(BIN)/python -m pytest tests/stacks/kills.py tests/stacks/megatron_kills.py tests/stacks/program_kills.py $(STACKS_ARGS)
	$(if $(STACKS_ARGS),,$(BIN)/python -m pytest tests/e2e/trainers/test_adapter_contract.py -k megatron)

bench-stacks: stacks ## Kill to next step under those commands, beside torchrun's restarts, and the cost of attaching. Needs an idle machine.
	$(call record,stacks)

test-versions: $(BASE) ## Test on old and new versions of Python, torch and transformers. LEGS selects. Needs micromamba and 15 GB.
	$(INSTALL) -c constraints.txt uv
	for leg in $(LEGS); do PATH="$$PATH:$(abspath $(BIN))" sh tests/versions/run.sh $$leg || exit 1; done

check: $(STAMP) ## Format, lint, types, import order.
	$(BIN)/ruff format --no-cache --check .
	$(BIN)/ruff check --no-cache .
	$(BIN)/mypy
	$(BIN)/lint-imports --no-cache

bench: $(STAMP) ## Measure what must be fast.
	$(BIN)/python -m bench

docs: $(STAMP) ## Build the manual into build/docs. A broken link fails the build.
	$(INSTALL) -c constraints.txt --group docs
	PATH="$(abspath $(BIN)):$$PATH" NO_MKDOCS_2_WARNING=1 mkdocs build --strict

campaign-exact: $(STAMP) ## The long form of the exactness tests.
	UNBROKEN_CAMPAIGN=1 $(BIN)/python -m pytest $(BY_FILE) $(PYTEST_ARGS) --timeout 600 tests/e2e/run/test_exact.py

campaigns: campaign-exact $(ENGINES) servers hosts schedulers ## Every campaign: 15 demos, 60 kills of the example, 97 stop requests, a million-step journal; about an hour.
	$(BIN)/python -m pytest $(BY_FILE) $(PYTEST_ARGS) --timeout 3600 -m slow

SEEDS ?= 1000:1300
campaign-programs: $(STAMP) ## Generated programs with faults, against their plain commands. SEEDS=1000:1300 selects.
	$(BIN)/python -m tests.generator --seeds $(SEEDS) --jobs $(WORKERS)

campaign-corruption: $(STAMP) ## 200 bit flips on 3 ranks, 2,000 clean snapshots, and the delay until a faulty device is found.
	$(call record,corruption)

campaign-sharded: $(STAMP) ## 300 kills of the ranks and nodes of an FSDP2 job, against the plain script; about 20 minutes.
	$(call record,sharded_campaign)

campaign-rescue: $(STAMP) ## 300 kills at random moments on 3 ranks, against the plain script; about 20 minutes.
	$(call record,rescue_campaign)

campaign-integrations: STACKS = torchtitan
campaign-integrations: stacks ## 30 kills from outside under each of the Trainer, Lightning, Accelerate and torchtitan, on 3 ranks. Needs an idle machine.
	$(call record,integration_kills)

campaign-fleet: $(STAMP) $(ENGINES) ## 200 faults and incidents in a ZeRO 3 job, tight limits, 20 jobs with a bug, and a pretrained model through an outage. Two hours, as root.
	$(call record,fleet_faults,fleet faults)
	$(call record,fleet_incidents,fleet faults --mix byterobust,unshare -m env)
	$(call record,fleet_controls,fleet faults --mix controls,unshare -m env)
	$(call record,fleet_tight,fleet tight,unshare -m env)
	$(call record,fleet_bugs,fleet bugs)
	$(call record,fleet_model,fleet model)

campaign-diagnosis: $(STAMP) ## 132 hangs, mismatches and errors, the hangs again on a simulated device, and 20 healthy jobs.
	$(BENCH).diagnosis faults
	$(BENCH).diagnosis faults --device standin --jobs 4 --per-job 5
	$(BENCH).diagnosis healthy

bench-steering: $(STAMP) ## Time lost with and without --steer when the fault rate rises tenfold. 3 minutes on an idle machine.
	$(call record,steering)

soak: $(STAMP) ## Inject 200 seeded faults into one job on three nodes. Its run must be exact, and nothing may leak. About 6 minutes.
	$(call record,soak)

bench-nodes: $(STAMP) ## The cost of a transfer between nodes, and of leading and coordinating up to 12,500 simulated nodes. 3 minutes.
	$(call record,transfer)
	$(call record,coordinator,nodes,TORCH_CPP_LOG_LEVEL=ERROR)

campaign-crash: $(STAMP) servers ## Inject about 13,000 kills, power losses and I/O errors into checkpoint writers. Nothing may be lost.
	$(call record,crash)
	$(call record,crash_nodes,crash --kinds nodes --points 10000)

fuzz: $(STAMP) ## The long form of the parsers' fuzz tests, about 20 minutes.
	UNBROKEN_FUZZ=60 $(BIN)/python -m pytest $(BY_FILE) $(PYTEST_ARGS) --timeout 3600 tests/fuzz

bench-bounds: $(STAMP) ## Check speed bounds: import, restart, stop, growth with size. Needs an idle machine.
	$(BENCH).bounds

bench-ettr: $(STAMP) ## 50 live faults beside torchrun with DCP, and the prediction of the simulator. Up to 12 minutes on an idle machine.
	$(call record,ettr)

$(VENV)/torchft: $(STAMP)
	rm -rf $@
	$(INSTALL) --no-deps --target $@ torchft==0.2.0
	$(INSTALL) --target $@ opentelemetry-sdk==1.39.1 opentelemetry-exporter-otlp-proto-http==1.39.1
	touch $@

bench-policies: $(VENV)/torchft ## Pauses and throughput of the policies beside torchft, their ETTR, and the loss under approximations. 16 minutes.
	$(call record,policies,policies pauses,PYTHONPATH=$(abspath $<))
	$(call record,policies_ettr,policies ettr)
	$(call record,compensation)

bench-planner: $(STAMP) ## Time and memory of simulate at 131,072 GPUs, and of status and report at a million steps.
	$(call record,planner)

$(NVRX): $(STAMP)
	rm -rf $@
	$(INSTALL) --no-deps --target $@ nvidia-resiliency-ext==0.4.1 defusedxml packaging nvidia-ml-py

bench-dashboard: $(STAMP) monitoring ## The dashboard of a million steps and 1,024 nodes, in Chromium.
	$(call record,dashboard)

bench-many-runs: $(STAMP) monitoring ## status, report and the dashboard on a folder of 200 runs, in Chromium.
	$(call record,many_runs)

bench-recovery: $(NVRX) ## Time lost to a dead worker, a dead node and a silent node at 706 MB, against torchrun and ft_launcher. 20 minutes.
	$(call record,recovery,restart_time,PYTHONPATH=$(abspath $(NVRX)))

bench-random-kills: $(STAMP) $(ENGINES) ## Kills at random moments in an unchanged Trainer job with ZeRO 3, against torchrun. 20 minutes.
	$(call record,random_kills,random_kills --layouts zero3 --span 8)

bench-real-restart: $(STAMP) $(ENGINES) ## Kills of a fine-tuning job with a real set-up, with and without hot standbys. Downloads a 270 MB model.
	$(call record,real_restart)

bench-lost-time: $(STAMP) ## All the time that six kinds of failure cost `follow` at 706 MB, against torchrun. 40 minutes.
	$(call record,lost_time)

bench-overhead: $(STAMP) ## What keeping a run costs, against plain training and torch's own checkpoints; leave the machine alone meanwhile.
	$(call record,overhead,run_throughput --others)

bench-snapshots: $(STAMP) ## A snapshot's stall over a bare copy, and throughput with all defaults over the plain script. Over an hour on an idle machine.
	$(call record,snapshot_stall,snapshot_cost stall)
	$(call record,throughput,snapshot_cost throughput)

bench-store: $(STAMP) ## Saving and loading 706 and 831 MB against the raw disk and others; then what histories of checkpoints take.
	$(call record,store,checkpoint_libraries)
	$(call record,history,history_size)

bench-scale: $(STAMP) servers ## 4,096 stand-in ranks on 512 nodes against an S3 server, and a folder of 10,000 checkpoints.
	$(call record,scale,storage_scale)

bench-predict: $(STAMP) ## Score failure prediction on the Calchas data in DATA=DIR.
	$(BIN)/python -m bench.predict "$(or $(DATA),$(error Set DATA to the directory of the Calchas data))"

help: ## This list.
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "make %-16s %s\n", $$1, $$2}' $(MAKEFILE_LIST)
