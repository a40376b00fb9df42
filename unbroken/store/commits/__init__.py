"""Operations on commits: writing, retention, garbage collection, compaction, quantisation and
verification.
"""
