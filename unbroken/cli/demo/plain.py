"""The demo's script as a user's own files, and its plain command."""

from __future__ import annotations

import shutil
from pathlib import Path

from unbroken.cli.demo.job import Job, free_port

PACKAGE = "gpt"
_FILES = {"ddp_script.py": "train.py", "model.py": "model.py", "text.py": "text.py"}


def write_script(folder: Path) -> list[str]:
    """Copy the script into a folder, and return the launcher's arguments that start it there."""
    (folder / PACKAGE).mkdir()
    for source, name in _FILES.items():
        shutil.copyfile(Path(__file__).with_name(source), folder / PACKAGE / name)
    return ["-m", f"{PACKAGE}.train"]


def start_plain(job: Job, ranks: int) -> None:
    """Start the job's script under torchrun, without unbroken."""
    flags = f"--nproc-per-node {ranks} --master-addr 127.0.0.1 --master-port {free_port()}"
    arguments = ["-m", "torch.distributed.run", *flags.split(), *job.script]
    job.spawn("torchrun", arguments, {"CUDA_VISIBLE_DEVICES": ""}, cwd=job.directory.parent)
