"""`unbroken run --attach DIR --loops`: protect a training loop that has no trainer, without an
edit.

See docs/attach.md.

Before the loop, without torch:

    project     chooses the modules                    importer    compiles them through `rewrite`
    sites       finds the loops that train             liveness    finds the variables that are read
                                                                   later
    pauses      tells a pause from the end             hooks       what a rewritten loop calls

In the loop:

    run         the adapter                            parts       finds the models and optimizers
    graph       the objects from before the loop       saving      describes what has changed since,
                                                                   for `restoring`
    position    the stored form, and its resume        resplit     converts it to another number of
                                                                   ranks
    cursors     puts iterators in position             passes      does so for the loaders below
                                                                   them
    skipping    leaves out a bad step                  digests     what a repeated step is compared
                                                                   by
    unbound     warns that no restart can succeed      way_out     handles an error after a restore
    opening     opens a loop's run                     new_loaders describes a loader that the loop
                                                                   built
    makers      evaluates an iterator's call again     losses      finds the loss for the journal
    dropped     stands in for a part of an old iterator
"""
