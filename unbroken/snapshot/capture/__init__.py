"""Copy live tensors into a slot.

This is the part of a snapshot that runs in the worker, and stalls training.
"""
