"""The command line of `unbroken run`: torchrun's flags, our own, and the launcher settings.

Start at `parse`. A flag is *typed* if it is on the command line, and *given* also if one of
torchrun's PET_* variables sets it. `is_command` means that the program is attached as one process,
as in `--attach DIR -- bash job.sh`. Otherwise this launcher starts the script's ranks.
"""

from __future__ import annotations

import os
import shutil
import uuid
from argparse import SUPPRESS, ArgumentParser, BooleanOptionalAction, Namespace, _ArgumentGroup
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NoReturn, cast

from msgspec import Struct, structs

from unbroken.cluster.dashboard import require_dashboard
from unbroken.cluster.flags.attach import as_one_job, attach, only_launches, tasks_to_compare
from unbroken.cluster.flags.own_imports import may_import_unbroken
from unbroken.cluster.launcher.budget import Budget, budget_options
from unbroken.cluster.launcher.signals import named
from unbroken.cluster.leader.endpoint import Endpoint, endpoint_of, leaves_on_signal, own_endpoint
from unbroken.cluster.slurm import PORTS, Step, fill_flags, undecided_step
from unbroken.cluster.without_torchrun import CommandConfig, bare_parser
from unbroken.compat.torchrun import (
    LaunchConfig,
    distributed,
    newer_option,
    node_range,
    worker_count,
)
from unbroken.core.errors import Refused
from unbroken.core.host.hosts import Timeouts
from unbroken.core.launch.attachment import Attachment
from unbroken.core.launch.trial import trial_in_force
from unbroken.core.options.policy_options import (
    COMPENSATIONS,
    NEEDS_RUN,
    POLICIES,
    PolicyOptions,
    policy_options,
)
from unbroken.core.options.policy_options import SETTINGS as POLICY_SETTINGS
from unbroken.core.options.settings import (
    Found,
    early_option,
    find_file,
    in_force,
    read_file,
    section_of,
)
from unbroken.core.ports import whole_environment
from unbroken.core.restarts.devices import VARIABLES, Devices, visible
from unbroken.core.restarts.restart_policy import Options
from unbroken.core.scheduler.platforms import Copy
from unbroken.health.options import HealthOptions, health_options
from unbroken.launch_options import LAUNCH, modules
from unbroken.planner.quantities import Money
from unbroken.worker.link import Ranked

_LAUNCH_FLAGS = (
    *("preload", "survivors", "standby", "policy", "compensate", "shadows", "dashboard"),
    *("price", "budget", "on_budget"),
)


class Command(Struct, frozen=True, kw_only=True):
    """A parsed command line.

    Attributes:
        has_rendezvous: Several launchers elect a leader. Otherwise this one leads itself.
        leaves_on_signal: A signal ends only this node's part in the job.
        replaces_signalled: A signal to some workers alone restarts them, and does not end the job.
        program: The arguments of `python -m unbroken.worker`.
        attached_step: The Slurm step, if its tasks are one job provided that they attach the same
            folder.
        rdzv_conf: `--rdzv-conf` as it was given. The `config` of an attached command lacks it.
        warnings: About the options that an attached job ignores.
    """

    config: LaunchConfig
    endpoint: Endpoint
    has_rendezvous: bool
    node_name: str
    slurm_step: Step | None
    attached_step: Step | None
    requeues: bool
    leaves_on_signal: bool
    replaces_signalled: bool
    program: tuple[str, ...]
    options: Options
    end_signals: str
    preload: tuple[str, ...]
    learns_imports: bool
    devices: Devices
    grace_s: float
    survivors: str
    policy: PolicyOptions
    standby: str | int
    health: HealthOptions | None
    dashboard: tuple[str, int] | None
    price: Money | None
    budget: Budget | None
    wants_json: bool
    log_dir: str | None
    attachment: Attachment | None
    rdzv_conf: str
    warnings: tuple[str, ...] = ()


class UsageError(ValueError):
    """The command line is invalid."""


def parser() -> ArgumentParser:
    """Return torchrun's parser, with our flags and defaults. This imports torch."""
    return _with_own_flags(distributed().run.get_args_parser())


