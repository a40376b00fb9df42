"""Verify a run's commit log and journals line by line, and certify the result.

Does not import torch.
"""
