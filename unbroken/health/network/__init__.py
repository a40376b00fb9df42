"""Measure the links between nodes, and rank them for transfers of snapshots.

`prober` chooses a link, `probe` measures it once, and `links` judges it from its last probes. The
agent reads the resulting advice from `routes`.
"""
