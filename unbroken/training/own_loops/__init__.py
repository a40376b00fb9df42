"""Loops that belong to the script or a framework, and reduce their own gradients.

Start at `own_loop.py`.
"""
