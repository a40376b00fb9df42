"""Records, messages, errors, limits, OS calls and fault injection; `codec` and `order` hold the
pure arithmetic.
"""
