"""Whole messages in the formats of the libraries that raise them."""

import errno
import json
import os
import pickle
import signal
import traceback

import pytest
from torch._C import _distributed_c10d as c10d
from torch._utils import ExceptionWrapper

from tests.rigs.flight_recorder import record_all_reduce
from unbroken.cluster.launcher.progress import Progress
from unbroken.cluster.launcher.root_cause import explain, is_mistake, root_cause
from unbroken.core.restarts.bad_steps import SKIPPABLE
from unbroken.core.restarts.failures import Failure
from unbroken.diagnosis.causes import Cause
from unbroken.diagnosis.errors import kind_of_exception, read_error
from unbroken.diagnosis.hangs import Late
from unbroken.diagnosis.last_output import read_output
from unbroken.diagnosis.stacks import Frame
from unbroken.worker.last_words import OUTPUT_SUFFIX, RECORDER_SUFFIX

HINT = (
    "\nFor debugging consider passing CUDA_LAUNCH_BLOCKING=1\nCompile with `TORCH_USE_CUDA_DSA` "
    "to enable device-side assertions.\n"
)
CUDA = "torch.AcceleratorError: CUDA error: {}" + HINT
NCCL = (
    "torch.distributed.DistBackendError: NCCL error in: NCCLUtils.cpp:77, {}, NCCL version "
    "2.27.5\n{}: words.\nLast error:\n{}"
)
NCCL_CUDA = NCCL.format("unhandled cuda error", "ncclUnhandledCudaError", "{}")
NCCL_SYSTEM = NCCL.format("unhandled system error", "ncclSystemError", "{}")
REMOTE = "remote process exited or there was a network error"
IB = "NET/IB: Got completion from peer 192.0.2.7<41233> with status=12 opcode=129"
LINK_DOWN = NCCL.format(REMOTE, "ncclRemoteError", IB)
S3 = (
    "botocore.exceptions.ClientError: An error occurred ({}) when calling the GetObject operation "
    "(reached max retries: 4): words"
)
ARROW = (
    "OSError: When reading information for key 'a' in bucket 'b': AWS Error {} during HeadObject "
    "operation: No response body."
)
BUS = "RuntimeError: DataLoader worker (pid 7) is killed by signal: Bus error. "
BUS += "It is possible that dataloader's workers are out of shared memory."
NO_FABRIC_MANAGER = (
    "RuntimeError: Unexpected error from cudaGetDeviceCount(). Error 802: system not yet "
    "initialized"
)

