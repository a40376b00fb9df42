"""Ranks agree on a new name in a store that holds the keys of earlier launches."""

import random
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from torch.distributed import TCPStore

from unbroken.training.collectives.rounds import agree

pytestmark = pytest.mark.long


def test_each_launch_gets_one_new_name_whichever_rank_comes_first():
    server = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)

    def launches(rank):
        store, dice = TCPStore("127.0.0.1", server.port), random.Random(rank)
        # The pauses vary the order of arrival.
        return [time.sleep(dice.random() / 20) or agree(store, rank, 3, 600) for _ in range(8)]

    with ThreadPoolExecutor(3) as pool:
        first, second, third = pool.map(launches, range(3))
    assert first == second == third and len(set(first)) == 8
