"""Sizes, dates, text files and progress, as people write and read them."""
