"""Measure the links between nodes, and rank them for transfers."""
