import pytest
from shoal.capabilities.language.parser import parse_requirement
from shoal.capabilities.probes.access.findings import DetectedGpu, Findings
from shoal.capabilities.probes.gpu.pci import name_from_pci_ids, normalise_pci_address
from shoal.capabilities.probes.gpu.summary import summarise_gpus
from shoal.capabilities.survey import detect
from shoal.capabilities.values.devices import model_slug

GIB = 1024**3
MEMINFO = {"/proc/meminfo": "MemTotal: 32768000 kB\nMemAvailable: 20000000 kB\n"}
NODES = "/sys/class/kfd/kfd/topology/nodes"


def pci(address, vendor, kind="0x030000", driver=None, **files):
    base = f"/sys/bus/pci/devices/{address}"
    given = {f"{base}/class": kind + "\n", f"{base}/vendor": vendor + "\n"}
    given |= {f"{base}/{name}": text + "\n" for name, text in files.items()}
    return given | ({f"{base}/driver": {"symlink": f"../../../bus/pci/drivers/{driver}"}} if driver else {})


def node(number, location, **properties):
    lines = {
        "cpu_cores_count": 0,
        "simd_count": 304,
        "vendor_id": 4098,
        "domain": 0,
        "location_id": location,
    } | properties
    text = "".join(f"{name} {value}\n" for name, value in lines.items())
    return {f"{NODES}/{number}/properties": text, f"{NODES}/0/properties": "cpu_cores_count 64\nsimd_count 0\n"}


