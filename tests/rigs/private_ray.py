"""Run a command that starts Ray in a network namespace that has only a loopback interface."""

import contextlib
import tempfile

import psutil

from tests.rigs.attached import Job

# No name server is asked either.
_SET_UP = (
    "ip link set lo up; hostname localhost; echo hosts: files > nsswitch.conf; "
    'mount --bind nsswitch.conf /etc/nsswitch.conf; exec "$@"'
)
NAMESPACE = ["unshare", "--net", "--uts", "--mount", "sh", "-ec", _SET_UP, "sh"]

VARIABLES = {
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # the node's address is the loopback's
    "RAY_worker_niceness": "0",
    "RAY_DEDUP_LOGS": "0",
    "RAY_enable_worker_prestart": "0",
    "RAY_prestart_worker_first_driver": "0",
    # Without these and the file below, Ray asks the clouds' metadata services where it runs.
    "TPU_ACCELERATOR_TYPE": "none",
    "TPU_NAME": "none",
    "TPU_WORKER_ID": "0",
    "TPU_TOPOLOGY": "none",
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": "1",
    "OMP_NUM_THREADS": "1",
    "UNBROKEN_LOSE_AT_MOST": None,
}


@contextlib.contextmanager
def ray_job(folder, command, *, is_attached, env, **options):
    """Yield the job, and end what is left of it."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")
    attach = ["python", "-m", "unbroken", "run", "--json", "--attach", "run", "--"] * is_attached
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as sockets:  # a short path
        env = VARIABLES | {"HOME": str(folder), "RAY_TMPDIR": sockets} | env
        job = Job(folder, [*NAMESPACE, *attach, *command], env=env, **options)
        try:
            yield job
        finally:
            for process in processes_of(folder):
                with contextlib.suppress(psutil.Error):
                    process.kill()
            job.process.wait()


def processes_of(folder):
    """The job's processes are those whose home is its folder."""
    found = psutil.process_iter(["environ"])
    return [one for one in found if (one.info["environ"] or {}).get("HOME") == str(folder)]
