"""Save and restore *held state*: what a script changes during training and has not registered.

The trained model, its optimizer and its scheduler are registered in `Parts`, and are saved
elsewhere. This package finds the rest, such as a moving average or the best loss.

Example. A script gives this callback to its trainer:

    class Distill(TrainerCallback):
        def __init__(self, model):
            self.teacher = load_teacher()            # never changes
            self.average = copy.deepcopy(model)      # written in place after each step
            self.best_loss = math.inf                # assigned after each evaluation
            self.log = None                          # becomes an open file

1. The script's *set-up*, the code before the training, builds the callback. The trainer's adapter
   lists the callback as a starting point of the search (`roots`), and creates a `HeldState`
   (`held_state`), which directs all further steps.
2. A walk gives each reachable object a *path*, such as "Distill.average.head.weight" (`graph`). The
   tensors are hashed, not copied (`changes`).
3. Before a snapshot, a *scan* looks for changes. The tensors of `average` have been written, and
   the teacher's have not (`script_tensors`). `best_loss` and `log` have been assigned
   (`assignments`).
4. The assigned values are encoded as plain data (`codec`). `best_loss` is training state, and is
   saved. The file belongs to the process, and is not (`selection`).
5. The snapshot gets the tensors of `average` (`stored_tensors`), and a `Record` with the best loss
   and a digest of the teacher (`record`).
6. The job is killed and restarted. The set-up builds a new callback, whose objects get the same
   paths. The stored tensors are copied into the new `average` (`stored_tensors`).
7. The trainer's *start-up hooks*, such as `on_train_begin`, run again and may create further
   objects. Then `best_loss` is assigned (`restore`).
8. The new teacher's digest is compared with the stored digest. If they differ, a warning names
   "Distill.teacher" (`messages`).

Modules:

    held_state        the entry point, and the order of a save and of a restore
    roots             where the search begins
    graph             names the objects that the roots reach
    code_follower     adds the globals and class attributes that the objects' methods mention
    unsaved_data      notices that an object which cannot be saved holds training state
    loop_variables    the variables of a training loop that the script has written itself
    counters          finds library objects that have a counter, such as SciPy's samplers
    model_changes     notices the hooks that training adds to the model, and replaced layers
    tags              finds the script's own attributes on parameters and optimizers
    library_attributes  finds what the script assigns in a library's modules and objects
    process_settings  finds the switches of torch and the environment variables that have changed
    outside_models    names the optimized parameters that are in no model
    changes           detects writes to tensors
    script_tensors    tracks which of the set-up's tensors must be saved
    assignments       finds changed attributes, containers, generators and optimizers
    selection         decides which of these changes are saved
    reads             tells a layer's state from an output that it keeps
    codec             encodes and decodes one change
    initial_entries   leaves out the unchanged entries of a changed container
    stored_tensors    the tensors of a snapshot
    record            the stored form of everything else
    restore           puts the stored values back
    first_format      does the same for the oldest stored format
    messages          what the user is told
    trial             compares the tensors of two runs, for `unbroken check`

The walker, the encoder and the decoder extend the classes of `unbroken.state.discovery`. Paths are
stored in snapshots, so a change that gives an object another path breaks existing runs.
"""
