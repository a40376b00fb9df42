"""Save and restore the position of a script's or trainer's own loader, and its dataset's state.

A job that fails after batch 40 of epoch 3 must continue with batch 41 of the same shuffle, and with
the same random augmentation. Start at `positioned.PositionedLoader`. `framework` extends it for
trainers, and `plain` wraps it for `follow`. `Run` has its own loaders, in `training/run_loop/data`.

In this package, a *fetch* loads and collates one batch. A *stream* is an iterable dataset, or a
loader that is no DataLoader: it cannot skip batches, so a restart reads it again up to the saved
position. The *split* is the way in which batch size, gradient accumulation and ranks divide an
epoch. An argument named `streams` is unrelated to data: it holds the global random generators.
"""
