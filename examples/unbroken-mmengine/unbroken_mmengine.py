"""Attach to mmengine's training loops.

Install this package, then use `unbroken run --attach runs/x -- COMMAND`.
"""

from itertools import islice
from pathlib import Path

from mmengine.model import is_model_wrapper
from mmengine.optim import OptimWrapperDict
from mmengine.runner import find_latest_checkpoint

from unbroken.integrations.adapter import Adapter, Origin, TrainingSetup, attach


def patch(module):
    attach(module.EpochBasedTrainLoop, "run", LoopAdapter)
    attach(module.IterBasedTrainLoop, "run", LoopAdapter)


class LoopAdapter(Adapter):
    package = "mmengine"
    lowest = (0, 10)
    untested = (0, 11)

    def install(self):
        loop = self.trainer
        self.runner = loop.runner
        wrapper = self.runner.optim_wrapper
        self.optim_wrappers = (
            list(wrapper.values()) if isinstance(wrapper, OptimWrapperDict) else [wrapper]
        )
        self.accumulation = self.optim_wrappers[0]._accumulative_counts
        self.has_epochs = not hasattr(loop, "dataloader_iterator")
        self.done = 0  # batches of the current epoch
        self.wrap(self.runner, call_hook=self.call_hook)
        self.wrap(loop, run_iter=self.run_iter)
        if self.has_epochs:
            self.wrap(loop, run_epoch=self.run_epoch)
        else:
            self.wrap(loop, dataloader_iterator=self.stream())
        self.open()

    def describe(self):
        loop, runner = self.trainer, self.runner
        checkpoint = runner._load_from or (loop.iter and find_latest_checkpoint(runner.work_dir))
        schedulers = runner.param_schedulers or []
        if isinstance(schedulers, dict):
            schedulers = [one for group in schedulers.values() for one in group]
        return TrainingSetup(
            model=runner.model.module if is_model_wrapper(runner.model) else runner.model,
            wrapper=runner.model,
            optimizer=[wrapper.optimizer for wrapper in self.optim_wrappers],
            scheduler=schedulers,
            extras={
                f"scaler{i}": one.loss_scaler
                for i, one in enumerate(self.optim_wrappers)
                if hasattr(one, "loss_scaler")
            },
            loader=loop.dataloader,
            restores_position=not self.has_epochs,
            dataset=loop.dataloader.dataset,
            settings={
                "loader": "mmengine",
                "epoch_length": len(loop.dataloader),
                "accumulated": self.accumulation,
                "seed": runner.seed,
            },
            batches_per_step=self.accumulation * runner.world_size,
            max_steps=-(-loop.max_iters // self.accumulation),
            origin=Origin(Path(checkpoint).name, "mmengine", loop.iter // self.accumulation)
            if loop.iter and checkpoint
            else None,
            seed=runner.seed,
        )

    def holds(self):
        return {
            f"{type(hook).__name__} {number}": hook for number, hook in enumerate(self.runner.hooks)
        }

    def rank_state(self):
        loop = self.trainer
        best = {
            key: value
            for key, value in self.runner.message_hub.runtime_info.items()
            if key.startswith("best_")
        }
        scores = {
            name: float(hook.best_score)
            for name, hook in self.holds().items()
            if hasattr(hook, "best_score")
        }
        return {
            "position": [loop.epoch, loop.iter, self.done],
            "stop": loop.stop_training,
            "best": best,
            "scores": scores,
        }

    def load_rank_state(self, saved):
        loop = self.trainer
        loop._epoch, loop._iter, self.done = saved["position"]
        loop.stop_training = saved["stop"]
        self.runner.optim_wrapper.initialize_count_status(
            self.runner.model, loop.iter, loop.max_iters
        )
        self.runner.message_hub.update_info_dict(saved["best"])
        for name, score in saved["scores"].items():
            self.holds()[name].best_score = score

    def run_epoch(self):
        self.runner.call_hook("before_train_epoch")
        self.runner.model.train()
        for batch in self.batches(self.trainer.epoch, self.done):
            self.trainer.run_iter(self.done, batch)
            self.done += 1
        self.runner.call_hook("after_train_epoch")
        self.trainer._epoch += 1
        self.done = 0

    def stream(self):
        batches = self.original["dataloader_iterator"]
        # The loop reads up to its position, and start_epoch restores the generators.
        yield from islice(batches, self.trainer.iter)
        self.start_epoch()
        while True:
            self.before_fetch()
            yield next(batches)

    def run_iter(self, *args):
        loop, batch = self.trainer, args[-1]
        if self.skips_step:
            self.drop([batch])
            loop._iter += 1
            self.runner.optim_wrapper.initialize_count_status(
                self.runner.model, loop.iter, loop.max_iters
            )
        else:
            self.begin_batch(batch)
            self.original["run_iter"](*args)
        if loop.iter % self.accumulation == 0 or loop.iter == loop.max_iters:
            self.end_step()

    def call_hook(self, name, **given):
        if name == "after_train":
            self.rewind()  # a run that was finished already has started no epoch
            self.boundary(last=True)
        self.original["call_hook"](name, **given)
        if name == "after_train_iter":
            outputs = given["outputs"] or {}
            self.end_batch(outputs["loss"] / self.accumulation if "loss" in outputs else None)
        if name in ("after_train_iter", "after_val_epoch"):
            metrics = given.get("outputs") or given.get("metrics") or {}
            self.log({key: value for key, value in metrics.items() if key != "loss"})
