"""The private names of other libraries that a snapshot or a restore needs, and a check for them.

Without the check, a renamed one would show in the middle of the training, or at its first restore.
Names that only some supported versions have, or that only save time, are not listed.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import inspect
from collections.abc import Iterable, Iterator, Mapping

Names = Mapping[str, str]
"""Names that are separated by spaces, for each owner.

An owner is "module" or "module:Class". A leading dot stands for the package of the class in use,
and "" for that class itself.
"""

TORCH: Names = {
    "torch:Tensor": "_version _backward_hooks _post_accumulate_grad_hooks",
    "torch.nn:Module": """
        _parameters _buffers _modules _non_persistent_buffers_set _forward_pre_hooks
        _state_dict_hooks _load_state_dict_pre_hooks _load_state_dict_post_hooks
        _save_to_state_dict _load_from_state_dict _forward_hooks _backward_hooks _backward_pre_hooks
    """,
    "torch.nn.modules.batchnorm": "_NormBase",
    "torch.nn.modules.dropout": "_DropoutNd",
    "torch.distributed.distributed_c10d": "_get_default_store _world",
    "torch.utils.data.dataloader": """
        _BaseDataLoaderIter _SingleProcessDataLoaderIter _MultiProcessingDataLoaderIter
    """,
    "torch.utils.data:DataLoader": "_get_iterator _iterator _index_sampler",
    "torch.utils.data.dataloader:_MultiProcessingDataLoaderIter": """
        _dataset _get_data _num_workers _reset _sampler_iter _shutdown _task_info _tasks_outstanding
        _num_yielded _index_sampler
    """,
    "torch.utils.data.dataloader:_SingleProcessDataLoaderIter": "_dataset_fetcher",
    "torch.utils.data._utils.fetch": "_MapDatasetFetcher _IterableDatasetFetcher",
    "torch.utils.data._utils.worker": "_IterableDatasetStopIteration",
}
"""What every job needs. Its loaders may appear only later, or inside others."""

_LIGHTNING: Names = {
    "": "_callback_connector _checkpoint_connector _logger_connector _signal_connector",
    ".trainer.connectors.callback_connector:_CallbackConnector": "_reorder_callbacks",
    ".trainer.connectors.checkpoint_connector:_CheckpointConnector": """
        _get_lightning_module_state_dict
    """,
    ".trainer.connectors.logger_connector:_LoggerConnector": """
        _callback_metrics _logged_metrics _progress_bar_metrics _first_loop_iter _current_fx
    """,
    ".loops:_FitLoop": """
        _combined_loader _data_fetcher _last_train_dl_reload_epoch _load_combined_loader_states
        _combined_loader_states_to_load _skip_backward
    """,
    ".loops:_TrainingEpochLoop": """
        _results _should_check_val_fx _on_before_fetch _on_after_fetch _is_training_done
        _should_accumulate _update_learning_rates _restarting
    """,
    ".loops:_EvaluationLoop": "_combined_loader _last_val_dl_reload_epoch",
    ".loops.optimization:_AutomaticOptimization": "_training_step",
    ".loops.fetchers:_DataFetcher": "_start_profiler _stop_profiler",
    ".utilities:CombinedLoader": "_load_state_dicts",
    ".core:LightningModule": "_on_before_batch_transfer",
    "torchmetrics:Metric": "_defaults _update_count _forward_cache _computed",
}

BY_CLASS: Mapping[str, Names] = {
    "torch.DistributedDataParallel": {
        "": "_check_reducer_finalized _comm_hooks _run_ddp_forward",
        ".distributed.algorithms:Join": "_enable _process_group _throw_on_early_termination",
    },
    "torch.DTensor": {"": "_local_tensor _spec"},
    "torch.FSDPModule": {
        "": "_get_fsdp_state",
        ".distributed.fsdp._fully_shard._fsdp_param:FSDPParam": "_module_info",
    },
    "torch.FullyShardedDataParallel": {
        "": "_handle",
        ".distributed.fsdp._flat_param:FlatParamHandle": "_use_orig_params",
        ".distributed.fsdp._flat_param:FlatParameter": """
            _params _shard_param_infos _numels _unpadded_unsharded_size _sharded_size _local_shard
        """,
    },
    "torch.GradScaler": {"": "_scale"},
    "torch.LazyModuleMixin": {
        "": "_infer_parameters _initialize_hook _lazy_load_hook _load_hook",
        ".nn:Module": "_register_load_state_dict_pre_hook",
    },
    "torchdata.StatefulDataLoader": {"": "_initial_iter_for_state_dict"},
    "accelerate.Accelerator": {"": "_models _optimizers _schedulers _dataloaders _custom_objects"},
    "transformers.Trainer": {
        "": """
            _train_batch_size _total_loss_scalar _globalstep_last_logged _load_rng_state _evaluate
            _load_best_model _created_lr_scheduler
        """,
        "accelerate:Accelerator": "_custom_objects",
    },
    "lightning.Trainer": _LIGHTNING,
    "lightning.StochasticWeightAveraging": {"": "_average_model _model_contains_batch_norm"},
    "lightning.ModelPruning": {"": "_original_layers _parameters_to_prune"},
    "torchtitan.CheckpointManager": {"": "_find_load_step"},
}
"""What an instance of a class needs, by the class's package and name."""

_LIGHTNING_PACKAGES = ("lightning.pytorch", "pytorch_lightning")


def missing_names(objects: Iterable[object]) -> list[str]:
    """Return the names that a job with these objects needs, and the installed libraries lack."""
    return missing_for(set(map(type, objects)))


def missing_for(classes: Iterable[type]) -> list[str]:
    """Like `missing_names`, for instances of these classes."""
    bases = {base for kind in classes for base in kind.__mro__}
    missing = set(_missing(TORCH, object, "torch"))
    for base in bases:
        module = str(base.__module__)
        package = next(filter(module.startswith, _LIGHTNING_PACKAGES), module.partition(".")[0])
        library = "lightning" if package in _LIGHTNING_PACKAGES else package
        missing.update(_missing(BY_CLASS.get(f"{library}.{base.__name__}", {}), base, package))
    return sorted(missing)


def _missing(needed: Names, kind: type, package: str) -> Iterator[str]:
    for place, names in needed.items():
        path = package + place if place.startswith(".") else place
        module, _, class_name = path.partition(":")
        try:
            owner = importlib.import_module(module) if module else kind
            owner = getattr(owner, class_name) if class_name else owner
        except (ImportError, AttributeError):
            yield path.replace(":", ".")
            continue
        shown = path.replace(":", ".") or f"{package}.{kind.__name__}"
        for name in names.split():
            if not hasattr(owner, name) and name not in _instance_names(owner):
                yield f"{shown}.{name}"


@functools.cache
def _instance_names(owner: object) -> set[str]:
    """Return the attributes that a class declares, or that its methods use.

    No instance is needed, because the attribute may be set later, or on an object yet to be made.
    """
    names: set[str] = set()
    for base in getattr(owner, "__mro__", ()):
        with contextlib.suppress(NameError):  # Python 3.14 evaluates them only now
            names.update(getattr(base, "__annotations__", ()))
        for value in vars(base).values():
            method = value.fget if isinstance(value, property) else value
            if inspect.isfunction(method) and inspect.isfunction(own := inspect.unwrap(method)):
                names.update(own.__code__.co_names)
    return names
