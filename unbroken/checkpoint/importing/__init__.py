"""Import other tools' checkpoints into a Store or a new run.

Formats are detected by content, and nothing in a file is executed.

    open_source(source) -> Foreign -> understand(state) -> Parts
        -> loaded into live objects (live.py), or saved unchanged

Each format has its own module. A file that needs code to be read is refused, with instructions for
saving it again as plain data.
"""
