"""Connect a start of the workers to the earlier ones: which run it opens, and whether it may."""
