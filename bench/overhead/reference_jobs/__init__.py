"""A model of what snapshots cost the reference jobs on H100s, and of what a kill loses."""
