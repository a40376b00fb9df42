"""The table with which `kernel_log.py` gives a log line its severity, summary and remedy.

The patterns follow the wording in each driver's source code, in old and new versions.

A message is `failing` if the device has lost data or cannot be used, `suspect` if it may recover,
and `healthy` if it is only listed.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from unbroken.health.records import Verdict
from unbroken.health.remedies import (
    BMC,
    CABLE,
    COOLING,
    DEBUG,
    DIAGNOSE,
    DIMM,
    FABRIC,
    LOST,
    REBOOT,
    REPLACE,
    REPLACE_DRIVE,
    RESEAT,
    RESET,
)


class Rule(NamedTuple):
    """The meaning of the log lines that match `pattern`.

    `pattern` may capture the `device`, and the number of `errors` that the hardware corrected
    (empty for one).
    """

    severity: Verdict
    summary: str
    remedy: str
    pattern: str


class Source(NamedTuple):
    """The rules for lines that contain `marker`.

    The first rule that matches counts. `kind` becomes the `Event.kind` of the result.
    """

    kind: str
    marker: re.Pattern[str]
    rules: tuple[Rule, ...]


def _source(kind: str, marker: str, *rules: Rule) -> Source:
    return Source(kind, re.compile(marker), rules)


_DRIVER = (
    "Check that the driver is installed for this kernel and matches its libraries, then reboot."
)
_SMART = "Check the drive with smartctl."
_SEAT = "Drain the node and reseat the device."
_NPU = "Drain the node and read the error code with npu-smi info -t health."

TOOLS_LOST = _source(
    "lost",
    "Unable to de|No devices were|ibpanic",
    Rule(
        "failing",
        "the driver cannot reach the GPU",
        LOST,
        "Unable to determine the (device handle|number of GPUs)",
    ),
    Rule(
        "failing",
        "the driver finds no GPU",
        LOST,
        "No devices were found|Unable to detect any GPU devices",
    ),
    Rule("failing", "ibstat cannot reach the adapter", LOST, r"IB device '(?P<device>\w+)' failed"),
)
TOOLS = _source(
    "driver",
    "NVIDIA-SMI|NVML|infoROM|amdgpu not found|dcmi mod",
    Rule(
        "failing",
        "nvidia-smi cannot reach the driver",
        _DRIVER,
        "NVIDIA-SMI has failed|initialize NVML: Driver Not Loaded",
    ),
    Rule(
        "failing",
        "the driver and its library differ in version",
        _DRIVER,
        "NVML: Driver/library version mismatch",
    ),
    Rule(
        "suspect",
        "nvidia-smi cannot use NVML",
        "Check the process's access to the GPUs.",
        "initialize NVML|NVIDIA-SMI couldn't find",
    ),
    Rule("suspect", "the infoROM is corrupted", DIAGNOSE, "infoROM is corrupted"),
    Rule("failing", "the amdgpu driver is not loaded", _DRIVER, "amdgpu not found in modules"),
    Rule(
        "suspect",
        "npu-smi cannot reach the driver",
        "Check the process's access to the NPUs.",
        "dcmi mod(ule|el) initialized? failed",
    ),
)
NVIDIA_LOST = _source(
    "lost",
    "NVRM|nvidia",
    Rule(
        "failing",
        "the driver cannot initialize the GPU",
        LOST,
        "(RmInitAdapter|rm_init_adapter) failed|WPR2 already up",
    ),
    Rule(
        "failing",
        "the driver cannot initialize the GPU",
        LOST,
        "probe routine failed|None of the NVIDIA devices|Device start failed",
    ),
    Rule("failing", "the driver reports the GPU as lost", LOST, r"GPU_IS_LOST|GPU (is )?lost"),
)
NVIDIA = _source(
    "nvidia",
    "NVRM|nvidia-|uvm",
    Rule(
        "failing",
        "a power cable is missing",
        "Check the GPU's power cables.",
        "not have the necessary power cables",
    ),
    Rule(
        "failing",
        "the driver requests a reset or reboot",
        RESET,
        "NV_ERR_RESET_REQUIRED|global fatal error|[Cc]hip reset required",
    ),
    Rule(
        "suspect",
        "the GPU's firmware does not respond",
        RESET,
        "(?i)heartbeat timed out|GSP Timeout|Timeout waiting for RPC",
    ),
    Rule(
        "suspect",
        "the GPU's firmware does not respond",
        RESET,
        "(?i)rpcRecvPoll (failed|timed)|rpcSendMessage failed|GSP.* unresponsive",
    ),
    Rule(
        "suspect",
        "the GPU does not respond",
        RESET,
        "(?i)Error while waiting for GPU|GPU is probably locked|Memory Subsystem Error",
    ),
    Rule("suspect", "the driver wrote a crash dump", DIAGNOSE, "GPU crash dump has been created"),
    Rule(
        "suspect",
        "an NVLink did not come up",
        FABRIC,
        "Failed to update Rx Detect|postRxDetLinkMask failed|[Ll]ink training failed",
    ),
    Rule(
        "suspect",
        "the GPU has no valid PCI region",
        "Check the BIOS settings for 64-bit BARs.",
        "PCI I/O region .* is invalid",
    ),
    Rule("suspect", "the driver and its library differ in version", _DRIVER, "API mismatch"),
    Rule(
        "suspect",
        "the driver timed out waiting for the GPU",
        DIAGNOSE,
        r"(NVRM|nvidia-nv(switch|link)|nvidia-uvm).*(?i:time(d )?out\b)",
    ),
)
FABRIC_MANAGER = _source(
    "fabric",
    r"\] \[tid \d+\]|fabricmanager",
    Rule(
        "failing",
        "Fabric Manager cannot set up the fabric",
        FABRIC,
        "(don't|does not) match with|(aborting|exiting) fabric manager",
    ),
    Rule(
        "suspect",
        "Fabric Manager reports a link or GPU failure",
        FABRIC,
        r"(?i)(training|NVLink).* failed|failed to find the GPU handle",
    ),
    Rule(
        "healthy",
        "Fabric Manager logged an error",
        "Read its log if jobs fail to start.",
        r"\[(ERROR|CRITICAL)\]",
    ),
)
AMDGPU = _source(
    "amdgpu",
    "amdgpu|kfd",
    Rule(
        "failing",
        "uncorrectable GPU error",
        REBOOT,
        r"\b[1-9]\d* (new )?uncorrectable hardware error|uncorrectable hardware error ?\(",
    ),
    Rule(
        "failing",
        "uncorrectable GPU error",
        REBOOT,
        "Uncorrectable error detected|ERREVENT_ATHUB|poison (is consumed|consumption is)",
    ),
    Rule(
        "failing",
        "too many memory pages are retired",
        REPLACE,
        r"(?i)bad pages? .*(reaches|exceeds?) threshold|records:\d+ exceed thr",
    ),
    Rule("failing", "the GPU overheated", COOLING, "[HS]W CTF|Critical Temperature Fault"),
    Rule(
        "failing",
        "the GPU could not be reset",
        LOST,
        r"(?i)(GPU|ASIC|mode ?\d|asic) reset(\(\d+\))? failed|GPU Recovery Failed",
    ),
    Rule(
        "failing",
        "the GPU could not be reset",
        LOST,
        r"GPU reset end with ret = -|device lost from bus|not responding, giving up",
    ),
    Rule(
        "failing",
        "the driver cannot initialize the GPU",
        LOST,
        r"Fatal error during GPU init|ip_init failed|of IP block .* failed",
    ),
    Rule(
        "failing",
        "an XGMI link did not come up",
        REBOOT,
        "xgmi link training failed|XGMI: Failed to add node",
    ),
    Rule(
        "suspect",
        "GPU memory holds poisoned data",
        DIAGNOSE,
        r"\b[1-9]\d* (new )?deferred hardware error|Poison (is created|detected)",
    ),
    Rule(
        "suspect",
        "the driver reset the GPU",
        DIAGNOSE,
        r"GPU reset( begin|\(\d+\) succeeded| succeeded)|VRAM is lost",
    ),
    Rule("healthy", "a GPU queue timed out and recovered", DEBUG, "timeout, but soft recovered"),
    Rule(
        "suspect",
        "a GPU queue hangs",
        DIAGNOSE,
        r"ring \S+ (timeout|(ib )?test failed)|IB test failed|preemption (failed|time ?out)",
    ),
    Rule(
        "suspect",
        "the GPU's firmware does not respond",
        DIAGNOSE,
        "failed to respond to msg|unrecoverable state|SMU is in hanged state",
    ),
    Rule(
        "suspect",
        "the GPU's firmware does not respond",
        DIAGNOSE,
        "SMU: (I'm not done|No response|response:0xFFFFFFFF)",
    ),
    Rule(
        "suspect",
        "the GPU does not respond",
        DIAGNOSE,
        "(?i)timeout waiting for|wait loop timeout|TLB flush failed|failed to write reg",
    ),
    Rule("suspect", "thermal slowdown", COOLING, "thermal throttling temperature reached"),
    Rule("suspect", "PCIe error", RESEAT, "PCI error: detected callback"),
    Rule(
        "healthy",
        "corrected GPU errors",
        DIAGNOSE,
        r"\b(?P<errors>[1-9]\d*) new correctable hardware error",
    ),
    Rule(
        "suspect",
        "many corrected GPU errors",
        DIAGNOSE,
        r"\b[1-9]\d{3,} correctable hardware error",
    ),
    Rule("healthy", "corrected GPU errors", DIAGNOSE, r"\b[1-9]\d* correctable hardware error"),
    Rule("healthy", "the GPU logged an error record", DIAGNOSE, r"\[Hardware Error\]"),
    Rule("healthy", "illegal address in the application", DEBUG, r"page fault \(src_id"),
)
# The codes are the driver's: lost chip, uncorrectable HBM errors, too many isolated rows, critical
# HBM temperature, failed self-test.
_ASCEND_FATAL = "40f84e00|80e01801|80e18400|80e18402|80e18008|80e18000|80e0020b|80818c05"
_ASCEND_EVENT = r"(?i)event[_ ]id[=: \[]+0x"
ASCEND = _source(
    "ascend",
    r"\[ascend\]|\[(devdrv|devmng|drv_pcie|drv_soft_fault|tsdrv)\]",
    Rule(
        "failing",
        "the NPU's heartbeat was lost",
        _NPU,
        r"(?i)heart ?beat (is )?lost ?[!.,(]|lost heart ?beat|device.* is dead",
    ),
    Rule("failing", "the NPU reported a fatal fault", _NPU, f"{_ASCEND_EVENT}({_ASCEND_FATAL})"),
    Rule(
        "suspect",
        "the NPU reported a multi-bit error or overheating",
        _NPU,
        f"{_ASCEND_EVENT}(8[01]..8008|80e18401|80e00209)",
    ),
    Rule(
        "suspect",
        "the NPU does not respond",
        _NPU,
        "Device is abnormal|Device irq not resp|Dma chan init failed|bus reset fail",
    ),
    Rule(
        "healthy",
        "the NPU reported a fault code",
        "Read it with npu-smi info -t health.",
        f"{_ASCEND_EVENT}|excep_code=0x",
    ),
)
ADAPTERS = _source(
    "network",
    "mlx[45]|NETDEV WATCHDOG",
    Rule(
        "failing",
        "the network adapter's firmware stopped",
        REBOOT,
        r"health compromised|Fatal error \d+ detected|[Ii]nternal error detected",
    ),
    Rule(
        "failing",
        "the network adapter did not recover",
        LOST,
        "health recovery (failed|flow aborted)|Driver is in error state",
    ),
    Rule(
        "failing",
        "the network adapter did not start",
        LOST,
        r"Firmware over \d+ MS|(load_one|init_one|pci_init) failed",
    ),
    Rule("suspect", "the network adapter overheated", COOLING, "High [Tt]emperature"),
    Rule(
        "suspect",
        "the network adapter's firmware reports an error",
        DIAGNOSE,
        r"\bsynd 0x\w+: |Health issue observed|bad device here",
    ),
    Rule(
        "suspect",
        "the network adapter does not respond",
        DIAGNOSE,
        "timeout. Will cause a leak|PCI (channel offline|slot is unavail)",
    ),
    Rule(
        "suspect",
        "the network adapter does not transmit",
        DIAGNOSE,
        r"TX timeout|transmit queue \d+ timed out",
    ),
    Rule("suspect", "cable or transceiver error", CABLE, r"Port module event\[error\]"),
    Rule(
        "healthy",
        "the PCIe slot advertises little power",
        "This matters only if a port goes down.",
        "Detected insufficient power",
    ),
)
MEMORY = _source(
    "edac",
    r"EDAC|[Mm]emory (failure|error|corruption)|[Ss]oft.offlin",
    Rule(
        "failing",
        "uncorrected host memory error",
        DIMM,
        r"EDAC [\w ]+: ([1-9]\d* )?UE\b|Memory failure: 0x|hardware memory corruption",
    ),
    Rule(
        "failing",
        "uncorrected host memory error",
        DIMM,
        "Uncorrected (hardware )?memory error|Memory error not recovered",
    ),
    Rule(
        "healthy",
        "corrected host memory error",
        DIAGNOSE,
        r"EDAC [\w ]+: (?P<errors>[1-9]\d*|) ?CE\b",
    ),
    Rule(
        "healthy",
        "a memory page was taken out of use",
        DIAGNOSE,
        r"(?i)soft.offlin\w*:? (page |pfn:? )?0x",
    ),
)
_UNCORRECTED = "Uncorrect(ed|able)"
PCIE = _source(
    "pcie",
    "AER|PCIe|DPC|pciehp|inaccessible|giving up",
    Rule(
        "failing",
        "fatal PCIe error",
        _SEAT,
        rf"{_UNCORRECTED} \(Fatal|containment event.*ERR_FATAL|DPC: ERR_FATAL",
    ),
    Rule(
        "failing",
        "a PCIe device no longer answers",
        LOST,
        r"(device|config space) inaccessible|not ready \d+ms after .*giving up",
    ),
    Rule(
        "suspect",
        "PCIe error recovery failed",
        _SEAT,
        "(?i)device (recovery|reset) failed|AER: can't recover",
    ),
    Rule(
        "suspect",
        "uncorrected PCIe error",
        RESEAT,
        rf"{_UNCORRECTED} \(Non-Fatal|containment event|unmasked uncorrectable error",
    ),
    Rule("healthy", "a PCIe link was reset", DIAGNOSE, "Link Down/Up ignored"),
    Rule(
        "suspect",
        "a PCIe link went down",
        _SEAT,
        r"Slot\(.*\): (Link Down|Power fault|No link|Cannot train link)",
    ),
    Rule(
        "healthy",
        "a PCIe device was removed",
        "Reseat it, unless it was removed on purpose.",
        "Card not present",
    ),
    Rule(
        "healthy",
        "corrected PCIe error",
        RESEAT,
        "(?P<errors>)(severity=Correct|Correct(ed|able) error (message )?received)",
    ),
)
_PASSTHROUGH = (
    "Boot with iommu=pt and turn off PCIe ACS. If the faults are new, drain the node and test the "
    "device."
)
_DMA_FAULT = (
    r"IO_PAGE_FAULT|Request device \[.*fault|event:? (F_\w+|0x1[0-3] received)|Unhandled context "
    r"fault"
)
IOMMU = _source(
    "iommu",
    "AMD-Vi|DMAR|arm-smmu",
    Rule(
        "suspect",
        "the IOMMU blocked the GPU's access to memory",
        _PASSTHROUGH,
        rf"(nvidia|amdgpu|vfio-pci) \S+: .*({_DMA_FAULT})",
    ),
    # Bus 0 has the chipset's devices, whose faults at boot are common.
    Rule(
        "healthy",
        "the IOMMU blocked a built-in device",
        _PASSTHROUGH,
        r"(device \[|device=)(0000:|0x)?00:|(hci\w*|snd_\w+) \S+: AMD-Vi",
    ),
    Rule("suspect", "the IOMMU blocked a device's access to memory", _PASSTHROUGH, _DMA_FAULT),
)
_RECORD = r"\[Hardware Error\]: *"
# Bits 63 (valid) and 61 (uncorrected) of a bank's status.
_STATUS_UNCORRECTED = r"(0x)?[abef][0-9a-f]{15}\b"
_DETAILS = (
    r"TSC|RIP|PROCESSOR|Run the above|CPU:\d+ |Error Addr|PPIN|IPID|cache level|.*Ext\. Error "
    r"Code|MC\d Error|Bank \d+ is reserved"
)
_DETAILS += "|Hardware error from APEI|It has been corrected"
PROCESSOR = _source(
    "mce",
    "Hardware Error|[Mm]achine [Cc]heck|CMCI|NMI|SError|SEA exception",
    Rule(
        "failing",
        "machine check exception",
        BMC,
        "Machine Check Exception|(?i:fatal (local )?machine check)|Machine check: ",
    ),
    Rule(
        "failing",
        "fatal hardware error",
        BMC,
        "(event severity|type): fatal|System Fatal error|Fatal hardware error",
    ),
    Rule(
        "failing",
        "uncorrected hardware error",
        BMC,
        r"Uncorrected, software|_STATUS\[[\w-]*\|UE\||SError Interrupt|SEA exception",
    ),
    Rule(
        "suspect",
        "uncorrected hardware error",
        BMC,
        "(event severity|type): recoverable|Deferred error",
    ),
    Rule(
        "suspect",
        "uncorrected hardware error",
        BMC,
        rf"Machine Check.* Bank \d+: {_STATUS_UNCORRECTED}",
    ),
    Rule("suspect", "storm of corrected machine checks", BMC, "CMCI storm detected"),
    Rule("suspect", "the board signalled a bus error", BMC, r"NMI: (PCI system|IOCK) error"),
    Rule(
        "healthy",
        "corrected hardware error",
        DIAGNOSE,
        r"(?P<errors>)(severity: corrected|Corrected error, no|Machine Check: \w+ Bank)",
    ),
    Rule(
        "healthy",
        "the processor logged an error record",
        BMC,
        rf"{_RECORD}(Machine check events|{_DETAILS})|\{{\d+\}}{_RECORD}",
    ),
)
_DRIVE = r"(?P<device>nvme\d+|sd[a-z]+)"
DISKS = _source(
    "disk",
    r"nvme|\bsd[a-z]+\d*\b|\bata\d|md/raid|-fs|XFS",
    Rule(
        "failing",
        "the drive no longer answers",
        REPLACE_DRIVE,
        rf"{_DRIVE}: (Disabling device|Removing) after \w+ failure",
    ),
    Rule(
        "failing",
        "the drive no longer answers",
        REPLACE_DRIVE,
        rf"{_DRIVE}: Device not ready; aborting (reset|init)",
    ),
    Rule(
        "suspect", "disk I/O error", _SMART, rf"(I/O|medium|protection|offline) error, dev {_DRIVE}"
    ),
    Rule(
        "suspect",
        "disk I/O error",
        _SMART,
        rf"{_DRIVE}.*(controller is down|(reset|disable) controller|persistent internal error)",
    ),
    Rule(
        "suspect",
        "disk I/O error",
        _SMART,
        rf"{_DRIVE}.*(no available path|Unrecovered [Rr]ead [Ee]rror|Medium Error|Hardware Error)",
    ),
    Rule(
        "suspect",
        "disk I/O error",
        _SMART,
        r"Buffer I/O error on dev\w* (nvme|sd)|\{ UNC \}|md/raid.*Disk failure",
    ),
    Rule(
        "suspect",
        "a file system has stopped writing",
        _SMART,
        "Remounting filesystem read-only|Shutting down filesystem",
    ),
    Rule(
        "healthy",
        "a disk request timed out",
        _SMART,
        rf"{_DRIVE}: I/O .* timeout, (aborting|completion polled)",
    ),
)
# A server's outage reaches all of its clients, so it is not held against this node.
FILE_SERVERS = _source(
    "host",
    "Lustre|nfs: server",
    Rule(
        "healthy",
        "the connection to a file server was lost",
        "Check the file server, and this node's network if no other node reports it.",
        r"Connection to .* was lost|client was evicted by|server \S+ not responding",
    ),
)
_GPU_TASK = r"(nvidia|nv_|nv-|UVM |dcgm|(rocm|amd|npu)-smi|irq/\d+-nvidia)"
HOST = _source(
    "host",
    "temperature|LOCKUP|lockup|Kernel panic|blocked for",
    Rule("failing", "the host overheated", COOLING, "[Cc]ritical temperature reached"),
    Rule("suspect", "the kernel stopped", BMC, "hard LOCKUP|Kernel panic - not syncing"),
    Rule(
        "suspect",
        "a GPU tool or driver thread hangs",
        RESET,
        rf"task {_GPU_TASK}.* blocked for more|soft lockup - CPU.*\[({_GPU_TASK}|cuda)",
    ),
    Rule(
        "healthy",
        "a task was blocked in the kernel",
        "Check the storage and the network if it recurs.",
        "blocked for more than",
    ),
    Rule("healthy", "a CPU was stuck in the kernel", DIAGNOSE, "soft lockup - CPU"),
    Rule("healthy", "a CPU was slowed by heat", COOLING, "temperature (is )?above threshold"),
)
OUT_OF_MEMORY = _source(
    "oom",
    "ut of memory",
    Rule(
        "healthy",
        "a process ran out of host memory",
        "Reduce the job's memory use.",
        "ut of memory: Kill(ed)? process",
    ),
)

# PCIe comes before the drivers, because the kernel prints a bus error under the name of the
# device's driver.
SOURCES = (
    *(TOOLS_LOST, TOOLS, PCIE, IOMMU, NVIDIA_LOST, NVIDIA, FABRIC_MANAGER, AMDGPU, ASCEND),
    *(ADAPTERS, MEMORY, FILE_SERVERS, DISKS, PROCESSOR, HOST, OUT_OF_MEMORY),
)
