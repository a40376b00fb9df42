"""The option `verify` of `Run`, which finds devices that silently compute wrong gradients.

It computes some units a second time and compares the results. Start at `verifier.py`.
"""
