#!/bin/sh
# Test and measure the whole accelerator path. Exits with 1 if any part fails.
# Only a real GPU shows whether a rescue runs beside a hung NCCL kernel, with 8 hardware queues and with 1: see test_device_rescue.py.
# Writes gpu_check.json to the given folder, $OUT or bench/results. Run `make setup` first, or set PYTHON to one whose torch sees the device.
set -eu
cd "$(dirname "$0")/.."
out="${1:-${OUT:-bench/results}}"
python="${PYTHON:-.venv/bin/python}"
[ -x "$python" ] || python=python3
mkdir -p "$out"
exec "$python" -W ignore -m bench.gpu_check --out "$out/gpu_check.json"
