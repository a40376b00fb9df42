"""Choose the self-test's device and jobs, run each of them, and judge the results."""

from __future__ import annotations

import math
import shutil
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec
import torch
from msgspec import Struct
from msgspec.structs import replace

from unbroken.cli.selftest.launch import Launch, Measured
from unbroken.cli.selftest.rates import Rates, measure_rates
from unbroken.cli.selftest.result_file import write_result
from unbroken.cli.selftest.workload import MARK, Workload, memory_bytes
from unbroken.cluster.device_check import usable_accelerator
from unbroken.compat.pytorch import device_count
from unbroken.core.errors import CheckFailed, GaveUp
from unbroken.core.host.os import available_memory_bytes
from unbroken.core.interpreter.floors import numbers
from unbroken.core.limits import NUM_SLOTS
from unbroken.core.readable.amounts import size
from unbroken.core.tensors.rounding import is_rounding

CPU_RANKS = 3
"""A sum of two numbers has only one order, so two ranks would prove less."""

SMALL = {"steps": 40, "width": 128, "depth": 2, "context": 128, "batch": 2, "pause_ms": 100}
LARGE = {"steps": 200, "width": 1024, "depth": 8, "context": 512, "batch": 8, "pause_ms": 0}
"""About 0.4 and 100 million parameters.

The pause stands for a device's work, and makes a small job last until its first snapshots.
"""

FULL_STEPS = 40
FULL_VARIABLES = {"UNBROKEN_SNAPSHOT_EVERY": "5 steps", "UNBROKEN_KEEP": "1"}
"""All slots are in use by the time of the kill, as they are in a long job."""

_VARIABLES = {
    "CUBLAS_WORKSPACE_CONFIG": ":4096:8",
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "UNBROKEN_HEALTH_NOTIFY_EVENTS": "problems",  # its own kills are no news
}


class JobKind(NamedTuple):
    """A job's script, the flags that attach to it, and the packages that it needs.

    One that `is_realistic` may differ by rounding, and its costs on an accelerator are judged.
    """

    script: str
    flags: tuple[str, ...] = ()
    packages: tuple[str, ...] = ()
    is_realistic: bool = False


JOBS = {
    "ddp": JobKind("loop_script.py", flags=("--loops",)),
    "fsdp2": JobKind("loop_script.py", flags=("--loops",)),
    "bf16": JobKind("bf16_script.py", flags=("--loops",), is_realistic=True),
    "full": JobKind("full_script.py", flags=("--loops",)),
    "zero3": JobKind("trainer_script.py", packages=("transformers", "accelerate", "deepspeed")),
    "qlora": JobKind(
        "trainer_script.py", packages=("transformers", "accelerate", "peft", "bitsandbytes")
    ),
}

Verdict = Literal[
    "exact",
    "close",
    "costly",
    "differs",
    "nondeterministic",
    "not-resumed",
    "failed",
    "plain-failed",
    "skipped",
]

PASSING = ("exact", "close", "skipped")

MIN_THROUGHPUT = 0.9
MAX_ADDED_DEVICE_BYTES = 1 << 30
"""Wide limits, because the figures come from the first seconds of one pair of launches."""


class JobResult(Struct, frozen=True, kw_only=True):
    """One job's attached launch, compared with its plain one.

    A figure that could not be measured is None.

    Attributes:
        detail: What the verdict means, unless it is "exact".
        added_device_bytes, added_host_bytes: On the fullest device, and in all processes together.
        throughput: Steps per second before the kill, divided by those of the plain launch.
        steps_repeated: Finished steps that were computed again.
        restart_s: From the kill to the end of the next step.
        stages_s: For the job "full", the parts of `restart_s` in their order.
        state_bytes: For that job, the state on each device.
    """

    job: str
    verdict: Verdict
    detail: str = ""
    equal_bits: bool | None = None
    added_device_bytes: int | None = None
    added_host_bytes: int | None = None
    throughput: float | None = None
    steps_repeated: int | None = None
    restart_s: float | None = None
    stages_s: dict[str, float] = {}
    state_bytes: int | None = None


class SelfTestResult(Struct, frozen=True, kw_only=True):
    """The outcome of all jobs.

    Attributes:
        rates: What a snapshot's time depends on, measured on the first device.
        folder: Keeps their output and runs if the test has not passed.
        file: Has this result with the host's facts, for a bug report.
    """

    passed: bool
    device: str
    ranks: int
    torch_version: str
    jobs: list[JobResult]
    rates: Rates | None = None
    folder: str | None = None
    file: str | None = None


def choose_device(requested: str) -> str:
    """Return the device type for `--device`. Raises CheckFailed if it is not usable."""
    if requested == "cpu":
        return requested
    try:
        found = usable_accelerator() or "cpu"
    except RuntimeError as error:
        raise CheckFailed(f"{error}. To test the CPUs instead, pass --device cpu") from error
    if requested not in ("auto", found):
        raise CheckFailed(
            f"--device {requested}: torch {torch.__version__} finds no such device, only {found}. "
            "Check the driver and the build of torch"
        )
    return found


