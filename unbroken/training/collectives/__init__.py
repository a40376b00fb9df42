"""unbroken's process group, apart from the script's, and what the ranks send through it.

Start at `exchange.py`. Collectives are matched by their order, so all ranks make the same calls.
"""
