# What `make bench NAME=x` and `make campaign NAME=x` run.
BENCH := $(BIN)/python -W ignore -m bench
# $(call record,NAME[,MODULE AND ARGUMENTS[,VARIABLES]]) runs a benchmark and writes bench/results/NAME.json with its commit.
record = $3 $(BENCH).record $1 $2

bench-short-steps: $(STAMP) $(ENGINES) ## The default: what attaching costs three jobs with short steps. 10 minutes on an idle machine.
	$(call record,short_steps)

campaign-exact: $(STAMP) ## The long form of the exactness tests.
	UNBROKEN_CAMPAIGN=1 $(BIN)/python -m pytest $(BY_FILE) $(PYTEST_ARGS) --timeout 600 tests/e2e/run/test_exact.py

campaign-all: campaign-exact $(ENGINES) servers hosts schedulers ## Every test marked `slow`: 15 demos, 60 kills of the example, 97 stop requests, a million-step journal; about an hour.
	$(BIN)/python -m pytest $(BY_FILE) $(PYTEST_ARGS) --timeout 3600 -m slow

campaign-links: $(ENGINES) hosts ## 20 cuts of up to two minutes in an attached loop and in a ZeRO 3 Trainer job, on three hosts. 50 minutes, as root.
	$(BIN)/python -m pytest -n 2 $(PYTEST_ARGS) -rP -m slow tests/e2e/network/test_link_flaps.py

SEEDS ?= 1000:1300
campaign-programs: $(STAMP) ## Generated programs with faults, against their plain commands. SEEDS=1000:1300 selects, and RELEASE=REVISION compares with that revision.
	$(BIN)/python -m tests.generator --seeds $(SEEDS) --jobs $(WORKERS) $(if $(RELEASE),--release $(RELEASE)) --json bench/results/programs.json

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

bench-steering: $(STAMP) ## Time lost with and without --steer when the fault rate rises tenfold. 3 minutes on an idle machine.
	$(call record,steering)

bench-twin: $(STAMP) ## How well `simulate --from` forecasts the second half of a run with kills. 14 minutes.
	$(call record,twin)

campaign-soak: $(STAMP) ## Inject 200 seeded faults into one job on three nodes. Its run must be exact, and nothing may leak. About 10 minutes.
	$(call record,soak)

bench-nodes: $(STAMP) ## The cost of a transfer between nodes, and of leading and coordinating up to 12,500 simulated nodes. 3 minutes.
	$(call record,transfer)
	$(call record,coordinator,nodes,TORCH_CPP_LOG_LEVEL=ERROR)

campaign-crash: $(STAMP) servers ## Inject about 13,000 kills, power losses and I/O errors into checkpoint writers. Nothing may be lost.
	$(call record,crash)
	$(call record,crash_nodes,crash --kinds nodes --points 10000)

campaign-fuzz: $(STAMP) ## The long form of the parsers' fuzz tests, about 20 minutes.
	UNBROKEN_FUZZ=60 $(BIN)/python -m pytest $(BY_FILE) $(PYTEST_ARGS) --timeout 3600 tests/fuzz

bench-bounds: $(STAMP) ## Check speed bounds: import, restart, stop, growth with size. Needs an idle machine.
	$(BENCH).overhead.bounds

$(VENV)/torchft: $(STAMP)
	rm -rf $@
	$(INSTALL) --no-deps --target $@ torchft==0.2.0
	$(INSTALL) --target $@ opentelemetry-sdk==1.39.1 opentelemetry-exporter-otlp-proto-http==1.39.1
	touch $@

bench-policies: $(VENV)/torchft ## Pauses and throughput of the policies beside torchft, and the loss under approximations.
	$(call record,policies,policies pauses,PYTHONPATH=$(abspath $<))
	$(call record,compensation)

bench-planner: $(STAMP) ## Time and memory of simulate at 131,072 GPUs, and of status and report at a million steps.
	$(call record,planner)

# Its wheel is for a newer Python and glibc, but its launcher has no native code.
$(NVRX): $(STAMP)
	rm -rf $@
	$(INSTALL) --no-deps --target $@ --python-version 3.12 --platform manylinux_2_39_x86_64 --only-binary :all: nvidia-resiliency-ext==0.7.1
	$(INSTALL) --no-deps --target $@ defusedxml nvidia-ml-py
	touch $@

bench-dashboard: $(STAMP) monitoring ## The dashboard of a million steps and 1,024 nodes, in Chromium.
	$(call record,dashboard)

bench-many-runs: $(STAMP) monitoring ## status, report and the dashboard on a folder of 200 runs, in Chromium.
	$(call record,many_runs)

bench-launchers: $(NVRX) ## The first start, the calls of a step and a kill, beside torchrun and NVRx. 8 minutes on an idle machine.
	$(call record,launchers,launchers,PYTHONPATH=$(abspath $(NVRX)))

bench-random-kills: $(STAMP) $(ENGINES) ## Kills at random moments in an unchanged Trainer job with ZeRO 3, against torchrun. 15 minutes.
	$(call record,random_kills,random_kills --layouts zero3 --span 8)

bench-compared-resumes: $(STAMP) $(ENGINES) ## What the resumes after 30 kills of a small Trainer job are compared by. 8 minutes.
	$(call record,compared_resumes,random_kills --arms unbroken --layouts ddp zero3 --kills 15 --layers 1 --span 2)

bench-verl: $(STAMP) ## What attaching and a kill cost verl. Needs root and `make stacks STACKS=verl`.
	$(call record,verl_cost)

bench-real-restart: $(STAMP) $(ENGINES) ## Kills of a fine-tuning job with a real set-up, with and without hot standbys. Downloads a 270 MB model.
	$(call record,real_restart,real_restart --arms hot default early_wait --kills 3)

bench-planned-moves: $(STAMP) ## Three drains each of four jobs with a set-up of 30 s. 15 minutes on an idle machine.
	$(call record,planned_moves)

bench-replacement: $(STAMP) hosts ## The restore of a replaced node with 1.5 GB of state, on links of 1 Gb/s. Needs root and 12 GB. 2 minutes.
	$(call record,replacement)

bench-reference-jobs: $(ENGINES) ## MODELLED: capture time, overhead and steps lost to a kill of the reference jobs on H100s. 3 minutes on an idle machine.
	$(call record,reference_jobs,,PYTHONPATH=$(abspath $(ENGINES)))

bench-snapshots: $(STAMP) ## A snapshot's stall over a bare copy, and throughput with all defaults over the plain script. Over an hour on an idle machine.
	$(call record,snapshot_stall,snapshot_cost stall)
	$(call record,throughput_tuned,snapshot_cost throughput --compute tuned --steps 65 --parallel fsdp2)

bench-store: $(STAMP) ## Saving and loading beside safetensors; then what histories of checkpoints take.
	$(call record,load,verified_loads)
	$(call record,history,history_size --width 192 --depth 4 --warm 150)

bench-archive: $(STAMP) servers ## Space, error and throughput of an attached job that quantises its milestones in S3. 6 minutes on an idle machine.
	$(call record,archive)

bench-predict: $(STAMP) ## Score failure prediction on the Calchas data in DATA=DIR.
	$(BIN)/python -m bench.scale.predict "$(or $(DATA),$(error Set DATA to the directory of the Calchas data))"
