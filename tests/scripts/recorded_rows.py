"""Runs a training script as it is, and writes down which rows each unit had: python -m
tests.scripts.recorded_rows SCRIPT FOLDER.
"""

from __future__ import annotations

import json
import runpy
import sys
from typing import Any
from unittest.mock import patch

from unbroken.training.run_loop.step.micro import Micro


def run(script: str, folder: str) -> None:
    """Each backward adds a line [step, unit, the column "i"] to FOLDER.rows, as do other ranks and
    lives.
    """
    backward = Micro.backward

    def recorded(micro: Micro, loss: Any) -> None:
        with open(f"{folder}.rows", "a") as rows:
            print(json.dumps([micro.step, micro.unit, micro.data["i"].tolist()]), file=rows)
        backward(micro, loss)

    with patch.object(Micro, "backward", recorded), patch.object(sys, "argv", [script, folder]):
        runpy.run_path(script, run_name="__main__")


if __name__ == "__main__":
    run(*sys.argv[1:])
