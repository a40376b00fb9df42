"""Driver messages get the right verdict and device, and ordinary ones none.

All lines are synthetic, in the drivers' wording.
"""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from unbroken.health.formats.detect import parse
from unbroken.health.predictor import Predictor
from unbroken.health.records import VERDICTS, worst
from unbroken.health.report import build_report

AT = "0000:c1:00.0"
AMD, MLX, PORT = f"amdgpu {AT}: amdgpu:", f"mlx5_core {AT}:", "pcieport 0000:c0:01.1:"
NPU = "[ascend] [ERROR] [devdrv] [check 12] <kworker/1:1:7>"
FAILING = {
    f"NVRM: GPU {AT}: GPU has fallen off the bus.": AT,
    f"NVRM: GPU {AT}: RmInitAdapter failed! (0x23:0x65:1)": AT,
    f"NVRM: GPU {AT}: GPU does not have the necessary power cables connected.": AT,
    "NVRM: nvAssertOkFailedNoLog: Assertion failed: GPU lost from the bus [NV_ERR_GPU_IS_LOST] "
    "(0x0000000F)": "host",
    "NVRM: uvm encountered global fatal error 0x60, requiring os reboot to recover.": "host",
    "NVRM: Xid (PCI:0000:c1:00): 167, pid=1": AT,
    f"{AMD} uncorrectable hardware error(ERREVENT_ATHUB_INTERRUPT) detected!": AT,
    f"{AMD} socket: 1, die: 0, 2 new uncorrectable hardware errors detected in umc block": AT,
    f"{AMD} GPU reset(2) failed": AT,
    f"{AMD} GPU reset end with ret = -62": AT,
    f"{AMD} Saved bad pages 130 reaches threshold value 128": AT,
    f"{AMD} ERROR: GPU HW Critical Temperature Fault(aka CTF) detected!": AT,
    f"{AMD} Fatal error during GPU init": AT,
    f"{AMD} poison is consumed by client 10, kick off gpu reset flow": AT,
    f"{NPU} Heartbeat lost! (device_id=3; old_count=9)": "npu3",
    f"{NPU} Save fault event. (dev_id=2; event_id=0x80e01801; node_id=0)": "npu2",
    f"{MLX} poll_health:900:(pid 0): device's health compromised - reached miss count": AT,
    f"{MLX} poll_health:881:(pid 0): Fatal error 3 detected": AT,
    f"{MLX} mlx5_health_try_recover:340:(pid 9): health recovery failed": AT,
    "EDAC MC1: 1 UE memory read error on DIMM_B1 (channel:1)": "host",
    "Memory failure: 0x1234: recovery action for free buddy page: Recovered": "host",
    "mce: Uncorrected hardware memory error in user-access at 1234": "host",
    "mce: [Hardware Error]: CPU 2: Machine Check Exception: 5 Bank 4: b200000000070f0f": "host",
    "{2}[Hardware Error]: event severity: fatal": "host",
    "[Hardware Error]: Uncorrected, software containable error.": "host",
    f"{PORT} AER: Uncorrectable (Fatal) error message received from {AT}": AT,
    f"nvidia {AT}: Unable to change power state from D3cold to D0, device inaccessible": AT,
    "nvme nvme2: Disabling device after reset failure: -19": "nvme2",
}
SUSPECT = {
    "NVRM: GPU1 _kgspIsHeartbeatTimedOut: Heartbeat timed out, diff 6000 timeout 5200": "host",
    "NVRM: GPU1 _kgspLogRpcTimeout: ****** GSP Timeout ******": "host",
    "NVRM: _issueRpcAndWait: rpcRecvPoll failed with status 0x00000062 for fn 10!": "host",
    "NVRM: krcWatchdog_IMPL: RC watchdog: GPU is probably locked!  Notify Timeout Seconds: 7": "host",  # noqa: E501
    "NVRM: nvAssertOkFailedNoLog: Assertion failed: Call timed out [NV_ERR_TIMEOUT] (0x00000065)": "host",  # noqa: E501
    "INFO: task nvidia-smi:77 blocked for more than 120 seconds.": "host",
    f"{AMD} Timeout waiting for VM flush ACK!": AT,
    "NVRM: knvlinkUpdatePostRxDetectLinkMask_IMPL: Failed to update Rx Detect Link mask!": "host",
    f"{AMD} GPU reset begin!": AT,
    f"{AMD} ring sdma0 timeout, signaled seq=5, emitted seq=7": AT,
    f"{AMD} 3 deferred hardware errors detected in umc block": AT,
    f"{AMD} socket: 0, die: 0, 4000 new correctable hardware errors detected in umc block": AT,
    f"{NPU} Device is abnormal. (dev_id=5; msg_type=3)": "npu5",
    f"{MLX} print_health_info:450:(pid 0): synd 0x1: firmware internal error": AT,
    f"{MLX} Port module event[error]: module 0, Cable error, Bad or shorted cable/module": AT,
    f"{MLX} wait_func:1100:(pid 3): DESTROY_CQ(0x401) timeout. Will cause a leak of a command "
    "resource": AT,
    "EDAC MC0: 500 CE memory read error on DIMM_A1 (channel:0)": "host",
    "mce: [Hardware Error]: CPU 0: Machine Check: 0 Bank 7: bc00000001010091": "host",
    "{1}[Hardware Error]: event severity: recoverable": "host",
    f"{PORT} AER: Uncorrected (Non-Fatal) error received: {AT}": AT,
    f"{PORT} AER: device recovery failed": "0000:c0:01.1",
    f"{PORT} pciehp: Slot(7): Link Down": "0000:c0:01.1",
    "nvme nvme0: I/O 12 QID 4 timeout, reset controller": "nvme0",
    "critical medium error, dev nvme1n1, sector 8 op 0x0:(READ)": "nvme1",
    "[Hardware Error]: the flux capacitor is loose": "host",
    f"newaccel {AT}: uncorrectable error in the scratchpad": AT,
    f"bnxt_en {AT} eth2: Fatal firmware reset event": AT,
}
LISTED = (
    "NVRM: Xid (PCI:0000:c1:00): 31, pid=1",
    f"{AMD} 2 correctable hardware errors detected in umc block",
    f"{AMD} ring gfx timeout, but soft recovered",
    f"{NPU} Save fault event. (dev_id=2; event_id=0x81078603; node_id=0)",
    f"{MLX} Detected insufficient power on the PCIe slot (27W).",
    "EDAC MC0: 1 CE memory scrubbing error on DIMM_A1 (channel:0)",
    "mce: [Hardware Error]: Machine check events logged",
    "mce: [Hardware Error]: CPU 0: Machine Check: 0 Bank 7: 9c00004001010091",
    "mce: [Hardware Error]: TSC 0 ADDR 1234 MISC 86",
    "[Hardware Error]: CPU:0 (19:1:1) MC17_STATUS[Over|CE|MiscV|AddrV|-|-|SyndV|CECC|-|-|-]: "
    "0xdc2040000000011b",
    "[Hardware Error]: Unified Memory Controller Ext. Error Code: 0, DRAM ECC error.",
    "{1}[Hardware Error]: Hardware error from APEI Generic Hardware Error Source: 4",
    "{1}[Hardware Error]: event severity: corrected",
    "{1}[Hardware Error]:   error_type: 2, single-bit ECC",
    f"nvidia {AT}: PCIe Bus Error: severity=Correctable, type=Physical Layer, (Receiver ID)",
    "nvme nvme0: I/O 12 QID 4 timeout, completion polled",
    "INFO: task python:77 blocked for more than 120 seconds.",
    "Lustre: a-OST0001-osc-ff00: Connection to a-OST0001 (at 192.0.2.4@tcp) was lost; in progress",
    "LustreError: 167-0: a-MDT0000-mdc-ff00: This client was evicted by a-MDT0000; in progress",
    "nfs: server files not responding, still trying",
)
ORDINARY = (
    "Lustre: Mounted a-client",
    "nfs: server files OK",
    "NVRM: loading NVIDIA UNIX Open Kernel Module for x86_64  570.1",
    f"{AMD} 0 uncorrectable hardware errors detected in umc block",
    f"{AMD} no uncorrectable hardware error detected",
    f"{AMD} RAS INFO: ras initialized successfully, hardware ability[7fff] ras_mask[7fff]",
    f"{NPU} Vm fault failed. (hostpid=1; devid=0)",
    f"{MLX} Port module event: module 1, Cable unplugged",
    f"{MLX} mlx5_cmd_out_err:838:(pid 1): ACCESS_REG(0x805) op_mod(0x1) failed, status bad "
    "resource(0x5), syndrome (0x305684)",
    "EDAC MC0: Giving out device to module skx_edac controller Skylake Socket#0 IMC#0",
    "RAS: Correctable Errors collector initialized.",
    "GHES: Generic hardware error source: 9 notified via local interrupt is not supported!",
    "NMI watchdog: Enabled. Permanently consumes one hw-PMU counter.",
    f"{PORT} AER: enabled with IRQ 30",
    f"{PORT} DPC: error containment capabilities: Int Msg #0, RPExt+ PoisonedTLP+",
    f"pci {AT}: 126.016 Gb/s available PCIe bandwidth, limited by 8.0 GT/s PCIe x16 link at "
    "0000:c0:01.1",
    "Bluetooth: hci0: hardware error 0x00",
    "I/O error, dev fd0, sector 0 op 0x0:(READ)",
    "python[12]: segfault at 0 ip 7f00 sp 7ffe error 4 in libfatal.so",
)


