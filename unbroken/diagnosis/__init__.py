"""Name the cause of a hang or a failure.

Verdicts are pure functions of the ranks' evidence, and nothing here imports torch.
"""
