"""The end-to-end demo: train a model through seven kinds of fault, and verify a bit-identical
result.
"""
