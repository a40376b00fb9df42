"""This host: its processes, limits, mounts and network."""
