"""The node agent: holds memory snapshots, persists them and detects hangs.

It outlives the workers and does not import torch.
"""