def parser_for(argv: Sequence[str]) -> ArgumentParser:
    """Return a parser for these arguments. torch is imported only if they need its flags."""
    return parser() if _needs_torchrun(argv) else _with_own_flags(bare_parser())


def _needs_torchrun(argv: Sequence[str]) -> bool:
    """Return False if `argv` attaches to a command, and nothing gives a flag of torchrun."""
    variables = whole_environment()
    if any(name.startswith("PET_") for name in variables) or undecided_step(variables):
        return True
    try:
        return _with_own_flags(bare_parser()).parse_args(list(argv)).attach is None
    except UsageError:
        return True


def _with_own_flags(made: ArgumentParser) -> ArgumentParser:
    made.prog = "unbroken run"
    made.usage = "%(prog)s --attach DIR [flags] -- COMMAND\n       %(prog)s [flags] SCRIPT [args]"
    made.description = (
        "Run a training command unchanged, restart it after a failure, and resume it from DIR. "
        "Without --attach, start a script as torchrun does, and restart it."
    )
    made.add_argument(
        "--json",
        action="store_true",
        help="Print how it ended as one JSON object on the last line.",
    )
    _add_attach_flags(made.add_argument_group("to protect an unchanged command"))
    made._action_groups.insert(0, made._action_groups.pop())  # before torchrun's many flags
    _add_restart_flags(made)
    _add_budget_flags(made)
    made.add_argument(
        "--dashboard",
        metavar="[HOST:]PORT",
        help="Serve the dashboard and its /metrics on the node of rank 0.",
    )
    made.add_argument(
        "--steer",
        action="store_true",
        help=(
            "Adapt the snapshot interval and the verify budget to the failure rate and to health "
            "risks."
        ),
    )
    if "PET_MAX_RESTARTS" not in os.environ:
        made.set_defaults(max_restarts=None)
    helps = {
        "nnodes": (
            "Number of nodes. With MIN:MAX, launchers beyond MAX wait as spares, and without a "
            "spare the job shrinks down to MIN."
        ),
        "max_restarts": (
            "Restarts without a new checkpoint before giving up (default: 100, and 3 equal errors "
            "before any step)."
        ),
        "nproc_per_node": (
            "Workers per node: a number, auto, cpu, gpu or xpu. MIN:MAX starts MAX, and continues "
            "with fewer, down to MIN, when a device is broken and has no spare."
        ),
    }
    for action in made._actions:
        action.help = helps.get(action.dest, action.help)

    def refuse(message: str) -> NoReturn:
        raise UsageError(f"{message}; unbroken run --help lists all flags")

    made.error = refuse  # type: ignore[method-assign]
    return made


def _add_attach_flags(made: _ArgumentGroup) -> None:
    made.add_argument(
        "--attach",
        metavar="DIR",
        help=(
            "Protect an unchanged job, and keep its run in DIR. The job may have its own loop, or "
            "use the Hugging Face Trainer, Lightning, torchtitan, Megatron-LM or verl. The script "
            "may be any command, after `--`. The other flags override those of a launcher inside "
            "the command."
        ),
    )
    made.add_argument(
        "--loops",
        action=BooleanOptionalAction,
        help=(
            "A training loop without a trainer is protected by default, by adding hooks to it in "
            "memory. --loops looks for one also in a program that imports a trainer or unbroken, "
            "and --no-loops never does."
        ),
    )
    made.add_argument(
        "--loops-in",
        action="append",
        metavar="PACKAGE",
        help=(
            "Also look for the loop in this installed package. The job prints this "
            "flag if it needs it. Repeatable."
        ),
    )


def _add_budget_flags(made: ArgumentParser) -> None:
    helps = {setting.name: setting.help for setting in LAUNCH.settings}
    made.add_argument("--price", metavar="AMOUNT", help=helps["price"])
    made.add_argument("--budget", metavar="AMOUNT", help=helps["budget"])
    made.add_argument(
        "--on-budget", type=str.lower, choices=("alert", "stop"), help=helps["on_budget"]
    )


