"""Faults that last, injected from outside into real jobs on simulated nodes.

Prints JSON, and exits with 1 if a promise is broken.

faults  The interruptions of Llama 3's pre-training, in their proportions, hit a Trainer job with
        ZeRO 3 on three nodes with spares. With `--mix byterobust`, the job evaluates and saves, and
        also meets edits, full disks, lost mounts and the OOM killer. That needs root and cgroup v1.
        With `--mix controls` it is only slow at times, and must never be taken for hung.
tight   A job gets 10% more memory and disk space than it needs without unbroken, plus our fixed
        cost. Needs root and cgroup v1 too.
bugs    Twenty jobs have a bug or a bad sample, and must blame no hardware.
model   A pretrained model is fine-tuned while a node breaks for good, and then its data is
        unreadable for a minute.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import random
import re
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path

import psutil

import unbroken
from tests.rigs.faulty_cluster import LOOP, FaultyCluster, plain_weights
from tests.rigs.faulty_hardware import INFINIBAND, cuda
from tests.rigs.host_limits import MemoryGroup, SharedDisk
from tests.rigs.nodes import signal_all
from tests.rigs.warm import CHECKOUT, search_path

JOB = Path(__file__).with_name("fleet_job.py")
PAUSE_S = 0.15
FOREVER = 1_000_000
NODES, SPARES, DEVICES = 3, 2, "0,1,2,3,4,5"
DEEPSPEED = ("deepspeed", "hjson", "cpuinfo", "py_cpuinfo", "einops", "ninja", "msgpack")
BOARD_S = 2.0
"""The launcher posts the parts that are left out within this time of the first step."""
OVERLAP = 0.1
"""The share of the faults that strike while the job recovers from the previous one."""

ECC = [
    {"how": how, "text": cuda("uncorrectable ECC error encountered")} for how in ("raise", "abort")
]
LAUNCH = [{"how": how, "text": cuda("unspecified launch failure")} for how in ("raise", "abort")]
OTHER = [
    {"how": "raise", "text": cuda(text)}
    for text in ("unknown error", "uncorrectable NVLink error detected during the execution")
]
LINK = [{"how": "abort", "text": INFINIBAND}]

# Table 5 of "The Llama 3 Herd of Models" (2024) gives the counts. It gives no symptoms and no
# durations, so those are our choice. ZeRO has no replica that could expose a silent corruption, so
# here it is one that ends in NaN. Each kind has what it belongs to, how long it lasts, and its
# symptoms.
LLAMA_3 = {
    "Faulty GPU": (
        148,
        "device",
        "for good",
        [*LAUNCH, *OTHER, {"how": "raise", "text": "backend returned status 719"}],
    ),
    "GPU HBM3 memory": (72, "device", "for good", ECC),
    "Software bug": (
        54,
        "device",
        "once",
        [{"how": "SIGSEGV"}, {"how": "raise", "text": "an internal assertion failed"}],
    ),
    "Network switch or cable": (35, "node", (5, 40), LINK),
    "Host maintenance": (32, "host", "for good", [{"how": "SIGKILL"}]),
    "GPU SRAM memory": (19, "device", "for good", [*ECC, *LAUNCH]),
    "GPU system processor": (17, "device", "for good", [{"how": "hang"}]),
    "NIC": (7, "node", "for good", LINK),
    "NCCL watchdog timeout": (7, "device", "once", [{"how": "SIGSTOP"}]),
    "Silent data corruption": (6, "device", "for good", [{"how": "nan", "where": "loss"}]),
    "GPU thermal interface": (6, "device", "for good", [{"how": "slow"}]),
    "SSD": (3, "node", "for good", [{"how": "EIO", "where": "data"}]),
    "Power supply": (3, "host", "for good", [{"how": "SIGSTOP"}]),
    "Server chassis": (2, "host", "for good", [{"how": "SIGSTOP"}]),
    "IO expansion board": (
        2,
        "node",
        "for good",
        [{"how": "raise", "text": cuda("system not yet initialized"), "where": "start"}],
    ),
    "Dependency": (
        2,
        "job",
        (30, 60),
        [{"how": "http", "text": "503 Server Error: Service Unavailable", "where": "data"}],
    ),
    "CPU": (2, "node", "for good", [{"how": "SIGILL"}]),
    "System memory": (2, "node", "for good", [{"how": "SIGBUS"}]),
}

# About the shares in "Robust LLM Training Infrastructure at ByteDance" (2025). The symptoms and the
# kinds after the mounts are our choice.
BYTEROBUST = {
    "Broken device": (18, "device", "for good", [*ECC, *LAUNCH]),
    "Passing device error": (18, "device", "once", LAUNCH),
    "Edit": (17, "files", (0, 0), [{"how": "edit", "where": "host"}]),
    "Host memory": (10, "node", "once", [{"how": "leak"}]),
    "Hang in a step": (6, "node", "once", [{"how": "hang"}, {"how": "SIGSTOP"}]),
    "Hang in an evaluation": (2, "node", "once", [{"how": "hang", "where": "eval"}]),
    "Hang in a restart": (2, "node", "once", [{"how": "hang", "where": "start"}]),
    "Full disk": (5, "files", (20, 40), [{"how": "full", "where": "host"}]),
    "Lost mount": (2, "files", (20, 40), [{"how": "unmount", "where": "host"}]),
    # ZeRO itself drops the update after one in the loss.
    "NaN": (5, "node", "once", [{"how": "nan", "where": "state"}]),
    "SIGTERM to a worker": (5, "node", "once", [{"how": "SIGTERM"}]),
    "Crash": (4, "node", "once", [{"how": "SIGSEGV"}, {"how": "SIGKILL"}]),
    "Network error": (2, "node", "once", LINK),
    "Unreadable data": (2, "job", (5, 15), [{"how": "EIO", "where": "data"}]),
    "Lost node": (2, "host", "for good", [{"how": "SIGKILL"}]),
}
# In this order, because each long phase raises the limit of the next one of its kind.
CONTROLS = {
    "An evaluation of 12 s": (1, "node", "once", [{"how": "wait", "text": "12", "where": "eval"}]),
    "One ten times as long": (1, "node", "once", [{"how": "wait", "text": "120", "where": "eval"}]),
    "A slow download in a restart": (
        1,
        "node",
        "once",
        [{"how": "download", "text": "150", "where": "start"}],
    ),
    "One rank works alone in a restart": (
        1,
        "node",
        "once",
        [{"how": "compute", "text": "150", "where": "start"}],
    ),
}
MIXES = {"llama3": LLAMA_3, "byterobust": BYTEROBUST, "controls": CONTROLS}
KINDS = LLAMA_3 | BYTEROBUST | CONTROLS
MAX_GROWTH = 1.15
"""Of each number in `Campaign.footprint`. They vary with the nodes' roles and the moment."""


