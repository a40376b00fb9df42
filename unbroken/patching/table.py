"""Every patch and hook that unbroken puts into a user's process (I36).

A *patch* replaces an attribute of another library. `Patch` takes its row, and refuses any other
attribute. A *hook* uses an interface that Python or torch has for the purpose, and a test compares
its `registered_in` with the source.

`unbroken doctor --patches` prints this table. So does docs/patches.md, which
`pytest tests/unit/patching/test_table.py --pin` writes again.
"""

from __future__ import annotations

from unbroken.patching.patch import Declaration, Feature
from unbroken.patching.phase import ProcessPhase as Phase

ALWAYS = tuple(Phase)
SET_UP = (Phase.FIRST_SET_UP, Phase.REPEATED_SET_UP, Phase.STANDBY)
STEPS = (Phase.TRAINING, Phase.REPEATED_STEPS)
AROUND_STEPS = (*SET_UP, *STEPS, Phase.AFTER_TRAINING)
"""After one training, a program may set up the next."""
OUTSIDE_STEPS = (*SET_UP, Phase.AFTER_TRAINING)
FROM_TRAINING = (*STEPS, Phase.AFTER_TRAINING)
UNTIL_RUN_OPENS = (*SET_UP, Phase.UNPROTECTED)
STANDING_BY = (Phase.STANDBY, Phase.REPEATED_SET_UP, Phase.UNPROTECTED)
"""A promoted standby finishes its set-up as a restart does, and keeps these until a run opens."""
NO_JOB = ()

# Every worker

LOST_MOUNTS = Declaration(
    Feature.WORKER,
    "os.mkdir",
    "Refuse to create a folder below a mount point that has gone, where the next mount would "
    "hide it.",
    ALWAYS,
    is_permanent=True,
    is_optional=True,
)

SPAWNED_RANKS = Declaration(
    Feature.WORKER,
    "multiprocessing.process.BaseProcess.start torch.multiprocessing.spawn.ProcessContext.join "
    "torch.distributed.rendezvous._create_c10d_store <process>._target os.putenv "
    "torch.distributed.distributed_c10d._update_default_pg",
    "Let a script start its own ranks: they get their store, a launch record and the stop signals, "
    "and report their errors. The loss of one fails the script.",
    ALWAYS,
    is_permanent=True,
    is_optional=True,
)

SAMPLE_IN_ERROR = Declaration(
    Feature.WORKER,
    "torch._utils.ExceptionWrapper.{__init__,unbroken_sample}",
    "In a loader's worker, add the failing sample to the error that it sends.",
    ALWAYS,
    is_permanent=True,
    is_optional=True,
)

AFTER_FORK = Declaration(
    Feature.WORKER,
    "os.register_at_fork",
    "Prepare a forked loader's worker for the row above, forget the parent's observers of "
    "fetches, and resume the garbage collector if it was paused for a walk over the state.",
    ALWAYS,
    is_permanent=True,
    registered_in="core/interpreter/bad_sample data/fetch_watch core/interpreter/garbage",
)

STACK_DUMPS = Declaration(
    Feature.WORKER,
    "faulthandler.{enable,register}",
    "Write all stacks after a crash, and when the launcher asks for them in a hang.",
    ALWAYS,
    is_permanent=True,
    registered_in="worker/last_words integrations/ray/actors",
)

EXIT_CODES = Declaration(
    Feature.WORKER,
    "sys.excepthook",
    "Once a run has opened or a library is too old, print an error of unbroken with its remedy, "
    "and exit with its code. Other errors go to the earlier hook.",
    ALWAYS,
    is_permanent=True,
    registered_in="worker/exitcode core/interpreter/floors",
)

EXIT_DEADLINE = Declaration(
    Feature.WORKER,
    "signal.signal",
    "Interrupt the exit handlers of a failed worker with SIGALRM, if they keep the restart "
    "waiting.",
    ALWAYS,
    is_permanent=True,
    registered_in="worker/restarting",
)

SPAWN_SIGNALS = Declaration(
    Feature.WORKER,
    "signal.signal",
    "Pass stop signals on to the ranks that the script has spawned.",
    ALWAYS,
    is_permanent=True,
    registered_in="worker/spawned",
)

DEATH_WITH_PARENT = Declaration(
    Feature.WORKER,
    "prctl",
    "End the process when its launcher has died, so that no device stays occupied.",
    ALWAYS,
    is_permanent=True,
    registered_in="core/host/os",
)

# The fork server

IMPORT_LOG = Declaration(
    Feature.FORK_SERVER,
    "importlib._bootstrap._load_unlocked os.putenv",
    "List the libraries that local rank 0 imports, and the variables that they set, so that the "
    "server can import them before a restart.",
    ALWAYS,
    is_optional=True,
)