MESSAGES = {
    ("device", "device"): [
        CUDA.format("uncorrectable ECC error encountered"),
        CUDA.format("uncorrectable NVLink error detected during the execution"),
        NCCL.format(
            "unhandled cuda error",
            "ncclUnhandledCudaError",
            "Cuda failure 'uncorrectable ECC error encountered'",
        ),
        "RuntimeError: copy:Copy.cpp:60 NPU function error: HBM MULTI BIT ECC ERROR.time is 1, "
        "error code is 507054",
        NCCL_CUDA.format("Cuda failure 214 'uncorrectable ECC error encountered'"),
    ],
    ("device", "node"): [
        "pynvml.NVMLError_GpuIsLost: GPU is lost",
        NCCL_SYSTEM.format("nvmlDeviceGetHandleByIndex(3) failed: GPU is lost"),
    ],
    ("device", ""): [
        "RuntimeError: common/gemm/cublaslt_gemm.cu:412 in function cublas_gemm: CUDA Error: "
        "unspecified launch failure",
        CUDA.format("an illegal memory access was encountered"),
        CUDA.format("unspecified launch failure"),
        CUDA.format("Invalid access of peer GPU memory over nvlink or a hardware error"),
        "RuntimeError: CUDA error: CUBLAS_STATUS_EXECUTION_FAILED when calling "
        "`cublasGemmEx(handle)`",
        "RuntimeError: cuDNN error: CUDNN_STATUS_INTERNAL_ERROR",
        "RuntimeError: HIP error: unspecified launch failure\nCompile with `TORCH_USE_HIP_DSA` to "
        "enable device-side assertions.",
        "RuntimeError: ACL stream synchronize failed, error code:507015",
        "RuntimeError: level_zero backend failed with error: 20 (UR_RESULT_ERROR_DEVICE_LOST)",
    ],
    ("node", ""): [
        NO_FABRIC_MANAGER,
        NCCL_CUDA.format("Cuda failure 'invalid argument'"),
        NCCL_SYSTEM.format("nvmlDeviceGetHandleByIndex(3) failed: Unknown Error"),
        "ValueError: Your setup doesn't support bf16/gpu.",
        "RuntimeError: No CUDA GPUs are available",
        CUDA.format("system has unsupported display driver / cuda driver combination"),
        "ValueError: ProcessGroupNCCL is only supported with GPUs, no GPUs found!",
    ],
    ("node", "node"): ["RuntimeError: Failed to initialize NVML: Driver/library version mismatch"],
    ("device_memory", ""): [
        NCCL_CUDA.format("Cuda failure 2 'out of memory'"),
        NCCL_CUDA.format("Failed to CUDA calloc 10485760 bytes"),
        "Queue 0x7f aborting with error : HSA_STATUS_ERROR_OUT_OF_RESOURCES: The runtime failed "
        "to allocate the necessary resources.",
        CUDA.format("out of memory"),
        "RuntimeError: level_zero backend failed with error: 39 "
        "(UR_RESULT_ERROR_OUT_OF_DEVICE_MEMORY)",
    ],
    ("host_memory", ""): [
        BUS,
        "RuntimeError: unable to write to file </torch_18_3_0>: No space left on device (28)",
        NCCL.format(
            "unhandled system error",
            "ncclSystemError",
            "Error while creating shared memory segment /dev/shm/nccl-x (size 9637888)",
        ),
    ],
    ("network", ""): [
        LINK_DOWN,
        NCCL.format(
            "unhandled system error",
            "ncclSystemError",
            "Call to ibv_modify_qp failed with error Connection timed out",
        ),
        "RuntimeError: HCCL function error: HcclAllreduce, error code is 9\nEI0006: Getting "
        "socket times out.",
        "RuntimeError: oneCCL: atl_ofi.cpp:1036 prov_ep_handle_cq_err: EXCEPTION: fi_cq_readerr: "
        "err: 5",
    ],
    ("peer", ""): [
        NCCL.format(
            REMOTE, "ncclRemoteError", "socketProgress: Connection closed by remote peer n2<41233>"
        )
    ],
    ("unknown", ""): [
        "ray.exceptions.ActorDiedError: The actor died unexpectedly before finishing this task.",
        "ray.exceptions.WorkerCrashedError: The worker died unexpectedly while executing this task",
    ],
    ("storage", ""): [
        "RuntimeError: [enforce fail at inline_container.cc:672] . unexpected pos 1660160 vs "
        "1660052",
        *(
            f"OSError: {OSError(number, os.strerror(number), '/data/a')}"
            for number in (
                errno.ESTALE,
                errno.EIO,
                errno.ENOTCONN,
                errno.EDQUOT,
                errno.ENOSPC,
                errno.EROFS,
                errno.ECONNABORTED,
            )
        ),
        "BrokenPipeError: [Errno 108] Cannot send after transport endpoint shutdown",
        "TimeoutError: [Errno 110] Connection timed out: '/data/a'",
        "safetensors_rust.SafetensorError: Error while serializing: I/O error: Disk quota "
        "exceeded (os error 122)",
        "RuntimeError: [enforce fail at inline_container.cc:778] . PytorchStreamWriter failed "
        "writing file data/0: file write failed",
        S3.format("SlowDown"),
        S3.format("503"),
        "botocore.exceptions.EndpointConnectionError: Could not connect to the endpoint URL: "
        '"https://b.example/a"',
        "OSError: [Errno 16] Please reduce your request rate.",
        ARROW.format("NETWORK_CONNECTION"),
        "obstore.exceptions.GenericError: Generic S3 error: Server returned non-2xx status code: "
        "503 Service Unavailable",
        "gcsfs.retry.HttpError: Backend Error, 503",
        "google.api_core.exceptions.ServiceUnavailable: 503 GET https://b.example/a: Backend Error",
        "azure.core.exceptions.HttpResponseError: The server is busy.\nErrorCode:ServerBusy",
    ],
    ("service", ""): [
        "ConnectionError: 429 Client Error: Too Many Requests for url: "
        "https://hub.example/api/models/x",
        "huggingface_hub.errors.HfHubHTTPError: (Request ID: 1)\n\n429 Too Many Requests: you "
        "have reached your 'api' rate limit.",
        "httpx.HTTPStatusError: Server error '502 Bad Gateway' for url 'https://hub.example/x'",
        "httpx.ConnectError: [Errno -3] Temporary failure in name resolution",
        "urllib.error.URLError: <urlopen error [Errno 111] Connection refused>",
        "urllib.error.HTTPError: HTTP Error 503: Service Unavailable",
        "ConnectionRefusedError: [Errno 111] Connection refused",
        "OSError: We couldn't connect to 'https://hub.example' to load the files, and couldn't "
        "find them in the cached files.",
        "ConnectionError: Couldn't reach 'a/b' on the Hub (ReadTimeout)",
        "wandb.errors.errors.CommError: Run initialization has timed out after 90.0 sec.",
    ],
    ("script", ""): [
        CUDA.format("device-side assert triggered"),
        CUDA.format("invalid argument"),
        CUDA.format("invalid device ordinal"),
        CUDA.format("no kernel image is available for execution on the device"),
        "RuntimeError: CUDA error: CUBLAS_STATUS_NOT_SUPPORTED when calling `cublasGemmEx(handle)`",
        NCCL.format(
            "invalid usage",
            "ncclInvalidUsage",
            "Duplicate GPU detected : rank 0 and rank 1 both on CUDA device 1000",
        ),
        "torch.distributed.DistNetworkError: The server socket has failed to listen on any local "
        "network address. name: EADDRINUSE",
        "requests.exceptions.HTTPError: 404 Client Error: Not Found for url: "
        "https://hub.example/503",
        "ConnectionError: 401 Client Error: Unauthorized for url: https://hub.example/x",
        "httpx.HTTPStatusError: Client error '403 Forbidden' for url 'https://hub.example/x'",
        "ConnectionError: Couldn't reach 'a/b' on the Hub (OfflineModeIsEnabled)",
        "httpx.ConnectError: [SSL: CERTIFICATE_VERIFY_FAILED] certificate verify failed",
        "wandb.errors.errors.CommError: failed to upsert bucket: returned error 401 Unauthorized",
        S3.format("NoSuchKey"),
        ARROW.format("ACCESS_DENIED"),
        "FileNotFoundError: [Errno 2] No such file or directory: '/data/Stale file handle.txt'",
        "ValueError: no label for: 503 Server Error: Input/output error",
        "KeyError: 'CUDA error: uncorrectable ECC error encountered'",
        "RuntimeError: cannot tokenize 'HTTP Error 503, the GPU has fallen off the bus'",
        "av.error.OSError: [Errno 5] Input/output error: 'clip.mp4'",
    ],
}


