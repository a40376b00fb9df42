"""Train as if a library had renamed one private name, for each name in turn.

    renamed_names.py FOLDER STACK [NAME... | --from NAME]

The library itself must keep working, so the name is changed in all of unbroken's code instead. Each
trial imports unbroken anew, trains a new job up to a failure, and starts it again. It prints a line
of JSON with its name and its outcome.
"""

import contextlib
import dis
import functools
import hashlib
import itertools
import json
import os
import re
import runpy
import sys
import tempfile
import threading
import traceback
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType
from unittest import mock

import torch

ROOT = Path(__file__).resolve().parents[2]
SCRIPT = ROOT / "tests/scripts/unmodified/many_stacks.py"
PACKAGE = str(ROOT / "unbroken") + os.sep
LIBRARIES = ("torch", "transformers", "accelerate", "lightning", "torchmetrics")
NOT_OF_LIBRARIES = {"_asdict", "_exit", "_fields", "_getframe", "_replace", "_thread"}
"""Python's documented names."""

STEPS, FAILS_AT = 8, 7
FOCUS = {
    "fsdp2": r"sharded|unportable|fsdp|held/graph",
    "trainer": r"/integrations/|/data/|compat/transformers",
    "lightning": r"/integrations/|/data/",
    "follow": r"/integrations/|/data/|environment|allocations|model_state|kinds",
}
"""For these stacks, only the names in such files are tried. `ddp` has the others."""
PRIVATE = re.compile(r"(?<!\w)_[A-Za-z]\w*")


class Failure(Exception):
    pass


def with_inner(code):
    yield code
    for value in code.co_consts:
        if isinstance(value, CodeType):
            yield from with_inner(value)


def texts(value):
    if isinstance(value, str):
        yield value
    elif isinstance(value, tuple | frozenset):
        for member in value:
            yield from texts(member)


def names_in(code):
    return set(PRIVATE.findall(" ".join(texts((code.co_names, code.co_consts)))))


def outside_names(code):
    """Return what the code imports, has as a whole string, or uses on others than `self`."""
    found = {text for text in texts(code.co_consts) if PRIVATE.fullmatch(text)}
    for before, one in itertools.pairwise(dis.get_instructions(code)):
        is_attribute = one.opname.endswith(("_ATTR", "_METHOD")) and before.argval != "self"
        if is_attribute or one.opname.startswith("IMPORT_"):
            found.update(PRIVATE.findall(str(one.argval)))
    return found


def renamed(value, name):
    if isinstance(value, str):
        return re.sub(rf"(?<!\w){name}(?!\w)", f"{name}_gone", value) if name in value else value
    if isinstance(value, tuple | frozenset):
        return type(value)(renamed(member, name) for member in value)
    if isinstance(value, CodeType):
        fields = ("co_names", "co_consts", "co_varnames")
        return value.replace(**{field: renamed(getattr(value, field), name) for field in fields})
    return value


def in_child(work):
    """Return the result of `work`, which must be JSON, or None if its process has failed."""
    reader, writer = os.pipe()
    if not (pid := os.fork()):
        try:
            os.write(writer, json.dumps(work()).encode() + b"\n")
        except BaseException:
            traceback.print_exc()
        finally:
            sys.stderr.flush()
            os._exit(0)
    os.close(writer)
    with open(reader) as stream:
        answer = stream.readline()
    os.waitpid(pid, 0)
    return json.loads(answer or "null")


def train(stack, folder, code, fails_at=0):
    """Return the number of steps, and a digest of the weights unless it has failed."""
    script = {"__name__": "script", "__file__": str(SCRIPT)}

    def steps():
        return len(os.environ.get("ticks".upper(), ""))  # no restart restores it

    def tick():
        os.environ["ticks".upper()] = "x" * (steps() + 1)
        if steps() == fails_at:
            raise Failure

    torch.manual_seed(0)
    exec(code, script)
    with contextlib.suppress(Failure):
        state = script[stack](folder, tick).state_dict().values()
        values = [getattr(one, "to_local", one.detach)().tolist() for one in state]
        return steps(), hashlib.sha256(repr(values).encode()).hexdigest()
    return steps(), None


def attached(stack, folder, fails_at=0):
    from tests.rigs import threaded_agents
    from unbroken.core.launch.attachment import ATTACHMENT, Attachment
    from unbroken.integrations.loops.importer import hooked_code
    from unbroken.worker.attach import import_hooks

    class Patches:
        def setattr(self, *target, raising=True):
            (mock.patch.object if len(target) == 3 else mock.patch)(*target, create=True).start()

    threaded_agents.use(Patches())
    has_loops = stack in ("ddp", "fsdp2")
    if stack != "follow":
        attachment = Attachment(
            directory=str(folder / "run"), loops=has_loops, is_loop_expected=True, is_rank=True
        )
        os.environ[ATTACHMENT] = attachment.encoded()
        import_hooks.install()
    code = hooked_code(str(SCRIPT)) if has_loops else compile(SCRIPT.read_text(), SCRIPT, "exec")
    try:
        return train(stack, folder, code, fails_at)
    finally:
        threaded_agents.stop()