def report(*lines):
    sample = parse("\n".join(f"[{number:5}.000000] {line}" for number, line in enumerate(lines)))
    return build_report(sample, Predictor().assess(0, sample))


@pytest.mark.parametrize(("verdict", "lines"), [("failing", FAILING), ("suspect", SUSPECT)])
def test_faults_name_their_device(verdict, lines):
    found = {line: [(one.severity, one.device) for one in report(line).reasons] for line in lines}
    assert found == {line: [(verdict, device)] for line, device in lines.items()}


def test_harmless_errors_are_listed_and_ordinary_lines_are_not():
    assert {
        line: (report(line).verdict, len(report(line).events)) for line in LISTED
    } == dict.fromkeys(LISTED, ("healthy", 1))
    assert report(*ORDINARY).events == []


@pytest.mark.long
@given(
    *[
        st.lists(
            st.sampled_from([*FAILING, *SUSPECT, *LISTED * 3, *ORDINARY * 3]),
            min_size=1,
            max_size=4,
        )
    ]
    * 2,
    st.randoms(),
)
def test_more_lines_never_give_a_better_verdict(lines, more, random):
    longer = random.sample(lines + more, len(lines + more))
    assert VERDICTS.index(report(*longer).verdict) >= VERDICTS.index(report(*lines).verdict)