def run_selftest(
    device: str,
    names: Sequence[str],
    say: Callable[[str], None],
    *,
    ranks: int | None,
    steps: int | None,
    is_small: bool,
    scratch: str | None,
    fill: int,
) -> SelfTestResult:
    """Run the named jobs, or all that are installed. The arguments are the command's options."""
    device = choose_device(device)
    for name in names:
        if name not in JOBS:
            raise ValueError(f"--job {name!r}: choose from {', '.join(JOBS)}")
        if missing := _missing(name, device):
            raise CheckFailed(f"--job {name} {missing}")
    ranks = ranks or (CPU_RANKS if device == "cpu" else device_count())
    if device != "cpu" and ranks > device_count():
        raise ValueError(
            f"--ranks {ranks}: each rank needs a device, and there are {device_count()}"
        )
    if scratch is not None and not Path(scratch).is_dir():
        raise ValueError(f"--scratch {scratch!r}: name a folder that exists")
    sizes = SMALL if is_small or device == "cpu" else LARGE

    with ExitStack() as cleanup:
        root = Path(tempfile.mkdtemp(prefix="unbroken-selftest-", dir=scratch)).resolve()
        cleanup.callback(shutil.rmtree, root, ignore_errors=True)
        results = []
        outputs: dict[str, str] = {}
        usual = [name for name in JOBS if device != "cpu" or name not in ("bf16", "full")]
        for name in dict.fromkeys(names or usual):
            pretrained = str(root / name / "pretrained")
            workload = Workload(job=name, device=device, pretrained=pretrained, fill=fill, **sizes)
            usual_steps = FULL_STEPS if name == "full" else workload.steps
            test = JobTest(root / name, replace(workload, steps=steps or usual_steps), ranks, say)
            results.append(test.run())
            outputs |= test.outputs
            say(f"{name}: {results[-1].verdict}")
        passed = all(result.verdict in PASSING for result in results)
        if not passed:
            cleanup.pop_all()
    folder = None if passed else str(root)
    result = SelfTestResult(
        passed=passed,
        device=device,
        ranks=ranks,
        torch_version=str(torch.__version__),
        jobs=results,
        rates=None if device == "cpu" else _rates_of(device, ranks, say),
        folder=folder,
    )
    return replace(result, file=write_result(msgspec.to_builtins(result), outputs, device))


def _rates_of(device: str, ranks: int, say: Callable[[str], None]) -> Rates | None:
    """Call after the jobs, because this process then takes some of the device's memory."""
    try:
        return measure_rates(torch.device(device, 0), ranks)
    except Exception as error:  # noqa: BLE001  the jobs' results must not be lost
        say(f"The device's rates could not be measured: {error}")
        return None


def _missing(name: str, device: str) -> str:
    """Return what a job needs and does not have here, or ""."""
    if name in ("fsdp2", "full") and device == "cpu" and numbers(torch.__version__) < (2, 8):
        return "needs torch 2.8 on CPUs"
    packages = [package for package in JOBS[name].packages if find_spec(package) is None]
    return f"needs `pip install {' '.join(packages)}`" if packages else ""