EARLY_VARIABLES = Declaration(
    Feature.FORK_SERVER,
    "builtins.__import__ os._Environ.__getitem__",
    "Note the variables that libraries read while the server imports them. At a worker's first "
    "import of such a library, start a new interpreter if the script has set one of them.",
    ALWAYS,
    is_optional=True,
)

# The launch record

FILE_OPENS = Declaration(
    Feature.RECORD,
    "builtins.open io.{open,open_code} pathlib._NormalAccessor.open tokenize._builtin_open",
    "Record the small inputs and the outputs of the job. Give a restart the inputs of the first "
    "start.",
    ALWAYS,
    is_optional=True,
)

FILE_CHANGES = Declaration(
    Feature.RECORD,
    "{os,pathlib._NormalAccessor}.{mkdir,rename,replace,symlink,link,unlink,rmdir} "
    "os.{open,remove} shutil.rmtree",
    "Record the outputs of an attached job, and keep a repeated set-up or step from destroying "
    "them.",
    ALWAYS,
    is_optional=True,
)

FILE_VIEW = Declaration(
    Feature.RECORD,
    "os.{stat,lstat,access,listdir,scandir,fwalk,utime} "
    "pathlib._NormalAccessor.{stat,listdir,scandir}",
    "Show repeated code the files as its first attempt found them. A first start has none of "
    "these.",
    ALWAYS,
    is_optional=True,
)

RECORDED_CODE = Declaration(
    Feature.RECORD,
    "importlib.machinery.SourceFileLoader.{path_stats,get_data}",
    "Record the job's own modules, and give a restart their first content.",
    ALWAYS,
    is_optional=True,
)

REMOVED_CODE = Declaration(
    Feature.RECORD,
    "sys.meta_path",
    "In a restart, find a recorded module whose file has been removed.",
    ALWAYS,
    registered_in="worker/job_files/code_hooks",
)

EDITED_SCRIPT = Declaration(
    Feature.RECORD,
    "sys.addaudithook",
    "In a restart of an attached command, run the recorded script if it has been edited.",
    ALWAYS,
    is_permanent=True,
    registered_in="worker/recording",
)

UNSEEN_CHANGES = Declaration(
    Feature.RECORD,
    "subprocess.Popen.{__init__,wait} os.system sqlite3.{connect,dbapi2.connect}",
    "Tell what repeated code changes through other programs or SQLite from what other jobs "
    "change. A first start has none of these.",
    ALWAYS,
    is_optional=True,
)

SHELL_FOLDERS = Declaration(
    Feature.RECORD,
    "PATH",
    "Give an attached shell script that continues a run a `mkdir` command which accepts a folder "
    "that has files already.",
    ALWAYS,
    is_permanent=True,
    registered_in="worker/recording",
)

OUTPUT_NAMES = Declaration(
    Feature.RECORD,
    "time.strftime uuid.{uuid1,uuid4,uuid7} tempfile.{mkdtemp,_mkstemp_inner}",
    "In an attached job, give a restart's set-up the first start's values, because output "
    "folders are named after them.",
    ALWAYS,
    is_optional=True,
)

UNSEEDED_DRAWS = Declaration(
    Feature.RECORD,
    "random.{seed,Random.seed,_urandom} os.urandom numpy.random.bit_generator.randbits torch.seed "
    "importlib._bootstrap._load_unlocked",
    "Give generators that the set-up leaves to chance the same draws at each start.",
    ALWAYS,
    is_optional=True,
)

VARIABLE_READS = Declaration(
    Feature.RECORD,
    "os.environ.{encodekey,decodekey}",
    "Note which environment variables the set-up reads, to tell a changed launch from the same "
    "one.",
    UNTIL_RUN_OPENS,
    is_optional=True,
)

LOG_WRITES = Declaration(
    Feature.RECORD,
    "<file>.write",
    "Count the rows that each process appends to a log, so that a restart keeps each row once.",
    ALWAYS,
    registered_in="worker/job_files/tallies",
)

UNFINISHED_FILES = Declaration(
    Feature.RECORD,
    "atexit.register",
    "Note that the files in writing were finished and that the locks were left on purpose. Put "
    "back what an abandoned set-up has displaced.",
    ALWAYS,
    is_permanent=True,
    registered_in="worker/job_files/unfinished worker/job_files/writes worker/job_files/locks "
    "worker/job_files/background",
)

BACKGROUND_SAVES = Declaration(
    Feature.RECORD,
    "concurrent.futures.ThreadPoolExecutor.submit threading.Thread.start "
    "multiprocessing.process.BaseProcess.start subprocess.Popen.__init__ "
    "multiprocessing.queues.{Queue,JoinableQueue,SimpleQueue}.put",
    "While an attached job's run is open, notice a save that goes on in the background, so that a "
    "stop waits for it and a restart repeats or names it.",
    (Phase.REPEATED_SET_UP, *STEPS),
    is_optional=True,
)

# Attaching

