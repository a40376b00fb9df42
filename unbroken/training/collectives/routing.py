"""Send messages between any ranks without connecting all pairs.

A message travels through small groups of Gloo, because NCCL's first all-to-all takes gigabytes of
device memory. Each stage corrects one digit of the rank number, and a rank meets only the members
of its groups. With two stages of 10 ranks, for example, a message from rank 12 to rank 47 passes
through a rank that shares one digit with each.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
import torch

from unbroken.core.order.schedule import stages_of
from unbroken.training.collectives.exchange import Exchange

_Letter = tuple[int, int, memoryview]
"""The sender, the receiver and the encoded value."""


def route(exchange: Exchange, values: Mapping[int, Any], as_type: Any) -> dict[int, Any]:
    """Send `values[r]` to rank r, and return what has been sent here, by sender.

    Call on all ranks.
    """
    letters = [
        (exchange.rank, receiver, memoryview(msgspec.msgpack.encode(value)))
        for receiver, value in values.items()
    ]
    for stage in stages_of(exchange.world_size):
        outgoing: list[list[_Letter]] = [[] for _ in range(stage.size)]
        for letter in letters:
            outgoing[stage.position(letter[1])].append(letter)
        group = exchange.host_part(list(stage.members(exchange.rank)))
        letters = [letter for arrived in _all_to_all(group, outgoing) for letter in arrived]
    return {sender: msgspec.msgpack.decode(data, type=as_type) for sender, _, data in letters}


def _all_to_all(group: Exchange, outgoing: Sequence[list[_Letter]]) -> list[list[_Letter]]:
    frames = [msgspec.msgpack.encode(letters) for letters in outgoing]
    sent, words = [len(frame) for frame in frames], [8] * group.world_size
    sizes = torch.tensor(sent, dtype=torch.int64, device=group.device).view(torch.uint8)
    received = group.scatter(sizes, words, words).view(torch.int64).tolist()
    data = group.scatter(
        torch.frombuffer(bytearray().join(frames), dtype=torch.uint8), sent, received
    )
    return [
        msgspec.msgpack.decode(part.numpy().data, type=list[_Letter])
        for part in torch.split(data, received)
    ]
