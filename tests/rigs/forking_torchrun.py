"""torchrun, with workers that are forked from this process and so share its imports."""

import os
import runpy
import sys

from torch.distributed.launcher.api import elastic_launch
from torch.distributed.run import config_from_args, parse_args

from tests.rigs.ports import reserve_port


def work(args):
    sys.argv = [args.training_script, *args.training_script_args]
    if args.module:
        runpy.run_module(args.training_script, run_name="__main__", alter_sys=True)
    else:
        sys.path[0] = os.path.dirname(os.path.realpath(args.training_script))
        runpy.run_path(args.training_script, run_name="__main__")


if __name__ == "__main__":
    given = parse_args(["--start-method=fork", f"--master-port={reserve_port()}", *sys.argv[1:]])
    # The other backends call `inspect.stack`, which takes seconds beside transformers.
    given.rdzv_backend, given.rdzv_endpoint = "static", ""
    elastic_launch(config_from_args(given)[0], work)(given)