@pytest.mark.parametrize(
    ("expected", "message"),
    [(key, message) for key, messages in MESSAGES.items() for message in messages],
)
def test_a_whole_message_gives_its_kind_and_the_broken_part(expected, message):
    assert read_error(message)[:2] == expected


class LocalEntryNotFoundError(FileNotFoundError):
    pass


def chained(*errors, explicit=True):
    """Raise the errors in turn, innermost first, and return the last."""
    before = None
    for error in errors:
        try:
            if before is None:
                raise error
            try:
                raise before
            except Exception:
                if explicit:
                    raise error from before
                raise error  # noqa: B904
        except Exception as raised:
            before = raised
    return before


def from_loader(error):
    with pytest.raises(Exception, match="Original Traceback") as raised:
        ExceptionWrapper(
            (type(error), error, error.__traceback__), "in DataLoader worker process 0"
        ).reraise()
    return raised.value


def stale():
    return OSError(errno.ESTALE, "Stale file handle", "/data/a")


def from_hub(cause):
    return chained(
        cause,
        LocalEntryNotFoundError("An error happened"),
        OSError("We couldn't connect to 'https://hub.example'"),
    )


@pytest.mark.parametrize("wrap", [lambda error: error, from_loader])
@pytest.mark.parametrize(
    ("make", "kind"),
    [
        (lambda: chained(stale(), ValueError("bad shard")), "storage"),
        (lambda: chained(stale(), ValueError(f"bad shard: {stale()}"), explicit=False), "storage"),
        (
            lambda: chained(stale(), NameError("name 'log' is not defined"), explicit=False),
            "script",
        ),
        (
            lambda: chained(
                RuntimeError(f"CUDA error: unspecified launch failure{HINT}"),
                KeyError("loss"),
                explicit=False,
            ),
            "device",
        ),
        (lambda: from_hub(OSError("503 Server Error: Service Unavailable for url: x")), "service"),
        (lambda: from_hub(OSError("403 Forbidden: None.")), "script"),
        (lambda: from_hub(OSError("outgoing traffic has been disabled")), "script"),
    ],
)
def test_the_causes_of_an_exception_count(make, kind, wrap):
    assert kind_of_exception(wrap(make())) == kind


