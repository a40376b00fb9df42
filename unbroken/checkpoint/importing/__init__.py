"""Import other tools' checkpoints into a Store or a new run.

`unbroken import` makes a Store folder (`convert.py`), and `start_from=` fills a new run's model
and optimizer (`live.py`). The checkpoint that is read is the *source*.

Formats are detected by content, and nothing in a file is executed.

    open_source(source) -> Foreign -> understand(state) -> Parts
        -> loaded into live objects (live.py), or saved unchanged

Each format has its own module. A file that needs code to be read is refused, with instructions for
saving it again as plain data.
"""
