name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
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
      # Root installs the system packages, and creates the tests' network namespaces.
      - run: sudo env "PATH=$PATH" .ci/run

  wheel:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.10"
      - run: pip wheel --no-deps --wheel-dir dist .
      - run: pip install dist/*.whl
      - run: unbroken --version
        working-directory: ${{ runner.temp }}
