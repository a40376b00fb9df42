"""Arithmetic on the regions, shards and values of tensors, without torch."""
