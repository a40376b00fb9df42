"""Let a program that insists on CUDA, such as Megatron-LM, run on CPU ranks with Gloo.

The saboteur calls `install` when SABOTAGE_CUDA_ON_CPU is set. The program then sees one GPU, and
its tensors stay on the CPU. torch and unbroken still see that there is no GPU, so none of their
device code is tested. Streams and events do nothing, and memory statistics are zero. Set
TORCH_COMPILE_DISABLE=1 to skip compilation.

A GPU has a random generator of its own, and an exact resume depends on that. Here torch's default
generator plays the device's, and a second one plays the host's: it serves `torch.get_rng_state`,
`torch.set_rng_state` and the seed that a DataLoader draws. unbroken cannot see that one. So for a
program that saves it, set the variable to "one generator".
"""

import atexit
import collections
import contextlib
import functools
import importlib.util
import os
import sys
import time
import types
import typing
import warnings

TOLD_THE_TRUTH = ("torch", "unbroken")
"""Packages that get torch's own answers."""

FACTORIES = [
    "arange",
    "as_tensor",
    "empty",
    "eye",
    "full",
    "linspace",
    "ones",
    "rand",
    "randint",
    "randn",
    "randperm",
    "tensor",
    "zeros",
]
FACTORIES += [f"{name}_like" for name in ("empty", "full", "ones", "rand", "randn", "zeros")]


class Event:
    def __init__(self, *args, **kwargs):
        self._time = 0.0

    def record(self, stream=None):
        self._time = time.monotonic()

    def elapsed_time(self, end):
        return 1000 * (end._time - self._time)

    def query(self):
        return True

    def wait(self, stream=None):
        pass

    def synchronize(self):
        pass


class Stream(contextlib.nullcontext):
    def __init__(self, *args, **kwargs):
        super().__init__(self)

    def record_event(self, event=None):
        return event or Event()

    def wait_event(self, event):
        pass

    def wait_stream(self, stream):
        pass

    def synchronize(self):
        pass


@functools.cache
def install(torch):
    if not hasattr(typing, "override"):  # all that Megatron needs of Python 3.12
        typing.override = lambda method: method
        warnings.warn = functools.partial(_warn, warnings.warn)
    _keep_tensors_on_cpu(torch)
    _pretend_device(torch)
    _split_generators(torch)
    _stand_in_for_apex(torch)
    _replace_nccl(torch)
    # A thread of Gloo that frees a tensor during Python's shutdown aborts the process.
    atexit.register(time.sleep, 0.2)


def _warn(warn, message, category=None, stacklevel=1, source=None, *, skip_file_prefixes=()):
    warn(message, category, stacklevel + 1, source)


def _pretend(owner, name, fake):
    """Replace a function for all callers outside `TOLD_THE_TRUTH`."""
    real = getattr(owner, name)

    @functools.wraps(real)
    def choose(*args, **kwargs):
        package = sys._getframe(1).f_globals.get("__name__", "").partition(".")[0]
        return (real if package in TOLD_THE_TRUTH else fake)(*args, **kwargs)

    setattr(owner, name, choose)


def _answer(value):
    return lambda *args, **kwargs: value


def _keep_tensors_on_cpu(torch):
    def on_cpu(value):
        is_cuda = isinstance(value, str | torch.device) and str(value).startswith("cuda")
        return "cpu" if is_cuda or type(value) is int else value

    def redirect(owner, name, *, positional=False):
        real = getattr(owner, name)

        @functools.wraps(real)
        def redirected(*args, **kwargs):
            if "device" in kwargs:
                kwargs["device"] = on_cpu(kwargs["device"])
            kwargs.pop("pin_memory", None)
            if positional and len(args) > 1:
                args = (args[0], on_cpu(args[1]), *args[2:])
            return real(*args, **kwargs)

        setattr(owner, name, redirected)

    for name in FACTORIES:
        redirect(torch, name)
    for name in ("new_empty", "new_full", "new_ones", "new_tensor", "new_zeros"):
        redirect(torch.Tensor, name)
    redirect(torch.Tensor, "to", positional=True)
    redirect(torch.nn.Module, "to", positional=True)
    redirect(torch.nn.Module, "to_empty")
    torch.Tensor.cuda = torch.Tensor.pin_memory = lambda tensor, *args, **kwargs: tensor
    torch.Tensor.record_stream = _answer(None)

    # Megatron's optimizers recognize a parameter's precision by names like
    # "torch.cuda.FloatTensor".
    real_type = torch.Tensor.type

    def cuda_type(tensor, *args, **kwargs):
        result = real_type(tensor, *args, **kwargs)
        return result.replace("torch.", "torch.cuda.") if isinstance(result, str) else result

    _pretend(torch.Tensor, "type", cuda_type)

    # Megatron turns the split sizes of its experts into plain numbers only if they are on a GPU.
    real_exchange = torch.distributed.all_to_all_single

    def all_to_all_single(
        output, input, output_split_sizes=None, input_split_sizes=None, *args, **kwargs
    ):
        sizes = [
            value.tolist() if torch.is_tensor(value) else value
            for value in (output_split_sizes, input_split_sizes)
        ]
        return real_exchange(output, input, *sizes, *args, **kwargs)

    torch.distributed.all_to_all_single = all_to_all_single


