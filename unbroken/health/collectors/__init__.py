"""Read this node's GPUs, network ports, drives and kernel log. Start at `sampler.py`.

A collector returns a `Sample`, or raises OSError or ValueError with the reason.
"""
