"""Measure the work lost with a site, and the time to resume at another.

One rank trains and copies to an S3 server. `unbroken replicate --watch` feeds a second server over
a throttled link. The link is cut at a seeded random time, the copy is promoted, and three new ranks
resume from it.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import torch

import unbroken
from tests.rigs.s3_server import S3Server, s3_server, weed
from tests.rigs.slow_link import SlowLink, profile
from tests.rigs.tiny_run import end_agent
from tests.rigs.waiting import wait_until

UNBROKEN = [sys.executable, "-m", "unbroken"]
STEP_S, CHECKPOINT_STEPS = 0.25, 20


def train(directory: str, url: str, size_mb: int, steps: int) -> None:
    """Train a linear layer and print each step with its time."""
    torch.manual_seed(0)
    model = torch.nn.Linear(1000, size_mb * 1000 // 12)
    data = unbroken.Batches(
        torch.utils.data.TensorDataset(torch.randn(60, 1000), torch.zeros(60)),
        global_batch=3,
        seed=0,
    )
    optimizer, interval = torch.optim.AdamW(model.parameters()), f"{CHECKPOINT_STEPS} steps"
    run = unbroken.Run(
        directory,
        model=model,
        optimizer=optimizer,
        data=data,
        units=3,
        total_steps=steps,
        lose_at_most=interval,
        copy_to=url,
    )
    for batch in run:
        time.sleep(STEP_S)
        for micro in batch:
            micro.backward(model(micro.x).square().mean())
        run.step()
        if os.environ.get("RANK", "0") == "0":
            print(json.dumps({"step": run.completed, "time": time.time()}), flush=True)


@contextmanager
def background(command: list[str], env: dict[str, str], output: Path) -> Iterator[None]:
    """Run a command until the block ends."""
    with output.open("w") as file, subprocess.Popen(command, env=env, stdout=file) as process:
        try:
            yield
        finally:
            process.kill()


def records(text: str) -> list[dict[str, float]]:
    """Parse the complete JSON lines of a process's output."""
    return [json.loads(line) for line in text.split("\n")[:-1] if line.startswith("{")]


def measure(
    servers: tuple[S3Server, S3Server], folder: Path, size_mb: int, link_mb_s: float, delay_s: float
) -> dict[str, object]:
    """Lose the first site `delay_s` after the first trained checkpoint has reached the second."""
    url, config, steps, lags = (
        servers[0].place(),
        folder / "config",
        folder / "steps",
        folder / "lags",
    )
    files = {
        "AWS_CONFIG_FILE": str(config),
        "AWS_SHARED_CREDENTIALS_FILE": str(config),
        "OMP_NUM_THREADS": "1",
    }
    east, west = (os.environ | server.environment() | files for server in servers)

    def script(site: str, total_steps: int) -> list[str]:
        return [
            "-m",
            "bench.recovery.second_site",
            "--size-mb",
            str(size_mb),
            "--worker",
            str(folder / site),
            url,
            str(total_steps),
        ]

    def at_west(*words: str) -> dict[str, float]:
        return records(
            subprocess.run(
                [*UNBROKEN, *words], env=west, stdout=subprocess.PIPE, text=True, check=True
            ).stdout
        )[0]

    with (
        closing(SlowLink(servers[1], link_mb_s * 1e6)) as link,
        background([sys.executable, *script("east", 10**6)], east, steps),
    ):
        config.write_text(profile("west", servers[1], link.endpoint))
        wait_until(lambda: len(records(steps.read_text())) >= CHECKPOINT_STEPS, "training", 600)
        with background(
            [
                *UNBROKEN,
                "replicate",
                url,
                url,
                "--dst-profile",
                "west",
                "--watch",
                "--keep",
                "2",
                "--json",
            ],
            east,
            lags,
        ):
            wait_until(
                lambda: any(lag["copy_step"] for lag in records(lags.read_text())),
                "the first copy",
                600,
            )
            time.sleep(delay_s)
            link.cut_at, cut_s = 0, time.time()
            trained = {line["step"]: line["time"] for line in records(steps.read_text())}
    end_agent(folder / "east")
    start_s = time.time()
    step = int(at_west("failover", url, "--json")["step"])
    failover_s = time.time() - start_s
    first = at_west("run", "--nproc-per-node", "3", *script("west", step + 1))
    end_agent(folder / "west")
    certificate = unbroken.open(folder / "west").certify()
    assert first["step"] == step + 1 and certificate.certified, certificate
    return {
        "lost_steps": max(trained) - step,
        "lost_s": round(cut_s - trained[step], 1),
        "failover_s": round(failover_s, 1),
        "first_step_s": round(first["time"] - start_s, 1),
    }


def main() -> None:
    """Print the settings and each round's result as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--size-mb", type=int, default=70, help="size of the model and optimizer state"
    )
    parser.add_argument("--link-mb-s", type=float, default=25)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--worker", nargs=3, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.worker:
        train(args.worker[0], args.worker[1], args.size_mb, int(args.worker[2]))
        return
    program, rounds = weed() or sys.exit("SeaweedFS is not installed. Run `make servers`."), []
    with s3_server(program) as east, s3_server(program) as west:
        for seed in range(args.rounds):
            with tempfile.TemporaryDirectory() as folder:
                delay_s = random.Random(seed).uniform(0, 2 * STEP_S * CHECKPOINT_STEPS)
                rounds.append(
                    measure((east, west), Path(folder), args.size_mb, args.link_mb_s, delay_s)
                )
    print(
        json.dumps(
            {
                "size_mb": args.size_mb,
                "link_mb_s": args.link_mb_s,
                "checkpoint_steps": CHECKPOINT_STEPS,
                "rounds": rounds,
            }
        )
    )


if __name__ == "__main__":
    main()
