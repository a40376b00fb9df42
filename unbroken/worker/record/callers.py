"""Tell the job's own calls from those of unbroken, and of libraries that look after their files and names themselves."""

from __future__ import annotations

import sys
from types import FrameType

_SELF_MANAGED = tuple(
    f"{name}."
    for name in (
        *("unbroken", "tempfile", "uuid", "multiprocessing.util", "importlib.metadata", "filelock", "psutil", "coverage"),
        *("huggingface_hub", "datasets.builder", "datasets.fingerprint", "streaming", "botocore", "google", "azure", "opentelemetry"),
        *("triton", "torch._dynamo", "torch._inductor", "torch.hub", "torch.utils.cpp_extension", "torch.distributed.elastic"),
        *("deepspeed.ops", "wandb", "mlflow", "swanlab", "aim", "neptune", "comet_ml", "clearml", "sentry_sdk"),
    )
)

_WRAPPERS = (
    "unbroken.worker.record.",
    "unbroken.core.optional_part.",
    "unbroken.core.mounts.",
    "unbroken.worker.attach.own_checkpoints.",
    "fsspec.",
)


def job_caller() -> FrameType | None:
    """Return the innermost frame outside the standard library, or None if the call is not the job's."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        module = f"{frame.f_globals.get('__name__')}."
        if not module.startswith(_WRAPPERS):
            if module.startswith(_SELF_MANAGED):
                return None
            if module.partition(".")[0] not in sys.stdlib_module_names:
                return frame
        frame = frame.f_back
    return None


def call_site(frame: FrameType) -> str:
    """Name a call in a way that an edit elsewhere in its file does not change."""
    return f"{frame.f_globals.get('__name__')}:{frame.f_code.co_name}"
