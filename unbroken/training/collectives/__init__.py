"""Our own process group, and what the ranks tell each other through it.

Start at `exchange.py`. Collectives are matched by their order, so all ranks make the same calls.
"""
