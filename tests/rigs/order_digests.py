"""The digests that a data order's options predict for a step."""

from unbroken.core.order.ledger import digests, parse


def expected_digests(options, step):
    order = parse(options)
    return None if order is None else digests(order, step)