IMPORT_HOOK = Declaration(
    Feature.ATTACH,
    "sys.meta_path <module_loader>.{exec_module,get_code}",
    "Apply the patches of a library when the job imports it. A `sitecustomize` on `PYTHONPATH` "
    "installs this finder.",
    ALWAYS,
    is_permanent=True,
    registered_in="worker/attach/import_hooks",
)

PLACEHOLDER = Declaration(
    Feature.ATTACH,
    "signal.signal atexit.register",
    "Below a shell, fork before the program runs. The parent keeps the pid, passes signals on, "
    "and runs the program again after a failure. Report an uncaught error at exit.",
    ALWAYS,
    is_permanent=True,
    registered_in="worker/attach/placeholder",
)

USED_UP_INPUT = Declaration(
    Feature.ATTACH,
    "sys.stdin",
    "Stop such a restart if it reads a pipe that the first start has emptied.",
    ALWAYS,
    is_permanent=True,
    registered_in="worker/attach/placeholder",
)

HEAD_START = Declaration(
    Feature.ATTACH,
    "atexit.register",
    "End the fork server that a command such as torchrun has started early, if it launches no "
    "workers after all.",
    ALWAYS,
    is_permanent=True,
    registered_in="worker/head_start",
)

INNER_LAUNCHERS = Declaration(
    Feature.ATTACH,
    "torch.distributed.run.run deepspeed.launcher.{launch.main,runner.EXPORT_ENVS}",
    "Run our launcher in place of torchrun's and DeepSpeed's. Have the `deepspeed` command pass "
    "the `UNBROKEN_` variables to its other nodes.",
    ALWAYS,
    is_permanent=True,
)

GIVEN_RANKS = Declaration(
    Feature.ATTACH,
    "torch.distributed.rendezvous._create_c10d_store",
    "Join the supervisors of ranks that a platform has started one by one.",
    ALWAYS,
    is_permanent=True,
)

TRAINING_METHODS = Declaration(
    Feature.ATTACH,
    "transformers.Trainer.train {lightning.pytorch,pytorch_lightning}.Trainer.{fit,_fit_impl} "
    "torchtitan.trainer.Trainer.train megatron.training.training.pretrain "
    "verl.trainer.ppo.v1.trainer_base.PPOTrainer._load_checkpoint",
    "Put the stack's adapter around its training.",
    ALWAYS,
    is_permanent=True,
)

OWN_SAVES_FIRST = Declaration(
    Feature.ATTACH,
    "transformers.Trainer.{_save_checkpoint,save_model} "
    "transformers.PreTrainedModel.save_pretrained "
    "{lightning.pytorch,pytorch_lightning}.Trainer.save_checkpoint "
    "megatron.training.training.save_checkpoint",
    "Pause the writing of our checkpoints while the job saves its own.",
    ALWAYS,
    is_permanent=True,
    is_optional=True,
)

NATIVE_SAVES = Declaration(
    Feature.ATTACH,
    "torch.serialization._open_zipfile_writer safetensors.torch.{serialize_file,safe_open}",
    "Note the checkpoints that these libraries write or read outside Python, so that a restart "
    "does not destroy them.",
    ALWAYS,
    is_permanent=True,
    is_optional=True,
)

FIRST_STEP = Declaration(
    Feature.ATTACH,
    "torch.autograd.backward torch.optim.Optimizer._optimizer_step_code "
    "keras.src.optimizers.base_optimizer.BaseOptimizer.apply",
    "Warn if the job trains without protection. Each removes itself within its first steps.",
    ALWAYS,
    is_optional=True,
)

OWN_CHECKPOINT_GUARD = Declaration(
    Feature.ATTACH,
    "sys.addaudithook",
    "Keep the restart of an unprotected loop from overwriting checkpoints that it has not loaded.",
    ALWAYS,
    is_permanent=True,
    registered_in="worker/job_files/own_checkpoints",
)

LOG_FILES = Declaration(
    Feature.ATTACH,
    "{lightning.fabric,lightning_fabric}.loggers.{CSVLogger,TensorBoardLogger}._get_next_version "
    "{lightning.fabric,"
    "lightning_fabric}.loggers.csv_logs._ExperimentWriter.{_check_log_dir_exists,log_metrics} "
    "{torch.utils.tensorboard,tensorboardX}.writer.FileWriter.add_summary",
    "Continue the same log after a restart, with each step once.",
    ALWAYS,
    is_permanent=True,
    is_optional=True,
)

TRACKERS = Declaration(
    Feature.ATTACH,
    "wandb.init <wandb_run>.{_log,finish} <wandb_config>._sanitize "
    "mlflow.MlflowClient.{create_run,log_metric,log_param,log_batch}",
    "Continue the same tracker run after a restart, with each step once. A repeated set-up may "
    "log its settings again.",
    ALWAYS,
    is_permanent=True,
    is_optional=True,
)

