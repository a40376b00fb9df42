"""Read NVIDIA GPUs through NVML, the driver's monitoring library.

`sampler.py` calls an `NvmlReader` for each sample. `QUERIES` has the NVML call for each indicator.
"""

from __future__ import annotations

import contextlib
import ctypes
from collections.abc import Callable, Sequence
from typing import Any

import pynvml as nvml

from unbroken.core.ports import Clock
from unbroken.health.collectors.recent import RecentEvents
from unbroken.health.records import MIB, Device, Event, Sample, device_lost, pci_address
from unbroken.health.xids import RECOVERY_ACTION, xid_event

SOURCE = "NVML"
MAX_EVENTS_PER_SAMPLE = 10_000
# NVML_FI_DEV_GET_GPU_RECOVERY_ACTION, which nvidia-ml-py has from 12.570.
_RECOVERY_ACTION_FIELD = 230
_CORRECTED = nvml.NVML_MEMORY_ERROR_TYPE_CORRECTED
_UNCORRECTED = nvml.NVML_MEMORY_ERROR_TYPE_UNCORRECTED


def _field(gpu: Any, *field_ids: int) -> int:
    """Return the sum of integer fields."""
    total = 0
    for field in nvml.nvmlDeviceGetFieldValues(gpu, list(field_ids)):
        if field.nvmlReturn != nvml.NVML_SUCCESS:
            raise nvml.NVMLError(field.nvmlReturn)
        total += _value(field)
    return total


def _value(field: Any) -> int:
    return int(
        field.value.uiVal
        if field.valueType == nvml.NVML_VALUE_TYPE_UNSIGNED_INT
        else field.value.ullVal
    )


def _links_up(gpu: Any) -> int:
    is_partitioned = False
    with contextlib.suppress(nvml.NVMLError):
        is_partitioned = nvml.nvmlDeviceGetMigMode(gpu)[0] == nvml.NVML_DEVICE_MIG_ENABLE
    if is_partitioned:  # MIG turns the links off
        raise nvml.NVMLError(nvml.NVML_ERROR_NOT_SUPPORTED)
    return sum(nvml.nvmlDeviceGetNvLinkState(gpu, link) == 1 for link in _links(gpu))


def _links(gpu: Any) -> range:
    return range(_field(gpu, nvml.NVML_FI_DEV_NVLINK_LINK_COUNT))


def _link_errors(gpu: Any, per_link: Sequence[int], totals: Sequence[int]) -> int:
    """Return an NVLink error counter, summed over the links.

    Each generation of GPUs has other fields.

    Args:
        gpu: The device's handle.
        per_link: The fields of Blackwell and Hopper, which take the link as their scope. The first
            that is supported counts.
        totals: The fields of older GPUs.
    """
    links = _links(gpu)
    if not links:
        return _field(gpu, *totals)
    for field_id in per_link:
        fields = nvml.nvmlDeviceGetFieldValues(gpu, [(field_id, link) for link in links])
        # An inactive link has no counter.
        if counts := [_value(field) for field in fields if field.nvmlReturn == nvml.NVML_SUCCESS]:
            return sum(counts)
    return _field(gpu, *totals)


def _sram_threshold_exceeded(gpu: Any) -> bool:
    status = nvml.c_nvmlEccSramErrorStatus_v1_t()
    status.version = nvml.nvmlEccSramErrorStatus_v1
    nvml.nvmlDeviceGetSramEccErrorStatus(gpu, ctypes.byref(status))
    return bool(status.bThresholdExceeded)


def _newer(name: str, gpu: Any) -> Any:
    """Call a function that older releases of nvidia-ml-py lack."""
    if not hasattr(nvml, name):
        raise nvml.NVMLError(nvml.NVML_ERROR_FUNCTION_NOT_FOUND)
    return getattr(nvml, name)(gpu)


