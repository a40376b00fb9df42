"""Leave Ray's processes to Ray, and name the actor behind an error that ends its driver."""

from __future__ import annotations

import functools
import re
import sys
from types import ModuleType
from typing import Any

from msgspec import structs

from unbroken.core.attachment import ATTACHMENT, attachment_in_force
from unbroken.core.patches import Patch
from unbroken.worker.exits import unwrappers


def patch_services(module: ModuleType) -> None:
    """Mark the processes that `ray.init` and `ray start` create. Ray's workers inherit the mark."""
    start = module.start_ray_process

    @functools.wraps(start)
    def start_managed(*args: Any, **kwargs: Any) -> Any:
        if (attachment := attachment_in_force()) is not None:
            marked = structs.replace(attachment, is_managed=True).encoded()
            kwargs["env_updates"] = (kwargs.get("env_updates") or {}) | {ATTACHMENT: marked}
        return start(*args, **kwargs)

    Patch(module, start_ray_process=start_managed)
    unwrappers.append(root_error)


def root_error(error: BaseException) -> BaseException:
    """Return the innermost error. The first line of Ray's wrappers only names the remote call."""
    kinds = sys.modules["ray.exceptions"]
    # Ray Train collects the errors of its workers.
    if failures := getattr(error, "worker_failures", None):
        return root_error(next(iter(failures.values())))
    if cause := getattr(error, "health_check_failure", None):
        return root_error(cause)
    if isinstance(error, kinds.RayTaskError):
        return root_error(error.cause)
    facts = dict(re.findall(r"^\t(\w+): (.*)", str(error), re.MULTILINE))
    is_about_an_actor = isinstance(error, kinds.RayActorError) and "class_name" in facts
    if not is_about_an_actor:
        return error
    name = facts.get("name", facts["class_name"].rpartition(".")[2])
    return RuntimeError(f"the Ray actor {name} on {facts.get('ip')} has died\n{error}")
