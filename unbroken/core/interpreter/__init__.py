"""Tools for living in the user's Python process: versions, frames and our own cost."""
