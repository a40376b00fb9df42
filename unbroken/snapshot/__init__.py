"""Memory snapshots: their slots, how they are verified, and how they travel between nodes.

Only `capture` imports torch.
"""
