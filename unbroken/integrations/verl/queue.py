"""Copy a batch out of verl's TransferQueue as plain data, and back into another one.

The queue holds a step's rollouts and dies with Ray, so `Controller` stores a copy for a restart.
"""

from __future__ import annotations

from typing import Any

import torch
import transfer_queue
from tensordict import NonTensorStack
from verl.utils.tensordict_utils import list_of_dict_to_tensordict


def copy_out(batch: Any) -> dict[str, Any]:
    table = transfer_queue.kv_batch_get(keys=batch.keys, partition_id=batch.partition_id)
    columns = {name: _rows(column, len(batch.keys)) for name, column in table.items()}
    return {"keys": list(batch.keys), "tags": list(batch.tags), "columns": columns}


def put_back(copied: dict[str, Any]) -> Any:
    """Return the batch, with its rows in their order."""
    columns = copied["columns"]
    rows = [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)]
    names = {"partition_id": "train", "keys": copied["keys"], "tags": copied["tags"]}
    transfer_queue.kv_batch_put(fields=list_of_dict_to_tensordict(rows), **names)
    return transfer_queue.KVBatchMeta(**names)


def _rows(column: Any, count: int) -> list[Any]:
    if isinstance(column, torch.Tensor):
        return list(column.unbind())
    if isinstance(column, NonTensorStack):
        return list(column.tolist())
    return [column.data] * count
