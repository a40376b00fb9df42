"""The remedies that several rules about hardware faults share."""

BMC = "Read the BMC's event log (ipmitool sel elist) to find the part."
CABLE = "Check the cable, transceiver and switch port."
COOLING = "Check fans, airflow and coolant."
DEBUG = (
    "Restart the job if it stopped. Suspect the GPU only if different jobs fail on this one alone."
)
DIAGNOSE = "If it recurs, drain the node and run the vendor's diagnostics."
DIMM = "Drain the node and replace the DIMM."
FABRIC = (
    "Check that Fabric Manager runs, and read its log. If it does, reset all GPUs and NVSwitches "
    "or reboot."
)
LOST = "Drain and reboot the node. If it recurs, reseat or replace the device."
REBOOT = "Drain and reboot the node."
REPLACE = "Drain the node and replace the device."
REPLACE_DRIVE = "Move checkpoints off the drive and replace it."
RESEAT = "Reseat the device at the next maintenance."
RESET = "Drain the node and reset the GPU (nvidia-smi -r) or reboot. If it recurs, replace the GPU."
RESET_LATER = "Take a checkpoint, and reset the GPU when it is next idle."
