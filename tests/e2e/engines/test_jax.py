"""JAX pytrees in a Store and in a followed loop.

The JAX processes cannot import torch unless a test says so.
"""

import importlib.util
import json
import re
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

import unbroken
from tests.rigs.jax_jobs import ROOT, jax_environment, output_of, start
from tests.rigs.ports import reserve_port
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        not importlib.util.find_spec("jax"), reason="jax is not installed: run `make test`"
    ),
]

CASES = re.findall(r"^def case_(\w+)", (ROOT / "tests/scripts/jax_cases.py").read_text(), re.M)
EXAMPLE = "examples/train_jax.py"


@pytest.fixture(scope="module")
def worker():
    with start("tests/scripts/jax_cases.py", stdin=subprocess.PIPE) as process:
        yield process
        process.kill()


@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=[pytest.mark.long] * ("orbax" in case)) for case in CASES]
)
def test_one_process(worker, case, tmp_path):
    print(case, tmp_path, file=worker.stdin, flush=True)
    if failure := json.loads(worker.stdout.readline()):
        pytest.fail(failure, pytrace=False)


def run_job(count, folder, *tasks):
    port = reserve_port()
    with ExitStack() as stack:
        processes = [
            start("tests/scripts/jax_processes.py", port, index, count, folder, *tasks, devices=2)
            for index in range(count)
        ]
        for process in processes:
            stack.enter_context(process)
            stack.callback(process.kill)
        for process in processes:
            output_of(process)


def test_three_processes_save_their_shares_and_two_restore_them(tmp_path):
    run_job(3, tmp_path, "save", "loop")
    found = unbroken.open(tmp_path / "run").certify(tmp_path / "reference")
    assert (found.problems, found.grade, found.steps, found.world_sizes) == (
        [],
        "exact",
        12,
        [3, 3],
    )
    assert not unbroken.open(tmp_path / "store").verify().bad
    assert (
        unbroken.open(tmp_path / "store").steps()[-1].root
        == unbroken.open(tmp_path / "alone").steps()[-1].root
    )

    repository = Repository.open(tier_at(tmp_path / "store"))
    manifest = repository.manifests(repository.visible()[-1])[2]
    last_rows = next(
        stored for stored in manifest.pieces if stored.piece.pointer.startswith("/rows")
    )
    # Only the second of two processes reads it.
    chunk = manifest.chunks[last_rows.extents[-1].chunk]
    with (tmp_path / "store" / chunk.pack).open("r+b") as pack:
        pack.seek(chunk.offset)
        pack.write(b"damage")
    run_job(2, tmp_path, "load")


def test_I13_the_example_killed_three_times_ends_in_the_bits_of_plain_jax(tmp_path):
    source = (ROOT / EXAMPLE).read_text().replace("step % 100 == 0", "True")  # print every loss
    lines, example = source.splitlines(keepends=True), tmp_path / "example.py"
    example.write_text(source)
    plain = "".join(line for line in lines if "# added" not in line).replace("run.steps(", "range(")
    assert "import follow" not in plain
    (tmp_path / "plain.py").write_text(plain)
    folder = tmp_path / "run"
    for _ in range(3):
        with start(example, folder, 10**6) as process:
            try:
                saved = unbroken.Store(folder).latest() or 0
                for line in process.stdout:  # kill it in a step after a new checkpoint
                    if saved < (unbroken.Store(folder).latest() or 0) <= int(line.split()[1]):
                        break
            finally:
                process.kill()
        assert process.returncode == -signal.SIGKILL
    total = unbroken.Store(folder).latest() + 50
    resumed, uninterrupted = (
        output_of(start(script, folder, total)).splitlines()
        for script in (example, tmp_path / "plain.py")
    )
    assert 1 < len(resumed) < len(uninterrupted)
    assert resumed == uninterrupted[-len(resumed) :]
    found = unbroken.open(folder).certify()
    assert (found.problems, found.grade, found.steps, found.generations) == (
        [],
        "sequence",
        total,
        4,
    )


WITH_TORCH = """
import os, signal, sys
import jax.numpy as jnp, numpy as np, torch, unbroken
from unbroken.integrations.jax import follow

run, state = follow("run", {"w": jnp.ones(3, jnp.bfloat16)}, lose_at_most="2 steps")
for step in run.steps(8):
    state = {"w": state["w"] + 1}
    run.step(state)
    if step == 6 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        os.kill(os.getpid(), signal.SIGKILL)
assert type(unbroken.Store("run").load()["w"]) is np.ndarray
with unbroken.Store("torch") as store:
    store.save(1, {"w": torch.ones(2), 3: "keys that JAX cannot sort"})
    assert store.load()["w"].equal(torch.ones(2)) and store.load(into={"w": torch.zeros(2), 3: ""}).step == 1
"""  # noqa: E501


@pytest.mark.long
def test_the_launcher_restarts_a_jax_script_and_torch_reads_its_checkpoint(tmp_path):
    import torch

    (tmp_path / "train.py").write_text(WITH_TORCH)
    command = [sys.executable, "-m", "unbroken", "run", "--nproc-per-node", "1", "train.py"]
    done = subprocess.run(
        command,
        env=jax_environment(1),
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert "resumed from step" in done.stderr
    assert (
        unbroken.open(tmp_path / "run").load()["w"].equal(torch.full((3,), 9, dtype=torch.bfloat16))
    )
