"""Start a process through `warm_server.py`.

As `python -S warm_client.py SOCKET COMMAND...`, it stands in for `python` and `torchrun` in the
plain command. The attached command always gets the real ones.
"""

import json
import os
import select
import socket
import sys


class Process:
    def __init__(self, server, argv, env, cwd, *, fds=(0, 1, 2), is_warm=True):
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.socket.connect(server)
        order = {"argv": argv, "env": env, "cwd": str(cwd), "is_warm": is_warm}
        socket.send_fds(self.socket, [json.dumps(order).encode()], fds)
        self.pid = int(self.socket.recv(32))
        self.code = self.cpu_s = None

    def wait(self, timeout_s=None):
        """Return the exit code, or None if it still runs."""
        if self.code is None and select.select([self.socket], [], [], timeout_s)[0]:
            self.code = int(self.socket.recv(32))
        return self.code

    def kill_all(self):
        """Kill the process and all its descendants, and wait for them."""
        if self.cpu_s is None:
            with self.socket:
                self.socket.shutdown(socket.SHUT_WR)
                self.wait()
                self.cpu_s = float(self.socket.recv(32))


def main(server, program, *words):
    variables = [{}]
    if program == "torchrun":
        _, _, size, *words = words  # --standalone --nproc-per-node N
        shared = {"WORLD_SIZE": size, "LOCAL_WORLD_SIZE": size, "GROUP_RANK": "0"}
        shared |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": os.environ["FREE_PORT"]}
        shared |= {"TORCHELASTIC_RUN_ID": "plain"}
        variables = [shared | {"RANK": str(n), "LOCAL_RANK": str(n)} for n in range(int(size))]
    argv = ["python", *words]
    ranks = [Process(server, argv, os.environ | own, os.getcwd()) for own in variables]
    return next(filter(None, (rank.wait() for rank in ranks)), 0)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