QUERIES: dict[str, Callable[[Any], float]] = {
    "temp_c": lambda gpu: nvml.nvmlDeviceGetTemperature(gpu, nvml.NVML_TEMPERATURE_GPU),
    "mem_temp_c": lambda gpu: _field(gpu, nvml.NVML_FI_DEV_MEMORY_TEMP),
    "temp_margin_c": lambda gpu: _newer("nvmlDeviceGetMarginTemperature", gpu),
    "slowdown_temp_c": lambda gpu: nvml.nvmlDeviceGetTemperatureThreshold(
        gpu, nvml.NVML_TEMPERATURE_THRESHOLD_SLOWDOWN
    ),
    "power_w": lambda gpu: nvml.nvmlDeviceGetPowerUsage(gpu) / 1000,
    "power_limit_w": lambda gpu: nvml.nvmlDeviceGetEnforcedPowerLimit(gpu) / 1000,
    "util_pct": lambda gpu: nvml.nvmlDeviceGetUtilizationRates(gpu).gpu,
    "fan_pct": nvml.nvmlDeviceGetFanSpeed,
    "mem_used_mib": lambda gpu: nvml.nvmlDeviceGetMemoryInfo(gpu).used // MIB,
    "mem_total_mib": lambda gpu: nvml.nvmlDeviceGetMemoryInfo(gpu).total // MIB,
    "sm_clock_mhz": lambda gpu: nvml.nvmlDeviceGetClockInfo(gpu, nvml.NVML_CLOCK_SM),
    "mem_clock_mhz": lambda gpu: nvml.nvmlDeviceGetClockInfo(gpu, nvml.NVML_CLOCK_MEM),
    "pcie_gen": nvml.nvmlDeviceGetCurrPcieLinkGeneration,
    "pcie_width": nvml.nvmlDeviceGetCurrPcieLinkWidth,
    "pcie_replays": nvml.nvmlDeviceGetPcieReplayCounter,
    "ecc_corrected": lambda gpu: nvml.nvmlDeviceGetTotalEccErrors(
        gpu, _CORRECTED, nvml.NVML_VOLATILE_ECC
    ),
    "ecc_uncorrected": lambda gpu: nvml.nvmlDeviceGetTotalEccErrors(
        gpu, _UNCORRECTED, nvml.NVML_VOLATILE_ECC
    ),
    "ecc_uncorrected_lifetime": lambda gpu: nvml.nvmlDeviceGetTotalEccErrors(
        gpu, _UNCORRECTED, nvml.NVML_AGGREGATE_ECC
    ),
    "remapped_rows_correctable": lambda gpu: _field(gpu, nvml.NVML_FI_DEV_REMAPPED_COR),
    "remapped_rows_uncorrectable": lambda gpu: _field(gpu, nvml.NVML_FI_DEV_REMAPPED_UNC),
    "remap_pending": lambda gpu: _field(gpu, nvml.NVML_FI_DEV_REMAPPED_PENDING),
    "remap_failed": lambda gpu: _field(gpu, nvml.NVML_FI_DEV_REMAPPED_FAILURE),
    "retired_pages": lambda gpu: _field(
        gpu, nvml.NVML_FI_DEV_RETIRED_SBE, nvml.NVML_FI_DEV_RETIRED_DBE
    ),
    "retirement_pending": nvml.nvmlDeviceGetRetiredPagesPendingStatus,
    "reset_required": lambda gpu: _field(gpu, _RECOVERY_ACTION_FIELD) != 0,
    "nvlinks_up": _links_up,
    "nvlink_crc_errors": lambda gpu: _link_errors(
        gpu,
        [nvml.NVML_FI_DEV_NVLINK_COUNT_RCV_ERRORS, nvml.NVML_FI_DEV_NVLINK_ERROR_DL_CRC],
        [
            nvml.NVML_FI_DEV_NVLINK_CRC_FLIT_ERROR_COUNT_TOTAL,
            nvml.NVML_FI_DEV_NVLINK_CRC_DATA_ERROR_COUNT_TOTAL,
        ],
    ),
    "nvlink_replays": lambda gpu: _link_errors(
        gpu,
        [nvml.NVML_FI_DEV_NVLINK_ERROR_DL_REPLAY],
        [nvml.NVML_FI_DEV_NVLINK_REPLAY_ERROR_COUNT_TOTAL],
    ),
    "nvlink_recoveries": lambda gpu: _link_errors(
        gpu,
        [
            nvml.NVML_FI_DEV_NVLINK_COUNT_LINK_RECOVERY_EVENTS,
            nvml.NVML_FI_DEV_NVLINK_ERROR_DL_RECOVERY,
        ],
        [nvml.NVML_FI_DEV_NVLINK_RECOVERY_ERROR_COUNT_TOTAL],
    ),
    "sram_threshold_exceeded": _sram_threshold_exceeded,
    "repair_pending": lambda gpu: any(_newer("nvmlDeviceGetRepairStatus", gpu)),
    "memory_unrepairable": lambda gpu: _newer("nvmlDeviceGetUnrepairableMemoryFlag_v1", gpu),
    "banks_without_spare_rows": lambda gpu: nvml.nvmlDeviceGetRowRemapperHistogram(gpu).none,
}


