"""Helpers that run inside the user's Python process: version checks, frames and our own cost."""
