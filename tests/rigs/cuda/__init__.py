"""Builds the emulator of CUDA, and gives a command its environment. See README.md."""

import fcntl
import functools
import hashlib
import os
import re
import shutil
import subprocess
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HERE = Path(__file__).resolve().parent
BUILDS = HERE.parents[2] / "build/cuda"
PACKAGES = Path(sysconfig.get_path("platlib"))
TORCH = PACKAGES / "torch"

_FLAGS = (
    *("-std=c++20", "-fPIC", f"-I{TORCH}/include", f"-I{PACKAGES}/nvidia/cu13/include"),
    # The runtime's wheel lacks the folder `crt`.
    *(f"-I{PACKAGES}/nvidia/nccl/include", f"-I{PACKAGES}/triton/backends/nvidia/include"),
)
_NOT_SUPPORTED = {"nccl": 5, "nvml": 3, "cu": 801}
_FROM_REAL_LIBRARIES = re.compile(r"cuFile|(cuda|nccl)Get(Error|Version)")


def has_real_gpus():
    return shutil.which("nvidia-smi") is not None and Path("/dev/nvidia1").exists()


def environment(folder, **settings):
    """Return the variables with which a command has GPUs. They are real if there are any.

    Args:
        folder: Becomes the state of the emulated devices, which its commands share.
        settings: Those of README.md, such as `devices=4`.
    """
    if has_real_gpus():
        return {"CUBLAS_WORKSPACE_CONFIG": ":4096:8"}
    Path(folder).mkdir(parents=True, exist_ok=True)
    libraries = build()
    return {
        "LD_PRELOAD": str(libraries / "libemulator.so"),
        "LD_LIBRARY_PATH": str(libraries),
        "TORCH_DISABLE_NATIVE_JIT": "1",
        "CUDA_VISIBLE_DEVICES": None,
        "CUDA_EMULATOR_DIR": str(folder),
    } | {f"CUDA_EMULATOR_{name.upper()}": str(value) for name, value in settings.items()}


@functools.cache
def build():
    """Compile what has changed, and return the folder with the libraries."""
    BUILDS.mkdir(parents=True, exist_ok=True)
    with open(BUILDS / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        sources = [HERE / "kernels.cpp", *sorted(set(HERE.glob("*.cpp")) - {HERE / "kernels.cpp"})]
        with ThreadPoolExecutor(os.cpu_count()) as pool:
            kernels, *others = pool.map(_compile, sources)
        folder = BUILDS / _digest(kernels, *others)
        if not (folder / "libnvidia-ml.so.1").exists():
            _link(folder, kernels, others)
    return folder


def _digest(*parts):
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:12]


def _compile(source):
    inputs = (source, HERE / "emulator.h", TORCH / "version.py")
    target = BUILDS / f"{source.stem}-{_digest(*map(Path.read_bytes, inputs))}.o"
    if not target.exists():
        # Optimizing torch's headers takes longer than it saves.
        level = "-O0" if source.stem == "kernels" else "-O1"
        subprocess.run(["g++", *_FLAGS, level, "-c", source, "-o", target], check=True)
    return target


def _link(folder, kernels, others):
    folder.mkdir(exist_ok=True)
    (folder / "missing.c").write_text(_stubs(others))
    emulator = ["-o", "libemulator.so", "-Wl,-z,lazy,-soname,libemulator.so", "-lstdc++"]
    subprocess.run(
        ["gcc", "-shared", "-fPIC", "missing.c", *others, *emulator], cwd=folder, check=True
    )
    libraries = ["-L.", f"-L{TORCH}/lib", "-lemulator", "-ltorch_cpu", "-ltorch_cuda", "-lc10_cuda"]
    command = ["g++", "-shared", kernels, "-o", "libemulated_kernels.so", *libraries, "-lc10"]
    subprocess.run(command, cwd=folder, check=True)
    for name in ("libcuda.so.1", "libnvidia-ml.so.1"):
        (folder / name).unlink(missing_ok=True)
        (folder / name).symlink_to("libemulator.so")


def _stubs(objects):
    """Return C code for the other functions that torch or pynvml may call, which logs and fails."""

    def names(*arguments):
        listing = subprocess.run(["nm", *arguments], capture_output=True, text=True).stdout
        return set(re.findall(r" (\w+)(?:@.*)?$", listing, re.MULTILINE))

    wanted = names("--dynamic", "--undefined-only", *TORCH.glob("lib/*.so"))
    for path in (TORCH / "include/c10/cuda/driver_api.h", PACKAGES / "pynvml.py"):
        wanted |= set(re.findall(r'(?:_\(|")((?:cu|nvml)[A-Z]\w+)', path.read_text()))
    lines = ["int emulator_lacks(const char*, int);"]
    for name in sorted(wanted - names("--defined-only", *objects)):
        library = re.match(r"(nccl|nvml|cu)(da)?[A-Z]", name)
        if library and not _FROM_REAL_LIBRARIES.match(name):
            code = _NOT_SUPPORTED[library[1]]
            lines.append(f'int {name}() {{ return emulator_lacks("{name}", {code}); }}')
    return "\n".join(lines)
