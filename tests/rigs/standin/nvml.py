"""NVML for the stand-in's devices: the real `pynvml`, with the memory that `driver.h` keeps.

It is installed under that name, and needs no torch.
"""

import os
import sys
import time
from importlib.machinery import PathFinder
from pathlib import Path
from types import SimpleNamespace

_elsewhere = [folder for folder in sys.path if folder != os.path.dirname(__file__)]
exec(PathFinder.find_spec("pynvml", _elsewhere).loader.get_code("pynvml"))

if "STANDIN_DRIVER" in os.environ:

    def nvmlInit():
        pass

    def nvmlShutdown():
        pass

    def nvmlSystemGetDriverVersion():
        return "stand-in"

    def nvmlDeviceGetCount():
        return 0  # the health monitor has nothing to read

    def nvmlDeviceGetHandleByUUID(uuid):
        return uuid.removeprefix("GPU-standin-")

    def nvmlDeviceGetMemoryInfo(device):
        files = Path(os.environ["STANDIN_DRIVER"]).glob(f"{device}-*")
        used = sum(int(one.read_text() or 0) for one in files if one.stat().st_mtime > time.time())
        total = int(os.environ.get("STANDIN_MEMORY_BYTES", 80 << 30))
        return SimpleNamespace(total=total, used=used, free=total - used)