class JobTest:
    """The launches of one job.

    Its script is copied out of the package, so that it is treated as a user's.

    Attributes:
        outputs: What each launch has printed, without its steps.
    """

    def __init__(
        self, folder: Path, workload: Workload, ranks: int, say: Callable[[str], None]
    ) -> None:
        self.outputs: dict[str, str] = {}
        self._folder = folder
        self._workload = workload
        self._ranks = ranks
        self._say = say
        self._kind = JOBS[workload.job]
        self._variables = _VARIABLES | (
            {"DS_ACCELERATOR": "cpu", "CUDA_VISIBLE_DEVICES": ""}
            if workload.device == "cpu"
            else {}
        )
        if workload.job == "full":
            self._variables |= FULL_VARIABLES
        self._script = [
            "--nproc-per-node",
            str(ranks),
            str(folder / self._kind.script),
            msgspec.json.encode(workload).decode(),
        ]
        self._attach = ["--attach", str(folder / "run"), *self._kind.flags]

    def run(self) -> JobResult:
        """Run the job plainly and attached. If the weights differ, find out whose fault that is."""
        job = self._workload.job
        if missing := _missing(job, self._workload.device) or self._missing_room():
            return JobResult(job=job, verdict="skipped", detail=f"It {missing}.")
        self._folder.mkdir()
        shutil.copy(Path(__file__).with_name(self._kind.script), self._folder)
        try:
            result = self._compare_with(self.launch("plain"))
        except GaveUp as error:
            return JobResult(
                job=job, verdict="plain-failed", detail=f"The job fails without unbroken. {error}"
            )
        if result.verdict in PASSING:
            shutil.rmtree(self._folder, ignore_errors=True)
        return result

    def launch(self, name: Literal["plain", "attached", "plain-again"]) -> Measured:
        """Run the script to its end, under torchrun or attached with a kill.

        Raises GaveUp if it fails.
        """
        is_attached = name == "attached"
        label = f"{self._workload.job}, {name}"
        self._say(
            f"{label}: {self._workload.steps} steps on {self._ranks} x "
            f"{self._workload.device}{', with a kill' if is_attached else ''}"
        )
        launcher = ["unbroken", "run", *self._attach] if is_attached else ["torch.distributed.run"]
        with Launch(self._folder / name, label, self._workload.steps) as launch:
            arguments = [
                "-m",
                *launcher,
                "--standalone",
                "--local-addr",
                "127.0.0.1",
                *self._script,
            ]
            try:
                measured = launch.measure(arguments, self._variables, kills=is_attached)
            finally:
                lines = launch.output.read_bytes().splitlines(keepends=True)
                said = b"".join(line for line in lines if line.strip() and MARK not in line)
                self.outputs[label] = said.decode(errors="replace")
        if len(measured.weights) != self._ranks:
            raise GaveUp(
                f"Only {len(measured.weights)} of {self._ranks} ranks have reported their weights "
                f"in {launch.output}."
            )
        return measured

    def locate_difference(self) -> str:
        """Have `unbroken check` name the first variables that a resume changes."""
        with Launch(
            self._folder / "check", f"{self._workload.job}, check", self._workload.steps
        ) as launch:
            arguments = [
                "-m",
                "unbroken",
                "check",
                "--scratch",
                str(self._folder),
                *self._attach,
                *self._script,
            ]
            return launch.output_of(arguments, self._variables)

    @property
    def _state_bytes(self) -> int | None:
        if self._workload.job != "full":
            return None
        return memory_bytes(torch.device(self._workload.device, 0)) * self._workload.fill // 100

    def _missing_room(self) -> str:
        """Like `_missing`, for two snapshots in memory and two checkpoints on disk."""
        needed_bytes = NUM_SLOTS * self._ranks * (self._state_bytes or 0)
        if needed_bytes > available_memory_bytes():
            return f"needs {size(needed_bytes)} of host memory. Lower --fill"
        if needed_bytes > shutil.disk_usage(self._folder.parent).free:
            return f"needs {size(needed_bytes)} on disk. Lower --fill, or pass --scratch"
        return ""

    def _compare_with(self, plain: Measured) -> JobResult:
        try:
            attached = self.launch("attached")
        except GaveUp as error:
            return JobResult(
                job=self._workload.job,
                verdict="failed",
                detail=f"The job fails only when it is attached. {error}",
            )
        result = _figures(self._workload.job, plain, attached)
        result = replace(result, stages_s=attached.stages(), state_bytes=self._state_bytes)
        if not result.equal_bits:
            result = self._explain_difference(result, plain, attached)
        if result.verdict not in PASSING:
            return result
        restart = attached.around_restart()
        if restart is None or restart[1].step == 1:
            detail = (
                "No training was resumed after the kill, so equal bits prove nothing. If the job "
                "took only seconds, raise --steps."
            )
            return replace(result, verdict="not-resumed", detail=detail)
        if self._kind.is_realistic and self._workload.device != "cpu":
            return _with_costs_judged(result)
        return result

    def _explain_difference(
        self, result: JobResult, plain: Measured, attached: Measured
    ) -> JobResult:
        again = self.launch("plain-again")
        if again.weights != plain.weights:
            if not self._kind.is_realistic:
                detail = (
                    "Two plain launches differ too, so kernels or collectives are "
                    "nondeterministic here, and no resume can be verified."
                )
                return replace(result, verdict="nondeterministic", detail=detail)
            noise = math.dist(again.sample, plain.sample)
            if is_rounding(math.dist(attached.sample, plain.sample), noise=noise):
                detail = "Its weights differ about as much as those of two plain launches."
                return replace(result, verdict="close", detail=detail)
        agree = "agree" if again.weights == plain.weights else "differ much less"
        detail = (
            f"Two plain launches {agree}, so this is a fault of unbroken. `unbroken check` "
            f"says:\n{self.locate_difference()}"
        )
        return replace(result, verdict="differs", detail=detail)


def _with_costs_judged(result: JobResult) -> JobResult:
    if (result.added_device_bytes or 0) > MAX_ADDED_DEVICE_BYTES:
        detail = f"Attaching takes more than {size(MAX_ADDED_DEVICE_BYTES)} of a device's memory."
        return replace(result, verdict="costly", detail=detail)
    if (result.throughput or 1) < MIN_THROUGHPUT:
        detail = f"Its throughput is below {MIN_THROUGHPUT}. Repeat it on an idle machine."
        return replace(result, verdict="costly", detail=detail)
    return result


def _figures(job: str, plain: Measured, attached: Measured) -> JobResult:
    result = JobResult(
        job=job,
        verdict="exact",
        equal_bits=attached.weights == plain.weights,
        added_host_bytes=attached.host_bytes - plain.host_bytes,
        throughput=plain.step_s / attached.step_s,
    )
    if plain.device_bytes is not None and attached.device_bytes is not None:
        result = replace(result, added_device_bytes=attached.device_bytes - plain.device_bytes)
    if (restart := attached.around_restart()) is not None:
        before, after = restart
        result = replace(
            result,
            steps_repeated=max(0, before.step + 1 - after.step),
            restart_s=after.time_s - attached.killed_s,
        )
    return result