def with_deepspeed(folder: Path) -> dict[str, str]:
    """Return an environment with DeepSpeed and none of the other engines.

    The fork server preloads only from a `site-packages` folder.
    """
    (packages := folder / "site-packages").mkdir()
    for path in (Path(sys.executable).parents[1] / "engines").iterdir():
        if path.name.lower().startswith(DEEPSPEED):
            (packages / path.name).symlink_to(path)
    # DeepSpeed would import the development copy, which takes seconds.
    (packages / "mlflow.py").write_text("raise ImportError")
    return {
        "DS_ACCELERATOR": "cpu",
        "HF_HUB_OFFLINE": "1",
        "PYTHONWARNINGS": "ignore",
        "PYTHONPATH": f"{search_path()}:{packages}",
    }


class Campaign:
    """A running job, and an operator who repairs the nodes that it has left.

    The job itself is never touched.
    """

    def __init__(
        self,
        cluster: FaultyCluster,
        seed: int,
        spares: int,
        disk: SharedDisk | None,
        memory: MemoryGroup | None,
    ) -> None:
        self._disk = disk
        self._memory = memory
        self._training_bytes = 0
        self._conditions: dict[int, contextlib.ExitStack] = {}
        self._cluster, self._dice, self._ids = cluster, random.Random(seed), itertools.count()
        self._down: set[str] = set()
        self._retired: set[str] = set()  # the launchers of nodes that have been rebooted since
        self.blamed: dict[str, str] = {}
        cluster.start_all(f"node{index}" for index in range(NODES + spares))
        cluster.until(lambda: cluster.step >= 30, "the first steps")
        ends_s = [step.time_s for step in cluster.steps if step.rank == 0]
        self.step_s = statistics.median(
            after - before for before, after in itertools.pairwise(ends_s[-10:])
        )

    def strike(self, kinds: list[str]) -> float:
        """Inject faults at a random moment, each during the recovery from the one before.

        Returns the time lost.
        """
        cluster = self._cluster
        time.sleep(self._dice.uniform(1, 3))
        self._training_bytes = self._memory.used_bytes if self._memory else 0
        first, began_s, faults = cluster.step, time.time(), []
        for kind, seat in zip(kinds, self._dice.sample(cluster.seats, len(kinds)), strict=True):
            time.sleep(self._dice.uniform(0, 3) * bool(faults))
            faults.append(self._inject(kind, seat))
        cluster.until(lambda: sum(map(self._ends, faults)) == len(faults), f"the end of {kinds}")
        since_s, furthest = time.time(), cluster.step
        cluster.until(
            lambda: all(seat.time_s > since_s and seat.number > furthest for seat in cluster.seats),
            f"progress after {kinds}",
        )
        return time.time() - began_s - (cluster.step - first) * self.step_s

    def _inject(self, kind: str, seat) -> dict:
        _, scope, duration, symptoms = KINDS[kind]
        fault = {"id": next(self._ids), "where": "device"} | self._dice.choice(symptoms)
        fault |= {} if scope == "job" else {"node": seat.node}
        fault |= {"device": seat.device} if scope == "device" else {}
        if duration != "for good":
            fault |= (
                {"once": True}
                if duration == "once"
                else {"until_s": time.time() + self._dice.uniform(*duration)}
            )
        self._conditions[fault["id"]] = self._change_host(fault)
        if scope == "host":  # a stopped node closes no connection, as after a loss of power
            node = self._cluster.nodes[seat.node]
            signal_all(node.freeze(), signal.Signals[fault["how"]])
            self._down.add(seat.node)
        else:
            self._cluster.add_fault(**fault)
        if fault["where"] == "start" or fault["how"] == "unmount":  # these show in a restart
            with contextlib.suppress(ProcessLookupError):
                os.kill(seat.pid, signal.SIGKILL)
        return fault

    def _change_host(self, fault: dict) -> contextlib.ExitStack:
        """Bring about a fault that is not simulated. Closing the result ends it."""
        condition = contextlib.ExitStack()
        match fault["how"]:
            case "edit":
                script = self._cluster.folder / JOB.name
                script.write_text(
                    re.sub(
                        r"learning_rate=.*,",
                        f"learning_rate={fault['id'] + 1}e-4,",
                        script.read_text(),
                    )
                )
            case "full":
                condition.enter_context(self._disk.full())
            case "unmount":
                condition.enter_context(self._disk.unmounted())
            case "leak":
                # An earlier fault may have ended the workers.
                freed_bytes = max(0, self._training_bytes - self._memory.used_bytes)
                condition.enter_context(self._memory.limited(freed_bytes + (256 << 20)))
        return self._cluster.enter_context(condition)

    def _ends(self, fault: dict) -> bool:
        """Return True once a fault is over, and undo what it has done to the host."""
        if not self._is_over(fault):
            return False
        struck = self._cluster.folder / f"struck-{fault['id']}"
        if (
            fault.get("once")
            and struck.exists()
            and all(seat.time_s < struck.stat().st_mtime + 2 for seat in self._cluster.seats)
        ):
            return False
        self._conditions[fault["id"]].close()
        return True

    def footprint(self) -> dict[str, int]:
        """Return what the job's processes and checkpoints take, as the median of several looks
        after the next checkpoint.

        A job deletes what an interrupted write has left only after its next checkpoint.
        """
        step = self._cluster.step
        while max((one.step for one in unbroken.open(self._cluster.run).steps()), default=0) < step:
            time.sleep(3)
        looks = []
        while len(looks) < 5:
            time.sleep(3)
            with contextlib.suppress(psutil.Error, FileNotFoundError):
                processes = {
                    process for node in self._cluster.nodes.values() for process in node.processes()
                }
                look = {
                    "processes": len(processes),
                    "open_files": sum(process.num_fds() for process in processes),
                    "resident_bytes": sum(process.memory_info().rss for process in processes),
                    "checkpoint_bytes": folder_bytes(self._cluster.run / "packs"),
                    "run_folder_bytes": folder_bytes(self._cluster.run),
                }
                looks.append(look)
        return {name: statistics.median(look[name] for look in looks) for name in looks[0]}

    def _is_over(self, fault: dict) -> bool:
        """A fault that lasts for good is over when no rank trains on its part."""
        if "until_s" in fault:
            return time.time() > fault["until_s"]
        if fault.get("once") and (self._cluster.folder / f"struck-{fault['id']}").exists():
            return True
        return not any(
            seat.node == fault["node"] and fault.get("device", seat.device) == seat.device
            for seat in self._cluster.seats
        )

    def repair(self, needed: int) -> None:
        """Note any healthy part that is left out.

        Then reboot the broken nodes that have no ranks, and wait for `needed` spares.
        """
        cluster = self._cluster
        lasting = [
            fault for fault in cluster.faults if "until_s" not in fault and not fault.get("once")
        ]
        broken = ({fault["node"] for fault in lasting} | self._down) - {
            seat.node for seat in cluster.seats
        }
        time.sleep(BOARD_S if broken else 0)
        for move in cluster.board.excluded:
            own = [fault for fault in lasting if fault["node"] == move.part.node]
            is_broken = any(
                not move.part.device or fault.get("device", move.part.device) == move.part.device
                for fault in own
            )
            is_current = move.part.launcher not in self._retired
            if is_current and not is_broken and move.part.node not in self._down:
                self.blamed[f"{move.part} ({move.part.launcher[:6]})"] = move.kind
        self._retired |= {
            move.part.launcher for move in cluster.board.excluded if move.part.node in broken
        }
        out = {move.part.node for move in cluster.board.excluded if not move.part.device} - broken
        for name in sorted(broken):
            cluster.nodes[name].kill()
            cluster.repair(name)
        self._down -= broken
        for name in sorted(broken):
            cluster.start(name)
        idle = cluster.nodes.keys() - {seat.node for seat in cluster.seats}
        fresh = [cluster.nodes[name] for name in idle - out]
        # The board may lag, as after a full disk.
        is_waiting = re.compile("as a spare|is left out").search
        cluster.until(
            lambda: sum(bool(is_waiting(node.stderr)) for node in fresh) >= min(needed, len(fresh)),
            "spares",
        )


