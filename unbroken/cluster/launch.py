"""`unbroken run [torchrun's flags] script [args]`: torchrun's command line with unbroken's restart policy and exit codes."""

from __future__ import annotations

import os
import shutil
import signal
import sys
import tempfile
import uuid
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Sequence
from typing import NoReturn

import msgspec
import torch
from msgspec import Struct, structs
from torch.distributed.elastic.agent.server.api import RunResult, WorkerSpec
from torch.distributed.elastic.rendezvous import RendezvousHandler, RendezvousParameters
from torch.distributed.elastic.rendezvous.registry import get_rendezvous_handler
from torch.distributed.elastic.rendezvous.static_tcp_rendezvous import StaticTCPRendezvous
from torch.distributed.launcher.api import LaunchConfig
from torch.distributed.run import config_from_args, determine_local_world_size, get_args_parser, parse_min_max_nnodes

from unbroken.cluster.control import REPLACED_VARIABLE, SOCKET_VARIABLE, WorkerLinks
from unbroken.cluster.dashboard import DashboardSupervisor, require_dashboard
from unbroken.cluster.devices import Devices, visible
from unbroken.cluster.elastic import ElasticAgent, Surroundings
from unbroken.cluster.endpoint import Endpoint, endpoint_of, leaves_on_signal
from unbroken.cluster.forked import WORKER_COMMAND, ForkServer
from unbroken.cluster.health.launcher import supervise_health
from unbroken.cluster.health.options import HealthOptions, health_options
from unbroken.cluster.hot_standby import HotStandbys
from unbroken.cluster.multinode import MultiNodeAgent
from unbroken.cluster.policy_options import COMPENSATIONS, POLICIES, PolicyOptions, policy_options
from unbroken.cluster.policy_options import SETTINGS as POLICY_SETTINGS
from unbroken.cluster.progress import ProgressMonitor
from unbroken.cluster.settings import LAUNCH, modules
from unbroken.cluster.signals import ALWAYS, Interrupted, SignalInbox, named
from unbroken.cluster.slurm import LocalTasks, Step, fill_flags
from unbroken.cluster.task_vote import OneJob, TaskAgent, TaskVote, process_state, voting
from unbroken.core.hosts import NODE_TIMEOUT_VARIABLE, ROUND_VARIABLE, Timeouts
from unbroken.core.ports import SystemClock, environment, whole_environment
from unbroken.core.restart_policy import Failure, Options
from unbroken.core.settings import find_file, gather, read_file
from unbroken.planner.launches import LaunchRecorder

LAUNCH_FILE = "UNBROKEN_LAUNCH_FILE"
"""Names the file in which workers record their run folder. The unique path also identifies this launch's processes."""

FAILURES_FILE = "failures.json"
"""The list of failures in the log folder. It is written even if the workers' output is not kept there."""

_LAUNCH_FLAGS = ("preload", "survivors", "standby", "policy", "compensate", "shadows", "dashboard")

HARMLESS_SIGNAL = "SIGURG"
"""TorchElastic must handle at least one signal, so it gets one that is never sent."""


class Command(Struct, frozen=True, kw_only=True):
    """A parsed command line."""

    config: LaunchConfig
    endpoint: Endpoint | None
    slurm_step: Step | None
    timeouts: Timeouts
    leaves_on_signal: bool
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
    wants_json: bool
    log_dir: str | None


class Outcome(Struct, frozen=True, kw_only=True):
    """How a launch ended. `exit_code` is the launcher's, `worker_exit_codes` those of the workers that failed last, by global rank.

    `log_dir` is where the workers' output and error files and a list of all failures lie, None when nothing failed. `end_signal`: the
    signal that asked the job to end; `committed`: the newest committed step then, if the agent said. `evicted`: devices left out.
    """

    exit_code: int
    reason: str
    restarts: int
    seconds: float
    worker_exit_codes: dict[int, int]
    failures: tuple[Failure, ...]
    log_dir: str | None
    directory: str | None
    end_signal: str | None = None
    committed: int | None = None
    evicted: tuple[str, ...] = ()


class UsageError(ValueError):
    """The command line is invalid."""


