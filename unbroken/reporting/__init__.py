"""What a run folder says about its run: its status, its time ledger and its cost.

This package never acts on a run's training.
"""
