"""Find what the outermost training loop trains, and open its run."""

from __future__ import annotations

import ast
import contextlib
from types import FrameType

import torch
from torch.optim import Optimizer

from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.integrations.loops import frames, megatron_core
from unbroken.integrations.loops.features import LoopFeature
from unbroken.integrations.loops.graph import LoopGraph
from unbroken.integrations.loops.indirect_loops import (
    has_optimizer_hooks,
    optimizers_in_hooks,
    steps_in_backward,
)
from unbroken.integrations.loops.levels import Level
from unbroken.integrations.loops.passes import LOADERS
from unbroken.integrations.loops.run import LoopRun
from unbroken.integrations.loops.sites import Bindings, Site
from unbroken.integrations.loops.trained_objects import TrainedObjects
from unbroken.state.discovery.selected import Variables
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at
from unbroken.training.config import Options, configure
from unbroken.training.session.session import has_open_session
from unbroken.worker.attach.repeated_code import REPEATING
from unbroken.worker.attach.trainings import has_run, nearest_training, training
from unbroken.worker.attach.wrapping import process_rank
from unbroken.worker.job_files.own_checkpoints import train_without_run


def open_run(site: Site, frame: FrameType, bindings: Bindings | None = None) -> LoopRun | None:
    """Open a run as the outermost training loop is entered. Returns None if this loop gets none.

    `bindings` are those of a loop that trains only through its variables.
    """
    if has_open_session():  # the script uses `follow` or `Run`
        return None
    if bindings is not None and _run_predates(LoopFeature.INDIRECT_LOOPS):
        return None
    root = Level(site, frame, ordinal=0, updates_before=0)
    selected = configure(None, None, Options()).variables
    # These are the script's arbitrary objects, and the job would run without us (I23).
    found = OptionalPart(f"the protection of the loop at {site.place}").call(
        lambda: _find_objects(root, selected, bindings)
    )
    if found is None:
        train_without_run()
        return None
    graph, trained = found
    # Each iteration builds its own, as in a cross-validation. The loops inside it get the runs.
    if not trained.models:
        return None
    with contextlib.ExitStack() as exits:
        directory = exits.enter_context(training(f"the loop at {site.place}", process_rank()))
        exits.callback(LOADERS.remove)
        exits.callback(REPEATING.clear)
        if trained.megatron is not None and not trained.megatron.prepare(directory, exits):
            train_without_run()
            return None
        run = LoopRun(root, graph, trained, directory, bindings)
        if not run.start():
            return None
        run.exits.push(exits.pop_all())
    return run


def _find_objects(
    root: Level, selected: Variables, bindings: Bindings | None
) -> tuple[LoopGraph, TrainedObjects]:
    variables = frames.read(root.frame, root.live_around)
    engine_classes = megatron_core.engine_classes()
    is_left_out = megatron_core.is_left_out_of_project()
    if (engine_classes or is_left_out) and _run_predates(LoopFeature.MEGATRON_CORE):
        engine_classes = ()
        if is_left_out:
            megatron_core.add_to_project()
    graph = LoopGraph(
        variables,
        root.frame.f_globals if isinstance(root.site.scope, ast.Module) else None,
        selected,
        engine_classes,
    )
    frames.write(
        root.frame,
        {name: value for name, value in graph.variables.items() if value is not variables[name]},
    )
    modules = dict(graph.of_type(torch.nn.Module))
    if steps_in_backward() and (bindings is not None or has_optimizer_hooks(modules.values())):
        found = optimizers_in_hooks(modules.items())
        if unknown := {path: one for path, one in found.items() if graph.path_of(one) is None}:
            graph.add_enclosed(unknown)
    megatron = megatron_core.CoreTraining.find_in(graph) if engine_classes else None
    trained = TrainedObjects(graph, megatron=megatron)
    if not trained.models:
        enclosed = graph.find_enclosed()
        has_optimizer = any(issubclass(type(one), Optimizer) for one in enclosed.values())
        if (has_optimizer or trained.optimizers) and not _run_predates(LoopFeature.WIDE_SEARCH):
            graph.add_enclosed(enclosed)
            trained = TrainedObjects(graph, is_wide_search=True)
    return graph, trained


def _run_predates(feature: LoopFeature) -> bool:
    """Return True if an earlier release has passed this loop over, and given its folder to the next
    training. That run lacks the setting which says how this loop was found.
    """
    coming = nearest_training()
    if coming is None or not has_run(coming.directory):
        return False
    return feature.value not in Repository.open(tier_at(coming.directory)).facts.options["data"]