def test_corrected_errors_add_up():
    line = "EDAC MC0: 30 CE memory read error on DIMM_A1"
    assert [report(*[line] * count).verdict for count in (3, 4)] == ["healthy", "suspect"]


def test_a_message_over_three_lines_names_its_gpu():
    lines = (
        f"NVRM: The NVIDIA GPU {AT}",
        "NVRM: (PCI ID: 10de:20b2) installed in this system has",
        "NVRM: fallen off the bus and is",
    )
    assert [one.device for one in report(*lines).reasons] == [AT]


BLOCKED = "INFO: task python:77 blocked for more than 120 seconds."


@pytest.mark.parametrize(
    "driver", ["nvidia", "nvidia_uvm", "amdgpu", "mlx5_core", "ib_uverbs", "drv_devmng"]
)
@pytest.mark.parametrize(
    "complaint",
    [
        BLOCKED,
        "watchdog: BUG: soft lockup - CPU#3 stuck for 26s! [python:77]",
        "BUG: kernel NULL pointer dereference, address: 8",
    ],
)
def test_a_hang_or_crash_inside_a_driver_is_suspect(complaint, driver):
    (finding,) = report(
        complaint, "Call Trace:", " schedule+0x1/0x20", f" take_lock+0x3/0x50 [{driver}]"
    ).reasons
    assert finding.severity == "suspect"
    assert f"{driver} driver" in finding.reason


