"""Tools for living in the user's Python process: patches, versions and our own cost."""
