"""Tell the job's own calls from those of unbroken, and of libraries that look after their files and
names themselves.

The hooks on files, clocks and seeds ask `job_caller` before they act. An `open` in the script
concerns the launch record, but one in Triton's cache or in W&B's client does not.
"""

from __future__ import annotations

import sys
from types import FrameType

from unbroken.worker.modules import is_installed

CACHES = tuple(
    f"{name}."
    for name in (
        *(
            "unbroken",
            "tempfile",
            "uuid",
            "multiprocessing.util",
            "importlib.metadata",
            "filelock",
            "psutil",
            "coverage",
        ),
        *("huggingface_hub", "datasets.builder", "datasets.fingerprint", "deepspeed.ops"),
        *(
            "triton",
            "torch._dynamo",
            "torch._inductor",
            "torch.hub",
            "torch.utils.cpp_extension",
            "torch.distributed.elastic",
        ),
    )
)
"""The modules that look after their own files and names, so several jobs can use them at once."""

_SERVICES = tuple(
    f"{name}."
    for name in (
        *("streaming", "botocore", "google", "azure", "opentelemetry"),
        *("wandb", "mlflow", "swanlab", "aim", "neptune", "comet_ml", "clearml", "sentry_sdk"),
    )
)

_SELF_MANAGED = CACHES + _SERVICES

_WRAPPERS = (
    "unbroken.worker.record.",
    "unbroken.worker.job_files.",
    "unbroken.core.interpreter.optional_part.",
    "unbroken.core.interpreter.meter.",
    "unbroken.patching.patch.",
    "unbroken.core.host.mounts.",
    "fsspec.",
)

_OWN_WRITER = "unbroken.worker.job_files.check."
"""This module is never skipped, because its audit hook writes in the middle of the job's calls."""


def job_caller(skipped: tuple[str, ...] = ()) -> FrameType | None:
    """Return the innermost frame outside the standard library, or None if the call is not the
    job's. The `skipped` packages do not count.
    """
    frame, module = _caller(_WRAPPERS + skipped)
    return None if module.startswith(_SELF_MANAGED) else frame


def calling_module(skipped: tuple[str, ...] = ()) -> str:
    """Return the name of the module that has made this call, with a final dot.

    The `skipped` packages do not count.
    """
    return _caller(_WRAPPERS + skipped)[1]


def _caller(skipped: tuple[str, ...]) -> tuple[FrameType | None, str]:
    frame: FrameType | None = sys._getframe(2)
    while frame is not None:
        module = f"{frame.f_globals.get('__name__')}."
        is_standard = module.partition(".")[0] in sys.stdlib_module_names
        is_skipped = module.startswith(skipped) and module != _OWN_WRITER
        if not is_skipped and (not is_standard or module.startswith(_SELF_MANAGED)):
            return frame, module
        frame = frame.f_back
    return None, ""


def is_importing_library() -> bool:
    """Return True if the innermost module that is being run is an installed library, and not the
    program.
    """
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code.co_name != "<module>":
        frame = frame.f_back
    if frame is None or frame.f_globals.get("__name__") == "__main__":
        return False
    spec = frame.f_globals.get("__spec__")
    return spec is not None and is_installed(spec)


def is_loading_data() -> bool:
    """Return True inside a dataset or a `collate_fn`."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        module = frame.f_globals.get("__name__")
        if frame.f_code.co_name == "__getitem__" or module == "torch.utils.data._utils.fetch":
            return True
        frame = frame.f_back
    return False


def call_site(frame: FrameType) -> str:
    """Name a call in a way that an edit elsewhere in its file does not change."""
    return f"{frame.f_globals.get('__name__')}:{frame.f_code.co_name}"
