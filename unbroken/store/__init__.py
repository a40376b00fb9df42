"""Durable storage: packs, manifests, the commit log, journals, leases, garbage collection and
verification.
"""
