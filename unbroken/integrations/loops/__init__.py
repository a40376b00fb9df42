"""`unbroken run --attach DIR --loops`: protect a training loop that has no trainer, without an edit. See docs/loops.md.

    importer    compiles the script and the project's modules through `rewrite`
    sites       finds the loops that train                 liveness    finds the variables that are read later
    hooks       what a rewritten loop calls                run         takes snapshots between iterations, and resumes there
    known       the objects that exist before the loop     variables   saves and restores what has changed since
    parts       finds the models and optimizers            cursors     puts iterators and loaders in position

The first five files import no torch.
"""
