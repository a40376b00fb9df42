"""Resumable data loading: each rank's units of each step, in an order independent of ranks and
workers.
"""
