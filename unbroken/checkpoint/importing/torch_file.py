"""Read `torch.save` files without unpickling them.

1. Check the zip: uncompressed members only, valid CRCs, no overlaps, no duplicate names.
2. Parse the pickle into a description (`pickles`), and check its calls and storage sizes.
3. Build tensors and plain data from the description (`values`).

In a description, a `Made` is a call that the pickle would make, and a `Global` the name of a class
or function. A `Table` is a dict, and an `Elsewhere` refers to a tensor's storage in the zip.

`torch.load(weights_only=True)` still allows huge allocations, checks no checksums and refuses
configuration objects.
"""

from __future__ import annotations

import io
import re
import struct
import zipfile
import zlib
from collections.abc import Callable, Iterator
from typing import Any, BinaryIO

import torch

from unbroken.checkpoint.importing.files import printable, size_of
from unbroken.checkpoint.importing.values import (
    ARRAYS,
    BUILDERS,
    SCALARS,
    STORAGE_DTYPES,
    TENSORS,
    ValueBuilder,
)
from unbroken.core.errors import Damaged, Refused
from unbroken.core.interpreter.pickles import (
    Elsewhere,
    Global,
    Made,
    Table,
    describe_pickle,
    everything,
    inner,
)
from unbroken.core.limits import MAX_JSON_BYTES
from unbroken.core.readable.amounts import abbreviate
from unbroken.state import tensors

MAGIC = b"PK\x03\x04"

_TENSOR_CLASSES = ("torch.Tensor", "torch.nn.parameter.Parameter")
_KNOWN = {
    *BUILDERS,
    *STORAGE_DTYPES,
    *_TENSOR_CLASSES,
    "numpy.ndarray",
    *(f"torch.{name}" for name in tensors.DTYPES),
}
_CONSTRUCTOR = re.compile(
    r".*\._*[A-Z]\w*|(collections|datetime)\.\w+|builtins\.(getattr|frozenset|x?range|slice)|"
    r"copy_?reg\._reconstructor|functools\.partial"
)
"""Calls whose arguments and state are the content of the object.

Neither these nor any others are executed.
"""

_PLAIN_DTYPE = re.compile(r"[<>|=]?([biufcSUMm?])([0-9]{0,6})")

MAX_UNFOLDED = 4
"""Limit on total tensor size as a multiple of the file size.

Many views of one storage are small on disk but large once copied.
"""


def read_torch_file(path: str, *, pass_over: bool = False) -> Any:
    """Read a file written by `torch.save`.

    Tensors are on the CPU and memory-map the file; other objects are read as data.

    Args:
        path: The file.
        pass_over: Also read calls of unknown functions as data.

    Raises:
        Refused: The file needs code to be understood, or has the format of torch before 1.6.
        Damaged: The file is truncated or corrupt.
    """
    size = size_of(path)
    with open(path, "rb") as file:
        if file.read(4) != MAGIC:
            raise Refused(
                f"{path}: is not in the zip format of torch 1.6 and later. If you trust it, save "
                f"it again:\n{_resaving(path, [])}"
            )
        # Map the file that is open, even if its name has been replaced since.
        content = torch.UntypedStorage.from_file(f"/proc/self/fd/{file.fileno()}", False, size)
        return _read(file, content, path, pass_over=pass_over)


def read_torch_bytes(data: bytes, path: str) -> Any:
    """Like `read_torch_file`, for bytes from a larger file. `path` is used in errors."""
    if data[:4] != MAGIC:
        raise Damaged(path, "was not written by torch.save")
    return _read(
        io.BytesIO(data),
        torch.frombuffer(bytearray(data), dtype=torch.uint8).untyped_storage(),
        path,
    )