RENDEZVOUS = Declaration(
    Feature.ATTACH,
    "torch.distributed.{init_process_group,distributed_c10d.init_process_group}",
    "Notice that the ranks which a script has started wait for one that was killed.",
    ALWAYS,
    is_permanent=True,
    is_optional=True,
)

HYDRA_ERRORS = Declaration(
    Feature.ATTACH,
    "hydra._internal.utils.run_and_report",
    "Keep the error that Hydra catches, for the failure's report.",
    ALWAYS,
    is_permanent=True,
    is_optional=True,
)

RAY_PROCESSES = Declaration(
    Feature.ATTACH,
    "ray._private.{services.start_ray_process,worker.connect} ray.tune.Trainable.__init__ "
    "verl.single_controller.ray.base.ResourcePoolManager._check_resource_available",
    "Attach to Ray's workers, leave their restarts and Tune's trials to Ray, and let a restart "
    "wait for its GPUs.",
    ALWAYS,
    is_permanent=True,
)

PRETRAINED_ENTRY = Declaration(
    Feature.ATTACH,
    "transformers.PreTrainedModel.from_pretrained",
    "Apply the next row while a model loads under ZeRO 3, on tested versions only.",
    ALWAYS,
    is_permanent=True,
    is_optional=True,
)

ZERO3_LOADING = Declaration(
    Feature.ATTACH,
    "deepspeed.zero.Init.{_post_init_method,_zero_init_param,_partition,_all_gather} "
    "deepspeed.{zero.GatheredParameters,DeepSpeedEngine.__init__} "
    "torch.nn.{Embedding.reset_parameters,Module._load_from_state_dict} "
    "transformers.modeling_utils._load_state_dict_into_zero3_model",
    "Under ZeRO 3, send no uninitialised weights between ranks, and in a restart read none that "
    "the restore overwrites.",
    ALWAYS,
    is_optional=True,
)

WEIGHT_SYNC_ENTRY = Declaration(
    Feature.ATTACH,
    "<accelerator>.prepare",
    "Under ZeRO 3, apply the next row if all ranks are certain to be restored, on tested versions "
    "only.",
    ALWAYS,
    is_optional=True,
)

WEIGHT_SYNC = Declaration(
    Feature.ATTACH,
    "torch.nn.Parameter.__repr__ "
    "deepspeed.{DeepSpeedEngine._broadcast_model,zero.Init._zero_init_param} "
    "deepspeed.runtime.zero.stage3.DeepSpeedZeroOptimizer_Stage3.create_reduce_and_remove_grad_hooks",
    "While a restarted Trainer wraps its model, skip the broadcasts of weights that the restore "
    "overwrites.",
    OUTSIDE_STEPS,
    is_optional=True,
)

SKIPPED_COLLECTIVES = Declaration(
    Feature.ATTACH,
    "deepspeed.comm.{broadcast,all_gather_into_tensor}",
    "Do nothing while one of DeepSpeed's methods above would send weights that nobody needs.",
    OUTSIDE_STEPS,
)

# Loops without a trainer

LOOP_COMPILER = Declaration(
    Feature.LOOPS,
    "importlib.machinery.SourceFileLoader.get_code runpy.{_get_code_from_file,_get_module_details}",
    "Compile the script and the project's modules with calls at the start and end of each loop's "
    "body. No file changes.",
    ALWAYS,
    is_permanent=True,
)

LOOP_SCRIPT = Declaration(
    Feature.LOOPS,
    "sys.addaudithook",
    "Run that compiled script in place of the one that the interpreter reads itself.",
    ALWAYS,
    is_permanent=True,
    registered_in="integrations/loops/importer",
)

EARLY_LOADERS = Declaration(
    Feature.LOOPS,
    "torch.utils.data.DataLoader.__iter__",
    "Notice a loader that begins to iterate in its constructor.",
    ALWAYS,
    is_permanent=True,
    is_optional=True,
)

LOADER_POSITIONS = Declaration(
    Feature.LOOPS,
    "{torch.utils.data.DataLoader,torchdata.stateful_dataloader.StatefulDataLoader}.{__iter__,"
    "_get_iterator}",
    "Count the batches of each pass over a loader, and move a restart to its position.",
    ALWAYS,
)

LATE_ITERATOR = Declaration(
    Feature.LOOPS,
    "<loader_class>.__getattribute__ <loader>.{dataset,collate_fn,worker_init_fn}",
    "While a restart makes a loader's iterator, show the values that the loader had inside its own "
    "`__iter__`.",
    ALWAYS,
)

MEGATRON_CORE_STEP = Declaration(
    Feature.LOOPS,
    "<optimizer>.step",
    "See the result of each step of Megatron-Core's optimizer.",
    STEPS,
)

# An open run

CARRIED_GRADIENTS = Declaration(
    Feature.RUN,
    "torch.autograd.backward",
    "In a start's first steps, if gradients may be left from the last step, see whether the "
    "loop clears them.",
    STEPS,
)

