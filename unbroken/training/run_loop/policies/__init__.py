"""Recovery policies: who computes which units, and how a `Run` continues after it has lost ranks.

Start at `base.Policy`.
"""