def _add_restart_flags(made: ArgumentParser) -> None:
    made.add_argument(
        "--requeue",
        action="store_true",
        help=(
            "Under Slurm, requeue the job when it has stopped for its time limit or a preemption, "
            "but not after scancel."
        ),
    )
    made.add_argument(
        "--preload",
        default=None,
        metavar="MODULES",
        help=(
            "Comma-separated modules that the fork server imports for all workers; empty turns "
            "the server off. Default: torch, and the installed libraries that the script imports."
        ),
    )
    # Beside --price, argparse would refuse this abbreviation, even among the script's arguments.
    made.add_argument("--pr", dest="preload", help=SUPPRESS)
    made.add_argument(
        "--survivors",
        default=None,
        type=str.lower,
        choices=("restart", "stay"),
        help=(
            "When a worker dies, restart all workers (default), or only that one while the others "
            "roll back in place."
        ),
    )
    helps = {setting.name: setting.help for setting in POLICY_SETTINGS}
    made.add_argument("--policy", type=str.lower, choices=POLICIES, help=helps["policy"])
    made.add_argument(
        "--compensate", type=str.lower, choices=COMPENSATIONS, help=helps["compensate"]
    )
    made.add_argument("--shadows", type=int, metavar="K", help=helps["shadows"])
    made.add_argument(
        "--standby",
        default=None,
        type=str.lower,
        metavar="{plain,context,hot,N}",
        help=(
            "What waits for a restart: plain processes (default), ones that hold a device "
            "context, or hot standbys, which run the set-up while the job trains. N keeps that "
            "many hot standbys per node, each with a copy of the state on the device."
        ),
    )


