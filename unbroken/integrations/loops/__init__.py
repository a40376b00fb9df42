"""Under `unbroken run --attach DIR`, protect a plain training loop, without an edit.

A trainer such as Lightning has callbacks, and an object that holds its progress. A plain script has
neither: its progress is in local variables and iterators. This package adds the callbacks when
Python compiles the script, and saves and restores those variables. docs/attach.md is the user's
view.

Example
-------

     1  model = Net()
     2  optimizer = torch.optim.AdamW(model.parameters())
     3  loader = DataLoader(dataset, batch_size=32, shuffle=True)    # 100 batches
     4  total = 0.0
     5  for epoch in range(3):
     6      for batch in loader:
     7          loss = model(batch)
     8          loss.backward(); optimizer.step(); optimizer.zero_grad()
     9          total += loss.item()
    10      print(epoch, total)

**Compiling.** `importer` intercepts the compilation of the script. `sites` finds that the loops at
lines 5 and 6 reach `backward()` and `step()`. `rewrite` turns them into the following, in memory
only and with the same line numbers:

     5  with hooks.loop("train.py", 5):
     5      for epoch in hooks.over(5, range(3)):
     6          with hooks.loop("train.py", 6):
     6              for batch in hooks.over(6, loader):
                        ...    # lines 7 to 9, unchanged
    10          print(epoch, total)

**Entering the outer loop.** `hooks.loop` calls `opening`. `liveness` tells which variables the
script will still read: `model`, `optimizer`, `loader` and `total`. `graph` records the objects that
they lead to, `trained_objects` picks the model and the optimizer among those, and `run` opens the
run folder.

**Training.** `hooks.over` wraps each iterable in a counter (`cursors`), and `passes` counts the
batches that the DataLoader delivers. Before each iteration, `run` checks whether the optimizer has
stepped. If so, a step has ended, and a snapshot may be taken. The snapshot after step 140 holds:

    as for any trainer   the weights, the optimizer's state and the global random generators
    outer loop           2 items taken; `total` and the random state at the start of epoch 1
    inner loop           40 items taken; the loader's order, and a digest of the 40th batch
    variables            `epoch` and `total`, and that the others are still the set-up's objects

`saving` encodes the variables, and `position` defines the stored form. `batch` and `loss` are not
saved, because the next iteration assigns them before it reads them.

**After a kill,** the script starts again from line 1:

1. Lines 1 to 4 build a new model, optimizer and loader.
2. At line 5, `run` loads the weights and the optimizer's state. `position` takes epoch 0 from the
   `range` without running the body, and gives `total` its value from the start of epoch 1. Any code
   between lines 5 and 6, such as `sampler.set_epoch(epoch)`, then runs again.
3. At line 6, the cursor takes 40 items without running the body. The loader loads only the 40th
   batch, whose digest is compared with the saved one.
4. `restoring` writes the snapshot's variables into the running frame (`frames`), and the random
   generators are restored. The body runs with the 41st batch, as step 141.

Terms
-----

    project   The user's own files, and an installed package that trains for them.
    set-up    The code that runs before the outermost training loop, here lines 1 to 4. If
              the first epoch builds the optimizer, it reaches up to the batch loop.
    site      A `for` or `while` statement in the source that may be a training loop.
    level     A training loop while it runs. The example has two levels.
    live      A variable is live if it may be read later, before it is assigned again.
    path      A name for an object that is the same at each start, such as "trainer.meters".
    capture   The encoded live variables at one moment.
    cursor    A wrapper of an iterator that counts the items taken from it.
    pass      One `iter(loader)`, which is usually one epoch.
    replay    Taking the saved number of items from a new iterator, without the loop's body.
    goal      The saved state of a cursor, which its replay has to reach.
    top       The start of an outer loop's iteration. A restart runs the code from there again.
    update    One call of `optimizer.step()`. A training step has one or more.
    pause     An exit from the loop, as at a time limit, after which the next launch continues.

Modules
-------

Reading and rewriting the source, without importing torch:

    project                  which modules get hooks
    importer                 intercepts their compilation
    sites                    finds the training loops
    liveness                 finds the live variables
    pauses                   tells an exit at a time limit from the end of the training
    rewrite                  inserts the calls of the hooks
    hooks                    the functions that rewritten code calls
    frames                   reads and assigns the variables of a running frame

Running the training:

    opening                  opens a run at the outermost training loop
    side_loops               the loops that get none, such as a probe on rank 0 alone
    ways                     finds the inner loops whose caller holds an earlier one's result
    lockstep                 notices ranks that make different numbers of steps
    run                      `LoopRun`, which turns the hooks' calls into steps and snapshots
    updates                  counts the optimizers' steps
    exit_causes              tells a pause from the end, where one condition stands for both
    paused_launch            keeps an automatic restart from training on after a pause
    levels                   the nested loops that are running
    graph                    the objects that the set-up has made
    trained_objects          the models, optimizers and schedulers among them
    losses                   finds each step's loss for the journal
    digests                  hashes the state after a step, to verify a resume
    skipping                 leaves out a bad step

Saving and restoring:

    variables                the loops' variables as a part of a snapshot
    resuming                 leads a restart back to the saved iteration
    position                 the stored form, and the sequence of a resume
    saving, restoring        encode and decode the variables
    cursors, passes          replay iterators, and the DataLoaders below them
    loader_registry          patches the loaders
    loader_tracker           the position of one loader
    loader_methods           the loaders' own iterators, below that patch
    iterator_stubs           replaces unsaved parts of an iterator that is about to be discarded
    new_loaders              loaders that the loop builds during training
    new_optimizers           optimizers that it builds
    more_epochs              continues a finished loop with more epochs or patience
    resplit                  converts a position to another number of ranks or batch size
    rank_drift               recovers after one rank has left out a batch

Other kinds of loops:

    indirect_loops           loops that train through a callback or a hook of the backward pass
    late_opening             loops whose first epoch builds the optimizer
    generator_loops          loops inside a generator
    megatron_core            loops on Megatron-Core

Warnings and advice:

    setup_check              the script or its set-up has changed since the snapshot
    unrestorable_variables   no restart could assign a variable
    late_modules             a module that is first imported during the training has state
    reread_warning           a restart would have to read an iterator again
    resume_option            how the program resumes from its own checkpoint, for a remedy
"""
