"""The cost model and the simulator.

This package returns advice and never acts on a run.
"""