@pytest.mark.parametrize(
    "lines",
    [
        [
            BLOCKED,
            "Modules linked in: nvidia(POE) nfs",
            " nfs_wait+0x1/0x20 [nfs]",
            " ? os_free+0x3/0x50 [nvidia]",
        ],
        [
            BLOCKED,
            " nfs_wait+0x1/0x20 [nfs]",
            "python invoked oom-killer: order=0",
            " os_alloc+0x3/0x50 [nvidia]",
        ],
        [
            "WARNING: CPU: 1 PID: 7 at mm.h:1 follow_pte+0x1/0x20",
            " os_lock_user_pages+0x3/0x50 [nvidia]",
        ],
    ],
)
def test_other_traces_do_not_blame_the_driver(lines):
    assert report(*lines).verdict == "healthy"


def test_a_firmware_record_of_the_previous_boot_does_not_drain_the_node():
    record = (
        "BERT: Error records from previous boot:",
        "[Hardware Error]: event severity: fatal",
        "[Hardware Error]:  Error 0, type: fatal",
    )
    assert report(*record).verdict == "suspect"
    assert report(*record, "{1}[Hardware Error]: event severity: fatal").verdict == "failing"
    assert (
        report(*record, "[Hardware Error]: Uncorrected, software containable error.").verdict
        == "failing"
    )


def test_the_application_is_not_blamed_on_a_device_with_a_fault():
    xid = LISTED[0]
    assert "Restart the job" in report(xid).events[0].remedy
    assert (
        "other fault"
        in report(xid, f"{PORT} AER: Uncorrected (Non-Fatal) error received: {AT}").events[0].remedy
    )


@pytest.mark.parametrize(
    "form",
    [
        "[Jan 2 03:04] {}",
        "[Jan02 03:04] {}",
        "[  +0.000010] {}",
        "[   12.000000 <    0.500000>] {}",
        "[<    0.500000>] {}",
        "[Do Jan  2 03:04:05 2025] {}",
        "[四 1月  2 03:04:05 2025] {}",
        "[   12.000000][ T123] {}",
        "<3>[   12.000000] {}",
        "kern  :err   : [   12.000000] {}",
        "2025-01-02T03:04:05,000001+00:00 {}",
        "1735787045.000001 node7 kernel: {}",
        "node7: [   12.000000] {}",
        '{{\n  "dmesg": [\n    {{\n      "pri": 3,\n      "msg": "{}"\n    }}\n  ]\n}}',
    ],
)
def test_every_time_format(form):
    assert parse(form.format("eth0: renamed from veth1")).covers == {"kernel log"}
    assert (
        worst(Predictor().assess(0, parse(form.format("EDAC MC0: 1 UE on DIMM_A1")))) == "failing"
    )


def lockup(seconds, cpu=3, task="python"):
    return f"[{seconds}.2] watchdog: BUG: soft lockup - CPU#{cpu} stuck for 23s! [{task}:77]"


@pytest.mark.parametrize(
    ("lines", "is_suspect"),
    [
        ([lockup(100), lockup(128), lockup(156)], True),
        ([lockup(100, task="cuda-EvtHandlr")], True),
        ([lockup(100, cpu) for cpu in range(8)], False),
        ([lockup(100), lockup(9000), lockup(20000)], False),
    ],
)
def test_a_lockup_is_suspect_if_it_lasts_or_is_in_a_thread_of_cuda(lines, is_suspect):
    events = parse("\n".join(lines)).events
    assert any(event.severity == "suspect" for event in events) == is_suspect
