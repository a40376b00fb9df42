"""The hooks that `unbroken run --attach` puts into an unchanged command.

Start reading at `import_hooks.py`.
"""