TRAINER_ENTRY = Declaration(
    Feature.RUN,
    "transformers.Trainer.{train,_inner_training_loop}",
    "Restore the run in place of an older checkpoint of the Trainer. Before transformers 5.3, "
    "also compile its loop with a hook for epochs. Subclasses get the same.",
    ALWAYS,
    is_permanent=True,
)

TRAINER_LOOP = Declaration(
    Feature.RUN,
    "<trainer>.{_run_epoch,_unbroken_epochs,get_batch_samples,training_step,_load_rng_state,"
    "_evaluate,get_train_dataloader,get_eval_dataloader,_maybe_log_save_evaluate,"
    "_load_best_model} <callback_handler>.on_epoch_begin <args>.gradient_accumulation_steps "
    "transformers.TrainerControl.should_training_stop",
    "Follow the steps, evaluations and stops of a Hugging Face Trainer, and position its data.",
    AROUND_STEPS,
)

LIGHTNING_LOOP = Declaration(
    Feature.RUN,
    "<trainer>.save_checkpoint <connector>.{resume_start,log_metrics} <loop>.{run,setup_data,"
    "_load_combined_loader_states,on_run_start,on_run_end,on_advance_start,on_advance_end,"
    "advance,_on_before_fetch,_on_after_fetch,_should_check_val_fx,_restarting} "
    "<callback>.file_exists <fetcher>.{_start_profiler,_stop_profiler} "
    "{lightning.pytorch,pytorch_lightning}.Trainer.should_stop",
    "Follow the steps, validations and stops of Lightning's Trainer, position its data, and let "
    "a repeated step replace its own checkpoint.",
    AROUND_STEPS,
)

LIGHTNING_SNAPSHOT = Declaration(
    Feature.RUN,
    "<connector>._get_lightning_module_state_dict <strategy>.optimizer_state "
    "{<module>,<callback>}.on_save_checkpoint",
    "While a snapshot or a restore reads Lightning's state, gather nothing and call no hook twice.",
    AROUND_STEPS,
)

SWANLAB_SINK = Declaration(
    Feature.RUN,
    "swanlab.init",
    "With `log_to=swanlab:PROJECT`, close that run if the script starts one of its own.",
    FROM_TRAINING,
    is_permanent=True,
)

SWITCH_INTERVAL = Declaration(
    Feature.RUN,
    "sys.setswitchinterval",
    "While a snapshot is being copied, let threads exchange the GIL within 50 microseconds.",
    AROUND_STEPS,
    registered_in="core/interpreter/gil",
)

MEGATRON_LOOP = Declaration(
    Feature.RUN,
    "megatron.training.training.{setup_model_and_optimizer,load_checkpoint,train,train_step,"
    "training_log,evaluate,checkpoint_and_decide_exit,normalize_callbacks} <callbacks>.trigger "
    "<data_iterator>.iterable",
    "Follow the steps, batches, evaluations and exits of Megatron-LM, and restore the run in "
    "place of an older checkpoint.",
    ALWAYS,
)

TORCHTITAN_LOOP = Declaration(
    Feature.RUN,
    "<trainer>.{should_continue_training,train_step,forward_backward_step} "
    "<engine>.{load_checkpoint,forward_backward} <checkpointer>.load <logger>.log "
    "<metrics>.{log_async,log_validation}",
    "Follow the steps of torchtitan, and restore the run in place of an older checkpoint.",
    AROUND_STEPS,
)

VERL_LOOP = Declaration(
    Feature.RUN,
    "<trainer>.{fit,step,prepare_step,on_sample_end,on_step_end,_next_train_batch,"
    "_compute_reward_colocate,_compute_old_log_prob,_compute_ref_log_prob,_compute_values,"
    "_update_critic,_update_actor,_save_checkpoint} <buffer>.{sample,_wait_for_next_poll} "
    "<manager>.generate_sequences verl.utils.tracking.{open,FileLogger.__init__}",
    "Follow and time the phases of verl's step, keep its rollouts, and continue its log file.",
    AROUND_STEPS,
)

PLUG_IN = Declaration(
    Feature.RUN,
    "<plug-in>.*",
    "Whatever an installed plug-in passes to `attach` or `Adapter.wrap`.",
    ALWAYS,
)

GRADIENT_NORM = Declaration(
    Feature.RUN,
    "torch.nn.utils.{get_total_norm,clip_grad._get_total_norm} "
    "torch.distributed.fsdp.FullyShardedDataParallel.clip_grad_norm_",
    "Read the gradient norm that the loop computes anyway, to find NaN and spikes.",
    STEPS,
    is_optional=True,
)

FIRST_LOSS = Declaration(
    Feature.RUN,
    "torch.autograd._make_grads",
    "Keep the first loss of each step that is not short, so that a restart can be compared with "
    "the interrupted step.",
    STEPS,
    is_optional=True,
)