def ended(folder, ends, progress=Progress()):  # noqa: B008
    """`ends` has each rank's exception or message, or its exit code and last output, in the order
    of their ends.
    """
    failed = {}
    for order, (rank, end) in enumerate(ends.items()):
        path = written = folder / f"{rank}.json"
        if isinstance(end, tuple):
            (written := folder / f"{rank}.json{OUTPUT_SUFFIX}").write_text(end[1])
        elif isinstance(end, str):
            path.write_text(json.dumps({"message": {"message": end}}))
        else:
            extra = {
                "py_callstack": "".join(traceback.format_exception(end)),
                "kinds": " ".join(one.__name__ for one in type(end).__mro__),
            }
            path.write_text(
                json.dumps(
                    {"message": {"message": f"{type(end).__name__}: {end}", "extraInfo": extra}}
                )
            )
        os.utime(written, (order + 1, order + 1))
        failed[rank] = (end[0] if isinstance(end, tuple) else 1, str(path))
    rank, error = root_cause(failed)
    failure = Failure(
        at_s=0,
        codes=tuple((rank, code) for rank, (code, _) in failed.items()),
        rank=rank,
        error=error,
        step=9,
    )
    return explain(
        failure, {rank: path for rank, (_, path) in failed.items()}, progress, was_oom_kill=False
    )


def watchdog(error):
    text = (
        "[PG ID 0 PG GUID 0(default_pg) Rank 1] Process group watchdog thread terminated with "
        f"exception: {error}\n"
    )
    text += "Exception raised from run at ProcessGroupNCCL.cpp:2063 (most recent call first):\n"
    text += "".join(
        f"frame #{number}: <unknown function> + 0xdc253 (0x7f in libtorch_cuda.so)\n"
        for number in range(40)
    )
    logged = f"step 8\n[rank1]:[E101 10:00:00.1 ProcessGroupNCCL.cpp:2057] {text}\n"
    return (
        f"{logged}terminate called after throwing an instance of 'c10::DistBackendError'\n  "
        f"what():  {text}"
    )


ABORT = -signal.SIGABRT
FABRIC = watchdog(f"NCCL error: {REMOTE}\nLast error:\n{IB}")
ECC = watchdog(f"CUDA error: uncorrectable ECC error encountered{HINT}")
HSA = (
    "Memory access fault by GPU node-2 (Agent handle: 0x5) on address 0x7f. Reason: Page not "
    "present or supervisor privilege.\n"
)
TRACEBACK = (
    '[rank1]: Traceback (most recent call last):\n[rank1]:   File "a.py", line 1, in f\n[rank1]: '
    "OSError: [Errno 116] Stale file handle\n"
)


