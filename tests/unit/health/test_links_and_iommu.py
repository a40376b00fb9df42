"""Flapping links and IOMMU faults, in the forms of several drivers and kernel versions."""

import pytest

from unbroken.health.formats.kernel_log import LogParser


def suspects(lines):
    events = map(LogParser().parse_line, lines)
    return {
        event.device[:10] for event in events if event is not None and event.severity != "healthy"
    }


def flaps(form, states, times_s):
    return [
        f"[{time_s}.000001] {form.format(state)}" for time_s in times_s for state in states.split()
    ]


@pytest.mark.parametrize(
    ("form", "states", "device"),
    [
        ("mlx5_core 0000:5e:00.0 ens3np0: Link {}", "down up", "0000:5e:00"),
        ("mlx5_core 0000:5e:00.0 mlx5_0: Port: 1 Link {}", "DOWN ACTIVE", "0000:5e:00"),
        ("mlx4_en: eth2: Link {}", "Down Up", "eth2"),
        ("ice 0000:5e:00.1 ens1f1: NIC Link is {}", "Down up", "0000:5e:00"),
        ("igb 0000:5e:00.0 eno1: igb: eno1 NIC Link is {}", "Down Up", "0000:5e:00"),
        ("e1000e: eth0 NIC Link is {}", "Down Up", "eth0"),
        ("bnx2 0000:5e:00.0 em1: NIC Copper Link is {}", "Down Up", "0000:5e:00"),
        ("tg3 0000:5e:00.0 eno1: Link is {}", "down up", "0000:5e:00"),
        ("bond0: (slave eth1): link status definitely {}", "down up", "eth1"),
        ("bond0: link status definitely {} for interface eth1, disabling it", "down up", "eth1"),
    ],
)
def test_a_link_flaps_if_it_drops_three_times_in_an_hour(form, states, device):
    assert suspects(flaps(form, states, [100, 200, 300])) == {device}
    assert not suspects(flaps(form, states, [100, 200]))
    assert not suspects(flaps(form, states, [100, 90_000, 180_000]))


def test_a_stamp_without_a_year_may_be_of_a_leap_day():
    def drops(hours):
        return suspects(
            f"Feb 29 {hour}:0{minute}:01 n kernel: e1000e: eth0 NIC Link is {state}"
            for minute, hour in enumerate(hours)
            for state in ("Down", "Up")
        )

    assert drops(["04", "04", "04"]) == {"eth0"}
    assert not drops(["04", "12", "20"])


def test_unused_ports_disks_and_daily_reboots_are_no_flaps():
    assert not suspects(
        f"[9.1] mlx5_core 0000:5e:00.{port} eth{port}: Link down" for port in [0, 1, 2, 3] * 3
    )
    assert not suspects(flaps("ata3: SATA link {}", "down up", [1, 2, 3]))
    assert not suspects(
        f"Mar  {day} 04:00:01 n kernel: e1000e: eth0 NIC Link is {state}"
        for day in "1234"
        for state in ("Down", "Up")
    )


@pytest.mark.parametrize(
    "line",
    [
        "nvidia 0000:41:00.0: AMD-Vi: Event logged [IO_PAGE_FAULT domain=0x0021 "
        "address=0xc2000040 flags=0x0020]",
        "AMD-Vi: Event logged [IO_PAGE_FAULT device=41:00.0 domain=0x0021 "
        "address=0x00000000c2000040 flags=0x0020]",
        "AMD-Vi: Event logged [IO_PAGE_FAULT device=0000:41:00.0 domain=0x0021 address=0xc2000040 "
        "flags=0x0020]",
        "DMAR: [DMA Write] Request device [41:00.0] fault addr c2000000 [fault reason 05] PTE "
        "Write access is not set",
        "DMAR: [DMA Read NO_PASID] Request device [0x41:0x00.0] fault addr 0xc2000000 [fault "
        "reason 0x06] PTE Read access is not set",
        "arm-smmu-v3 arm-smmu-v3.0.auto: event: F_TRANSLATION client: 0000:41:00.0 sid: 0x4100 "
        "ssid: 0x0 iova: 0xc2000000 ipa: 0x0",
    ],
)
def test_an_iommu_fault_names_its_device(line):
    assert suspects([f"[5.1] {line}"]) == {"0000:41:00"}


def test_the_iommus_start_and_the_chipsets_faults_are_harmless():
    lines = [
        "DMAR: IOMMU enabled",
        "AMD-Vi: Interrupt remapping enabled",
        "DMAR: [DMA Read] Request device [00:02.0] fault addr 0",
    ]
    assert not suspects(f"[0.1] {line}" for line in lines)