def read_integer(path: str, key: str) -> int:
    """Return a number from the dict in a `torch.save` file, without reading its tensors.

    Raises Damaged if it has none.
    """
    try:
        with zipfile.ZipFile(path) as archive:
            (name,) = (
                name for name in archive.namelist() if re.fullmatch(r"[^/]+/data\.pkl", name)
            )
            with archive.open(name) as stream:
                described = describe_pickle(stream.read(MAX_JSON_BYTES), path)
    except (zipfile.BadZipFile, zlib.error, EOFError, ValueError) as error:
        raise Damaged(path, f"is damaged or cut short ({error})") from error
    value = described.get(key) if isinstance(described, Table) else None
    if not isinstance(value, int):
        raise Damaged(path, f"holds no {key}")
    return value


def is_torch_file(path: str) -> bool:
    """Return True if the file starts like a `torch.save` file of any version."""
    with open(path, "rb") as file:
        head = file.read(2)
    return head == MAGIC[:2] or head[:1] == b"\x80"


def _read(file: BinaryIO, content: Any, path: str, *, pass_over: bool = False) -> Any:
    size = content.nbytes()
    members, raw = _members(file, size, path)
    described = describe_pickle(raw, path)
    if not pass_over and (_is_object(described) or _needs_code(described)):
        raise Refused(_unsafe(path, described))
    for one in everything(described):
        if isinstance(one, Made) and (one.name in _KNOWN or not one.name):
            _check_call(one, path)
        elif isinstance(one, Elsewhere):
            _check_storage(one.id, members, path)

    def storage(key: str) -> Any:
        span = members[f"data/{key}"]
        return content[span.start : span.stop]

    return _build(described, storage, path, size)


def _span(file: BinaryIO, info: zipfile.ZipInfo) -> range:
    """Return the position of a member's bytes, which follow its local header, name and
    extra field.
    """
    file.seek(info.header_offset + 26)
    start = info.header_offset + 30 + sum(struct.unpack("<HH", file.read(4)))
    return range(start, start + info.file_size)


def _members(file: BinaryIO, size: int, path: str) -> tuple[dict[str, range], bytes]:
    """Verify the zip. Returns the position of each member by name, and the pickle."""
    try:
        with zipfile.ZipFile(file) as archive:
            infos = archive.infolist()
            _check_zip(infos, size, path)
            root = next(
                (
                    name.removesuffix("data.pkl")
                    for name in archive.namelist()
                    if re.fullmatch(r"[^/]+/data\.pkl", name)
                ),
                None,
            )
            if root is None:
                raise Refused(
                    f"{path}: is a zip file, but was not written by torch.save (it holds no "
                    "data.pkl)"
                )
            if f"{root}constants.pkl" in archive.namelist():
                raise Refused(
                    f"{path}: is a TorchScript program, which is code: save its state_dict() with "
                    "torch.save instead"
                )
            raw = b""
            # After `torch.serialization.set_crc32_options(False)`, all checksums are 0. zipfile
            # skips the check for a member without the attribute.
            if all(info.CRC == 0 for info in infos):
                for info in infos:
                    del info.CRC
            for info in infos:
                with archive.open(info) as stream:  # its reader compares the CRC at the end
                    if info.filename == f"{root}data.pkl":
                        raw = stream.read(MAX_JSON_BYTES)
                    elif info.filename == f"{root}byteorder" and stream.read(8) == b"big":
                        raise Refused(
                            f"{path}: was written on a big-endian machine; load and save it again "
                            "with torch on this one"
                        )
                    while stream.read(1 << 20):
                        pass
    except (
        zipfile.BadZipFile,
        zlib.error,
        EOFError,
        OSError,
        ValueError,
        RuntimeError,
        NotImplementedError,
        OverflowError,
    ) as error:
        raise Damaged(path, f"is damaged or cut short ({error})") from error
    return {info.filename.removeprefix(root): _span(file, info) for info in infos}, raw