@pytest.mark.parametrize(
    ("code", "output", "kind", "broken", "shown"),
    [
        (ABORT, FABRIC, "network", "", f"SIGABRT: {IB}"),
        (128 + signal.SIGABRT, FABRIC, "network", "", IB),
        (ABORT, ECC, "device", "device", "uncorrectable ECC error encountered"),
        (
            ABORT,
            watchdog("[Rank 1] Watchdog caught collective operation timeout: WorkNCCL(SeqNum=4)"),
            "timeout",
            "",
            "WorkNCCL(SeqNum=4)",
        ),
        (ABORT, f" 40%|####  | 4/10{HSA}", "device", "", "supervisor privilege"),
        (
            ABORT,
            "terminate called after throwing an instance of 'std::out_of_range'\n  what():  "
            "map::at\n",
            "unknown",
            "",
            "SIGABRT: map::at",
        ),
        (1, TRACEBACK, "storage", "", "exit code 1: OSError: [Errno 116] Stale file handle"),
        (-signal.SIGBUS, "", "storage", "", "SIGBUS"),
        (-signal.SIGKILL, ECC, "unknown", "", "SIGKILL"),
        (ABORT, ECC + "step 9\n" * 30, "unknown", "", "SIGABRT"),
        (ABORT, "sample: my GPU has fallen off the bus\n", "unknown", "", "SIGABRT"),
        (
            -signal.SIGSEGV,
            "[W101 10:00:00.1 socket.cpp:469] CUDA error: unknown error\nn1:7:7 [0] NCCL WARN "
            f"{IB}\n",
            "unknown",
            "",
            "SIGSEGV",
        ),
    ],
)
def test_an_end_without_an_exception_is_read_from_the_last_output(
    tmp_path, code, output, kind, broken, shown
):
    failure = ended(tmp_path, {1: (code, output)})
    assert (failure.kind, failure.broken) == (kind, broken)
    assert Cause.of(failure, "n1").text.endswith(f"{shown}.")


@pytest.mark.parametrize("lost", [LINK_DOWN, (ABORT, FABRIC)], ids=["raised", "aborted"])
@pytest.mark.parametrize(
    "own",
    ["KeyError: 'dog'", (-signal.SIGKILL, ""), (ABORT, ECC), (7, "")],
    ids=["bug", "kill", "ecc", "exit"],
)
def test_a_network_error_loses_against_another_ranks_own_failure(tmp_path, lost, own):
    assert ended(tmp_path, {0: lost, 1: own}).rank == 1


def test_an_abort_for_a_timeout_is_explained_by_the_flight_recorders_dumps(tmp_path):
    def dump(rank, size):
        record_all_reduce(size)
        entry = pickle.loads(c10d._dump_fr_trace())["entries"][-1] | {
            "state": "scheduled",
            "retired": False,
        }
        (tmp_path / f"{rank}.json{RECORDER_SUFFIX}{rank}").write_bytes(
            pickle.dumps({"entries": [entry]}, protocol=2)
        )

    timed_out = dict.fromkeys(
        range(3),
        (
            ABORT,
            watchdog("[Rank 0] Watchdog caught collective operation timeout: WorkNCCL(SeqNum=4)"),
        ),
    )
    assert ended(tmp_path, timed_out).kind == "timeout"
    for rank, size in enumerate((8, 8, 5)):
        dump(rank, size)
    failure = ended(tmp_path, timed_out)
    assert (failure.kind, failure.rank) == ("mismatch", 2)
    assert "all_reduce of 5 Float at flight_recorder.py" in failure.summary
    (tmp_path / f"2.json{RECORDER_SUFFIX}2").write_bytes(b"\x80\x02}")
    assert ended(tmp_path, timed_out).kind == "timeout"


def test_an_abort_for_the_network_is_neither_a_lost_peer_nor_a_hang(tmp_path):
    late = Progress(late=Late(kind="stuck", rank=2, text="Rank 2 is stuck.", seconds=600))
    failure = ended(tmp_path, {0: f"RuntimeError: NCCL error: {REMOTE}", 1: (ABORT, FABRIC)}, late)
    assert (failure.rank, failure.kind) == (1, "network")


@pytest.mark.parametrize(
    ("status", "expected"), [("503 Server Error", False), ("404 Client Error", True)]
)
def test_an_outage_is_no_mistake_whatever_its_type(tmp_path, status, expected):
    ended(tmp_path, {0: chained(OSError(status), LocalEntryNotFoundError("An error happened"))})
    assert is_mistake(1, str(tmp_path / "0.json")) == expected