def parser() -> ArgumentParser:
    """torchrun's own parser with our defaults, and --json."""
    made: ArgumentParser = get_args_parser()
    made.prog = "unbroken run"
    made.description = "Start a training script like torchrun does, and start it again when a worker dies."
    made.add_argument("--json", action="store_true", help="Print how it ended as one JSON object on the last line.")
    made.add_argument(
        "--preload",
        default=None,
        metavar="MODULES",
        help="Comma-separated modules that the fork server imports for all workers; empty turns the server off. "
        "Default: torch, and the installed libraries that the script imports.",
    )
    made.add_argument(
        "--survivors",
        default=None,
        type=str.lower,
        choices=("restart", "stay"),
        help="When a worker dies, restart all workers (default), or only that one while the others roll back in place.",
    )
    helps = {setting.name: setting.help for setting in POLICY_SETTINGS}
    made.add_argument("--policy", type=str.lower, choices=POLICIES, help=helps["policy"])
    made.add_argument("--compensate", type=str.lower, choices=COMPENSATIONS, help=helps["compensate"])
    made.add_argument("--shadows", type=int, metavar="K", help=helps["shadows"])
    made.add_argument(
        "--standby",
        default=None,
        type=str.lower,
        metavar="{plain,context,N}",
        help="What waits for a restart: plain processes (default), ones that hold a device context, or N hot standbys per node, which have "
        "built the model and hold the newest checkpoint. Each hot standby takes the memory of one more copy of the state.",
    )
    made.add_argument("--dashboard", metavar="[HOST:]PORT", help="Serve the dashboard and its /metrics on the node of rank 0.")
    made.add_argument(
        "--steer",
        action="store_true",
        help="Adapt the snapshot interval and the verify budget to the failure rate and to health risks.",
    )
    if "PET_MAX_RESTARTS" not in os.environ:
        made.set_defaults(max_restarts=None)
    helps = {
        "nnodes": "Number of nodes. With MIN:MAX, launchers beyond MAX wait as spares, and without a spare the job shrinks down to MIN.",
        "max_restarts": "Restarts without a new committed step before giving up (default: 100, and 3 equal errors before any step).",
        "nproc_per_node": "Workers per node: a number, auto, cpu, gpu or xpu. MIN:MAX starts MAX, and continues with fewer, down to MIN, "
        "when a device fails again and again.",
    }
    for action in made._actions:
        action.help = helps.get(action.dest, action.help)

    def refuse(message: str) -> NoReturn:
        raise UsageError(f"{message}; unbroken run --help lists all flags")

    made.error = refuse  # type: ignore[method-assign]
    return made