class XidListener:
    """Receives Xids, the driver's numbered errors, where the kernel log is not readable.

    NVML's events need no privileges. `events` returns the Xids of the last `since_s` seconds.
    """

    def __init__(self, since_s: float, clock: Clock) -> None:
        self._clock = clock
        self._recent = RecentEvents(since_s)
        self._event_set: Any = None
        self._names: dict[int | None, str] = {}

    def watch(self, gpu: Any, device: Device, unavailable: dict[str, str]) -> None:
        """Subscribe to a GPU's Xids, once. If that fails, put the reason into `unavailable`."""
        if _address(gpu) in self._names:
            return
        try:
            if self._event_set is None:
                self._event_set = nvml.nvmlEventSetCreate()
            nvml.nvmlDeviceRegisterEvents(gpu, nvml.nvmlEventTypeXidCriticalError, self._event_set)
        except nvml.NVMLError as error:
            unavailable["Xids"] = f"neither the kernel log nor NVML's events can be read: {error}"
        else:
            self._names[_address(gpu)] = device.id

    def events(self) -> list[Event]:
        """Collect what has arrived, without waiting."""
        if self._names:
            for _ in range(MAX_EVENTS_PER_SAMPLE):
                try:
                    data = nvml.nvmlEventSetWait_v2(self._event_set, 0)
                except nvml.NVMLError:  # a timeout, or a lost GPU, which its readings show
                    break
                # Also sent when a recovery ends; `reset_required` has the state.
                if data.eventData != RECOVERY_ACTION:
                    self._recent.add(
                        self._clock.monotonic(),
                        xid_event(self._names.get(_address(data.device), "gpu"), data.eventData),
                    )
        return self._recent.at(self._clock.monotonic())


def _address(gpu: Any) -> int | None:
    return ctypes.cast(gpu, ctypes.c_void_p).value


class NvmlReader:
    """Reads all GPUs.

    NVML stays initialized between samples, because initializing it is expensive.
    """

    def __init__(self, xids: XidListener | None = None) -> None:
        self._xids = xids
        self._driver: str | None = None

    def __call__(self) -> Sample:
        try:
            if self._driver is None:
                nvml.nvmlInit()
                self._driver = nvml.nvmlSystemGetDriverVersion()
            count = nvml.nvmlDeviceGetCount()
        except nvml.NVMLError as error:
            is_absent = error.value in (
                nvml.NVML_ERROR_LIBRARY_NOT_FOUND,
                nvml.NVML_ERROR_DRIVER_NOT_LOADED,
            )
            raise (FileNotFoundError if is_absent else OSError)(str(error)) from None
        sample = Sample()
        for index in range(count):
            device = Device(f"gpu{index}", "gpu", SOURCE, driver=self._driver)
            try:
                gpu = nvml.nvmlDeviceGetHandleByIndex(index)
                _read(gpu, device)
            except nvml.NVMLError as error:
                if error.value == nvml.NVML_ERROR_NO_PERMISSION:  # the GPU belongs to another job
                    sample.unavailable[device.id] = str(error)
                else:
                    sample.events.append(
                        device_lost(device.id, f"NVML cannot reach the GPU: {error}")
                    )
            else:
                sample.devices.append(device)
                if self._xids is not None:
                    self._xids.watch(gpu, device, sample.unavailable)
        if self._xids is not None:
            sample.events += self._xids.events()
        return sample


def _read(gpu: Any, device: Device) -> None:
    device.uuid = nvml.nvmlDeviceGetUUID(gpu)
    with contextlib.suppress(nvml.NVMLError):
        device.name = nvml.nvmlDeviceGetName(gpu)
        device.pci = pci_address(nvml.nvmlDeviceGetPciInfo(gpu).busId)
    with contextlib.suppress(nvml.NVMLError):
        device.put_throttle_mask(nvml.nvmlDeviceGetCurrentClocksThrottleReasons(gpu))
    with contextlib.suppress(nvml.NVMLError):
        _read_fabric(gpu, device)
    for indicator, query in QUERIES.items():
        try:
            device.put(indicator, query(gpu))
        except nvml.NVMLError as error:
            if error.value in (nvml.NVML_ERROR_GPU_IS_LOST, nvml.NVML_ERROR_RESET_REQUIRED):
                raise
            device.put(indicator, str(error))


def _read_fabric(gpu: Any, device: Device) -> None:
    info = nvml.c_nvmlGpuFabricInfoV_t()
    try:
        nvml.nvmlDeviceGetGpuFabricInfoV(gpu, ctypes.byref(info))
    except nvml.NVMLError:  # drivers before 550 have no health mask
        info = nvml.c_nvmlGpuFabricInfo_t()
        nvml.nvmlDeviceGetGpuFabricInfo(gpu, ctypes.byref(info))
    if (
        info.state == nvml.NVML_GPU_FABRIC_STATE_NOT_SUPPORTED
        or info.status == nvml.NVML_ERROR_NOT_SUPPORTED
    ):
        return
    is_completed = info.state == nvml.NVML_GPU_FABRIC_STATE_COMPLETED
    device.put("fabric_pending", not is_completed)
    # The status means nothing until the state is "completed".
    device.put("fabric_failed", is_completed and info.status != nvml.NVML_SUCCESS)
    device.put_fabric_health(getattr(info, "healthMask", 0))