@pytest.mark.parametrize(
    ("error", "remedy"),
    [
        (BUS, "/dev/shm"),
        (NO_FABRIC_MANAGER, "Fabric Manager"),
        (
            chained(
                OSError(errno.EDQUOT, "Disk quota exceeded"), RuntimeError("cannot write the cache")
            ),
            "free space there",
        ),
    ],
)
def test_the_remedy_fits_the_error(tmp_path, error, remedy):
    assert remedy in Cause.of(ended(tmp_path, {0: error}), "n1").remedy


def test_a_failed_registration_names_the_limit_on_locked_memory(tmp_path):
    failure = ended(
        tmp_path,
        {
            1: NCCL_SYSTEM.format(
                "Call to ibv_reg_mr_iova2 failed with error Cannot allocate memory"
            )
        },
    )
    assert failure.kind == "host_memory" and "ulimit -l" in Cause.of(failure, "n1").remedy


@pytest.mark.parametrize(
    "last",
    ["", "Queue 0x7f aborting with error : HSA_STATUS_ERROR_EXCEPTION: a hardware exception\n"],
)
def test_an_abort_after_an_assertion_on_rocm_is_the_scripts(tmp_path, last):
    output = (
        "Loss.hip:250: nll_loss_forward: Device-side assertion `t >= 0 && t < n_classes' failed.\n"
        + last
    )
    assert ended(tmp_path, {1: (ABORT, output)}).kind == "script"


@pytest.mark.parametrize(
    ("error", "kind"),
    [("CUBLAS_STATUS_NOT_INITIALIZED", "script"), ("uncorrectable ECC error", "device")],
)
def test_a_printed_assertion_explains_a_later_error_unless_that_proves_a_fault(
    tmp_path, error, kind
):
    printed = (
        "Indexing.cu:1141: indexSelect: block: [9,0,0], thread: [31,0,0] Assertion `srcIndex < "
        "srcSelectDimSize` failed.\n"
    )
    (tmp_path / f"1.json{OUTPUT_SUFFIX}").write_text(printed)
    assert ended(tmp_path, {1: CUDA.format(error)}).kind == kind


HCCL = "RuntimeError: HCCL function error: HcclAllreduce, error code is {}"
DEEP_EP = "RuntimeError: {} exception (csrc/buffer.hpp:71): {}"
PARAMETERS = (
    "RuntimeError: DDP expects same model across all ranks, but Rank 2 has 9 params, while rank 0 "
    "has inconsistent {} params."
)
LISTED = {
    "script": [
        CUDA.format("a PTX JIT compilation failed"),
        CUDA.format("capturing stream has unjoined work"),
        CUDA.format("too many blocks in cooperative launch"),
        HCCL.format(5),
        HCCL.format("4\nEI0003: words"),
        DEEP_EP.format("Assertion", "num_timeout_secs > 0"),
        PARAMETERS.format(10),
        "RuntimeError: no label for 'DeepEP error: CPU recv timeout'",
    ],
    "node": [
        CUDA.format("CUDA driver is a stub library"),
        CUDA.format("OS call failed or operation not supported on this OS"),
        NCCL_CUDA.format("Failed to bind NVLink SHARP (NVLS) Multicast memory : CUDA error 401"),
        HCCL.format("1\nEI0008: words"),
    ],
    "device": [
        CUDA.format("invalid program counter"),
        CUDA.format("operation not supported on global/shared address space"),
        DEEP_EP.format("CUDA runtime", "719 (cudaErrorLaunchFailure, unspecified launch failure)"),
        "RuntimeError: NCCL Error 1: unhandled cuda error",
    ],
    "device_memory": [
        HCCL.format(24),
        "RuntimeError: Failed: CUDA error csrc/deep_ep.cpp:71 'out of memory'",
    ],
    "mismatch": [HCCL.format("1\nEI0005: words")],
    "network": [
        HCCL.format(19),
        HCCL.format("7\nEI0020: words"),
        "RuntimeError: NCCL Error 2: unhandled system error",
    ],
    "peer": [DEEP_EP.format("NCCL", "6 ()")],
    "timeout": [
        HCCL.format(9),
        PARAMETERS.format(0),
        DEEP_EP.format("Dispatch CPU wait", "0 0 0"),
        "RuntimeError: DeepEP error: timeout (dispatch CPU)",
        "RuntimeError: DeepEP error: CPU recv timeout",
        "RuntimeError: [Rank 0]: Ranks 1 failed to pass monitoredBarrier in 2000 ms",
        "torch.distributed.DistBackendError: store->get('0') got error: wait timeout after 600ms",
    ],
    "unknown": [
        HCCL.format(99),
        DEEP_EP.format("NCCL", "3 ()"),
        "torch.distributed.DistBackendError: words of a later release",
    ],
}