NVIDIA = {
    "nvml:nvmlInit": 0,
    "nvml:nvmlDeviceGetCount": 1,
    "nvml:nvmlDeviceGetName(0)": "NVIDIA GeForce RTX 4090",
    "nvml:nvmlDeviceGetMemoryInfo(0)": {"total": 24564 * 2**20, "free": 24000 * 2**20, "used": 564 * 2**20},
}
INTEL = pci("0000:00:02.0", "0x8086", driver="i915", device="0xa780")
CARD = pci(
    "0000:03:00.0", "0x1002", driver="amdgpu", device="0x744c",
    mem_info_vram_total=str(24 * GIB), mem_info_vram_used=str(GIB), numa_node="1",
)  # fmt: skip
APU = pci(
    "0000:05:00.0", "0x1002", driver="amdgpu", device="0x15bf",
    mem_info_vram_total=str(GIB // 2), mem_info_gtt_total=str(14 * GIB),
)  # fmt: skip


def test_integrated_gpu_next_to_a_discrete_gpu_is_listed_but_not_counted(fake_machine):
    machine = fake_machine({**MEMINFO, **NVIDIA, **INTEL})
    found = detect(machine.reader, machine.facades)
    assert (found.record.get("gpu_count"), found.record.get("gpu_vram_mb")) == (1, 24564)
    assert (found.record.get("gpu_intel_count"), found.record.get("gpu_integrated")) == (1, False)
    assert {(group.vendor, group.unified) for group in found.record.devices} == {("nvidia", False), ("intel", True)}


def test_integrated_gpu_is_counted_when_it_is_the_only_gpu(detected):
    facts = detected({**MEMINFO, **INTEL})
    assert (facts["gpu_count"], facts["gpu_nvidia"], facts["gpu_integrated"]) == (1, False, True)
    assert facts["gpu_shared_memory_mb"] == 32000
    assert "gpu_vram_mb" not in facts


def test_discrete_amd_gpu_is_detected_with_its_vram_and_numa_node(fake_machine):
    machine = fake_machine(CARD)
    found = detect(machine.reader, machine.facades)
    assert (found.record.get("gpu_amd_count"), found.record.get("gpu_vram_mb")) == (1, 24576)
    assert (found.record.get("gpu_memory_unified"), found.vitals["gpu_vram_free_mb"]) == (False, 23552)
    assert found.record.devices[0].numa == 1


def test_apu_carve_out_is_reported_as_shared_memory_instead_of_vram(detected):
    facts = detected({**MEMINFO, **APU})
    assert (facts["gpu_count"], facts["gpu_memory_unified"], facts["gpu_integrated"]) == (1, True, True)
    assert facts["gpu_shared_memory_mb"] == facts["gpu_memory_mb"] == 14 * 1024 + 512
    assert not [key for key in facts if key.startswith("gpu_vram")]
    missing_addresses = {path: text for path, text in APU.items() if not path.endswith("/device")}
    assert detected(missing_addresses)["gpu_memory_unified"] is True


def test_large_apu_carve_out_counts_as_usable_gpu_memory(fake_machine):
    apu = pci(
        "0000:c5:00.0", "0x1002", driver="amdgpu", device="0x1586",
        mem_info_vram_total="103079215104", mem_info_gtt_total="16777216000",
    ) | node(1, 0xC500, cpu_cores_count=32, simd_count=80)  # fmt: skip
    machine = fake_machine(MEMINFO | apu)
    record = detect(machine.reader, machine.facades).record
    assert (record.get("gpu_shared_memory_mb"), record.get("gpu_memory_mb")) == (114304, 114304)
    assert record.devices[0].memory_mb == 114304
    assert record.satisfies(parse_requirement("gpu[memory_mb>=64GiB]"))
    assert type(record).from_wire(record.to_wire()) == record
    unread = {path: text for path, text in apu.items() if not path.endswith("gtt_total")}
    machine = fake_machine(MEMINFO | unread)
    assert detect(machine.reader, machine.facades).record.get("gpu_shared_memory_mb") == 32000 + 98304


def test_gpu_memory_label_is_the_memory_of_the_smallest_gpu(fake_machine):
    machine = fake_machine({**MEMINFO, **CARD, **NVIDIA})
    record = detect(machine.reader, machine.facades).record
    assert record.get("gpu_memory_mb") == 24564
    assert record.satisfies(parse_requirement("gpu[memory_mb>=24000MiB]*2"))


def test_sriov_virtual_functions_are_not_counted_in_addition_to_their_physical_gpu(detected):
    given = dict(INTEL)
    for function in range(1, 8):
        given |= pci(f"0000:00:02.{function}", "0x8086", driver="i915", device="0xa780")
        given |= {f"/sys/bus/pci/devices/0000:00:02.{function}/physfn": {"symlink": "../0000:00:02.0"}}
    facts = detected(MEMINFO | given)
    assert (facts["gpu_count"], facts["gpu_intel_count"], facts["gpu_pci_count"]) == (1, 1, 1)
    guest = detected(MEMINFO | pci("0000:00:02.1", "0x8086", driver="i915", device="0xa780"))
    assert (guest["gpu_count"], guest["gpu_intel_count"]) == (1, 1)


@pytest.mark.parametrize(
    ("driver", "count"),
    [("asahi", 1), ("msm_dpu", 1), ("panfrost", 1), ("v3d", 1), ("unheard-of", 1), ("vgem", 0), (None, 0)],
)
def test_a_gpu_on_no_pci_bus_is_counted(detected, driver, count):
    base = "/sys/class/drm/renderD128/device"
    given = {"/sys/bus/pci/devices": {"dir": []}, f"{base}/uevent": "OF_NAME=gpu\n"}
    if driver is not None:
        given[f"{base}/driver"] = {"symlink": f"../../../bus/platform/drivers/{driver}"}
        given["/sys/class/drm/card0/device/driver"] = {"symlink": f"../../../bus/platform/drivers/{driver}"}
    assert detected(MEMINFO | given)["gpu_count"] == count


def test_amd_apu_next_to_a_discrete_amd_gpu_is_left_out_of_gpu_count(detected):
    facts = detected({**CARD, **APU})
    assert (facts["gpu_count"], facts["gpu_amd_count"], facts["gpu_vram_mb"]) == (1, 2, 24576)


@pytest.mark.parametrize(("host_gib", "gib"), [(124, 100), (60, 64), (None, 12)])
def test_apu_memory_in_a_small_container_is_bounded_by_host_memory(detected, host_gib, gib):
    sizes = {"mem_info_vram_total": str(4 * GIB), "mem_info_gtt_total": str(96 * GIB)}
    given = pci("0000:05:00.0", "0x1002", "0x030000", "amdgpu", device="0x1586", **sizes) | node(1, 0x0500)
    given["/proc/meminfo"] = f"MemTotal: {8 << 20} kB\n"
    given[f"{NODES}/1/mem_banks/0/properties"] = f"heap_type 1\nsize_in_bytes {96 * GIB}\n"
    if host_gib:
        given[f"{NODES}/0/mem_banks/0/properties"] = f"heap_type 0\nsize_in_bytes {host_gib * GIB}\n"
    assert detected(given)["gpu_memory_mb"] == gib << 10


def test_each_partition_of_an_amd_gpu_counts_as_a_gpu(fake_machine):
    given = pci("0000:05:00.0", "0x1002", "0x120000", "amdgpu", device="0x74a1", mem_info_vram_total=str(192 * GIB))
    for number in range(1, 9):
        given |= node(number, 0x0500 | (number - 1) << 28, gfx_target_version=90402)
        given |= {f"{NODES}/{number}/mem_banks/0/properties": f"heap_type 1\nsize_in_bytes {24 * GIB}\n"}
    machine = fake_machine(given)
    found = detect(machine.reader, machine.facades)
    assert (found.record.get("gpu_count"), found.record.get("gpu_vram_mb")) == (8, 24576)


def test_amd_gpu_is_detected_when_only_the_kfd_topology_is_readable(detected):
    given = node(1, 0x0500, gfx_target_version=90402)
    given |= {f"{NODES}/1/mem_banks/0/properties": f"heap_type 2\nsize_in_bytes {16 * GIB}\n"}
    facts = detected(given)
    assert (facts["gpu_count"], facts["gpu_amd_count"], facts["gpu_vram_mb"]) == (1, 1, 16384)
    shared = detected(MEMINFO | node(1, 0x0500, gfx_target_version=90012))
    assert (shared["gpu_memory_unified"], shared["gpu_shared_memory_mb"]) == (True, 32000)


@pytest.mark.parametrize(
    ("given", "amd", "bus"),
    [
        (pci("0000:01:00.0", "0x1002"), 0, 1),
        (pci("0000:01:00.0", "0x1002", driver="vfio-pci"), 0, 1),
        (pci("0000:01:00.0", "0x1002", driver="radeon", device="0x515e"), 0, 0),
        (pci("0000:01:00.1", "0x1002", "0x040300", "snd_hda_intel"), 0, 0),
        (pci("0000:03:00.0", "0x1a03", driver="ast"), 0, 0),
        (pci("0000:03:00.0", "0x102b", driver="mgag200"), 0, 0),
        (pci("0000:00:02.0", "0x1234", driver="bochs-drm"), 0, 0),
        (pci("0000:00:02.0", "0x15ad", driver="vmwgfx"), 0, 0),
        (pci("0000:03:00.0", "0x10de", "0x068000"), 0, 0),
        (pci("0000:03:00.0", "0x10de", "0x030200"), 0, 1),
        (pci("0000:6b:00.0", "0x8086", "0x0b4000", "4xxx"), 0, 0),
    ],
)
def test_pci_display_device_without_a_usable_driver_is_not_counted_as_a_gpu(detected, given, amd, bus):
    facts = detected(given)
    assert (facts["gpu_count"], facts["gpu_amd_count"], facts["gpu_pci_count"]) == (0, amd, bus)


def test_gpu_is_detected_from_sys_class_drm_when_the_pci_bus_is_hidden(detected):
    base = "/sys/class/drm/card0/device"
    facts = detected({f"{base}/vendor": "0x1002\n", f"{base}/mem_info_vram_total": f"{16 * GIB}\n"})
    assert (facts["gpu_count"], facts["gpu_amd_count"], facts["gpu_vram_mb"]) == (1, 1, 16384)


def test_apple_gpu_under_asahi_linux_is_detected_with_unified_memory(detected):
    given = {
        "/sys/class/drm/card1/device/driver": {"symlink": "../../../bus/platform/drivers/asahi"},
        "/proc/device-tree/compatible": "apple,j413\0apple,t8112\0apple,arm-platform\0",
    }
    facts = detected(MEMINFO | given)
    assert (facts["gpu_count"], facts["gpu_name"], facts["gpu_memory_unified"]) == (1, "Apple t8112", True)


@pytest.mark.parametrize(
    ("name", "slug"),
    [
        ("NVIDIA RTX A6000", "rtx-a6000"), ("Tesla T4", "tesla-t4"), ("NVIDIA H100 80GB HBM3", "h100-80gb-hbm3"),
        ("AMD Instinct MI300X", "instinct-mi300x"), ("Intel(R) Arc(TM) A770", "arc-a770"), ("NVIDIA", ""),
    ],
)  # fmt: skip
def test_model_slug_lowercases_and_hyphenates_the_name_without_the_vendor(name, slug):
    assert model_slug(name) == slug


def test_gpu_name_is_looked_up_in_the_pci_ids_file(detected):
    ids = (
        "# comment\n1001  Kolter\n1002  Advanced Micro Devices, Inc. [AMD/ATI]\n\t744b  Navi 31\n"
        "\t744c  Navi 31 [Radeon RX 7900 XT]\n\t\t1002 0e3b  sub\n1003  ULSI\n\t744d  Other\n"
    )
    assert name_from_pci_ids(ids, 0x1002, 0x744C) == "Radeon RX 7900 XT"
    assert name_from_pci_ids(ids, 0x1002, 0x744B) == "Navi 31"
    assert name_from_pci_ids(ids, 0x1002, 0x744D) is None
    assert name_from_pci_ids(ids, 0x1002, None) is None
    assert detected({**CARD, "/usr/share/misc/pci.ids": ids})["gpu_models"] == "radeon-rx-7900-xt"


def test_pci_address_is_normalised_to_lowercase_with_a_four_digit_domain():
    assert normalise_pci_address("00000000:0A:00.0") == "0000:0a:00.0"
    assert normalise_pci_address("0001:0a:00.0") == "0001:0a:00.0"


@pytest.mark.parametrize(
    ("given", "facts"),
    [
        (pci("0000:00:05.0", "0x1ae0", "0x120000", device="0x0063"), {"tpu_count": 1, "accelerator_google": 1}),
        (pci("0000:00:05.0", "0x1ae0", "0x120000", "vfio-pci"), {"tpu_count": 1}),
        (pci("0000:00:04.0", "0x1ae0", "0x020000", "gve"), {"tpu_count": 0, "accelerator_google": None}),
        (pci("0000:00:04.0", "0x1ae0", "0x010802", "nvme"), {"tpu_count": 0}),
        ({"/sys/class/accel/accel0/device/vendor": "0x1ae0\n"}, {"tpu_count": 1}),
        ({"/dev/accel/accel0": ""}, {"tpu_count": None}),
        (
            pci("0000:00:0b.0", "0x8086", "0x120000", "intel_vpu"),
            {"npu_count": 1, "accelerator_intel": 1, "tpu_count": 0},
        ),
        (pci("0000:c5:00.1", "0x1022", "0x118000", "amdxdna", device="0x1502"), {"npu_count": 1, "accelerator_amd": 1}),
        (pci("0000:c5:00.1", "0x1022", "0x108000", device="0x15c7"), {"npu_count": 0, "accelerator_amd": None}),
        (pci("0000:19:00.0", "0x1da3", "0x120000", "habanalabs"), {"accelerator_habana": 1}),
        (pci("0000:19:00.0", "0x1da3", "0x120000", "vfio-pci"), {"accelerator_habana": None}),
        (pci("0000:19:00.0", "0x1d0f", "0x088000", "neuron", device="0x7164"), {"accelerator_amazon": 1}),
        (pci("0000:19:00.0", "0x1d0f", "0x020000", "ena", device="0xec20"), {"accelerator_amazon": None}),
        (pci("0000:19:00.0", "0x17cb", "0x028000", "ath11k", device="0x1103"), {"accelerator_qualcomm": None}),
    ],
)
def test_non_gpu_accelerators_such_as_tpus_get_count_labels(detected, given, facts):
    found = detected(given)
    assert {key: found.get(key) for key in facts} == facts


def test_accelerator_in_both_sys_class_accel_and_the_pci_bus_is_counted_once(detected):
    given = pci("0000:00:05.0", "0x1ae0", "0x120000", "google-tpu")
    given |= {"/sys/class/accel/accel0/device/vendor": "0x1ae0\n"}
    assert detected(given)["tpu_count"] == 1


def test_much_smaller_gpu_is_counted_but_summary_labels_describe_the_large_gpu():
    small = DetectedGpu(vendor="nvidia", name="NVIDIA GeForce GT 1030", vram_mb=2048, compute=601)
    large = DetectedGpu(vendor="nvidia", name="NVIDIA GeForce RTX 3090", vram_mb=24576, compute=806)
    summarise_gpus(found := Findings("gpus"), [small, large])
    wanted = {"gpu_count": 2, "gpu_name": large.name, "gpu_cards": "1 x RTX 3090 24.0G + 1 x GT 1030 2.0G"}
    wanted |= {"gpu_vram_mb": 24576, "gpu_memory_mb": 24576, "gpu_compute_capability": 806}
    assert {key: found.labels[key] for key in wanted} == wanted
    summarise_gpus(found := Findings("gpus"), [small, small])
    assert (found.labels["gpu_vram_mb"], "gpu_cards" in found.labels) == (2048, False)
