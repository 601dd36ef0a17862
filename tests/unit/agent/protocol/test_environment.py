import pickle

import pytest
from shoal.agent.client.claim import Claim, set_received_claim_attributes
from shoal.agent.node.gpus import GpuDevice, gpu_visibility_env_vars
from shoal.agent.protocol.environment import ALLOWED_CLAIM_VARIABLES, SHARE_VARIABLES, build_claim_environment
from shoal.capabilities import DeviceGroup

CLAIM = {"env": {"CUDA_VISIBLE_DEVICES": "GPU-a,GPU-b", "OMP_NUM_THREADS": "4"}, "gpu_uuids": ["GPU-a", "GPU-b"]}


def test_numeric_cuda_visible_devices_forces_the_pci_bus_device_order():
    made = build_claim_environment(CLAIM | {"cuda_numbers": [2, 0]}, {"CUDA_DEVICE_ORDER": "FASTEST_FIRST"})
    assert (made["CUDA_VISIBLE_DEVICES"], made["CUDA_DEVICE_ORDER"]) == ("2,0", "PCI_BUS_ID")
    assert (
        made["SHOAL_GPU_UUIDS"] == build_claim_environment(CLAIM | {"cuda_numbers": None}, {})["CUDA_VISIBLE_DEVICES"]
    )


def test_claim_from_another_node_cannot_set_path_or_ld_preload():
    made = build_claim_environment(
        {"env": {"PATH": "/x", "LD_PRELOAD": "/x.so"}}, {"PATH": "/bin", "HIP_VISIBLE_DEVICES": "1"}
    )
    assert made == {"PATH": "/bin", "SHOAL_GPU_UUIDS": ""}


@pytest.mark.parametrize("vendor", ["nvidia", "amd", "intel"])
@pytest.mark.parametrize("address", [None, "0000:01:00.0"])
def test_every_gpu_variable_that_a_node_sets_is_on_the_allow_list(vendor, address):
    device = GpuDevice(0, DeviceGroup(kind="gpu", vendor=vendor), address=address, machine_vendors=(vendor, "amd"))
    assert gpu_visibility_env_vars([device]).keys() <= ALLOWED_CLAIM_VARIABLES


def test_nested_claim_overrides_omp_num_threads_unless_the_user_set_it():
    outer = {"env": {**gpu_visibility_env_vars([]), "OMP_NUM_THREADS": "16"}}
    assert (
        build_claim_environment(CLAIM, build_claim_environment(outer, {"OMP_NUM_THREADS": "2"}))["OMP_NUM_THREADS"]
        == "2"
    )
    assert build_claim_environment(CLAIM, build_claim_environment(outer, {})) == build_claim_environment(CLAIM, {})


@pytest.mark.filterwarnings("error")
def test_using_the_environment_of_a_remote_claim_warns_with_its_node_name():
    claim = set_received_claim_attributes(Claim(CLAIM, name="there", node_id="2", holder="1"))
    with pytest.warns(RuntimeWarning, match="the claim is on there"):
        claim.environ()
    assert claim.environ({})["SHOAL_GPU_UUIDS"] == "GPU-a,GPU-b"
    assert (
        pickle.loads(pickle.dumps(claim)).environ() == set_received_claim_attributes(Claim(claim, holder="2")).environ()
    )


def test_claimed_gpus_override_inherited_apptainer_gpu_variables():
    claim = {"env": {"CUDA_VISIBLE_DEVICES": "GPU-a"}, "cuda_numbers": [3]}
    found = build_claim_environment(claim, {"APPTAINERENV_HIP_VISIBLE_DEVICES": "0", "APPTAINERENV_OWN": "1"})
    passed = {name.partition("_")[2]: value for name, value in found.items() if name.startswith("APPTAINERENV_")}
    assert passed == {"CUDA_VISIBLE_DEVICES": "3", "CUDA_DEVICE_ORDER": "PCI_BUS_ID", "OWN": "1"}


SHARE = {"env": CLAIM["env"] | SHARE_VARIABLES}
JAX, TENSORFLOW = SHARE_VARIABLES


@pytest.mark.parametrize(
    ("own", "in_share"),
    [
        ({}, SHARE_VARIABLES),
        ({JAX: "true"}, SHARE_VARIABLES | {JAX: "true"}),
        ({JAX: "false"}, SHARE_VARIABLES),
        ({"XLA_PYTHON_CLIENT_MEM_FRACTION": ".1"}, {TENSORFLOW: "true"}),
        ({"XLA_CLIENT_MEM_FRACTION": ".1"}, {TENSORFLOW: "true"}),
    ],
)
def test_share_sets_what_the_user_has_not_chosen_and_passes_on_only_the_users_choice(own, in_share):
    made = build_claim_environment(SHARE, own)
    assert {name: made[name] for name in SHARE_VARIABLES if name in made} == in_share
    assert made[f"APPTAINERENV_{TENSORFLOW}"] == "true"
    assert build_claim_environment(CLAIM, made) == build_claim_environment(CLAIM, own)
    assert build_claim_environment(SHARE, made) == made


def test_value_that_the_user_sets_inside_a_share_is_passed_on():
    assert build_claim_environment(CLAIM, build_claim_environment(SHARE, {}) | {JAX: "true"})[JAX] == "true"
