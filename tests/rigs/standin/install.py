"""The stand-in device as a package that torch finds and loads by itself, as it does a vendor's:
`python install.py FOLDER`.

With FOLDER in PYTHONPATH every process has it, whatever is run there. Takes a C++ compiler and some
10 s of one core.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import torch

HERE = Path(__file__).parent


def install(folder: Path) -> None:
    """Compile the device into `folder`, beside the entry point by which torch loads it."""
    package, told = folder / "standin", folder / "standin-1.0.dist-info"
    package.mkdir(parents=True)
    told.mkdir()
    root = Path(torch.__file__).parent
    where = [
        f"-I{root}/include",
        f"-I{root}/include/torch/csrc/api/include",
        f"-L{root}/lib",
        "-lc10",
        "-ltorch_cpu",
    ]
    command = [
        "g++",
        "-O0",
        "-std=c++20",
        "-fPIC",
        "-shared",
        str(HERE / "standin.cpp"),
        "-o",
        str(package / "standin.so"),
        *where,
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    shutil.copy(HERE / "package.py", package / "__init__.py")
    shutil.copy(HERE / "collectives.py", package)
    shutil.copy(HERE / "nvml.py", folder / "pynvml.py")
    (told / "METADATA").write_text("Metadata-Version: 2.1\nName: standin\nVersion: 1.0\n")
    (told / "entry_points.txt").write_text("[torch.backends]\nstandin = standin:load\n")


if __name__ == "__main__":
    install(Path(sys.argv[1]))
