"""What the outermost `unbroken run --attach` of a node does for its command.

It gives each training its run folder, keeps the job's files while code is repeated, and refuses a
second launch. Start reading at `service.py`.
"""
