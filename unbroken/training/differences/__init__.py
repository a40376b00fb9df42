"""Find the state that differs between ranks on purpose, so that each rank saves its own copy.

An example is BatchNorm statistics that the ranks do not synchronize. Start at `comparison.py`.
"""