def _check_zip(infos: list[zipfile.ZipInfo], size: int, path: str) -> None:
    names = [info.filename for info in infos]
    if len(set(names)) != len(names):
        raise Damaged(path, "holds two members of one name")
    for info in infos:
        if (
            info.compress_type != zipfile.ZIP_STORED
            or info.file_size != info.compress_size
            or info.flag_bits & 1
        ):
            raise Refused(
                f"{path}: its member {info.filename[:100]!r} is compressed or encrypted, which "
                "torch.save never does"
            )
        if (
            info.filename.startswith("/")
            or ".." in info.filename.split("/")
            or "\\" in info.filename
        ):
            raise Refused(
                f"{path}: its member {info.filename[:100]!r} has a name that leads out of it"
            )
        if info.filename.endswith("/data.pkl") and info.file_size > MAX_JSON_BYTES:
            raise Refused(
                f"{path}: its pickle has {info.file_size} bytes, where at most {MAX_JSON_BYTES} "
                "are read"
            )
    last = 0
    for info in sorted(infos, key=lambda info: info.header_offset):
        if info.header_offset < last:
            raise Damaged(path, f"its member {info.filename[:100]!r} overlaps another one")
        last = info.header_offset + 30 + info.file_size  # a local header has at least 30 bytes
    if last > size:
        raise Damaged(path, f"is cut short: {size} bytes where at least {last} must be")


def _check_storage(told: Any, members: dict[str, range], path: str) -> None:
    """Check a tensor's declared storage against the archive member that holds it."""
    if not (
        isinstance(told, tuple)
        and len(told) == 5
        and told[0] == "storage"
        and isinstance(told[1], Global)
    ):
        raise Damaged(path, "refers to something other than a tensor's storage")
    _, kind, key, _, num = told
    if kind.name not in STORAGE_DTYPES or not isinstance(key, str) or type(num) is not int:
        raise Damaged(path, f"has a storage of an unknown kind ({kind.name[:60]})")
    claimed = num * STORAGE_DTYPES[kind.name].itemsize
    there = len(members[f"data/{key}"]) if f"data/{key}" in members else None
    if claimed != there:
        raise Damaged(
            path,
            f"storage {key[:40]!r} claims {claimed} bytes, and "
            f"{there if there is not None else 'none'} are there",
        )


def _check_call(made: Made, path: str) -> None:
    """Check that an allowed call has the arguments that its library writes."""
    name, args = made.name, made.args
    if name not in BUILDERS or not isinstance(args, tuple):
        raise Refused(
            f"{path}: wants to call {name or 'something computed'}, which plain data do not need"
        )
    is_sound = True
    if name in ARRAYS:
        plain = (
            len(args) == 3
            and isinstance(args[0], Global)
            and args[0].name == "numpy.ndarray"
            and args[1] == (0,)
        )
        is_sound = (
            plain
            and isinstance(made.state, tuple)
            and len(made.state) == 5
            and _is_plain_dtype(made.state[2])
        )
    elif name in SCALARS:
        is_sound = len(args) == 2 and _is_plain_dtype(args[0])
    elif name == "numpy.dtype":
        is_sound = _is_plain_dtype(made)
    elif name == "_codecs.encode":
        is_sound = len(args) == 2 and isinstance(args[0], str) and args[1] == "latin1"
    elif name == "builtins.bytearray":
        is_sound = not args or isinstance(args[0], str | bytes | Made)
    elif name == "torch._tensor._rebuild_from_type_v2":
        is_sound = len(args) == 4 and isinstance(args[0], Global) and args[0].name in TENSORS
    elif name in (
        "builtins.set",
        "builtins.complex",
        "collections.Counter",
        "collections.OrderedDict",
    ):
        is_sound = all(isinstance(one, list | float | int | Table) for one in args)
    if name == "collections.OrderedDict":  # entries in its __dict__ would shadow its methods
        is_sound = is_sound and (
            made.state is None
            or [key for key, _ in getattr(made.state, "pairs", [("", "")])] == ["_metadata"]
        )
    elif name not in ARRAYS and name != "numpy.dtype":
        is_sound = is_sound and made.state is None
    if not is_sound:
        raise Damaged(path, f"calls {name} in a way that no writer of data does")


