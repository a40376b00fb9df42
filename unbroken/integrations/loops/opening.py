"""Find what the outermost training loop trains, and open its run."""

from __future__ import annotations

import ast
import contextlib
import enum
from types import FrameType

import torch
from torch.optim import Optimizer

from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.integrations.loops import frames, megatron_core
from unbroken.integrations.loops.graph import LoopGraph
from unbroken.integrations.loops.indirect import (
    has_hooks,
    optimizers_in_hooks,
    steps_in_backward,
)
from unbroken.integrations.loops.levels import Level
from unbroken.integrations.loops.parts import FoundParts
from unbroken.integrations.loops.passes import LOADERS
from unbroken.integrations.loops.run import LoopRun
from unbroken.integrations.loops.sites import Bindings, Site
from unbroken.state.discovery.selected import Variables
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at
from unbroken.training.config import Options, configure
from unbroken.training.session.session import has_open_session
from unbroken.worker.attach.repeated_code import REPEATING
from unbroken.worker.attach.trainings import has_run, nearest_training, training
from unbroken.worker.attach.wrapping import process_rank
from unbroken.worker.job_files.own_checkpoints import train_without_run


class LoopFeature(enum.Enum):
    """A way to find loops that earlier releases lack. Its value is a stored setting of the run."""

    INDIRECT_LOOPS = "found"
    ENGINE_OBJECTS = "engine"
    WIDE_SEARCH = "search"


def open_run(site: Site, frame: FrameType, bindings: Bindings | None = None) -> LoopRun | None:
    """Open a run as the outermost training loop is entered. Returns None if this loop gets none.

    `bindings` are those of a loop that trains only through its variables.
    """
    if has_open_session():  # the script uses `follow` or `Run`
        return None
    if bindings is not None and _run_predates(LoopFeature.INDIRECT_LOOPS):
        return None
    root = Level(site, frame, 0, 0)
    selected = configure(None, None, Options()).variables
    # These are the script's arbitrary objects, and the job would run without us (I23).
    found = OptionalPart(f"the protection of the loop at {site.place}").call(
        lambda: _find_objects(root, selected, bindings)
    )
    if found is None:
        train_without_run()
        return None
    known, parts = found
    # Each iteration builds its own, as in a cross-validation. The loops inside it get the runs.
    if not parts.models:
        return None
    with contextlib.ExitStack() as exits:
        directory = exits.enter_context(training(f"the loop at {site.place}", process_rank()))
        exits.callback(LOADERS.remove)
        exits.callback(REPEATING.clear)
        if parts.megatron is not None and not parts.megatron.prepare(directory, exits):
            train_without_run()
            return None
        run = LoopRun(root, known, parts, directory, bindings)
        if not run.start():
            return None
        run.exits.push(exits.pop_all())
    return run


def _find_objects(
    root: Level, selected: Variables, bindings: Bindings | None
) -> tuple[LoopGraph, FoundParts]:
    variables = frames.read(root.frame, root.live_around)
    of_engine = megatron_core.engine_classes()
    is_left_out = megatron_core.is_left_out_of_project()
    if (of_engine or is_left_out) and _run_predates(LoopFeature.ENGINE_OBJECTS):
        of_engine = ()
        if is_left_out:
            megatron_core.add_to_project()
    known = LoopGraph(
        variables,
        root.frame.f_globals if isinstance(root.site.scope, ast.Module) else None,
        selected,
        of_engine,
    )
    frames.write(
        root.frame,
        {name: value for name, value in known.variables.items() if value is not variables[name]},
    )
    modules = dict(known.of_type(torch.nn.Module))
    if steps_in_backward() and (bindings is not None or has_hooks(modules.values())):
        found = optimizers_in_hooks(modules.items())
        if unknown := {path: one for path, one in found.items() if known.path_of(one) is None}:
            known.add_enclosed(unknown)
    megatron = megatron_core.CoreTraining.among(known) if of_engine else None
    parts = FoundParts(known, megatron=megatron)
    if not parts.models:
        enclosed = known.find_enclosed()
        has_optimizer = any(issubclass(type(one), Optimizer) for one in enclosed.values())
        if (has_optimizer or parts.optimizers) and not _run_predates(LoopFeature.WIDE_SEARCH):
            known.add_enclosed(enclosed)
            parts = FoundParts(known, is_wide=True)
    return known, parts


def _run_predates(feature: LoopFeature) -> bool:
    """Return True if an earlier release has passed this loop over, and given its folder to the next
    training. That run lacks the setting which says how this loop was found.
    """
    coming = nearest_training()
    if coming is None or not has_run(coming.directory):
        return False
    return feature.value not in Repository.open(tier_at(coming.directory)).facts.options["data"]
