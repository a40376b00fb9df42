"""Ask verl's rollout servers whether their inference engines are alive and generating tokens.

`Watch` cannot tell that from their processes. A server outlives vLLM's engine, and SGLang's
scheduler takes a whole core while it is idle.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Hashable, Mapping
from typing import Any, NamedTuple

import ray
from ray.exceptions import RayError

ANSWER_S = 2.0


class EngineState(NamedTuple):
    """`progress` changes with the generated tokens. It is None if the engine does not show them."""

    progress: Hashable = None
    has_died: bool = False


class Engines:
    """The rollout servers, by a name for the user. Any thread may `refresh`.

    Attributes:
        states: The newest answer of each.
    """

    def __init__(self, servers: Mapping[str, Any]) -> None:
        self.states = dict.fromkeys(servers, EngineState())
        self._servers = servers
        self._calls: dict[Any, str] = {}
        self._lock = threading.Lock()

    @property
    def progress(self) -> Hashable:
        """A value that changes with each token, or None if no engine shows its tokens."""
        known = [state.progress for state in self.states.values() if state.progress is not None]
        return tuple(known) or None

    def refresh(self) -> None:
        """Ask each server that has answered its last call. One may be stuck."""
        with self._lock:
            for name in self._servers.keys() - set(self._calls.values()):
                self._calls[self._servers[name].__ray_call__.remote(read_state)] = name
            calls = list(self._calls)
            ready = ray.wait(calls, num_returns=len(calls), timeout=ANSWER_S)[0] if calls else ()
            for call in ready:
                name = self._calls.pop(call)
                with contextlib.suppress(RayError):  # `Actors` reports a dead server
                    self.states[name] = ray.get(call)


def read_state(server: Any) -> EngineState:
    """Runs in the server. Only the first node of an engine has one of these objects."""
    if (sglang := getattr(server, "tokenizer_manager", None)) is not None:
        # Its scheduler reports at least every 50 tokens. Its death ends the server.
        return EngineState(getattr(sglang, "last_receive_tstamp", None))
    vllm: Any = getattr(server, "engine", None)
    has_died = bool(getattr(vllm, "errored", False))
    try:
        requests = list(vllm.output_processor.request_states.values())
        return EngineState((len(requests), sum(map(_num_tokens, requests))), has_died)
    except AttributeError:
        return EngineState(None, has_died)


def _num_tokens(request: Any) -> int:
    detokenizer = request.detokenizer
    if hasattr(detokenizer, "num_output_tokens"):
        return int(detokenizer.num_output_tokens())
    return len(detokenizer.output_token_ids)
