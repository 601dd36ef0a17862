import pytest
from shoal.agent.node.gpus import GpuDevice, expand_gpu_groups, gpu_visibility_env_vars
from shoal.agent.node.hardware import simulated_gpus
from shoal.capabilities import DeviceGroup

NO_AMD = {"ROCR_VISIBLE_DEVICES": "", "HIP_VISIBLE_DEVICES": ""}
NO_VULKAN = {"GGML_VK_VISIBLE_DEVICES": "", "OLLAMA_VULKAN": "0"}
NO_INTEL = {"ZE_AFFINITY_MASK": "9999"}
HIDDEN = {"CUDA_VISIBLE_DEVICES": "", "ROCR_VISIBLE_DEVICES": "", **NO_INTEL}


def device(vendor, number, uuid=None, others=(), **more):
    group = DeviceGroup(kind="gpu", vendor=vendor)
    return GpuDevice(number, group, uuid, machine_vendors=(vendor, *others), address="0000:c1:00.0", **more)


@pytest.mark.parametrize(
    ("vendor", "variables"),
    [
        ("nvidia", HIDDEN | {"CUDA_VISIBLE_DEVICES": "GPU-a,3"}),
        (None, HIDDEN | {"CUDA_VISIBLE_DEVICES": "GPU-a,3"}),
        ("amd", {"ROCR_VISIBLE_DEVICES": "GPU-a,3", "HIP_VISIBLE_DEVICES": "0,1", **NO_INTEL}),
        ("intel", HIDDEN | {"ZE_AFFINITY_MASK": "GPU-a,3", "ZE_FLAT_DEVICE_HIERARCHY": "COMPOSITE"}),
        ("apple", HIDDEN),
    ],
)
def test_gpu_variables_expose_the_claimed_gpus_and_hide_gpus_of_other_vendors(vendor, variables):
    assert (
        gpu_visibility_env_vars([device(vendor, 0, "GPU-a", [vendor]), device(vendor, 3, None, [vendor])]) == variables
    )


def test_amd_gpus_are_hidden_with_variables_that_ray_accepts():
    assert gpu_visibility_env_vars([]) == HIDDEN | NO_AMD | NO_VULKAN
    assert gpu_visibility_env_vars([device("nvidia", 0, others=["amd"])]).items() >= NO_AMD.items()


@pytest.mark.parametrize(
    ("devices", "variables"),
    [
        ([device("nvidia", 0)], {}),
        ([device("nvidia", 0, others=["nvidia"])], NO_VULKAN),
        ([device("nvidia", 0, parent="GPU-a")], NO_VULKAN),
        ([device("amd", 0, others=["amd"])], {"DRI_PRIME": "pci-0000_c1_00_0!"}),
        ([device("intel", 0, others=["nvidia"])], {"DRI_PRIME": "pci-0000_c1_00_0!"}),
        ([device("amd", number, others=["amd", "amd"]) for number in (0, 1)], NO_VULKAN),
    ],
)
def test_vulkan_sees_no_gpu_of_another_claim(devices, variables):
    assert {
        name: value for name, value in gpu_visibility_env_vars(devices).items() if name in (*NO_VULKAN, "DRI_PRIME")
    } == variables


@pytest.mark.parametrize(
    ("labels", "facts"),
    [
        (
            {"os": "darwin", "gpu_count": 1, "gpu_memory_unified": True, "gpu_shared_memory_mb": 98304},
            {"vendor": "apple", "unified": True, "memory_mb": 98304},
        ),
        ({"gpu_memory_unified": True, "ram_mb": 8192}, {"unified": True, "memory_mb": 8192}),
        ({"gpu_count": 1, "gpu_memory_mb": 4096}, {"unified": True, "memory_mb": 4096}),
        (
            {"gpu_count": 1, "gpu_nvidia": True, "gpu_vram_mb": 15360, "gpu_memory_mb": 14914},
            {"vendor": "nvidia", "vram_mb": 15360, "memory_mb": 14914},
        ),
    ],
)
def test_simulated_node_gets_the_gpu_that_its_labels_describe(labels, facts):
    (device,) = expand_gpu_groups(simulated_gpus(labels))
    assert device.group.facts == facts


@pytest.mark.parametrize(
    ("names", "is_meant"),
    [
        ([3], True),
        (["MIG-9c2e"], True),
        (["mig-9C"], True),
        ([0, "GPU-5f"], True),
        ([0, "GPU-6", "M"], False),
        ([], False),
    ],
)
def test_mig_slice_matches_its_number_or_a_prefix_of_its_own_or_its_parents_uuid(names, is_meant):
    assert device("nvidia", 3, "MIG-9c2e", parent="GPU-5f3c").matches_any_name(names) is is_meant