def _is_plain_dtype(made: Any) -> bool:
    """Return True for a numeric, string or date dtype without objects or fields, whose item size
    matches its code.
    """
    if (
        not isinstance(made, Made)
        or made.name != "numpy.dtype"
        or not made.args
        or not isinstance(made.args[0], str)
    ):
        return False
    match, state = _PLAIN_DTYPE.fullmatch(made.args[0]), made.state
    if (
        match is None
        or not isinstance(state, tuple | None)
        or (state is not None and len(state) < 7)
    ):
        return False
    # NumPy pickles (version, byte order, subarray, names, fields, item size, alignment, ...). Types
    # of a fixed size have -1 for the item size and the alignment.
    width = int(match[2] or 0) * {"S": 1, "U": 4}.get(match[1], 0)
    return state is None or (
        state[2:5] == (None, None, None) and state[5] in (-1, width) and state[6] in (-1, 1, 4)
    )


def _build(described: Any, storage: Callable[[str], Any], path: str, size: int) -> Any:
    try:
        state = ValueBuilder(storage).build(described)
    except Exception as error:  # torch and NumPy raise many classes for invalid arguments
        raise Damaged(path, f"torch cannot read it ({str(error)[:300]})") from error
    unfolded = sum(
        {
            (t.data_ptr(), t.shape, t.stride()): t.numel() * t.element_size()
            for t in tensors_in(state)
        }.values()
    )
    if unfolded > MAX_UNFOLDED * size + (1 << 20):
        raise Refused(
            f"{path}: {size} bytes whose tensors would become {unfolded}: views of shared memory; "
            "save them with tensor.clone()"
        )
    return state


def tensors_in(state: Any, depth: int = 0) -> Iterator[torch.Tensor]:
    """Every tensor in nested containers."""
    if isinstance(state, torch.Tensor):
        yield state
    elif isinstance(state, dict | list | tuple | set) and depth <= 100:
        children = state.values() if isinstance(state, dict) else state
        for one in children:
            yield from tensors_in(one, depth + 1)


def _unsafe(path: str, described: Any) -> str:
    wanted = sorted({one.name for one in everything(described) if isinstance(one, Global)} - _KNOWN)
    names = printable(abbreviate([name[:100] for name in wanted], 8))
    culprits = (
        [key for key, value in described.pairs if isinstance(key, str) and _needs_code(value)]
        if isinstance(described, Table)
        else []
    )
    return (
        f"{path}: holds more than data: it needs {names}, and nothing is executed to read a file"
        + (f"; that is in {', '.join(map(repr, culprits[:8]))}" if culprits else "")
        + (
            ". Re-save it without that, in its own environment and only where you trust it:\n"
            f"{_resaving(path, culprits)}"
        )
    )


def _is_object(described: Any) -> bool:
    """Return True if the whole file is one object, such as a pickled module, and not a container of
    state.
    """
    return (
        isinstance(described, Global | Made)
        and described.name not in _KNOWN
        and not getattr(described, "pairs", None)
    )


def _needs_code(described: Any) -> bool:
    """Return True if a value is the result of an unknown function, or a tensor of an
    unknown class.
    """
    for call in (one for one in everything(described) if isinstance(one, Made) and one.name):
        if call.name not in _KNOWN and not _CONSTRUCTOR.fullmatch(call.name[-200:]):
            return True
        is_subclass = call.name == "torch._tensor._rebuild_from_type_v2"
        if is_subclass and any(
            isinstance(one, Global) and one.name not in _KNOWN for one in inner(call.args)
        ):
            return True
    return False


def _resaving(path: str, culprits: list[str]) -> str:
    """Return two lines of Python with which the user can save the file again in a readable form."""
    new = re.sub(r"(\.\w{1,5})?$", ".plain.pt", path, count=1)
    if culprits:
        what = f"{{key: value for key, value in state.items() if key not in {culprits!r}}}"
    else:
        what = "state if isinstance(state, dict) else state.state_dict()"
    return (
        f"  import torch; state = torch.load({path!r}, map_location='cpu', weights_only=False)  # "
        "runs code out of the file\n"
        f"  torch.save({what}, {new!r})"
    )