def parse(argv: Sequence[str], scratch: str, *, is_one_job: bool = False) -> Command:
    """Parse a command line, and combine it with the launcher settings.

    Args:
        argv: The arguments of `unbroken run`.
        scratch: The folder for logs, unless --log-dir is given.
        is_one_job: The tasks of the Slurm step are known to form one job.

    Raises:
        UsageError: A flag or a setting is invalid.
    """
    try:  # before the import of torch, which takes seconds
        if not {"-h", "--help"}.intersection(argv):
            section_of(LAUNCH, read_file(find_file()))
    except ValueError as error:
        _with_own_flags(bare_parser()).error(str(error))
    needs_torchrun = _needs_torchrun(argv)
    made = parser() if needs_torchrun else _with_own_flags(bare_parser())
    args = made.parse_args(list(argv))
    typed = typed_flags(made, argv)
    given = typed | {name for name in vars(args) if f"PET_{name.upper()}" in os.environ}
    log_dir, rdzv_conf = args.log_dir, args.rdzv_conf
    try:
        if (args.loops or args.loops_in) and args.attach is None:
            raise ValueError("--loops needs a run folder: add --attach DIR")
        if args.loops_in and args.loops is False:
            raise ValueError("--loops-in contradicts --no-loops: leave one out")
        attached_step = tasks_to_compare(args, given)
        attachment = None if args.attach is None else attach(made, args, given, typed, argv)
        is_command = attachment is not None and not attachment.is_rank
        # With several tasks on a node, each task's command would start all of the node's ranks, so
        # they cannot be one job.
        if is_command and attached_step is not None and max(attached_step.tasks) > 1:
            attached_step = None
        if is_one_job and attachment is not None and attached_step is not None:
            attachment = as_one_job(attachment, attached_step, args, given)
        args.log_dir = log_dir or os.path.join(scratch, "logs")
        program, settings = _program(args), _settings(args, is_command=is_command)
        warnings: tuple[str, ...] = ()
        if attachment is not None:
            wanted = _wanted_settings(args)
            warnings = _check_attached_options(args, wanted, is_command=is_command)
            if wanted["standby"].value not in (settings["standby"].value, 0):
                attachment = structs.replace(attachment, standby=str(wanted["standby"].value))
        policy, node_timeout = policy_options(settings), settings["node_timeout_s"]
        budget = budget_options(settings)
        timeouts = Timeouts(node_timeout.value, is_given=node_timeout.origin != "default")
        step = fill_flags(args, given, whole_environment(), is_one_job=is_one_job)
        _fill_rendezvous(args)
        options = _restart_options(args, settings, is_command=is_command)
        named(newer_option(args, "signals_to_handle"))
        _require_event_handler(newer_option(args, "event_log_handler"))
        if needs_torchrun:
            config: LaunchConfig = distributed().run.config_from_args(args)[0]
        else:
            config = cast("LaunchConfig", CommandConfig.of(args))
        if config.min_nodes > 1 and trial_in_force() is not None:  # no other node could join it
            raise ValueError(
                f"unbroken check runs on one node, but the command asks for {config.min_nodes}. "
                "Start it on one node, with --nnodes 1 before the --"
            )
        if on_signal := settings["on_signal"].value:
            config.rdzv_configs.setdefault("on_signal", on_signal)
        name = settings["health_node"].value
        endpoint = endpoint_of(
            config,
            [args.training_script, *args.training_script_args],
            timeouts,
            has_spares=":" in args.nnodes,
            name=name,
            outage_s=options.outage_s,
            trains_on=policy.continues,
        )
        policy.require_workers(options.min_workers * config.min_nodes)
        has_leader = config.max_nodes == 1 or endpoint is not None
        survivors = _survivors(args, settings, policy, has_leader=has_leader)
        leaves = endpoint.leaves_on_signal if endpoint else leaves_on_signal(config, default=False)
    except (ValueError, AssertionError, RuntimeError, Refused) as error:
        made.error(str(error))
    return Command(
        config=config,
        endpoint=endpoint or own_endpoint(config, timeouts, name, has_ranks=not is_command),
        has_rendezvous=endpoint is not None,
        node_name=endpoint.node.host if endpoint else name or "",
        slurm_step=step,
        attached_step=None if is_one_job else attached_step,
        requeues=args.requeue,
        leaves_on_signal=leaves,
        replaces_signalled=config.rdzv_configs.get("on_signal") != "stop",
        program=program,
        options=options,
        end_signals=newer_option(args, "signals_to_handle"),
        preload=modules(settings["preload"].value),
        learns_imports=settings["preload"].origin == "default",
        # Without a common leader, no node could tell its own device's fault from a peer's.
        devices=_devices(options) if has_leader else Devices(),
        grace_s=settings["grace_s"].value,
        survivors=survivors,
        policy=policy,
        standby=settings["standby"].value,
        health=health_options(settings),
        dashboard=settings["dashboard"].value,
        price=settings["price"].value,
        budget=budget,
        wants_json=args.json,
        log_dir=log_dir,
        attachment=attachment,
        rdzv_conf=rdzv_conf,
        warnings=warnings,
    )