def folder_bytes(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())


def plan(count: int, dice: random.Random, mix: dict) -> list[list[str]]:
    """Return at least `count` faults in groups that strike together.

    Each kind occurs at least once.
    """
    if mix is CONTROLS:
        return [[kind] for kind in mix]
    total = sum(kind[0] for kind in mix.values())
    kinds = [
        name for name, kind in mix.items() for _ in range(max(1, round(count * kind[0] / total)))
    ]
    dice.shuffle(kinds)
    groups: list[list[str]] = []
    for kind in kinds:
        if groups and len(groups[-1]) == 1 and dice.random() < OVERLAP:
            groups[-1].append(kind)
        else:
            groups.append([kind])
    return groups


def skipped_steps(cluster: FaultyCluster) -> list[int]:
    return [
        int(path.name.partition("-")[0])
        for path in cluster.run.glob("runs/main/skipped/*-skip.json")
    ]


def faults(folder: Path, groups: list[list[str]], seed: int) -> dict:
    lost_s = defaultdict(list)
    plain = with_deepspeed(folder)
    env = plain | {"PAUSE_S": str(PAUSE_S), "UNBROKEN_SKIP_BAD_STEPS": "10"}
    spares = SPARES
    devices = DEVICES
    disk = memory = None
    (folder / "job").mkdir()
    script = [shutil.copy(JOB, folder / "job"), folder / "job", "zero3", FOREVER]
    with contextlib.ExitStack() as stack:
        if groups[0][0] not in LLAMA_3:
            plain["SAVE_STEPS"] = "10"
            env = plain | {"PAUSE_S": "0.6", "UNBROKEN_ON_SIGNAL": "leave"}
            spares = 1
            # Few nodes are rebooted then, which would hide a leak.
            devices = ",".join(map(str, range(32)))
            disk = stack.enter_context(SharedDisk(folder / "job" / "shared", 128))
            memory = stack.enter_context(MemoryGroup())
        shape = {"size": f"{NODES}:{NODES}", "workers": 1, "devices": devices}
        cluster = stack.enter_context(
            FaultyCluster(folder / "job", script, **shape, attach=True, env=env, run="shared/run")
        )
        campaign = Campaign(cluster, seed, spares, disk, memory)
        began_s = time.time()
        for number, kinds in enumerate(groups, 1):
            campaign.repair(len(kinds))
            seconds = campaign.strike(kinds)
            lost_s[kinds[0] if len(kinds) == 1 else "Two at once"].append(round(seconds, 1))
            print(
                f"{number} of {len(groups)}, step {cluster.step}: {' and '.join(kinds)} cost "
                f"{seconds:.1f} s",
                flush=True,
            )
            # The fork servers have learned their imports, and three checkpoints are kept.
            if number == 1 + len(groups) // 5:
                campaign.repair(spares)
                before = campaign.footprint()
        campaign.repair(spares)
        after = campaign.footprint()
        print(f"footprint: {before} before, {after} after", flush=True)
        steps = cluster.step + 30
        (cluster.folder / "stop.new").write_text(str(steps))
        (cluster.folder / "stop.new").rename(cluster.folder / "stop")
        code, wall_s, skipped = cluster.finish(), time.time() - began_s, skipped_steps(cluster)
    expected = plain_weights(
        folder / "plain", [JOB, folder / "plain", "zero3", steps], NODES, plain
    )
    evicted = [part for part, kind in campaign.blamed.items() if kind == "evict"]
    same_bits = cluster.weights() == expected and len(expected) == NODES
    bounded = before.keys() - {"run_folder_bytes"}  # the journal must grow
    if groups[0][0] in CONTROLS:  # too short to have kept three checkpoints at the first look
        bounded.remove("checkpoint_bytes")
    grown = sorted(name for name in bounded if after[name] > MAX_GROWTH * before[name])
    strays = disk.strays if disk else []
    false_alarms = cluster.output.count("hang: ") if groups[0][0] in CONTROLS else 0
    return {
        "passed": code == 0
        and same_bits
        and not (skipped or evicted or grown or strays or false_alarms),
        "false_alarms": false_alarms,
        "footprint": {"before": before, "after": after, "grown": grown},
        "below_mount_point": strays,
        "seed": seed,
        "faults": sum(map(len, groups)),
        "steps": steps,
        "step_s": round(campaign.step_s, 3),
        "wall_s": round(wall_s),
        "same_bits": same_bits,
        "skipped": skipped,
        "healthy_evicted": evicted,
        "healthy_set_aside": [part for part in campaign.blamed if part not in evicted],
        "at_once": [kinds for kinds in groups if len(kinds) > 1],
        "lost_s": {
            kind: {"median": round(statistics.median(all_s), 1), "all": all_s}
            for kind, all_s in lost_s.items()
        },
    }