def trial(stack, folder, name, modules, expected):
    """Run in a process of its own. `modules` has the code of those that the stack imports."""
    log = folder / "log"
    folder.mkdir()
    for stream in (1, 2):
        os.dup2(os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND), stream)
    get_code = SourceFileLoader.get_code

    def renaming(loader, module):
        if not loader.path.startswith(PACKAGE):
            return get_code(loader, module)
        code, names = modules.get(loader.path) or (get_code(loader, module), {name})
        return renamed(code, name) if name in names else code

    SourceFileLoader.get_code = renaming
    # Both starts share these imports. One that fails is repeated there.
    for module in ("training.own_loops.own_loop", "agent.coordinator"):
        with contextlib.suppress(Exception):
            __import__(f"unbroken.{module}")
    if in_child(lambda: attached(stack, folder, FAILS_AT)) is None:
        return "refused" if "errors.Refused: " in log.read_text() else "ends the new job"
    has_warned = re.search("without snapshots|no snapshots|not attached|not prot", log.read_text())
    second = in_child(lambda: attached(stack, folder))
    if second is None:
        return "fails at the restore"
    if second[1] != expected:
        return "resumes with other weights"
    if second[0] < STEPS:
        return "protected"
    return "unprotected" if has_warned else "starts afresh in silence"


def executed_names(stack, folder):
    """Return our modules that a job and its restart import, and the names in the code that runs."""
    seen = set()

    def start(fails_at):
        def note(frame, event, argument):
            if frame.f_code.co_filename.startswith(PACKAGE):
                seen.add(frame.f_code)

        threading.settrace(note)
        sys.settrace(note)
        attached(stack, folder, fails_at)
        sys.settrace(None)
        codes = [one for one in seen if re.search(FOCUS.get(stack, ""), one.co_filename)]
        return [*{one.co_filename for one in seen}], [*set().union(*map(outside_names, codes))]

    first, second = (in_child(functools.partial(start, step)) for step in (FAILS_AT, 0))
    return {*first[0], *second[0]}, {*first[1], *second[1]}


def library_names():
    """Return the private names that the loaded libraries define or use."""
    names = set(dir(torch._C)) | set(dir(torch.Tensor))
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] in LIBRARIES:
            names.update(name.split("."))
            if isinstance(loader := vars(module).get("__loader__"), SourceFileLoader):
                with contextlib.suppress(ImportError, OSError):
                    names.update(*(one.co_names for one in with_inner(loader.get_code(name))))
    return names


def main(folder, stack, *chosen):
    os.environ |= {"UNBROKEN_LOSE_AT_MOST": "3 steps", "UNBROKEN_SNAPSHOT_EVERY": "1 step"}
    torch.set_num_threads(1)
    plain_code = compile(SCRIPT.read_text(), SCRIPT, "exec")
    imports = {"trainer": "transformers.trainer", "lightning": "lightning.pytorch"}
    for module in ("torch._dynamo", "torch.distributed.fsdp", imports.get(stack, "torch")):
        __import__(module)
    if stack == "follow":
        expected = in_child(lambda: attached(stack, folder / "plain"))[1]
    else:
        expected = in_child(lambda: train(stack, folder / "plain", plain_code))[1]
    paths, names = executed_names(stack, folder / "traced")
    modules = {}
    for path in filter(os.path.isfile, paths):
        code = SourceFileLoader("ours", path).get_code("ours")
        modules[path] = code, set().union(*map(names_in, with_inner(code)))
    names = names & library_names() - NOT_OF_LIBRARIES
    if stack in FOCUS:  # `ddp` has tried the others, and they are all checked in one place
        table = runpy.run_path(f"{PACKAGE}compat/private_names.py")["TORCH"]
        names = names - set(" ".join(table.values()).split()) | {"_get_default_store", "_NormBase"}
    names = sorted(names)
    if stack == "follow":  # a script that imports us cannot do without a whole module of torch
        names = [name for name in names if not any(f".{name}" in one for one in sys.modules)]
    if chosen[:1] == ("--from",):
        chosen = [name for name in names if name >= chosen[1]]
    print(len(names), "names:", *names, file=sys.stderr, flush=True)
    for name in ("_nothing_at_all", *(chosen or names)):
        outcome = in_child(functools.partial(trial, stack, folder / name, name, modules, expected))
        print(json.dumps([name, outcome]), flush=True)


if __name__ == "__main__":
    sys.path.insert(0, str(ROOT))
    with tempfile.TemporaryDirectory(prefix="ub") as runtime:
        os.environ["XDG_RUNTIME_DIR"] = runtime
        main(Path(sys.argv[1]), *sys.argv[2:])