def parse(argv: Sequence[str], scratch: str, *, is_one_job: bool = False) -> Command:
    """Parse a command line or raise UsageError. Logs go to `scratch` unless --log-dir is given. See `fill_flags` for `is_one_job`."""
    made = parser()
    args = made.parse_args(list(argv))
    if args.steer:
        os.environ["UNBROKEN_STEER"] = "true"
    if args.run_path:
        made.error("--run-path is not supported: give the script itself")
    if not (args.module or args.no_python or os.path.exists(args.training_script)):
        made.error(f"no such script: {args.training_script}")
    try:
        given = {name: value for name in _LAUNCH_FLAGS if (value := getattr(args, name)) is not None}
        settings = gather(LAUNCH, given, read_file(find_file()))
        policy = policy_options(settings)
        if dashboard := settings["dashboard"].value:
            require_dashboard(dashboard[0])
    except ValueError as error:
        made.error(str(error))
    is_hot = settings["standby"].value not in ("plain", "context", 0)
    if is_hot and (args.no_python or not modules(settings["preload"].value)):
        made.error("--standby N forks its workers, so it cannot be used with --no-python or an empty --preload")
    budget = settings["max_restarts"].value if args.max_restarts is None else args.max_restarts
    has_budget = budget is not None
    args.max_restarts = budget if has_budget else Options().max_restarts
    log_dir = args.log_dir
    args.log_dir = log_dir or os.path.join(scratch, "logs")
    end_signals = args.signals_to_handle
    try:
        step = fill_flags(args, _given_flags(made, argv), whole_environment(), is_one_job=is_one_job)
        least, args.nproc_per_node = _split_range(args.nproc_per_node)
        if parse_min_max_nnodes(args.nnodes)[1] == 1 and not args.rdzv_endpoint and args.master_port is None:
            args.rdzv_backend, args.rdzv_endpoint, args.rdzv_id = "c10d", "localhost:0", str(uuid.uuid4())
            args.local_addr = args.local_addr or "127.0.0.1"  # torch would wait for minutes on a host name that does not resolve
        args.master_port = args.master_port or 29500
        local_world_size = determine_local_world_size(args.nproc_per_node)
        if local_world_size < 1:
            made.error(f"--nproc-per-node: at least 1 process, not {local_world_size}")
        min_workers = local_world_size if least is None else int(least) if least.isdecimal() else 0
        if not 1 <= min_workers <= local_world_size:
            made.error(f"--nproc-per-node: MIN:MAX needs 1 <= MIN <= MAX, not {least}:{args.nproc_per_node}")
        if local_world_size > 1 or is_hot:  # workers are only forked if it is set
            os.environ.setdefault("OMP_NUM_THREADS", "1" if local_world_size > 1 else str(torch.get_num_threads()))
        if least is not None and parse_min_max_nnodes(args.nnodes)[1] > 1:
            made.error("--nproc-per-node: MIN:MAX works on one node")
        named(end_signals)
        config, _, _ = config_from_args(args)
        script, timeouts = [args.training_script, *args.training_script_args], Timeouts(settings["node_timeout_s"].value)
        endpoint = endpoint_of(config, script, timeouts, has_spares=":" in args.nnodes)
        policy.require_workers(min_workers * config.min_nodes)
        if policy.continues and (not settings["preload"].value or (config.max_nodes > 1 and endpoint is None)):
            made.error(f"--policy {policy.name} needs the fork server (--preload) and the c10d or static rendezvous: use --policy barrier")
        if policy.continues and args.survivors == "restart":
            made.error(f"--policy {policy.name} keeps the survivors running: remove --survivors restart")
        leaves = endpoint.leaves_on_signal if endpoint else leaves_on_signal(config, default=False)
    except UsageError:
        raise
    except (ValueError, AssertionError, RuntimeError) as error:
        made.error(str(error))
    devices = _devices(config.max_nodes, local_world_size, is_elastic=min_workers < local_world_size)
    how = ["-m"] if args.module else ["--exec"] if args.no_python else []
    python = [environment("PYTHON_EXEC", sys.executable), "-u", "-m", "unbroken.cluster.worker"]
    return Command(
        config=config,
        endpoint=endpoint,
        slurm_step=step,
        timeouts=timeouts,
        leaves_on_signal=leaves,
        program=(*python, *how, args.training_script, *args.training_script_args),
        options=Options(
            max_restarts=args.max_restarts,
            same_start=None if has_budget else Options().same_start,
            devices=len(devices.names),
            min_workers=min_workers,
            max_workers=local_world_size,
        ),
        end_signals=end_signals,
        preload=modules(settings["preload"].value),
        learns_imports=settings["preload"].origin == "default",
        devices=devices,
        grace_s=settings["grace_s"].value,
        survivors="stay" if policy.continues or (is_hot and settings["survivors"].origin == "default") else settings["survivors"].value,
        policy=policy,
        standby=settings["standby"].value,
        health=health_options(settings),
        dashboard=dashboard,
        wants_json=args.json,
        log_dir=log_dir,
    )


def _given_flags(made: ArgumentParser, argv: Sequence[str]) -> set[str]:
    """Return the names of the flags that the command line or a PET_* variable sets, even to their default."""
    args = made.parse_args(list(argv), Namespace(**{action.dest: None for action in made._actions}))
    return {name for name, value in vars(args).items() if value is not None or f"PET_{name.upper()}" in os.environ}


def _split_range(workers: str) -> tuple[str | None, str]:
    """Return MIN (None if it was not given) and MAX of --nproc-per-node."""
    least, colon, most = workers.partition(":")
    return (least, most) if colon else (None, workers)


def _devices(max_nodes: int, num_workers: int, *, is_elastic: bool) -> Devices:
    """Return the workers' devices. torch is queried only when necessary, because it may have to load a driver."""
    if max_nodes > 1:
        return Devices()
    accelerator = torch.accelerator.current_accelerator() if is_elastic else None
    if accelerator is None:
        return visible(whole_environment(), num_workers, 0)
    return visible(whole_environment(), num_workers, torch.accelerator.device_count(), accelerator.type)


def launch(argv: Sequence[str], say: Callable[[str], None]) -> tuple[Outcome, bool]:
    """Run a command line to its end. Returns the outcome, and whether JSON was asked for. Takes over the process's signals."""
    restore = process_state()
    try:
        return _launch(argv, say, is_one_job=False)
    except OneJob:
        restore()
    return _launch(argv, say, is_one_job=True)