def bugs(folder: Path) -> dict:
    """A bug stops its job with exit code 5.

    With `skip_bad_steps`, an exception or a NaN skips step 6 and no other.
    """
    stopping = ("sample", "shape", "assert", "kernel", "memory", "segfault")
    jobs = [(bug, 0) for bug in stopping] + [
        (bug, 2) for bug in ("sample", "assert", "memory", "nan")
    ]
    layouts = {
        "a spare device": ({"workers": 3, "devices": "0,1,2,3"}, "a"),
        "a spare node": ({"size": "2:2", "workers": 1}, "abc"),
    }
    found = []
    for number, ((bug, skips), (layout, (shape, names))) in enumerate(
        itertools.product(jobs, layouts.items())
    ):
        own = folder / str(number)
        with FaultyCluster(
            own,
            [LOOP, own, 10, bug],
            **shape,
            env={"UNBROKEN_SKIP_BAD_STEPS": str(skips), "PAUSE_S": "0.2"},
        ) as cluster:
            cluster.start_all(names)
            code, skipped, left_out = (
                cluster.finish(),
                skipped_steps(cluster),
                [str(move.part) for move in cluster.board.excluded],
            )
            after_s = time.time() - next(step.time_s for step in cluster.steps if step.number == 5)
        is_right = (code, skipped) == ((0, [6]) if skips else (5, [])) and not left_out
        outcome = {
            "exit_code": code,
            "skipped": skipped,
            "left_out": left_out,
            "seconds_to_end": round(after_s, 1),
            "right": is_right,
        }
        found.append({"bug": bug, "skip_bad_steps": skips, "layout": layout} | outcome)
        print(found[-1], flush=True)
    return {"passed": all(job["right"] for job in found), "jobs": found}


