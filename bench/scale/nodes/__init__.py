"""The control plane with simulated nodes. See `__main__`."""
