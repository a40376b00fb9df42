name: Long tests

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  area:
    runs-on: ubuntu-24.04
    timeout-minutes: 360 # the most that a hosted runner allows
    strategy:
      fail-fast: false
      matrix:
        area:
          - agent
          - cluster
          - crash
          - cuda
          - data
          - deepspeed
          - engines
          - follow
          - hosts
          - launcher
          - network
          - operations
          - policies
          - rescue
          - run
          - sharded
          - state
          - storage
          - trainers
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      # PyPI's torch brings gigabytes of CUDA libraries, which a runner has no use for.
      - name: Install torch for CPUs
        run: |
          python -m venv .venv
          .venv/bin/pip install --no-deps -c constraints.txt torch \
            --index-url https://download.pytorch.org/whl/cpu
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo env "PATH=$PATH" CI=1 make test-all AREA=${{ matrix.area }}
