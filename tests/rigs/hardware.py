"""Simulated hardware: a stand-in for the NVML library below the real Python binding, and a sysfs
tree.
"""

from __future__ import annotations

import ctypes
from functools import partial
from pathlib import Path

import pynvml

SCALARS = {
    "GetTemperature": 61,
    "GetTemperatureThreshold": 89,
    "GetPowerUsage": 412_500,
    "GetEnforcedPowerLimit": 700_000,
    "GetClockInfo": 1980,
    "GetCurrPcieLinkWidth": 16,
    "GetPcieReplayCounter": 3,
    "GetTotalEccErrors": 0,
    "GetNvLinkState": 1,
    "GetCurrentClocksThrottleReasons": 4,
}


class FakeNvml:
    """Call `install(setattr)`, then edit `gpus` (serial numbers) or `errors` (serial number to NVML
    error code).

    `fields` maps a field's id to its value on each link, or to None if it is not supported.
    `structs` maps a function's name to the members that it fills in. `xids` holds the (serial
    number, code) of the events that are waiting.
    """

    def __init__(self, count: int) -> None:
        self.gpus = list(range(1, count + 1))
        self.errors: dict[int, int] = {}
        self.fields: dict[int, int | None] = {pynvml.NVML_FI_DEV_NVLINK_LINK_COUNT: 18}
        self.structs: dict[str, dict[str, int]] = {}
        self.xids: list[tuple[int, int]] = []
        self._registered: set[int] = set()

    def install(self, patch) -> FakeNvml:
        patch(pynvml, "nvmlInit", lambda: None)
        patch(
            pynvml,
            "_nvmlGetFunctionPointer",
            lambda name: partial(self._call, name.removeprefix("nvmlDevice").partition("_v")[0]),
        )
        return self

    def _call(self, name: str, *args) -> int:
        out = getattr(args[-1], "_obj", None)
        if name == "nvmlSystemGetDriverVersion":
            args[0].value = b"570.1"
        elif name == "GetCount":
            out.value = len(self.gpus)
        elif name == "GetHandleByIndex":
            ctypes.c_void_p.from_buffer(out).value = self.gpus[args[0].value]
        elif name == "nvmlEventSetCreate":
            ctypes.c_void_p.from_buffer(out).value = 1
        elif name == "nvmlEventSetWait":
            return self._next_event(args[1]._obj)
        elif (serial := ctypes.c_void_p.from_buffer(args[0]).value) in self.errors:
            return self.errors[serial]
        elif name in ("GetUUID", "GetName"):
            args[1].value = b"GPU-%d" % serial if name == "GetUUID" else b"Simulated GPU"
        elif name == "GetPciInfo":
            out.busId = b"00000000:A%d:00.0" % serial
        elif name == "GetFieldValues":
            for field in out:
                field.valueType = pynvml.NVML_VALUE_TYPE_UNSIGNED_INT
                value = self.fields.get(field.fieldId, 0)
                field.value.uiVal, field.nvmlReturn = (
                    value or 0,
                    pynvml.NVML_ERROR_NOT_SUPPORTED if value is None else 0,
                )
        elif name == "RegisterEvents":
            self._registered.add(serial)
        elif name in self.structs:
            for member, value in self.structs[name].items():
                setattr(out, member, value)
        elif name in SCALARS:
            out.value = SCALARS[name]
        else:
            return pynvml.NVML_ERROR_NOT_SUPPORTED
        return pynvml.NVML_SUCCESS

    def _next_event(self, event) -> int:
        self.xids = [xid for xid in self.xids if xid[0] in self._registered]
        if not self.xids:
            return pynvml.NVML_ERROR_TIMEOUT
        serial, event.eventData = self.xids.pop(0)
        event.device = ctypes.cast(serial, pynvml.c_nvmlDevice_t)
        return pynvml.NVML_SUCCESS


def write_node(root: Path, ports: int) -> None:
    """Write the files of a healthy node with `ports` InfiniBand adapters."""
    files = {
        "dev/kmsg": "",
        "proc/pressure/io": "some avg10=9.00 avg60=1.25 avg300=0.50 total=1",
        "sys/class/net/veth0/type": 1,
    }
    files |= {f"sys/devices/system/edac/mc/mc{index}/ce_count": 2 for index in range(2)}
    files |= {
        f"sys/class/net/eth0/{name}": value
        for name, value in {"device/vendor": 1, "type": 1, "carrier": 1, "speed": 25000}.items()
    }
    port = {
        "state": "4: ACTIVE",
        "link_layer": "InfiniBand",
        "rate": "200 Gb/sec (4X HDR)",
        "counters/link_downed": 255,
    }
    port |= {
        f"counters/{name}": 0
        for name in ("port_rcv_errors", "port_xmit_discards", "symbol_error", "link_error_recovery")
    }
    files |= {
        f"sys/class/infiniband/ib{index}/ports/1/{name}": value
        for index in range(ports)
        for name, value in port.items()
    }
    for name, value in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{value}\n")
