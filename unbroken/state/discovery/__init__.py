"""Find and save the state that a script has not registered, such as a callback's `best_loss`.

When training begins, a walk gives each reachable object a *path*, such as `trainer.callbacks[0]`.
An object's *entries* are its attributes or dict items, and a *holder* is an object whose entries or
items can change. The *set-up* is what the script runs before its first step.

    graph            the walker: names the objects, and later finds those that have changed
    encoder          describes the changes as plain data
    decoder          applies them to the objects of a restarted script
    comparison       checks a restored value
    kinds            the table of types
    origins          tells the script's classes and functions from a library's
    entries          reads and writes what an object holds
    audit            numbers the objects that lie beyond the walker's limits
    deep_watch       finds the changes in those objects
    audited_changes  saves and restores those changes
    library_data     tables and settings, which only their library can read
    python_containers  queues, weak dicts, context variables and cached functions
    views            lets new tensors share their memory again
    in_place         saves the whole content of an object that is not walked
    functions        finds a function or a lambda again in a restarted script
    iterators        finds the iterators that another one reads from
    clocks, handles  recognize timers, pids and descriptors, which must not be restored
    process_values   recognizes durations, and the flags that say whether a file is open
    tasks            marks the tasks of progress bars
    selected         parses the option `variables`
    sizes            names the variables that make snapshots large

A restarted script builds its objects again, so a snapshot refers to them by path and holds only
what has changed. Callers supply the roots: `training.own_loops.held` a trainer and its model,
`integrations.loops` the variables of a loop, and `data.loader_graph` a loader.
"""