def as_node(command: Command, copy: Copy, ranked: Ranked) -> Command:
    """Make an attached command one node of a job, if a platform has started it once for each node
    or rank. `copy` says which of those starts this is, and `ranked` where its ranks meet.

    The ranks keep their own port, and the launchers meet at one that follows from it.
    """
    host = f"[{ranked.host}]" if ":" in ranked.host else ranked.host
    port = PORTS[(ranked.port + len(PORTS) // 2) % len(PORTS)]
    parse_conf = distributed().elastic.rendezvous.utils._parse_rendezvous_config
    # The plain ranks would wait for a late one in `init_process_group`, by default for 30 minutes.
    patience = {"timeout": int(distributed().constants.default_pg_timeout.total_seconds())}
    conf = command.config.rdzv_configs | patience | parse_conf(command.rdzv_conf)
    config = replace(
        command.config,
        min_nodes=copy.count,
        max_nodes=copy.count,
        nproc_per_node=ranked.world_size // copy.count,
        run_id="none",
        rdzv_backend="static",
        rdzv_endpoint=f"{host}:{port}",
        # The arguments may include the rank.
        rdzv_configs=conf | {"rank": copy.index, "check_args": False},
    )
    endpoint = endpoint_of(
        config,
        list(command.program),
        command.endpoint.rules.timeouts,
        has_spares=False,
        name=command.endpoint.given_name,
        outage_s=command.options.outage_s,
    )
    assert endpoint is not None, "the static backend has one"
    node = structs.replace(endpoint.node, has_fixed_ranks=True)
    return structs.replace(
        command,
        config=config,
        endpoint=replace(endpoint, node=node),
        has_rendezvous=True,
        leaves_on_signal=endpoint.leaves_on_signal,
    )


def _program(args: Namespace) -> tuple[str, ...]:
    """Return the arguments of `python -m unbroken.worker`."""
    if args.run_path:
        raise ValueError("--run-path is not supported: give the script itself")
    if not (args.module or args.no_python or os.path.exists(args.training_script)):
        hint = (
            f". To protect a command, use: unbroken run --attach DIR -- {args.training_script} ..."
            if args.attach is None and shutil.which(args.training_script)
            else ""
        )
        raise ValueError(f"no such script: {args.training_script}{hint}")
    how = ["-m"] if args.module else ["--exec"] if args.no_python else []
    return (*how, args.training_script, *args.training_script_args)


def _wanted_settings(args: Namespace, **overrides: str) -> dict[str, Found]:
    given = {name: value for name in _LAUNCH_FLAGS if (value := getattr(args, name)) is not None}
    return in_force(LAUNCH, given | overrides)


def _settings(args: Namespace, *, is_command: bool) -> dict[str, Found]:
    """Resolve the launcher settings from flags, variables and the settings file.

    A command is a single worker without peers. The settings about peers are left to the launcher
    inside it.
    """
    if args.steer:
        os.environ["UNBROKEN_STEER"] = "true"
    given: dict[str, str] = {}
    if is_command:
        # A launcher such as torchrun gets a fork server of its own, and would only wait for ours.
        is_forked = not (args.no_python or only_launches(args))
        is_hot = is_forked and _wanted_settings(args)["standby"].value == "hot"
        given = {"survivors": "restart", "standby": "hot" if is_hot else "plain"}
        if not is_forked:
            given["preload"] = ""
    settings = _wanted_settings(args, **given)
    if settings["dashboard"].value:
        require_dashboard()
    if _has_hot_standbys(settings) and (args.no_python or not modules(settings["preload"].value)):
        raise ValueError(
            "hot standbys are forked, so they cannot be used with --no-python or an empty --preload"
        )
    if settings["standby"].value == "hot" and settings["launch_record"].value == "off":
        raise ValueError(
            "--standby hot needs the launch record to keep the standbys from the job's files: "
            "remove launch_record=off"
        )
    return settings


def _check_attached_options(
    args: Namespace, wanted: Mapping[str, Found], *, is_command: bool
) -> tuple[str, ...]:
    """Refuse or warn about the options that need `Run` (`NEEDS_RUN`), if the attached job cannot be
    using it. Returns the warnings.

    In doubt, the workers refuse a policy when they open their run.
    """
    given = {}
    for name, alternative in NEEDS_RUN.items():
        if name in wanted and wanted[name].value != wanted[name].setting.default:
            given[f"--{name} {wanted[name].value}"] = alternative
        elif (value := early_option("run", name)) is not None and name not in wanted:
            given[f"{name}={value}"] = alternative
    if not given or not (is_command or _cannot_use_run(args)):
        return ()
    if refused := [option for option in given if given[option].is_refused]:
        raise ValueError(
            f"{' '.join(refused)} needs a script that is written for unbroken.Run, and such a "
            f"script needs no --attach. {given[refused[0]].advice}"
        )
    return tuple(
        f"WARNING: {option} has no effect without unbroken.Run. {alternative.advice}."
        for option, alternative in given.items()
    )


def _cannot_use_run(args: Namespace) -> bool:
    return not (args.no_python or may_import_unbroken(args.training_script, is_module=args.module))


def _has_hot_standbys(settings: Mapping[str, Found]) -> bool:
    return settings["standby"].value not in ("plain", "context", 0)


def _require_event_handler(name: str) -> None:
    if name == "null":
        return
    try:
        distributed().elastic.events.handlers.get_logging_handler(name)
    except KeyError:
        raise ValueError(
            f"--event-log-handler: no handler is called {name!r}. Give console or null"
        ) from None


def _fill_rendezvous(args: Namespace) -> None:
    """Give the job of a single node an id of its own, unless it was given an address."""
    if node_range(args.nnodes)[1] == 1 and not args.rdzv_endpoint and args.master_port is None:
        args.rdzv_backend, args.rdzv_endpoint, args.rdzv_id = (
            "c10d",
            "localhost:0",
            str(uuid.uuid4()),
        )
    args.master_port = args.master_port or 29500


def _restart_options(
    args: Namespace, settings: Mapping[str, Found], *, is_command: bool
) -> Options:
    """Read --max-restarts and --nproc-per-node, and leave them in `args` in the form that torchrun
    accepts.
    """
    budget = settings["max_restarts"].value if args.max_restarts is None else args.max_restarts
    options = Options() if budget is None else Options(max_restarts=budget, same_start=None)
    args.max_restarts = options.max_restarts
    least, colon, args.nproc_per_node = args.nproc_per_node.rpartition(":")
    max_workers = worker_count(args.nproc_per_node)
    if max_workers < 1:
        raise ValueError(f"--nproc-per-node: at least 1 process, not {max_workers}")
    min_workers = max_workers if not colon else int(least) if least.isdecimal() else 0
    if not 1 <= min_workers <= max_workers:
        raise ValueError(
            f"--nproc-per-node: MIN:MAX needs 1 <= MIN <= MAX, not {least}:{args.nproc_per_node}"
        )
    # Workers are only forked if OMP_NUM_THREADS is set.
    if max_workers > 1 or (_has_hot_standbys(settings) and not is_command):
        import torch

        os.environ.setdefault(
            "OMP_NUM_THREADS", "1" if max_workers > 1 else str(torch.get_num_threads())
        )
    return structs.replace(
        options,
        min_workers=min_workers,
        max_workers=max_workers,
        outage_s=settings["outage_timeout_s"].value,
    )


def _survivors(
    args: Namespace, settings: Mapping[str, Found], policy: PolicyOptions, *, has_leader: bool
) -> str:
    """Return "stay" or "restart". `has_leader` is False if each node decides its own restarts."""
    if policy.continues and not (settings["preload"].value and has_leader):
        raise ValueError(
            f"--policy {policy.name} needs the fork server (--preload) and the c10d or static "
            "rendezvous: use --policy barrier"
        )
    if policy.continues and args.survivors == "restart":
        raise ValueError(
            f"--policy {policy.name} keeps the survivors running: remove --survivors restart"
        )
    chosen = settings["survivors"]
    has_count = _has_hot_standbys(settings) and settings["standby"].value != "hot"
    # `--standby N` keeps standbys that replace single workers, so it makes "stay" the default.
    return (
        "stay"
        if policy.continues or (has_count and chosen.origin == "default")
        else str(chosen.value)
    )


def typed_flags(made: ArgumentParser, argv: Sequence[str]) -> set[str]:
    """Return the names of the flags that the command line sets, even to their default."""
    unset = dict.fromkeys(vars(made.parse_args(list(argv))))
    args = made.parse_args(list(argv), Namespace(**unset))
    return {name for name, value in vars(args).items() if value is not None}


def _devices(options: Options) -> Devices:
    """Return the workers' devices.

    torch is queried only when necessary, because it may have to load a driver.
    """
    num_workers = options.max_workers
    is_listed = not whole_environment().keys().isdisjoint(VARIABLES)
    if num_workers > 1 and not is_listed:
        from unbroken.compat.pytorch import current_accelerator, device_count

        if (accelerator := current_accelerator()) is not None:
            return visible(whole_environment(), num_workers, device_count(), accelerator.type)
    return visible(whole_environment(), num_workers, 0)
