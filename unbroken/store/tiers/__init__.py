"""Storage backends. A *tier* holds the files (*objects*) of one folder or bucket.

`choose.tier_at` returns a `DiskTier` for a path, and an `ObjectTier` inside a `RetryTier` for a
bucket's URL. All tiers implement `core.ports.Tier` and pass one contract suite.
"""