def model(folder: Path, name: str, steps: int = 12) -> dict:
    text = "\n".join(path.read_text() for path in sorted(Path(CHECKOUT, "docs").glob("*.md")))
    for arm in ("plain", "job"):
        (folder / arm).mkdir()
        (folder / arm / "text").write_text(text)
    env = {"HF_HUB_DISABLE_TELEMETRY": "1"}
    expected = plain_weights(folder / "plain", [JOB, folder / "plain", name, steps], 2, env)
    script, env = [JOB, folder / "job", name, steps], env | {"UNBROKEN_SKIP_BAD_STEPS": "10"}
    with FaultyCluster(
        folder / "job", script, size="2:2", workers=1, devices="0", attach=True, env=env
    ) as cluster:
        cluster.start_all(["node0", "node1", "node2"])
        cluster.until(lambda: cluster.step >= 3, "the first steps")
        cluster.add_fault(node="node1", where="device", **LAUNCH[0])
        cluster.until(lambda: cluster.step >= 7, "steps on the spare")
        # The kernel answers a read of this file with EIO, as it does for a file server that is
        # gone.
        data = cluster.folder / "text"
        data.rename(data.with_name("kept"))
        data.symlink_to("/proc/self/mem")
        began_s, waits = time.time(), set()
        while time.time() < began_s + 60:
            waits |= {cluster.board.waiting.subject} if cluster.board.waiting else set()
            time.sleep(1)
        data.with_name("kept").replace(data)
        code, left_out = cluster.finish(), [move.standing for move in cluster.board.excluded]
    same_bits, skipped = (
        cluster.weights() == expected and len(expected) == 2,
        skipped_steps(cluster),
    )
    result = {
        "model": name,
        "exit_code": code,
        "same_bits": same_bits,
        "skipped": skipped,
        "left_out": left_out,
        "waited_for": list(waits),
    }
    return {
        "passed": code == 0 and same_bits and not skipped and left_out == ["node1 is set aside"]
    } | result