def _launch(argv: Sequence[str], say: Callable[[str], None], *, is_one_job: bool) -> tuple[Outcome, bool]:
    scratch = tempfile.mkdtemp(prefix="unbroken-run-")
    keep = False
    try:
        command = parse(argv, scratch, is_one_job=is_one_job)
        tasks = LocalTasks(command.slurm_step, argv)
        if not tasks.is_launcher:
            raise SystemExit(tasks.wait(named(command.end_signals) | set(ALWAYS), SystemClock()))
        tasks.gather()
        launch_file = os.path.join(scratch, "launch.jsonl")
        with voting(command.slurm_step, argv, launch_file, command.timeouts, say) as vote:
            outcome = _run(command, launch_file, say, vote)
        tasks.finish(outcome.exit_code)
        failed = outcome.exit_code != 0 and bool(outcome.failures)
        if failed:
            _write_failures(outcome, os.path.join(command.log_dir or os.path.join(scratch, "logs"), command.config.run_id), say)
        keep = command.log_dir is None and failed
        log_dir = command.log_dir or (os.path.join(scratch, "logs") if keep else None)
        return structs.replace(outcome, log_dir=log_dir), command.wants_json
    finally:
        if not keep:
            shutil.rmtree(scratch, ignore_errors=True)


def _run(command: Command, launch_file: str, say: Callable[[str], None], vote: TaskVote | None) -> Outcome:
    os.environ[NODE_TIMEOUT_VARIABLE] = str(command.timeouts.node_s)
    clock = SystemClock()
    started_s = clock.monotonic()
    config = command.config
    end_signals = named(command.end_signals) | set(ALWAYS)
    _set_environment(launch_file, end_signals)
    os.environ.update(command.policy.environment())
    links = _open_links(command, launch_file, say)
    monitor = ProgressMonitor(launch_file)
    inbox = SignalInbox(end_signals)
    server = ForkServer(command.preload, f"{launch_file}.imports" if command.learns_imports else "") if command.preload else None
    around = Surroundings(
        options=command.options,
        monitor=monitor,
        launches=LaunchRecorder(clock, command.log_dir),
        inbox=inbox,
        clock=clock,
        say=say,
        grace_s=command.grace_s,
        num_nodes_max=config.max_nodes,
        mark=f"{LAUNCH_FILE}={launch_file}",
        stop_file=os.environ["UNBROKEN_STOP_FILE"],
        server=server,
        devices=command.devices,
        links=links,
        standby_holds_context=command.standby == "context",
        hot_standbys=_hot_standbys(command, server, launch_file, say),
    )
    inbox.install()
    if server is not None:
        server.open()
    agent = _make_agent(command, around, vote)
    health = command.health and supervise_health(command.health, config, agent, launch_file)
    dashboard = command.dashboard and DashboardSupervisor(command.dashboard, launch_file, command.log_dir)
    result: RunResult | None = None
    interrupted: Interrupted | None = None
    try:
        result = agent.run()
    except Interrupted as error:
        interrupted = error
    finally:
        if dashboard:
            dashboard.close()
        if health:
            health.close()
        if server is not None:
            server.close()
        if links is not None:
            links.close()
        if around.hot_standbys is not None:
            around.hot_standbys.clear()
        agent.get_worker_group().spec.rdzv_handler.shutdown()
        directory = monitor.directory
        committed = monitor.committed() if agent.end_signal is not None or interrupted is not None else None
        monitor.close()
    failed = result is not None and result.is_failed()
    if interrupted is not None:
        agent.end_signal = interrupted.signal
        while_what = "waiting for other nodes" if config.max_nodes > 1 else "no worker ran yet"
        code, reason = 128 + interrupted.signal, f"{interrupted.signal.name} came while {while_what}"
    else:
        code = agent.exit_code() if failed else 0
        reason = agent.reason or "another node closed the meeting"
        if agent.end_signal is not None and not failed and command.endpoint is None:
            reason = f"{agent.end_signal.name}: {reason}"
            code = 128 + agent.end_signal if command.leaves_on_signal else 0
    end_signal = agent.end_signal.name if agent.end_signal is not None else None
    around.launches.ended(code, end_signal)
    return Outcome(
        exit_code=code,
        reason=reason if committed is None else f"{reason}; committed step {committed}",
        restarts=agent.num_restarts,
        seconds=round(clock.monotonic() - started_s, 3),
        worker_exit_codes=dict(agent.history[-1].codes) if failed and agent.history else {},
        failures=tuple(agent.history),
        log_dir=None,
        directory=directory,
        end_signal=end_signal,
        committed=committed,
        evicted=tuple(str(failure.place) for failure in agent.history if failure.evicted),
    )


