"""Collectors against simulated hardware, real child processes and an exporter on loopback."""

import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import psutil
import pynvml
import pytest

from tests.rigs.hardware import FakeNvml, write_node
from unbroken.core.ports import SystemClock
from unbroken.health.collectors import tools
from unbroken.health.collectors.host import KernelLogReader, read_ports
from unbroken.health.collectors.nvml import NvmlReader
from unbroken.health.collectors.sampler import Collector, collect, node_collectors
from unbroken.health.predictor import Predictor
from unbroken.health.records import Device, Sample

CLOCK = SystemClock()


@pytest.fixture
def nvml(monkeypatch):
    return FakeNvml(2).install(monkeypatch.setattr)


@pytest.fixture
def node(nvml, tmp_path, monkeypatch):
    write_node(tmp_path, 1)
    monkeypatch.setenv("PATH", str(tmp_path))

    def sampler(**options):
        collectors = node_collectors(CLOCK, timeout_s=60, since_s=60, root=tmp_path, **options)
        return lambda: collect(collectors, CLOCK, 60)

    return sampler


def test_a_healthy_node(node, tmp_path):
    (tmp_path / "rocm-smi").write_text(
        """#!/bin/sh\necho '{"card0": {"GPU use (%)": "7"}}'\nexit 2"""
    )
    (tmp_path / "rocm-smi").chmod(0o755)
    sample = node()()
    assert (sample.events, sample.unavailable) == ([], {"npu-smi": "not installed"})
    gpu, _, amd, host, infiniband, ethernet = sample.devices
    assert (
        gpu.values.items()
        >= {"temp_c": 61, "power_w": 412.5, "nvlinks_up": 18, "throttle_power_cap": 1}.items()
    )
    assert "Not Supported" in gpu.missing["fan_pct"]
    assert amd.values == {"util_pct": 7}
    assert host.values.items() >= {"io_pressure_pct": 1.25, "edac_corrected": 4}.items()
    assert (
        infiniband.values.items()
        >= {"link_up": 1, "link_rate_gbps": 200, "link_flaps": 255}.items()
    )
    assert ethernet.values == {"link_up": 1, "link_rate_gbps": 25}


def test_a_vanished_gpu_is_a_fault_and_its_successor_is_not_blamed(node, nvml):
    sample = node()
    sample()
    nvml.gpus.remove(1)
    for _ in range(2):
        assert [(event.device, event.severity) for event in sample().events] == [
            ("GPU-1", "failing")
        ]


def test_a_lost_gpu_is_a_fault_and_a_forbidden_one_is_not(node, nvml):
    nvml.errors = {1: pynvml.NVML_ERROR_NO_PERMISSION, 2: pynvml.NVML_ERROR_GPU_IS_LOST}
    assert [(event.device, event.severity) for event in node()().events] == [("gpu1", "failing")]


@pytest.mark.long
def test_I17_a_source_that_hangs_or_crashes_costs_only_its_own_readings():
    release, calls = threading.Event(), []

    def hang():
        calls.append(1)
        release.wait(60)
        return Sample()

    collectors = [
        Collector("hung", hang),
        Collector("bug", lambda: 1 / 0),
        Collector("ok", lambda: Sample([Device("d", "gpu", "ok")])),
    ]
    for _ in range(3):
        sample = collect(collectors, CLOCK, 0.5)
        assert (len(sample.devices), list(sample.unavailable)) == (1, ["hung", "bug"])
        assert [event.severity for event in sample.events] == ["suspect"] * 2
    assert calls == [1]
    release.set()
    assert collect(collectors[:1], CLOCK, 60) == Sample()


def test_a_tool_that_hangs_or_floods_is_killed():
    before = set(psutil.Process().children())
    with pytest.raises(TimeoutError):
        tools.run(["sleep", "1000"], 0.05)
    with pytest.raises(ValueError, match="MiB of output"):
        tools.run(["yes"], 60)
    assert set(psutil.Process().children()) <= before


def test_kernel_messages_are_read_once_and_expire(tmp_path):
    log, now = tmp_path / "kmsg", 100
    log.write_text(
        "4,1,1000000,-;NVRM: Xid (PCI:0000:01:00): 48, old\n4,2,90000000,-;NVRM: Xid "
        "(PCI:0000:01:00): 79, new\n"
    )
    read = KernelLogReader(log, 60, SimpleNamespace(monotonic=lambda: now))
    for _ in range(2):
        assert [(event.xid, event.count) for event in read().events] == [(79, 1)]
    now = 151
    assert read().events == []