def run_within(
    folder: Path,
    width: int,
    *,
    attach: bool,
    memory_bytes: int = 1 << 40,
    disk_bytes: int = 2 << 30,
) -> dict:
    """Run a job of one rank under these limits, and return its peaks."""
    command = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--standalone",
        "--local-addr",
        "127.0.0.1",
        JOB,
        folder,
        str(width),
        "12",
    ]
    if attach:
        command = [
            sys.executable,
            "-m",
            "unbroken",
            "run",
            "--attach",
            folder / "shared" / "run",
            "--",
            *command,
        ]
    env = os.environ | {
        "PYTHONPATH": search_path(),
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": "lo",
        "HF_HUB_OFFLINE": "1",
    }
    # The standbys need time to appear.
    env |= {"SAVE_STEPS": "3", "EVAL_BYTES": str(1 << 30), "PAUSE_S": "3" if attach else "0"}
    peak_bytes = 0
    with (
        SharedDisk(folder / "shared", 2048) as disk,
        MemoryGroup() as memory,
        memory.limited(memory_bytes),
    ):
        with (disk.point / "others").open("wb") as others:
            os.posix_fallocate(
                others.fileno(), 0, max(1, shutil.disk_usage(disk.point).free - disk_bytes)
            )
        with (
            (folder / "log").open("w") as log,
            subprocess.Popen(command, env=env, stdout=log, stderr=log) as job,
        ):
            while job.poll() is None:
                peak_bytes = max(peak_bytes, memory.used_bytes)
                time.sleep(0.1)
        checkpoint_bytes = folder_bytes(disk.point / "out" / "checkpoint-12")
    return {
        "exit_code": job.returncode,
        "weights": [path.read_text() for path in folder.glob("weights-*")],
        "restarts": (folder / "log").read_text().count("started again"),
        "memory_bytes": peak_bytes,
        "checkpoint_bytes": checkpoint_bytes,
    }


