"""Checks of hosts, devices and storage. This package reports risks and never acts on them.

Which findings are failing, and which suspect:

- NVIDIA: Failing: A lost GPU, a requested reset, unrepairable memory, a failed fabric. Suspect: A
  pending repair, a fabric that is not ready or is degraded, a corrupted infoROM, firmware or driver
  timeouts, non-fatal SXids that stall NVLink.
- amdgpu: Failing: Uncorrectable errors, a failed reset, overheating, too many bad pages. Suspect: A
  reset, a hung queue, poisoned memory, 1,000 corrected errors.
- Ascend: Failing: A lost heartbeat, uncorrectable HBM errors. Suspect: Other multi-bit errors, a
  chip that does not respond. Other fault codes are listed.
- mlx5: Failing: Firmware that stopped or did not recover. Suspect: Firmware errors, timeouts, cable
  errors.
- Network links: Suspect: A port that goes down three times within an hour.
- IOMMU (AMD, Intel, Arm): Suspect: A blocked memory access, unless the device belongs to the
  chipset.
- Host memory and CPU: Failing: Uncorrected errors, machine check exceptions. Suspect: Recoverable
  errors, 100 corrected errors, a fatal error in the previous boot.
- PCIe: Failing: Fatal errors, a device that does not answer. Suspect: Other uncorrected errors, a
  lost link, 200 corrected errors.
- Drives: Failing: A disabled controller, no spare capacity, a failed self-assessment. Suspect: I/O
  errors, controller resets, a warning that is due only to rated endurance or heat.
- Call traces: Suspect: A blocked task, a lockup or a kernel crash inside the driver of an
  accelerator or network adapter.
- BMC event log: Suspect: A fault that is still asserted. The log outlives repairs, so clear it
  after one.
- Any other line that reports a hardware error: Suspect: Always, and the line is shown.
"""
