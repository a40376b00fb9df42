"""The data of `Run`: each rank's units of each step, in an order independent of ranks and workers.

`loader` has `Batches` and `Sampler`, `stripes` has `Stripes`, and `foreign` takes a script's own
DataLoader. Each becomes a `data.source.Source`, which `cursor` reads for the stepper.
"""
