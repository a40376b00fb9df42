"""Detect silent data corruption, name the faulty device, and roll back to the last
verified step.
"""