def tight(folder: Path, width: int = 1024) -> dict:
    """The fixed cost in memory is what attaching adds to a job with almost no state.

    On disk, it is one checkpoint.
    """
    fixed_bytes = run_within(folder / "tiny", 16, attach=True)["memory_bytes"]
    fixed_bytes -= run_within(folder / "tiny-plain", 16, attach=False)["memory_bytes"]
    plain = run_within(folder / "plain", width, attach=False)
    limits = {
        "memory_bytes": int(1.1 * plain["memory_bytes"]) + fixed_bytes,
        # The Trainer keeps two while it writes a third.
        "disk_bytes": int((1.1 * 3 + 1) * plain["checkpoint_bytes"]),
    }
    attached = run_within(folder / "attached", width, attach=True, **limits)
    passed = (
        attached["exit_code"] == plain["exit_code"] == 0 and attached["weights"] == plain["weights"]
    )
    return {
        "passed": passed,
        "fixed_memory_bytes": fixed_bytes,
        "limits": limits,
        "plain": plain,
        "attached": attached,
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("part", choices=("faults", "tight", "bugs", "model"))
    parser.add_argument("--count", type=int, default=100)
    parser.add_argument("--mix", choices=MIXES, default="llama3")
    parser.add_argument(
        "--only",
        nargs="+",
        default=[],
        metavar="KIND",
        help="Inject these faults instead. Join two with +.",
    )
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--dir", type=Path, help="Keep the jobs' files in this empty folder.")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch, contextlib.redirect_stdout(sys.stderr):
        folder = (args.dir or Path(scratch)).resolve()
        if args.part == "faults":
            groups = [group.split("+") for group in args.only] or plan(
                args.count, random.Random(args.seed), MIXES[args.mix]
            )
            result = faults(folder, groups, args.seed)
        elif args.part == "tight":
            result = tight(folder)
        else:
            result = bugs(folder) if args.part == "bugs" else model(folder, args.model)
    print(json.dumps(result, indent=1))
    sys.exit(not result["passed"])


if __name__ == "__main__":
    main()
