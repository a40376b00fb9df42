"""Tell a script's own attributes from those of libraries, which the integrations save themselves or which belong to one process."""

from __future__ import annotations

import dis
import functools
import inspect
import sys
from types import CodeType

_PACKAGES = """
    accelerate aim botocore clearml codecarbon comet_ml datasets deepspeed dvclive fsspec httpx huggingface_hub jinja2 lightning
    lightning_fabric lightning_utilities matplotlib mlflow neptune numpy omegaconf openai pandas peft pyarrow pytorch_lightning ray requests
    rich scipy swanlab tensorboard tensorboardX tokenizers torch torchdata torchtitan tqdm trackio transformers unbroken vllm wandb
"""
LIBRARIES = frozenset(_PACKAGES.split()) | sys.stdlib_module_names


@functools.lru_cache(maxsize=4096)
def is_library_class(kind: type) -> bool:
    """Return True if the class and all of its bases come from Python, PyTorch, a training framework or a tracker."""
    return all(map(_is_defined_by_library, kind.__mro__))


@functools.lru_cache(maxsize=4096)
def library_attributes(kind: type) -> frozenset[str]:
    """Return the attributes that the library classes among `kind` and its bases assign. Their code tells, for any version."""
    return frozenset().union(*(_assigned_by(base) for base in kind.__mro__ if _is_defined_by_library(base)))


def _is_defined_by_library(kind: type) -> bool:
    return str(kind.__module__).partition(".")[0] in LIBRARIES


@functools.lru_cache(maxsize=1024)
def _assigned_by(kind: type) -> frozenset[str]:
    names: set[str] = set(inspect.get_annotations(kind))  # torch.nn.Module assigns its own by name
    for member in vars(kind).values():
        function = member.fset if isinstance(member, property) else member
        if inspect.isfunction(function):
            names |= _stored_names(getattr(inspect.unwrap(function), "__code__", function.__code__))
    return frozenset(names)


def _stored_names(code: CodeType) -> set[str]:
    """Read the bytes directly, because `dis` takes 0.1 s for a Trainer."""
    names, high = set(), 0
    raw = code.co_code
    for operation, argument in zip(raw[::2], raw[1::2], strict=True):
        if operation == _STORE_ATTR:
            names.add(code.co_names[high | argument])
        high = (high | argument) << 8 if operation == dis.EXTENDED_ARG else 0
    return names


_STORE_ATTR = dis.opmap["STORE_ATTR"]