def test_the_exporter_adds_to_nvml_and_redirects_are_not_followed(node):
    class Exporter(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200 if self.path == "/metrics" else 302)
            self.send_header("Location", "/metrics")
            self.end_headers()
            self.wfile.write(b'DCGM_FI_DEV_MEMORY_TEMP{gpu="1",UUID="GPU-2"} 66\n')

    with HTTPServer(("127.0.0.1", 0), Exporter) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        address = f"127.0.0.1:{server.server_port}"
        direct, moved = node(dcgm_url=address)(), node(dcgm_url=f"{address}/moved")()
        server.shutdown()
    assert [
        device.values.get("mem_temp_c") for device in direct.devices if device.kind == "gpu"
    ] == [None, 66]
    assert moved.unavailable["DCGM"] == "HTTP status 302"


def test_without_the_kernel_log_xids_come_from_nvml(node, nvml, tmp_path):
    (tmp_path / "dev/kmsg").unlink()
    sample = node()
    assert "kernel log" in sample().unavailable
    nvml.xids += [(2, 79), (1, 13), (1, 13), (1, 154)]
    for _ in range(2):
        assert [(event.device, event.xid, event.count) for event in sample().events] == [
            ("gpu1", 79, 1),
            ("gpu0", 13, 2),
        ]


@pytest.mark.parametrize(
    ("supported", "count"),
    [("COUNT_RCV_ERRORS", 18 * 5), ("ERROR_DL_CRC", 18 * 5), ("CRC_FLIT_ERROR_COUNT_TOTAL", 5)],
)
def test_nvlink_errors_of_each_generation(nvml, supported, count):
    values = dict.fromkeys(("COUNT_RCV_ERRORS", "ERROR_DL_CRC")) | {supported: 5}
    nvml.fields |= {
        getattr(pynvml, f"NVML_FI_DEV_NVLINK_{name}"): value for name, value in values.items()
    }
    assert NvmlReader()().devices[0].values["nvlink_crc_errors"] == count


@pytest.mark.parametrize(
    ("function", "members", "rules"),
    [
        ("GetGpuFabricInfoV", {"state": 3, "healthMask": 0b0001_1010_1010}, []),
        ("GetGpuFabricInfoV", {"state": 3, "status": pynvml.NVML_ERROR_NOT_SUPPORTED}, []),
        ("GetGpuFabricInfoV", {"state": 3, "healthMask": 0b0001_1010_1001}, ["fabric_degraded"]),
        ("GetGpuFabricInfoV", {"state": 3, "status": pynvml.NVML_ERROR_TIMEOUT}, ["fabric_failed"]),
        ("GetGpuFabricInfo", {"state": 2}, ["fabric_pending"]),
        ("GetRepairStatus", {"bTpcRepairPending": 1}, ["repair_pending"]),
        ("GetUnrepairableMemoryFlag", {"unrepairableMemory": 1}, ["memory_unrepairable"]),
        ("GetSramEccErrorStatus", {"bThresholdExceeded": 1}, ["sram_threshold_exceeded"]),
    ],
)
def test_the_fault_states_of_nvml(nvml, function, members, rules):
    nvml.structs[function] = members
    assert [
        one.rule for one in Predictor().assess(0, NvmlReader()()) if one.device == "gpu0"
    ] == rules


@pytest.mark.parametrize(
    ("setting", "suspects"),
    [("", ["ib1:1"]), ("ib", ["ib1:1"]), ("=ib0:1", []), ("^ib1", []), ("^ib0", ["ib1:1"])],
)
def test_a_port_must_be_up_unless_nccl_leaves_it_out(tmp_path, monkeypatch, setting, suspects):
    write_node(tmp_path, 2)
    (tmp_path / "sys/class/infiniband/ib1/ports/1/state").write_text("1: DOWN")
    monkeypatch.setenv("NCCL_IB_HCA", setting)
    assert [one.device for one in Predictor().assess(0, read_ports(tmp_path))] == suspects


def test_corrected_errors_of_long_ago_do_not_add_up(tmp_path):
    log, now = tmp_path / "kmsg", 0
    log.touch()
    read = KernelLogReader(log, 3600, SimpleNamespace(monotonic=lambda: now))
    for now in range(0, 20_000, 2000):
        with log.open("a") as file:
            file.write(f"4,1,{now}000000,-;EDAC MC0: 20 CE on DIMM_A1\n")
        (event,) = read().events
    assert event.corrected == 40


@pytest.mark.parametrize("outcome", [lambda *_: (2, "pump stopped"), lambda *_: 1 / 0])
def test_the_arguments_of_a_check_are_not_reported(node, tmp_path, monkeypatch, outcome):
    (tmp_path / "pump").touch(0o755)
    monkeypatch.setattr(
        tools, "run", lambda command, _: outcome() if command[0] == "pump" else (0, "")
    )
    reported = repr(node(checks=["pump --key hunter2"])())
    assert "check pump" in reported and "hunter2" not in reported