def _pretend_device(torch):
    answers = {
        "is_available": True,
        "device_count": 1,
        "current_device": 0,
        "is_current_stream_capturing": False,
        "get_device_name": "CPU",
        "get_device_capability": (8, 0),
        "get_device_properties": types.SimpleNamespace(
            name="CPU", major=8, minor=0, total_memory=2**34, multi_processor_count=1
        ),
        "memory_stats": collections.defaultdict(int),
        "mem_get_info": (2**34, 2**34),
    }
    answers |= dict.fromkeys(
        [
            "memory_allocated",
            "memory_reserved",
            "max_memory_allocated",
            "max_memory_reserved",
            "device_memory_used",
            "power_draw",
        ],
        0,
    )
    answers |= dict.fromkeys(
        ["set_device", "set_stream", "synchronize", "empty_cache", "reset_peak_memory_stats"]
    )
    answers["reset_accumulated_memory_stats"] = None
    answers |= dict.fromkeys(["current_stream", "default_stream", "stream"], Stream())
    for name, value in answers.items():
        _pretend(torch.cuda, name, _answer(value))
    for name in ("range_push", "range_pop"):
        _pretend(torch.cuda.nvtx, name, _answer(None))
    _pretend(torch._utils, "_get_available_device_type", _answer("cuda"))
    _pretend(torch.accelerator, "empty_host_cache", _answer(None))
    _pretend(torch.accelerator.memory, "empty_host_cache", _answer(None))
    torch.cuda.Stream, torch.cuda.Event = Stream, Event


def _replace_nccl(torch):
    """For a program that has no option for the backend or for the device of its mesh."""
    init = torch.distributed.init_process_group
    mesh = torch.distributed.device_mesh.init_device_mesh

    def init_process_group(backend=None, *args, **kwargs):
        return init("gloo" if backend == "nccl" else backend, *args, **kwargs)

    torch.distributed.init_process_group = init_process_group
    torch.distributed.device_mesh.init_device_mesh = lambda device_type, *args, **kwargs: mesh(
        "cpu", *args, **kwargs
    )


def _split_generators(torch):
    device = torch.default_generator
    is_shared = os.environ.get("SABOTAGE_CUDA_ON_CPU") == "one generator"
    host = device if is_shared else torch.Generator()
    real_seed, real_random = torch.manual_seed, torch.Tensor.random_

    def seed_both(seed):
        host.manual_seed(seed)
        return real_seed(seed)

    torch.manual_seed = seed_both
    torch.Tensor.random_ = lambda tensor, *args, generator=None: real_random(
        tensor, *args, generator=generator or host
    )
    _pretend(torch, "get_rng_state", host.get_state)
    _pretend(torch, "set_rng_state", host.set_state)

    real_fork = torch.random.fork_rng  # with no devices, it saves only the default generator
    _pretend(
        torch.random,
        "fork_rng",
        lambda devices=None, enabled=True, **kwargs: real_fork([], enabled),
    )
    torch.cuda.default_generators = (device,)
    _pretend(torch.cuda, "_lazy_init", _answer(None))
    _pretend(torch.cuda, "_lazy_call", lambda function, **kwargs: function())
    for module in (torch.cuda, torch.cuda.random):
        _pretend(module, "get_rng_state", lambda *args, **kwargs: device.get_state())
        _pretend(module, "set_rng_state", lambda state, *args, **kwargs: device.set_state(state))
        _pretend(module, "manual_seed", device.manual_seed)
        _pretend(module, "manual_seed_all", device.manual_seed)


def _stand_in_for_apex(torch):
    """Without Apex, Megatron refuses sequence parallelism, and its distributed optimizer cannot
    load a checkpoint.
    """

    class FusedAdam(torch.optim.Optimizer):
        """AdamW that counts steps per group and not per parameter, as the optimizers of real jobs
        do.
        """

        def __init__(
            self, params, lr=1e-3, betas=(0.9, 0.999), eps=1e-8, weight_decay=0.0, **ignored
        ):
            super().__init__(
                params, {"lr": lr, "betas": betas, "eps": eps, "weight_decay": weight_decay}
            )

        @torch.no_grad()
        def step(self):
            for group in self.param_groups:
                count = group["step"] = group.get("step", 0) + 1
                first, second = group["betas"]
                for param in (param for param in group["params"] if param.grad is not None):
                    state = self.state[param]
                    mean, square = (
                        state.setdefault(name, torch.zeros_like(param))
                        for name in ("exp_avg", "exp_avg_sq")
                    )
                    mean.lerp_(param.grad, 1 - first)
                    square.lerp_(param.grad.square(), 1 - second)
                    direction = (
                        mean
                        / (1 - first**count)
                        / ((square / (1 - second**count)).sqrt() + group["eps"])
                    )
                    param -= group["lr"] * (direction + group["weight_decay"] * param)

    def layer_norm(input, weight, bias, shape, eps, memory_efficient=False):
        return torch.nn.functional.layer_norm(input, shape, weight, bias, eps)

    contents = {
        "apex": {},
        "apex.optimizers": {"FusedAdam": FusedAdam, "FusedSGD": torch.optim.SGD},
        "apex.normalization": {},
        "apex.normalization.fused_layer_norm": {
            "FusedLayerNormAffineFunction": types.SimpleNamespace(
                apply=layer_norm, forward=layer_norm
            )
        },
    }
    for name, values in contents.items():
        sys.modules[name] = importlib.util.module_from_spec(
            importlib.util.spec_from_loader(name, loader=None)
        )
        vars(sys.modules[name]).update(values)
