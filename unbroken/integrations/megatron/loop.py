"""Follow Megatron-LM's own training loop, for `unbroken run --attach`.

Megatron still writes its `iter_N` folders.

The loop consists of functions of `megatron.training.training`, which is therefore the "trainer".
Their names are stable and their parameters are not, so arguments are found by name.

Megatron evaluates and saves inside an iteration. To repeat that after an early snapshot, a restart
begins one iteration earlier and *passes through* it: `train_step` only returns the saved result.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from typing import Any

import torch
import torch.distributed as dist

from unbroken.data.kept_batch import StepSplit
from unbroken.integrations.adapter import Adapter, TrainingSetup
from unbroken.integrations.existing_run import ExistingRun
from unbroken.integrations.megatron import state as job
from unbroken.integrations.megatron.kept_batch import keep_default_batch, kept_batch
from unbroken.integrations.megatron.parts import LIBRARIES, MegatronParts, find_parts
from unbroken.integrations.megatron.state import RecordedBatches
from unbroken.integrations.named_checkpoints import of_megatron
from unbroken.integrations.plain_values import filled
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.state.discovery.origins import assigned_in
from unbroken.state.megatron.engine import EXTRAS_KEY, MegatronEngine
from unbroken.state.megatron.records import FLOPS
from unbroken.training.own_loops.held.roots import named_by_class
from unbroken.training.own_loops.safeguard import guarded

_LOGGED = {
    "learning_rate": "learning-rate",
    "grad_norm": "grad-norm",
    "loss_scale": "loss-scale",
    "params_norm": "params-norm",
}


class MegatronLoop(Adapter):
    """Connects one call of `pretrain` to a run.

    Megatron builds its loaders after the restore, from the numbers of samples.
    """

    declaration = declared.MEGATRON_LOOP
    package = "megatron-core"
    untested = (0, 22)

    _engine: MegatronEngine
    _parts: MegatronParts
    _plan: StepSplit | None = None
    _has_tried = False
    _has_loaded = False
    _last_step: dict[str, Any] | None = None
    """The counters before the last step and its result.

    With these, a restart passes through that iteration without computing.
    """
    _repeated: dict[str, Any] | None = None
    _is_passing_through = False
    _functions: Mapping[str, Any] = {}
    """The script's functions, by the parameter of `pretrain`."""
    _callbacks: Any = None
    """The `CallbackManager`. Older versions have none."""

    def install(self) -> None:
        self._assigned = assigned_in("megatron.training")  # before its functions are replaced
        self.wrap(
            self.trainer,
            setup_model_and_optimizer=self._setup,
            load_checkpoint=self._load,
            train=self._train,
            train_step=self._train_step,
            training_log=self._training_log,
            evaluate=self._evaluate,
            checkpoint_and_decide_exit=self._decide,
        )
        if hasattr(self.trainer, "normalize_callbacks"):
            self.wrap(self.trainer, normalize_callbacks=self._normalize_callbacks)

    def pretrain(
        self, pretrain: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        """Call Megatron's `pretrain` with the script's arguments."""
        given = _bound(pretrain, args, kwargs).arguments
        self._functions = {name: value for name, value in given.items() if callable(value)}
        self._plan = keep_default_batch(
            given.get("cfg_container"), ExistingRun(self.directory, self.run_options).planned_split
        )
        return pretrain(*args, **kwargs)

    def holds(self) -> Mapping[str, Any]:
        manager = self._callbacks
        if manager is None:
            return self._functions
        hooks = (hook for event in sorted(manager.events) for hook in manager.list_callbacks(event))
        owners = (getattr(hook, "__self__", hook) for hook in hooks)
        distinct = {id(owner): owner for owner in owners}
        return {
            **self._functions,
            **named_by_class(distinct.values()),
            "user_state": manager.user_state,
        }

    def describe(self) -> TrainingSetup:
        megatron = self.trainer
        args = megatron.get_args()
        accumulation = megatron.get_num_microbatches()
        world_size = dist.get_world_size()
        order = {
            "loader": "megatron",
            "sampler": args.dataloader_type or "single",
            "seq_length": args.seq_length,
        }
        return TrainingSetup(
            model=self._parts.chunks,
            optimizer=None,
            extras={EXTRAS_KEY: self._engine},
            settings=order
            | {
                "batch": args.micro_batch_size,
                "accumulation": accumulation,
                "world_size": world_size,
            },
            batches_per_step=accumulation * world_size,
            data_name=job.data_name(args),
            max_steps=job.train_iters(megatron),
            origin=job.origin(args, is_loaded=self._has_loaded),
            seed=args.seed,
            has_start_hooks=False,
            resplit=self._resplit,
            kept_batch=kept_batch(megatron, self._plan),
            engines={"": self._engine},
            discovery=lambda: job.global_roots(megatron, self._assigned)._replace(
                libraries=LIBRARIES
            ),
        )

    def rank_state(self) -> dict[str, Any]:
        return self._parts.rank_state()

    def load_rank_state(self, saved: Mapping[str, Any]) -> None:
        change = self.own_loop.split_change
        # On another number of ranks, `saved` may be another rank's state.
        if change is None or not change.is_resized:
            self._parts.load_rank_state(saved)

    def _resplit(self, saved: dict[str, Any], change: Any) -> int | None:
        """Tell whether another batch split continues at the first unused sample: 0 if so, else
        None.

        It does with the default sampler, which hands out one sequence of samples to all ranks.
        """
        return 0 if change.now["sampler"] == "single" else None

    # -- opening -----------------------------------------------------------------------------------

    def _normalize_callbacks(self, *args: Any, **kwargs: Any) -> Any:
        manager = self.original["normalize_callbacks"](*args, **kwargs)
        if self._callbacks is None:
            self._callbacks = manager
            self.wrap(manager, trigger=self._trigger)
        return manager

    def _load(self, chunks: Any, optimizer: Any, scheduler: Any, *args: Any, **kwargs: Any) -> Any:
        """Restore the run instead, if there is one.

        That saves reading an older checkpoint at each restart.
        """
        # With this option, the schedule is known only after Megatron's load, so `_setup` opens the
        # run.
        if not self.trainer.get_args().use_checkpoint_opt_param_scheduler:
            self._try_to_open(chunks, optimizer, scheduler)
        if self.is_resumed:
            return self._first_counters()["iteration"], self._first_counters()[FLOPS]
        self._has_loaded = True
        return self.original["load_checkpoint"](chunks, optimizer, scheduler, *args, **kwargs)

    def _setup(self, *args: Any, **kwargs: Any) -> Any:
        chunks, optimizer, scheduler = self.original["setup_model_and_optimizer"](*args, **kwargs)
        self._try_to_open(chunks, optimizer, scheduler)
        if self.is_resumed:
            job.write_progress(self.trainer, self._first_counters())
            self._parts.gather_weights()
        elif self.is_open:  # Megatron may have loaded a checkpoint since
            self._engine.progress = job.read_progress(self.trainer)
            self._parts.read_updates()
        return chunks, optimizer, scheduler

    def _first_counters(self) -> Mapping[str, Any]:
        """Return where a resumed loop begins.

        To repeat an evaluation or a save, that is one iteration earlier.
        """
        if self.own_loop.resumes_early:
            return dict(self.own_loop.rank_state["pending"]["counters"])
        return self._engine.progress

    def _try_to_open(self, chunks: Any, optimizer: Any, scheduler: Any) -> None:
        if self._has_tried or optimizer is None:
            return
        self._has_tried = True
        args = self.trainer.get_args()
        parts = find_parts(
            chunks, optimizer, scheduler, args, program="Megatron-LM", directory=self.directory
        )
        if parts is None:
            self.abandon()
            return
        self._parts, self._engine = parts, parts.engine
        self._engine.progress = job.read_progress(self.trainer)
        ExistingRun(self.directory, self.run_options).go_back_to(lambda: of_megatron(args))
        self.open()

    # -- the loop ----------------------------------------------------------------------------------

    def _train(self, *args: Any, **kwargs: Any) -> Any:
        train = self.original["train"]
        if not self.is_open:
            return train(*args, **kwargs)
        given = _bound(train, args, kwargs).arguments
        was_finished = self.is_resumed and self._is_finished() and not self.own_loop.resumes_early
        if self._callbacks is None or not self._callbacks.has_callbacks("on_train_start"):
            self._start()
        with RecordedBatches(given["train_data_iterator"]) as self._batches:
            result = train(*args, **kwargs)
        self.close()
        if was_finished:
            job.save_if_missing(self.trainer, self._engine.progress, given)
        return result

    def _start(self) -> None:
        """Finish a resume, once the loaders have drawn their seeds and the callbacks have created
        their state.
        """
        self._repeated = self.resume_step()
        self._is_passing_through = self._repeated is not None
        self.start_epoch()

    def _trigger(self, event_name: str) -> None:
        # The restored state already includes the effects of this step's callbacks.
        if self._is_passing_through and event_name in ("on_train_step_start", "on_train_step_end"):
            return
        self.original["trigger"](event_name)
        if event_name == "on_train_start" and not self.loop_phase.has_started:
            self._start()

    def _train_step(self, *args: Any, **kwargs: Any) -> Any:
        train_step = self.original["train_step"]
        if not self.is_open:
            return train_step(*args, **kwargs)
        if self._repeated is not None:
            return self._pass_through(self._repeated["result"])
        self.before_fetch()
        counters = job.read_progress(self.trainer)
        self._batches.forget()  # what Megatron has fetched for --iterations-to-skip
        count = self.trainer.get_num_microbatches()
        if self.skips_step:
            result = self._skip_step(count, args, kwargs)
        else:
            self.own_loop.computing()
            result = train_step(*args, **kwargs)
            self._record_batches(count, result[0])

        _, is_skipped, _, is_exiting, _, norm, *_ = result
        if is_exiting:  # Megatron's rerun state machine ends the job before the update
            self.abandon()
            return result
        self._engine.last_norm = norm
        self._engine.updates += not is_skipped
        self.end_step(skipped=bool(is_skipped))
        self._last_step = {"counters": counters, "result": list(result)}
        return result

    def _pass_through(self, result: list[Any]) -> tuple[Any, ...]:
        """Return the saved result of the restored step, whose evaluation or save is repeated."""
        self._repeated = None
        with self.own_loop.streams.aside():
            self._batches.skip(self.trainer.get_num_microbatches())
        self.trainer.get_rerun_state_machine().current_iteration += 1
        return tuple(filled(None, result, self._parts.device))

    @guarded
    def _keep_step(self, iteration: int) -> None:
        """Ask for an early snapshot if an evaluation or a save follows this iteration."""
        step = self._last_step
        self._last_step = None
        if (
            step is None
            or not job.evaluates_or_saves(self.trainer, iteration)
            or job.counts_warm_up(self.trainer)
        ):
            return
        flops = self._engine.progress[FLOPS]
        self._engine.progress = job.read_progress(self.trainer, iteration, flops)
        self.before_evaluation(
            counters=step["counters"] | {"iteration": iteration - 1, FLOPS: flops},
            result=step["result"],
        )

    def _record_batches(self, count: int, losses: Mapping[str, Any]) -> None:
        """Journal the step's micro-batches, with the whole loss on the first.

        Megatron has averaged the loss over the micro-batches and the replicas. Only the last
        pipeline stage knows it.
        """
        loss = losses.get("lm loss", next(iter(losses.values()), None))
        for batch in self._batches.take(count):
            self.begin_batch(batch, self.trainer.get_args().micro_batch_size)
            self.end_batch(loss)
            if loss is not None:
                loss = torch.zeros_like(loss)

    def _skip_step(self, count: int, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Use up the step's data. Megatron's own code then goes on as after an overflow."""
        self.drop(self._batches.skip(count))
        train_step = self.original["train_step"]
        given = _bound(train_step, args, kwargs).arguments

        def without_passes(value: Any) -> Any:
            return (lambda **_: [{}]) if value is given["forward_backward_func"] else value

        # Keywords stay keywords, because another library's wrapper may look for them.
        with Patch(declared.SKIPPED_STEP, given["optimizer"], step=lambda: (False, None, None)):
            return train_step(
                *map(without_passes, args),
                **{name: without_passes(value) for name, value in kwargs.items()},
            )

    def _training_log(self, *args: Any, **kwargs: Any) -> Any:
        training_log = self.original["training_log"]
        given = _bound(training_log, args, kwargs).arguments
        metrics = {
            label: given[name] for name, label in _LOGGED.items() if given.get(name) is not None
        }
        self.log({**given["loss_dict"], **metrics})
        self._keep_step(given["iteration"])
        return training_log(*args, **kwargs)

    def _evaluate(self, *args: Any, **kwargs: Any) -> Any:
        result = self.original["evaluate"](*args, **kwargs)
        self.log({f"{name} validation": loss for name, loss in (result[0] or {}).items()})
        return result

    def _decide(self, *args: Any, **kwargs: Any) -> bool:
        """End the step, after its logging, its evaluation and Megatron's own checkpoint."""
        decide = self.original["checkpoint_and_decide_exit"]
        self._is_passing_through = False
        is_exiting = bool(decide(*args, **kwargs))
        if not self.is_open:
            return is_exiting
        given = _bound(decide, args, kwargs).arguments
        self._engine.progress = job.read_progress(self.trainer, given["iteration"], given[FLOPS])
        if is_exiting and not self._is_finished():
            self.pause("Megatron-LM's exit condition")
        self.boundary(last=is_exiting or self._is_finished())
        if is_exiting:
            self.close()
        return is_exiting

    def _is_finished(self) -> bool:
        return bool(self._engine.progress["iteration"] >= job.train_iters(self.trainer))


def _bound(
    function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> inspect.BoundArguments:
    return inspect.signature(function).bind(*args, **kwargs)