def _hot_standbys(command: Command, server: ForkServer | None, launch_file: str, say: Callable[[str], None]) -> HotStandbys | None:
    if server is None or isinstance(command.standby, str) or not command.standby:
        return None
    say(f"--standby {command.standby}: each hot standby takes one more copy of the model and the optimizer state, on a worker's device")
    return HotStandbys(server, command.standby, command.program[1 + len(WORKER_COMMAND) :], f"{launch_file}.standby", say)


def _open_links(command: Command, launch_file: str, say: Callable[[str], None]) -> WorkerLinks | None:
    """Listen for the workers if survivors are to keep running."""
    if command.survivors != "stay":
        return None
    if command.config.max_nodes > 1 and command.endpoint is None:
        say("--survivors stay needs the c10d or static rendezvous on several nodes: after a failure, all workers are restarted")
        return None
    os.environ[SOCKET_VARIABLE] = path = f"{launch_file}.socket"
    return WorkerLinks(path)


def _set_environment(launch_file: str, end_signals: set[signal.Signals]) -> None:
    """Set the variables that workers inherit. Terminal hangups and keyboard signals reach workers only through the launcher."""
    more = sorted(sig.name for sig in end_signals - {signal.SIGINT, signal.SIGHUP, signal.SIGQUIT})
    os.environ["UNBROKEN_STOP_SIGNALS"] = ",".join(more)
    os.environ["UNBROKEN_LAUNCHER_PID"] = os.environ["UNBROKEN_KEEPER_PID"] = str(os.getpid())
    os.environ[LAUNCH_FILE] = launch_file
    os.environ["UNBROKEN_STOP_FILE"] = launch_file + ".stop"
    os.environ["TORCHELASTIC_SIGNALS_TO_HANDLE"] = HARMLESS_SIGNAL
    for name in (ROUND_VARIABLE, REPLACED_VARIABLE, SOCKET_VARIABLE):
        os.environ.pop(name, None)
    os.environ.pop("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", None)  # each attempt has a store of its own; rank 0 must not make another


def _make_agent(command: Command, around: Surroundings, vote: TaskVote | None) -> ElasticAgent:
    config, endpoint = command.config, command.endpoint
    assert config.logs_specs is not None, "torchrun's config always has them"
    if endpoint is not None:
        # TorchElastic asks a handler for the run id. This one is never asked to meet, so it opens no connection.
        idle = StaticTCPRendezvous(endpoint.host, endpoint.port, 0, config.max_nodes, config.run_id, 0)
        spec = _worker_spec(config, command.program, idle)
        return MultiNodeAgent(spec, config.logs_specs, around, config.log_line_prefix_template, endpoint)
    parameters = RendezvousParameters(
        backend=config.rdzv_backend,
        endpoint=config.rdzv_endpoint,
        run_id=config.run_id,
        min_nodes=config.min_nodes,
        max_nodes=config.max_nodes,
        local_addr=config.local_addr,
        **config.rdzv_configs,
    )
    spec = _worker_spec(config, command.program, get_rendezvous_handler(parameters))
    if vote is not None:
        return TaskAgent(spec, config.logs_specs, around, config.log_line_prefix_template, vote)
    return ElasticAgent(spec, config.logs_specs, around, config.log_line_prefix_template)


def _worker_spec(config: LaunchConfig, program: tuple[str, ...], handler: RendezvousHandler) -> WorkerSpec:
    """Build the spec as torchrun does."""
    host, _, port = config.rdzv_endpoint.strip().rpartition(":") if config.rdzv_backend == "static" else ("", "", "")
    return WorkerSpec(
        role=config.role,
        local_world_size=config.nproc_per_node,
        entrypoint=program[0],
        args=program[1:],
        rdzv_handler=handler,
        max_restarts=config.max_restarts,
        monitor_interval=max(config.monitor_interval, 1e-4),
        master_addr=host or None,
        master_port=int(port) if port else None,
        local_addr=config.local_addr,
        event_log_handler=config.event_log_handler,
        numa_options=config.numa_options,
        duplicate_stdout_filters=config.duplicate_stdout_filters,
        duplicate_stderr_filters=config.duplicate_stderr_filters,
        virtual_local_rank=config.virtual_local_rank,
    )


def _write_failures(outcome: Outcome, folder: str, say: Callable[[str], None]) -> None:
    """Write all failures beside this launch's logs. They are also printed, in case the disk is full."""
    try:
        os.makedirs(folder, exist_ok=True)
        with open(os.path.join(folder, FAILURES_FILE), "wb") as file:
            file.write(msgspec.json.format(msgspec.json.encode(outcome.failures)))
    except OSError as error:
        say(f"could not write {FAILURES_FILE}: {error}")
