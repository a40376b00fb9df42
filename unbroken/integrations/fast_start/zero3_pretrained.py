"""Keep `from_pretrained` under ZeRO 3 from sending uninitialised memory between the ranks of an
attached job.

Each weight travels three times. DeepSpeed broadcasts it when its layer is built, although
transformers has turned the initialisation off. transformers then gathers it, overwrites it on rank
0 and broadcasts it again. Only the last transfer carries values, so the model is the same without
the other two, whether or not a restore follows. No decision here depends on the rank or on a
tensor's values. A restart also puts off the last one: see `zero3_unread`.
"""

from __future__ import annotations

import contextlib
import importlib
from collections.abc import Iterator
from types import ModuleType
from typing import Any

import torch
from torch import nn

from unbroken.integrations.fast_start.weight_sync import all_agree, is_from, without_collective
from unbroken.integrations.fast_start.zero3_unread import leaving_unread
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.start_reason import attempt


@contextlib.contextmanager
def skipping_empty_transfers(modeling_utils: ModuleType) -> Iterator[None]:
    """Skip the transfers of uninitialised weights. Put this around `from_pretrained`, on all ranks.

    It does nothing for versions that lack one of the functions.
    """
    with contextlib.ExitStack() as patches:
        try:
            empty = _EmptyWeights(patches)
            empty.find_in_new_layers()
            empty.skip_gathers(modeling_utils)
        except (ImportError, AttributeError):
            patches.close()
        yield


class _EmptyWeights:
    """Tracks the weights that nothing has written yet.

    The patches last until `patches` is closed.
    """

    def __init__(self, patches: contextlib.ExitStack) -> None:
        self._patches = patches
        self._zero_init = importlib.import_module(
            "deepspeed.runtime.zero.partition_parameters"
        ).Init
        self._empty: dict[int, Any] = {}
        """The unwritten weights by id. The reference keeps another object from getting that id."""

    def find_in_new_layers(self) -> None:
        """Note the weights that known constructors have left as `torch.empty` made them, and
        partition them without a broadcast.
        """
        conv1d = importlib.import_module("transformers.pytorch_utils").Conv1D
        reset, after_constructor = nn.Embedding.reset_parameters, self._zero_init._post_init_method
        convert, partition = self._zero_init._zero_init_param, self._zero_init._partition
        convert_locally = without_collective(convert, "broadcast")

        # A script's own constructor might write through `.data`, which leaves the version at 0.
        known = [kind for kind in (nn.Linear, nn.Embedding, conv1d) if _is_unpatched(kind)]

        # `_version` counts a tensor's writes, and only a partitioned weight has a `ds_id`.
        def note(layer: Any) -> None:
            if (
                type(layer) in known
                and not hasattr(layer.weight, "ds_id")
                and layer.weight._version == 0
            ):
                self._empty[id(layer.weight)] = layer.weight

        # Not called for an embedding that is given its weight.
        def reset_parameters(layer: nn.Embedding) -> None:
            reset(layer)
            note(layer)

        def _post_init_method(zero: Any, module: nn.Module, *args: Any, **given: Any) -> Any:
            if not isinstance(module, nn.Embedding):
                note(module)
            return after_constructor(zero, module, *args, **given)

        def _zero_init_param(zero: Any, param: Any, *args: Any, **given: Any) -> Any:
            if id(param) not in self._empty or param._version != 0:
                return convert(zero, param, *args, **given)
            result = convert_locally(zero, param, *args, **given)
            self._empty[id(param)] = param
            return result

        def _partition(zero: Any, param_list: list[Any], *args: Any, **given: Any) -> Any:
            for parameter in param_list:  # it was gathered, so it may have been written
                self._empty.pop(id(parameter), None)
            return partition(zero, param_list, *args, **given)

        self._patches.enter_context(
            Patch(declared.ZERO3_LOADING, nn.Embedding, reset_parameters=reset_parameters)
        )
        for method in (_post_init_method, _zero_init_param, _partition):
            self._patches.enter_context(
                Patch(declared.ZERO3_LOADING, self._zero_init, **{method.__name__: method})
            )

    def _is_restart(self) -> bool:
        device = (
            importlib.import_module("deepspeed.accelerator").get_accelerator().current_device_name()
        )
        return all_agree(attempt() > 0, torch.device(device))

    def skip_gathers(self, modeling_utils: ModuleType) -> None:
        """While transformers loads the files, only allocate the whole tensor for an
        empty weight.
        """
        load, gather = modeling_utils._load_state_dict_into_zero3_model, self._zero_init._all_gather
        allocate = without_collective(gather, "all_gather_into_tensor")

        def _all_gather(zero: Any, param_list: list[Any], *args: Any, **given: Any) -> Any:
            if args or given.get("async_op"):
                return gather(zero, param_list, *args, **given)
            for parameter in param_list:
                if id(parameter) in self._empty:
                    allocate(zero, [parameter], **given)
            return gather(zero, param_list, **given)  # skips the weights allocated above

        def load_files(*args: Any, **given: Any) -> Any:
            if self._is_restart():
                with leaving_unread(self._empty):
                    return load(*args, **given)
            with Patch(declared.ZERO3_LOADING, self._zero_init, _all_gather=_all_gather):
                return load(*args, **given)

        self._patches.enter_context(
            Patch(
                declared.ZERO3_LOADING, modeling_utils, _load_state_dict_into_zero3_model=load_files
            )
        )


def _is_unpatched(kind: type) -> bool:
    return all(
        is_from(getattr(kind, name, None), ("torch.", "transformers."))
        for name in ("__init__", "reset_parameters")
    )
