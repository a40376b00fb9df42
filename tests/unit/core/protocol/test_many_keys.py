"""No request to a store grows with the job."""

from unittest.mock import Mock

from torch.distributed import HashStore

from unbroken.core.protocol.many_keys import KEYS_PER_REQUEST, get_many, has_all, set_many


def test_many_keys_travel_in_order_in_short_requests():
    store, values = (
        Mock(wraps=HashStore()),
        {f"key{number}": b"%d" % number for number in range(2 * KEYS_PER_REQUEST + 1)},
    )
    set_many(store, values)
    assert get_many(store, list(values)) == list(values.values())
    assert has_all(store, list(values)) and not has_all(store, [*values, "missing"])
    assert max(len(call.args[0]) for call in store.method_calls) == KEYS_PER_REQUEST