@pytest.mark.parametrize("kind", LISTED)
def test_the_errors_of_each_librarys_list_get_their_kind(kind):
    found = {message: read_error(message).kind for message in LISTED[kind]}
    assert found == dict.fromkeys(LISTED[kind], kind)


@pytest.mark.parametrize("waited", LISTED["timeout"])
def test_a_rank_that_only_waited_is_not_the_cause_and_skips_no_step(tmp_path, waited):
    assert ended(tmp_path, {0: waited}).kind not in SKIPPABLE
    assert ended(tmp_path, {0: waited, 1: "KeyError: 'dog'"}).rank == 1


@pytest.mark.parametrize(
    ("error", "rank"), [("unspecified launch failure", 1), ("uncorrectable ECC error", 0)]
)
def test_a_kernel_that_traps_after_its_timeout_has_only_waited(tmp_path, error, rank):
    printed = "DeepEP dispatch RDMA sender timeout, channel: 3\n"
    (tmp_path / f"0.json{OUTPUT_SUFFIX}").write_text(printed)
    assert ended(tmp_path, {0: CUDA.format(error), 1: "KeyError: 'dog'"}).rank == rank


@pytest.mark.parametrize("wrap", [lambda error: error, from_loader])
@pytest.mark.parametrize(
    ("message", "kind"),
    [("CUDA error: out of memory", "host_memory"), ("CUDA out of memory.", "device_memory")],
)
def test_memory_that_cannot_be_pinned_is_the_hosts(message, kind, wrap):
    def pin_memory():
        raise RuntimeError(message)

    with pytest.raises(RuntimeError) as raised:
        pin_memory()
    assert kind_of_exception(wrap(raised.value)) == kind


BELOW_LOADER = (Frame("/env/site-packages/torch/utils/data/dataloader.py", 732, "__next__"),)
WHEREVER_RAISED = {
    "unknown": [
        "RuntimeError: Too many open files. Communication with the workers is no longer possible.",
        "OSError: [Errno 24] Too many open files: 'a.jpg'",
        "RuntimeError: received 0 items of ancdata",
        "RuntimeError: can't start new thread",
        "RuntimeError: DataLoader worker (pid(s) 7) exited unexpectedly",
        "RuntimeError: DataLoader timed out after 60 seconds",
    ],
    "script": [
        "ModuleNotFoundError: No module named 'soundfile'",
        "NameError: name 'transform' is not defined",
        "RuntimeError: scatter kernel failed: device-side assert triggered",
    ],
    "host_memory": [
        "ray.exceptions.OutOfMemoryError: Task was killed due to the node running low on memory.",
        "sqlite3.OperationalError: out of memory",
    ],
    "device_memory": [
        "ray.exceptions.RayTaskError(OutOfMemoryError): CUDA out of memory.",
        "RuntimeError: cuFFT error: CUFFT_ALLOC_FAILED",
    ],
    "device": [
        "RuntimeError: merge_sort: failed to synchronize: cudaErrorIllegalAddress",
        "RuntimeError: Error in scatter kernel: unspecified launch failure",
        "RuntimeError: rasterize failed : an illegal memory access was encountered",
        "RuntimeError: cuFFT error: CUFFT_EXEC_FAILED",
        "torch.AcceleratorError: a text that no release has yet",
    ],
    "data": ["KeyError: 'unspecified launch failure'", "OSError: image file is truncated"],
}


@pytest.mark.parametrize("kind", WHEREVER_RAISED)
def test_an_errors_type_and_code_count_before_its_place(kind):
    found = {message: read_error(message, BELOW_LOADER).kind for message in WHEREVER_RAISED[kind]}
    assert found == dict.fromkeys(found, kind)


