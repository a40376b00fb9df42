"""An order whose batch changes, against a loop that walks through the stream."""

from __future__ import annotations

import pytest

from unbroken.core.order.units import SampleOrder


@pytest.mark.parametrize("drop_last", [None, False, True])
@pytest.mark.parametrize("new_size", [2, 6, 8])
def test_a_resized_order_continues_at_the_first_unused_sample(
    drop_last: bool | None, new_size: int
) -> None:
    for after in range(9):
        order, position, step = SampleOrder(23, 6, 1, epochs=3, drop_last=drop_last), 0, 0
        while position < 69:
            end = 69 if drop_last is None else (position // 23 + 1) * 23
            if drop_last and position + order.global_batch > end:
                position = end
            elif step == after and order.units == 1:
                order = order.resized(step, 2, new_size // 2)
            else:
                step, expected = step + 1, range(position, min(position + order.global_batch, end))
                assert [
                    at for unit in range(order.units) for at in order.positions(step, unit)
                ] == list(expected)
                position = expected.stop
        assert order.num_steps == step