DATA_WRITES = Declaration(
    Feature.RUN,
    "torch.nn.Parameter.data",
    "See a write to the weights before a step's update, which a rescue must not save.",
    STEPS,
    is_optional=True,
)

UNEVEN_INPUTS = Declaration(
    Feature.RUN,
    "torch.distributed.algorithms.Join.{__enter__,__exit__}",
    "Leave out our collectives while a rank waits in `Join`.",
    ALWAYS,
    is_permanent=True,
)

JOINED_RANKS = Declaration(
    Feature.RUN,
    "torch.distributed.algorithms.Join.notify_join_context",
    "Inside a `Join` block, read how many ranks still have data.",
    ALWAYS,
)

FETCHES = Declaration(
    Feature.RUN,
    "torch.utils.data._utils.fetch.{_MapDatasetFetcher.fetch,_IterableDatasetFetcher.fetch,"
    "_IterableDatasetFetcher.__init__}",
    "See what a fetch changes in its dataset, so that a restart can restore it.",
    ALWAYS,
    is_permanent=True,
    is_optional=True,
)

LOADER_ITERATORS = Declaration(
    Feature.RUN,
    "<loader>.{_get_iterator,worker_init_fn,collate_fn,sampler,batch_sampler,generator} "
    "<iterator>._get_data",
    "Start a loader at its restored position, and save and restore the random state and the "
    "dataset in each of its workers.",
    ALWAYS,
    registered_in="data/workers data/framework data/positioned integrations/loops/loader_methods",
)

ADDED_GROUPS = Declaration(
    Feature.RUN,
    "<optimizer>.add_param_group",
    "While a restart repeats its start-up hooks, let them add a group that is restored already.",
    AROUND_STEPS,
    registered_in="training/rewind",
)

STREAM_ENDS = Declaration(
    Feature.RUN,
    "torch.utils.data._utils.worker._IterableDatasetStopIteration",
    "Send the state that a loader's persistent worker has after the last batch of its stream.",
    ALWAYS,
    is_permanent=True,
)

FETCHED_FILES = Declaration(
    Feature.RUN,
    "sys.addaudithook",
    "Note the files that a fetch opens. A dataset's cache is restored only if they still exist.",
    ALWAYS,
    is_permanent=True,
    registered_in="data/fetch_watch",
)

PROGRESS_TASKS = Declaration(
    Feature.RUN,
    "rich.progress.Progress.add_task",
    "Save the tasks of a progress bar, whose handles mean nothing to a restarted script.",
    ALWAYS,
    is_permanent=True,
    is_optional=True,
)

FP8_SCALES = Declaration(
    Feature.RUN,
    "transformer_engine.pytorch.{module.base,ops.op}.{pickle,should_load_extra_state_pickle}",
    "Load Transformer Engine's scales as data, without unpickling them.",
    ALWAYS,
    is_permanent=True,
)

OPTIMIZER_HOOKS = Declaration(
    Feature.RUN,
    "register_optimizer_step_{pre,post}_hook register_step_{pre,post}_hook",
    "See each update, scale its learning rate if asked, hold it until a snapshot has left the "
    "device, and move restored state after a model that has moved.",
    ALWAYS,
    registered_in="training/optimizer_hooks training/batch_scaling snapshot/capture/device_copy "
    "state/optimizer_state",
)

BUCKET_ORDER = Declaration(
    Feature.RUN,
    "register_post_accumulate_grad_hook",
    "In the first step, record the order of DDP's gradients, which decides the bits of their sum.",
    AROUND_STEPS,
    registered_in="training/own_loops/ddp_buckets",
)

REMOVED_PARAMETERS = Declaration(
    Feature.RUN,
    "register_post_accumulate_grad_hook",
    "Notice if a parameter that has left the model is still trained.",
    FROM_TRAINING,
    is_permanent=True,
    registered_in="state/removed_parameters",
)

BUCKET_REPLAY = Declaration(
    Feature.RUN,
    "<ddp>._run_ddp_forward",
    "At a restart, give DDP that order again in a pass that computes nothing.",
    AROUND_STEPS,
)

SHAPE_INFERENCE = Declaration(
    Feature.RUN,
    "<stage>._prepare_forward_infra",
    "At a restart, undo the draws and the changed buffers of a pipeline's extra first pass.",
    AROUND_STEPS,
)

LAZY_MODULES = Declaration(
    Feature.RUN,
    "register_forward_pre_hook _register_load_state_dict_pre_hook",
    "Give a lazy module its own hooks back, when a run goes back to before its first batch.",
    STEPS,
    registered_in="state/model_state",
)

RECOMPUTED_PRODUCTS = Declaration(
    Feature.RUN,
    "torch.library.Library",
    "Compute matrix products twice if `UNBROKEN_VERIFY` has a share.",
    ALWAYS,
    is_permanent=True,
    registered_in="compat/kernels",
)