def test_an_extension_that_prints_a_kernels_fault_and_exits_reports_the_device():
    said = "Error an illegal memory access was encountered at line 117 in file ops.cu\n"
    assert read_output(f"step 7\n{said}").kind == "device"
    assert read_output(said + 5 * "step 8\n") is None


def test_too_many_open_files_name_the_limit(tmp_path):
    failure = ended(tmp_path, {0: WHEREVER_RAISED["unknown"][0]})
    assert "ulimit -n" in Cause.of(failure, "n1").remedy


def new_watchdog(first, reason):
    """The output of the NCCL backend of torch 2.15."""
    lines = [first, f"Aborting process on rank 1 due to {reason}"] if reason else [first]
    prefix = "[rank1]:[E101 10:00:00.1 ProcessGroupNCCL.cpp:400] [TC][rank=1][name=0]"
    return "".join(f"{prefix} {line}\n" for line in lines)


def async_error(text):
    return new_watchdog(
        f"nccl hit async error on rank 1: {text}", f"error - nccl hit async error: {text}"
    )


TIMED_OUT = "Operation timed out after 600412 ms"
NEW_TIMEOUT = new_watchdog(TIMED_OUT, "timeout - timeout watchdog detected operation timeout")
DETAILS = "(run with NCCL_DEBUG=INFO for details)"
NEW_NCCL = "RuntimeError: NCCL Async Error: {} \nNCCL Last Error: {}"


@pytest.mark.parametrize(
    ("end", "kind"),
    [
        ((ABORT, NEW_TIMEOUT), "timeout"),
        ((ABORT, new_watchdog(TIMED_OUT, "timeout - collective operation timed out")), "timeout"),
        ((ABORT, new_watchdog(TIMED_OUT, "")), "timeout"),
        ((ABORT, async_error(REMOTE)), "network"),
        ((ABORT, async_error(f"unhandled system error {DETAILS}")), "network"),
        ((ABORT, async_error(f"unhandled cuda error {DETAILS}")), "device"),
        (
            (
                ABORT,
                new_watchdog(
                    "CUDA error during end event query: CUDA error: unspecified launch failure",
                    "error - timeout watchdog detected operation error",
                ),
            ),
            "device",
        ),
        ("RuntimeError: NCCL operation timed out", "timeout"),
        ("RuntimeError: Work timed out during finalize", "timeout"),
        ("RuntimeError: NCCL communicator was aborted after a previous error", "peer"),
        (NEW_NCCL.format(REMOTE, IB), "network"),
        (NEW_NCCL.format(REMOTE, "socketProgress: Connection closed by remote peer"), "peer"),
        (NEW_NCCL.format(f"invalid usage {DETAILS}", ""), "script"),
        (NEW_NCCL.format("internal error - please report this issue", ""), "unknown"),
    ],
)
def test_the_errors_of_the_new_nccl_backend_have_the_kinds_of_the_old_one(tmp_path, end, kind):
    failure = ended(tmp_path, {1: end})
    assert failure.kind == kind and "[TC]" not in failure.error


def test_a_timeout_of_the_new_nccl_backend_loses_against_another_ranks_error(tmp_path):
    assert ended(tmp_path, {1: (ABORT, NEW_TIMEOUT), 3: "ValueError: a bad sample"}).rank == 3


@pytest.mark.parametrize(
    ("files", "kind"),
    [
        (["site-packages/triton/runtime/cache.py"], "storage"),
        (["pathlib.py", "site-packages/triton/compiler/compiler.py"], "storage"),
        (["site-packages/torch/_inductor/codecache.py"], "storage"),
        (["subprocess.py", "site-packages/torch/_inductor/codecache.py"], "script"),
        (["site-packages/PIL/Image.py"], "script"),
    ],
)
def test_a_file_that_vanishes_from_a_compile_cache_is_no_error_of_the_script(files, kind):
    stack = tuple(Frame(f"/env/lib/python3.11/{file}", 1, "put") for file in files)
    error = "FileNotFoundError: [Errno 2] No such file or directory: '/home/u/.triton/cache/a/b'"
    assert read_error(error, stack).kind == kind
    assert ("TRITON_CACHE_DIR" in Cause(kind=kind, error=error).remedy) == (kind == "storage")
