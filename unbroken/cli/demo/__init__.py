"""The end-to-end demo: train a model through five kinds of fault, and verify a bit-identical result."""