INJECTED_FLIPS = Declaration(
    Feature.RUN,
    "register_hook",
    "Flip a bit of a gradient if `UNBROKEN_FAULTS` asks for it, to test the checks.",
    STEPS,
    registered_in="training/integrity/flips",
)

COMPILE_CACHES = Declaration(
    Feature.RUN,
    "register_start_callback",
    "Before `torch.compile` first compiles, fill this host's caches from the run folder.",
    AROUND_STEPS,
    registered_in="compat/compilers",
)

STOP_SIGNALS = Declaration(
    Feature.RUN,
    "signal.signal",
    "Finish and commit the step at SIGTERM, SIGUSR1 or Ctrl-C. The script's own handler still "
    "runs. Loader workers ignore these signals.",
    AROUND_STEPS,
    registered_in="worker/preempt worker/interrupt core/host/os",
)

WATCHDOG_SIGNALS = Declaration(
    Feature.RUN,
    "faulthandler.register libc.signal",
    "Let the watchdog read the stacks of a rank that hangs, and then end it.",
    AROUND_STEPS,
    registered_in="core/host/os",
)

BACKEND_ABORTS = Declaration(
    Feature.RUN,
    "register_abort_hook _set_terminate",
    "Delay the abort of NCCL or Gloo until the last step is rescued or the hang is diagnosed.",
    FROM_TRAINING,
    registered_in="training/rescue/script_groups diagnosis/gloo_abort",
)

LAST_WRITE = Declaration(
    Feature.RUN,
    "atexit.register",
    "Close the run and its process groups, and wait until the last checkpoint is durable.",
    ALWAYS,
    registered_in="training/session/session training/session/ending "
    "training/collectives/exchange integrations/dcp/session diagnosis/gloo_abort",
)

ALLOCATOR = Declaration(
    Feature.RUN,
    "mallopt",
    "If the state is in host memory and above 64 MiB, keep freed memory in glibc's heap. "
    "`GLIBC_TUNABLES` turns this off.",
    ALWAYS,
    is_permanent=True,
    registered_in="training/session/heap",
)

# Another number of ranks

TRAINER_BATCH = Declaration(
    Feature.RESIZE,
    "<args>.{gradient_accumulation_steps,average_tokens_across_devices} "
    "<trainer>.current_gradient_accumulation_steps accelerate.Accelerator.num_processes "
    "<accelerator>.backward <gradient_state>.plugin_kwargs <loader>.batch_sampler",
    "Keep each step's samples and their weights in a Hugging Face Trainer.",
    AROUND_STEPS,
)

LIGHTNING_BATCH = Declaration(
    Feature.RESIZE,
    "<trainer>.{accumulate_grad_batches,limit_train_batches,val_check_interval,val_check_batch} "
    "<loop>.{_training_step,_update_learning_rates,_should_check_val_fx} <progress>.ready "
    "<loader>.batch_sampler",
    "Keep each step's samples, their weights and the validations' steps under Lightning.",
    AROUND_STEPS,
)

# Skipping bad steps

SKIPPED_STEP = Declaration(
    Feature.SKIP,
    "{<optimizer>,<scheduler>}.step <accelerator>.clip_grad_norm_ "
    "<trainer>.{training_step,callbacks} "
    "<module>.{_on_before_batch_transfer,on_train_batch_end} <strategy>.batch_to_device "
    "<loop>.update_lr_schedulers",
    "For one step, let the loop count the step without computing or updating anything.",
    STEPS,
)

FAILED_FETCHES = Declaration(
    Feature.SKIP,
    "torch.utils.data._utils.fetch._MapDatasetFetcher.fetch <fetcher>.fetch",
    "Deliver a fetch's error in the place of its batch, so that the loader can go on.",
    ALWAYS,
    is_permanent=True,
)

# Hot standbys

STANDBY_VARIABLES = Declaration(
    Feature.STANDBY,
    "os._Environ.__getitem__",
    "Wait at the lookup of a variable that is not known before the promotion, and note the "
    "others, which decide the ranks that the standby can replace.",
    (Phase.STANDBY,),
)

STANDBY_EFFECTS = Declaration(
    Feature.STANDBY,
    "subprocess.Popen.__init__ os.system multiprocessing.process.BaseProcess.start "
    "socket.socket.{connect,bind}",
    "Wait before starting a program or using the network. After the promotion, these only pass "
    "each call on.",
    ALWAYS,
)

STANDBY_NATIVE_WRITES = Declaration(
    Feature.STANDBY,
    "sqlite3.{connect,dbapi2.connect} h5py.File.__init__ lmdb.open "
    "pyarrow.parquet.ParquetWriter.__init__",
    "Wait before one of these libraries writes, on a host that forbids `ptrace`.",
    STANDING_BY,
)

STANDBY_TRACER = Declaration(
    Feature.STANDBY,
    "prctl sys.meta_path",
    "Let a child trace the standby, to hold the writes of native code. Without `ptrace`, wait at "
    "the import of the libraries above.",
    STANDING_BY,
    registered_in="worker/standby/native_writes",
)

