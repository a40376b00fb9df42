"""Open a run when the script enters its outermost training loop.

`hooks.loop` calls `open_run` then. It finds the model and the optimizer among the loop's variables,
takes the run folder for this training, and starts a `LoopRun`, which restores the newest snapshot
if there is one.
"""

from __future__ import annotations

import ast
import contextlib
from collections.abc import Container

import torch
from torch.optim import Optimizer

from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.integrations.library_changes import (
    fits_libraries,
    go_on_unprotected,
    warn_of_old_libraries,
)
from unbroken.integrations.loops import frames, megatron_core, project
from unbroken.integrations.loops.graph import LoopGraph
from unbroken.integrations.loops.indirect_loops import (
    generator_call,
    has_optimizer_hooks,
    optimizers_in_hooks,
)
from unbroken.integrations.loops.late_opening import EnteredLoop
from unbroken.integrations.loops.levels import Level
from unbroken.integrations.loops.loader_registry import LOADERS
from unbroken.integrations.loops.resume_option import resume_arguments
from unbroken.integrations.loops.run import LoopRun
from unbroken.integrations.loops.setup_iterators import keep_tracking
from unbroken.integrations.loops.side_loops import SIDE_LOOPS
from unbroken.integrations.loops.sites import Bindings, Site, steps_in_backward
from unbroken.integrations.loops.trained_objects import TrainedObjects
from unbroken.state.discovery.selected import Variables
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at
from unbroken.training.config import Options, configure
from unbroken.training.own_loops.joins import Block, open_blocks
from unbroken.training.session.session import has_open_session
from unbroken.worker.attach.repeated_code import REPEATING
from unbroken.worker.attach.trainings import has_run, nearest_training, training
from unbroken.worker.attach.unprotected import train_without_run
from unbroken.worker.attach.wrapping import process_rank
from unbroken.worker.plain_command import find_resume_arguments
from unbroken.worker.stepped_down import is_plain

find_resume_arguments.append(resume_arguments)


def open_run(loop: EnteredLoop, inner: Site | None) -> LoopRun | None:
    """Return the started run for an outermost training loop, or None if the loop gets no run.

    Args:
        loop: The loop, which is being entered or is waiting. See `late_opening`.
        inner: If it is waiting, the training loop that is being entered inside it.
    """
    site, bindings, is_late = loop.site, loop.bindings, inner is not None
    if has_open_session() or project.opens_its_own_run():  # with `follow` or `Run`
        return None
    if SIDE_LOOPS.is_too_frequent(site):
        return None
    root = Level(site, loop.frame, ordinal=0, updates_before=0)
    selected = configure(None, None, Options()).variables
    coming = nearest_training()
    assert coming is not None, "the hooks check the attachment"
    directory = coming.directory
    # Release 0.6.0 did not open these loops, and has given the folder to an inner or a later one.
    has_generator = site.is_in_generator or (bindings is not None and generator_call(site))
    setting = "opened" if is_late else "found" if has_generator else ""
    if setting and has_run(directory) and setting not in _stored_settings(directory):
        return None
    # After repeated errors of unbroken, the launcher may have turned this training's snapshots off.
    if is_plain(directory) and not fits_libraries(directory):
        return None
    # The search inspects the script's arbitrary objects. An error in it must not end a job that
    # would have run without unbroken (invariant I23 in docs/architecture.md). But if a run exists,
    # going on without it would lose its steps, so the error is raised, and the launcher decides.
    found = OptionalPart(
        f"the protection of the loop at {site.place}", is_own=lambda _: not has_run(directory)
    ).call(lambda: _find_objects(root, selected, bindings))
    if found is None:
        train_without_run(directory, f"the search of the loop at {site.place} has failed")
        return None
    graph, trained = found
    if not is_late:
        modules = (module for _, module in graph.of_type(torch.nn.Module))
        loop.parameters.update((id(one), one) for module in modules for one in module.parameters())
    elif open_blocks or not set() < set(map(id, trained.parameters)) <= set(loop.parameters):
        return None
    if not trained.models or SIDE_LOOPS.lacks_ranks(inner or site, trained):
        return None
    if open_blocks and not _is_last_statement(site, open_blocks[-1]):
        cause = f"the loop at {site.place} is not the last statement of its `Join` block"
        go_on_unprotected(directory, cause, "Put the `with` statement directly around the loop")
        return None
    keep_tracking()
    with contextlib.ExitStack() as exits:
        name = f"the loop at {site.place}"
        directory = exits.enter_context(training(name, process_rank(), is_loop=True))
        exits.callback(LOADERS.remove)
        exits.callback(REPEATING.clear)
        warn_of_old_libraries([*graph.objects.values(), *trained.engines])
        if trained.megatron is not None and not trained.megatron.prepare(directory, exits):
            train_without_run(directory, "it uses a feature of Megatron-Core that cannot be saved")
            return None
        run = LoopRun(root, graph, trained, directory, bindings, is_late=is_late)
        if not run.start():
            return None
        # The run has started, so the clean-up above now waits for its end.
        run.exits.push(exits.pop_all())
        if not coming.attachment.is_loop_expected:
            run.exits.callback(lambda: SIDE_LOOPS.note_run(site, run.own_loop.completed))
    return run


def _stored_settings(directory: str) -> Container[str]:
    """Return the names of the settings that `LoopRun.describe` has given this folder's run."""
    return set(Repository.open(tier_at(directory)).facts.options["data"])


def _is_last_statement(site: Site, block: Block) -> bool:
    """Return True if no code follows the loop inside the block.

    The last snapshot is taken where the ranks meet again, at the end of the block. A restart would
    run such code a second time, on the state that it has changed already.
    """
    return block.path == site.source.path and any(
        node.lineno <= block.line < site.node.lineno and node.body[-1] is site.node
        for node in ast.walk(site.scope)
        if isinstance(node, ast.With)
    )


def _find_objects(
    root: Level, selected: Variables, bindings: Bindings | None
) -> tuple[LoopGraph, TrainedObjects]:
    """Walk the objects that the loop's variables lead to, and find what is trained among them."""
    variables = frames.read(root.frame, root.live_around)
    engine_classes = megatron_core.engine_classes()
    graph = LoopGraph(
        variables,
        root.frame.f_globals if isinstance(root.site.scope, ast.Module) else None,
        selected,
        engine_classes,
    )
    # The graph has wrapped the iterators among the variables in cursors, which the script must use.
    frames.write(
        root.frame,
        {name: value for name, value in graph.variables.items() if value is not variables[name]},
    )
    # An optimizer that steps in a hook of the backward pass may be in no variable.
    modules = dict(graph.of_type(torch.nn.Module))
    if steps_in_backward() and (bindings or has_optimizer_hooks(modules.values())):
        found = optimizers_in_hooks(modules.items())
        if unknown := {path: one for path, one in found.items() if graph.path_of(one) is None}:
            graph.add_enclosed(unknown)
    megatron = megatron_core.CoreTraining.find_in(graph) if engine_classes else None
    trained = TrainedObjects(graph, megatron=megatron)
    if not trained.models:
        # Search more widely. For example, the optimizer may be an attribute of the model.
        enclosed = graph.find_enclosed()
        has_optimizer = any(issubclass(type(one), Optimizer) for one in enclosed.values())
        if has_optimizer or trained.optimizers:
            graph.add_enclosed(enclosed)
            trained = TrainedObjects(graph, is_wide_search=True)
    return graph, trained