STANDBY_MEMORY = Declaration(
    Feature.STANDBY,
    "concurrent.futures.ThreadPoolExecutor.submit torch.storage._to",
    "Wait before a large allocation on the device, whose memory belongs to the running job.",
    STANDING_BY,
)

STANDBY_OPERATORS = Declaration(
    Feature.STANDBY,
    "TorchDispatchMode sys.setprofile",
    "See the operators that allocate, and stop doing so at the first one after the promotion.",
    STANDING_BY,
    registered_in="worker/standby/allocations",
)

STANDBY_GROUPS = Declaration(
    Feature.STANDBY,
    "torch.distributed.distributed_c10d._new_process_group_helper",
    "Create a process group only when all of its standbys have arrived.",
    STANDING_BY,
)

STANDBY_COLLECTIVES = Declaration(
    Feature.STANDBY,
    "torch.library.Library",
    "Enter a collective only when all of its standbys have arrived. After the set-up, the "
    "dispatcher passes over these kernels.",
    ALWAYS,
    is_permanent=True,
    registered_in="compat/kernels",
)

# The async and shadow policies

REPLACEMENT_SET_UP = Declaration(
    Feature.POLICY,
    "torch.distributed.{init_process_group,new_group,barrier,rendezvous._create_c10d_store} "
    "torch.distributed.distributed_c10d._nccl2_options "
    "torch.nn.parallel.DistributedDataParallel.__init__ "
    "torch.nn.parallel.distributed.{_verify_param_shape_across_processes,_sync_module_states}",
    "Let the replacement of a rank run its set-up alone, while the other ranks train.",
    SET_UP,
)

# `Run`

UNIT_HOOKS = Declaration(
    Feature.OWN_LOOP,
    "register_post_accumulate_grad_hook register_step_{pre,post}_hook",
    "Reduce and hash each unit's gradients as they arrive, and apply the update once.",
    STEPS,
    registered_in="training/run_loop/step/overlap training/run_loop/step/optimizers "
    "training/run_loop/verification/tap",
)

LAZY_SEEDS = Declaration(
    Feature.OWN_LOOP,
    "<module>.initialize_parameters",
    "Initialise a lazy module alike on all ranks.",
    STEPS,
)

FSDP_REDUCTION = Declaration(
    Feature.OWN_LOOP,
    "torch.distributed.fsdp._fully_shard._fsdp_param_group.foreach_reduce",
    "Before torch 2.9, apply the next row while FSDP2 reduces the gradients of the run's model.",
    FROM_TRAINING,
    is_permanent=True,
)

FSDP_COLLECTIVES = Declaration(
    Feature.OWN_LOOP,
    "torch.distributed.fsdp._fully_shard._fsdp_collectives.{dist,_get_gradient_divide_factors}",
    "Sum FSDP2's gradients in a fixed order.",
    STEPS,
)

FSDP_REDUCE_SCATTER = Declaration(
    Feature.OWN_LOOP,
    "set_custom_reduce_scatter",
    "From torch 2.9, do the same through FSDP2's own interface.",
    STEPS,
    registered_in="compat/fsdp",
)

# Single commands

TRIAL_EVALUATIONS = Declaration(
    Feature.COMMAND,
    "torch.nn.Module.eval",
    "Let `unbroken check` go on until it has seen an evaluation.",
    FROM_TRAINING,
    is_permanent=True,
)

TRIAL_FILES = Declaration(
    Feature.COMMAND,
    "sys.addaudithook",
    "Mark the outputs that a resume of `unbroken check` must repeat.",
    ALWAYS,
    is_permanent=True,
    registered_in="worker/job_files/check",
)

TRIAL_SYSTEM_CALLS = Declaration(
    Feature.COMMAND,
    "prctl",
    "Start a trial of `unbroken check` under a seccomp filter, so that its tracer sees only the "
    "calls that change files.",
    ALWAYS,
    is_permanent=True,
    registered_in="worker/job_files/system_calls",
)

LEAVING_SAVE = Declaration(
    Feature.COMMAND,
    "<args>.{save_only_model,save_total_limit,push_to_hub}",
    "Let `unbroken leave` save a whole checkpoint of the Trainer, without removing another.",
    STEPS,
)

LEAVING_SIGNAL = Declaration(
    Feature.COMMAND,
    "signal.signal",
    "Let `unbroken leave` wait for the launcher's stop after that save.",
    FROM_TRAINING,
    is_permanent=True,
    registered_in="integrations/leaving",
)

EXPORTED_ENUMS = Declaration(
    Feature.COMMAND,
    "enum.Enum.__reduce_ex__",
    "Let `unbroken export` write enums that Megatron-LM accepts.",
    NO_JOB,
)

ROWS = {name: row for name, row in globals().items() if isinstance(row, Declaration)}
"""The rows above by name, in their order."""
