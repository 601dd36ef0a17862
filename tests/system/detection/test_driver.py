"""A real agent with the real nvidia-ml-py: what it reads of a driver, and which GPUs it then grants."""

import os
import pwd
import subprocess
import sys
import urllib.request
import uuid

import pages
import pytest
from fake_nvidia import (
    EXCLUSIVE,
    HANGS,
    INVALID,
    LOST,
    NEEDS_RESET,
    NO_FUNCTION,
    NOT_SUPPORTED,
    PROHIBITED,
    VERSION,
    FakeDriver,
    gpu,
    uuid_of,
)
from shoal.agent.cli.commands.resources.gpu_trial import (
    _check_only_claimed_gpu_is_visible,
)
from shoal.capabilities.gpu_trial import query_gpu_runtime


def rows(agent):
    return agent.call("gpus")["gpus"]


def claim(agent, name, **demand):
    return agent.call("claim", {"claim_id": name, **demand})


def test_gpus_mig_slices_and_processes_are_read_through_the_real_nvml_binding(machine):
    slices = [gpu("MIG-a", 40192, instance=1), gpu("MIG-b", 40192, instance=2)]
    used = gpu(1, used=3000, utilisation=80, processes=[[os.getpid(), 2800]], drawing=[[1, -1]])
    agent, _ = machine(gpu(0, 15360, name="Tesla T4", reserved=446), used, gpu(2, mig=slices), gpu(3, error=LOST))
    small, used, *parts = rows(agent)
    assert (small["model"], small["memory_mb"], [part["id"] for part in parts]) == (
        "Tesla T4",
        14914,
        ["MIG-a", "MIG-b"],
    )
    assert [(each["pid"], each["memory_mb"]) for each in used["processes"]] == [(os.getpid(), 2800), (1, None)]
    assert used["utilisation"] == 80
    assert claim(agent, "a", gpus=[0])["cuda_numbers"] is None, "CUDA may count the other cards in any way"


def test_faulty_gpu_is_reported_and_gets_no_claims_until_it_recovers(machine, shoal, free_port, eventually):
    troubles = {"recovery": 1}, {"remap_failed": 1}, {"ecc_errors": 2}, {"retiring": 1}, {"mode": PROHIBITED}
    well, port = [gpu(number, remap_pending=1) for number in range(6)], free_port()
    agent, driver = machine(*well, api={"metrics": f"127.0.0.1:{port}"})
    running = claim(agent, "running", gpus=[0])
    driver.set(*(card | trouble for card, trouble in zip(well, (*troubles, {}), strict=True)))
    eventually(lambda: [row["state"] for row in rows(agent)] == ["faulty"] * 5 + ["free"], "the faults")

    assert claim(agent, "a", gpus=1)["gpus"] == [5]
    assert "5 faulty; GPU 0 needs a reset" in claim(agent, "b", gpus=0.1)["reason"]
    assert "compute mode is prohibited" in claim(agent, "c", gpus=[4])["reason"]
    assert agent.call("renew", {"claim_id": "running"})["fence"] == running["fence"]
    assert "(has bad memory that cannot be remapped)" in shoal("gpus", agent=agent).stdout
    doctor = shoal("doctor", agent=agent)
    assert (doctor.returncode, "nvidia-smi --gpu-reset" in doctor.stdout) == (1, True)
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as metrics:
        assert b'shoal_gpu_faulty{gpu="0",reason="needs a reset"} 1.0\n' in metrics.read()

    driver.set(*well)
    eventually(lambda: claim(agent, "d", gpus=4)["gpus"] == [1, 2, 3, 4], "the repaired cards")


def test_gpu_is_marked_faulty_even_if_only_one_nvml_call_reports_an_error(machine, eventually):
    agent, driver = machine(gpu(0), nvmlDeviceGetUtilizationRates=NEEDS_RESET)
    assert "GPU 0 needs a reset" in claim(agent, "a", gpus=1)["reason"]
    driver.set(gpu(0), nvmlDeviceGetRemappedRows=LOST)
    eventually(lambda: rows(agent)[0]["fault"] == "needs a reboot", "the other error")


def unshared_gpu(**more):
    """Returns a GPU that no parallel test's agent has, so that the doctor finds no other cluster that offers it."""
    return gpu(f"GPU-{uuid.uuid4()}", **more)


def test_faulty_gpu_reserved_in_the_config_is_shown_as_reserved_without_a_warning(machine):
    divided = gpu(1, remap_failed=1, mig=[gpu("MIG-a", 40192), gpu("MIG-b", 40192)])
    agent, _ = machine(gpu(0, remap_failed=1), divided, unshared_gpu(), reserve={"gpus": [0, uuid_of(1)]})
    assert [row["state"] for row in rows(agent)] == ["reserved", "reserved", "free", "reserved"]
    assert [each["level"] for each in agent.call("doctor")["findings"] if each["check"] == "gpus"] == ["ok"]


def test_doctor_reports_a_gpu_in_mig_mode_without_instances(machine, eventually):
    agent, driver = machine(gpu(0), gpu(1, mig=[]))

    def remarks():
        return [(each["level"], each["what"]) for each in agent.call("doctor")["findings"] if "MIG" in each["what"]]

    what = "no work can use 1 card in MIG mode without instances (1 in nvidia-smi)"
    assert remarks() == [("ok", what)]
    driver.set(gpu(0), gpu(1, mig=[gpu("MIG-a", 40192)]))
    eventually(lambda: not remarks(), "the new instance")


@pytest.mark.parametrize("error", [INVALID, NOT_SUPPORTED, NO_FUNCTION])
def test_mig_gpu_whose_instances_cannot_be_listed_is_not_reported_as_empty(machine, error):
    agent, _ = machine(gpu(0), gpu(1, mig=[gpu("MIG-a", 40192)]), nvmlDeviceGetMigDeviceHandleByIndex=error)
    assert [row["id"] for row in rows(agent)] == [uuid_of(0)]
    assert [each for each in agent.call("doctor")["findings"] if "without instances" in each["what"]] == []


def test_gpu_that_loses_its_last_mig_instance_is_not_reported_as_fallen_off_the_bus(machine, eventually):
    agent, driver = machine(gpu(0), gpu(1, mig=[gpu("MIG-a", 40192)]))
    driver.set(gpu(0), gpu(1, mig=[]))

    def faults():
        return [each for each in agent.call("doctor")["findings"] if "disappeared" in each["what"]]

    (fault,) = eventually(faults, "the fault")
    assert "in MIG mode without instances" in fault["what"]
    assert fault["todo"].startswith("create instances")


def test_mig_gpu_emptied_by_a_reset_is_not_reported_as_needing_a_reset(machine, eventually):
    agent, driver = machine(gpu(0), gpu(1, mig=[gpu("MIG-a", 40192)]))

    def faults():
        return [row["fault"] for row in rows(agent) if row["state"] == "faulty"]

    driver.set(gpu(0), gpu(1, error=NEEDS_RESET))
    eventually(lambda: faults() == ["needs a reset"], "the fault")
    driver.set(gpu(0), gpu(1, mig=[]))
    eventually(lambda: faults() == ["has disappeared; its card is in MIG mode without instances"], "the new cause")
    agent.call("reload")
    eventually(lambda: not faults(), "the operator's consent")


def test_idle_and_nvlink_connected_gpus_are_preferred_and_other_nodes_see_the_links(machine, agents, eventually, shoal):
    cards = [gpu(number, links=[number ^ 1] * 12) for number in range(6)]
    cards[0] |= {"used": 500, "utilisation": 95, "processes": [[1, 500]]}
    agent, _ = machine(*cards)
    other = agents("other", gossip={"seeds": [agent.address]}).start().ready()

    def explained():
        return shoal("place", "--gpus", "2", "--explain", agent=other).stdout

    eventually(lambda: "on GPU 2, 3 (linked by NVLink" in explained(), "the links in the other node's view")
    assert [claim(agent, f"job{at}", gpus=count)["gpus"] for at, count in enumerate((1, 1, 2))] == [[1], [2], [4, 5]]


def test_gpu_in_exclusive_mode_is_granted_whole_and_never_shared(machine):
    agent, _ = machine(gpu(0, mode=EXCLUSIVE, used=400, processes=[[1, 400]]), gpu(1, mode=EXCLUSIVE))
    first, second = (claim(agent, name, gpus=0.25) for name in "ab")
    assert (first["gpus"], first["gpu_share"], second["granted"]) == ([1], 1, False)


def test_hanging_or_missing_nvml_call_does_not_affect_the_other_gpu_readings(machine, eventually):
    cards = gpu(0, recovery=1), gpu(1, ecc_errors=1), gpu(2, remap_failed=1, used=9000)
    agent, driver = machine(*cards, nvmlDeviceGetFieldValues=HANGS, nvmlDeviceGetRemappedRows=NO_FUNCTION)
    assert [row["state"] for row in rows(agent)] == ["free", "faulty", "busy"]
    driver.set(*cards)
    eventually(lambda: [row["state"] for row in rows(agent)] == ["faulty"] * 3, "the facts, once the calls answer")


def test_an_upgrade_of_the_driver_needs_no_restart_of_the_agent(machine, eventually):
    agent, driver = machine(gpu(0), gpu(1))
    claim(agent, "running", gpus=1)
    driver.install(VERSION + 10)
    eventually(lambda: all(row["state"] == "faulty" for row in rows(agent)), "the mismatch")
    assert not claim(agent, "a", gpus=1)["granted"]

    driver.set(gpu(0), gpu(1), kernel=VERSION + 10)
    eventually(lambda: claim(agent, "b", gpus=1)["gpus"] == [1], "the new driver")
    eventually(lambda: agent.client().show().get("nvidia_driver") == f"{VERSION + 10}.124.06", "its version")


def test_agent_reports_gpu_memory_that_a_job_uses_beyond_its_claim(machine, eventually):
    agent, driver = machine(gpu(0))
    claim(agent, "greedy", gpu_memory="10GiB")
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as job:
        driver.set(gpu(0, used=14240, processes=[[job.pid, 14240]]))
        eventually(lambda: rows(agent)[0]["foreign_mb"] == 4000, "the excess")
        job.communicate(b"\n")
    assert agent.call("release", {"claim_id": "greedy"})["peak_gpu_memory_mb"] == 14240


def test_doctor_tests_cuda_on_each_free_gpu_and_skips_claimed_gpus(machine, shoal):
    cards = gpu(0, bus=3), gpu(1, bus=1), gpu(2, bus=2, context_error=46), gpu(3, context_error=-1), gpu(4)
    agent, driver = machine(*cards)
    claim(agent, "other", gpus=[4])
    (example,) = pages.left_to(__file__, "docs/guides/troubleshooting.md")
    (command,), (shown,) = example.commands, example.outputs
    done = shoal(*command.removeprefix("shoal ").split(), agent=agent, **driver.environment)
    head, columns, *lines, _, withdrawn = done.stdout.splitlines()
    assert columns.split() == shown[1].split()
    assert (done.returncode, f"nvidia_driver {VERSION}.124.06" in head) == (1, True)
    expected = (
        "ok       CUDA sees only this GPU and opens it, with CUDA_VISIBLE_DEVICES=2 CUDA_DEVICE_ORDER=PCI_BUS_ID",
        "ok       CUDA sees only this GPU and opens it, with CUDA_VISIBLE_DEVICES=0",
        "problem  CUDA: cuDevicePrimaryCtxRetain failed with error 46 (CUDA_ERROR_DEVICE_UNAVAILABLE)",
        "problem  CUDA: it crashed with status 139",
        "skipped  it is claimed",
    )
    assert all(text in line for text, line in zip(expected, lines, strict=True)), done.stdout
    assert [each["claim_id"] for each in agent.call("claims")["claims"]] == ["other"]
    assert withdrawn == "GPU 2, 3 gets no new work until the fault is gone"
    assert [row["state"] for row in rows(agent)[:4]] == ["free", "free", "faulty", "faulty"]

    cards = (*cards[:2], gpu(2, bus=2), gpu(3), cards[4])
    driver.set(*cards, ignores_variables=1)
    assert "CUDA should see only GPU-00000000-" in shoal("doctor", "--gpus", agent=agent, **driver.environment).stdout
    assert [row["state"] for row in rows(agent)[2:4]] == ["free", "free"]


@pytest.mark.parametrize(("identity", "level"), [("GPU-00000000000000b2", "ok"), ("GPU-00000000000000a1", "problem")])
def test_doctor_checks_through_hip_that_a_job_would_see_the_right_amd_gpu(directory, identity, level):
    driver = FakeDriver(directory / "driver", gpu("GPU-00000000000000a1"), gpu("GPU-00000000000000b2"))
    seen = query_gpu_runtime("amd", {**driver.environment, "ROCR_VISIBLE_DEVICES": "GPU-00000000000000b2"})
    assert _check_only_claimed_gpu_is_visible({"vendor": "amd", "id": identity}, seen)[0] == level
    assert _check_only_claimed_gpu_is_visible({"vendor": "amd", "id": "fff0:e1:00.0"}, seen)[0] == "ok"


def test_gpu_counts_as_faulty_until_it_has_joined_its_nvlink_fabric(machine, shoal, eventually):
    states = (0, 999), (3, 0), (3, NOT_SUPPORTED), (1, 0), (2, 0), (3, 999)
    cards = [gpu(at, fabric=state, fabric_status=status) for at, (state, status) in enumerate(states)]
    agent, driver = machine(*cards, nvmlDeviceGetGpuFabricInfo=NO_FUNCTION)
    assert [row["state"] for row in rows(agent)] == ["free"] * 3 + ["faulty"] * 3
    assert "systemctl start nvidia-fabricmanager" in shoal("doctor", agent=agent).stdout
    cards[4] |= {"fabric": 3}
    driver.set(*cards, nvmlDeviceGetGpuFabricInfoV=NO_FUNCTION)
    eventually(lambda: [row["state"] for row in rows(agent)[3:]] == ["faulty", "free", "faulty"], "the older call")


def test_job_gets_a_warning_when_it_uses_a_gpu_that_it_was_not_assigned(machine, shoal, eventually):
    agent, driver = machine(gpu(0), gpu(1))
    line = [sys.executable, "-m", "shoal.agent", "--socket", agent.socket, "exec", "--gpus", "1"]
    line += ["--ttl", "15", "--", "sh", "-c", "echo $$; read x"]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(line, **pipes, text=True) as victim:
        victim.stdout.readline()
        with subprocess.Popen(line, **pipes, text=True) as stray:
            driver.set(gpu(0, used=20_000, processes=[[int(stray.stdout.readline()), 20_000]]), gpu(1))
            eventually(lambda: "was not given this GPU" in shoal("gpus", agent=agent).stdout, "the stray")
            assert [each["peak_gpu_memory_mb"] for each in agent.call("claims")["claims"]] == [None, 20_000]
            warning = "the job took 20000MiB of GPU 0, which it was not given"
            assert warning in stray.stderr.readline(), "while it runs"
            assert warning in stray.communicate("\n")[1], "and at its end"
        assert victim.communicate("\n")[1] == ""


def test_gpu_processes_are_read_with_an_older_nvml_function_on_an_old_driver(machine):
    working = gpu(0, used=300, utilisation=99, processes=[[os.getpid(), 290]])
    agent, _ = machine(working, is_old=1, nvmlDeviceGetComputeRunningProcesses_v3=NO_FUNCTION)
    assert [(row["state"], len(row["processes"])) for row in rows(agent)] == [("busy", 1)]


def test_grant_waits_for_a_slow_driver_and_uses_current_gpu_readings(machine):
    agent, driver = machine(gpu(0), gpu(1, used=60_000), open_ms=1500)
    driver.set(gpu(0, used=60_000), gpu(1), open_ms=1500)
    assert [each["gpus"] for each in agent.call("reserve", {"claim_id": "a", "gpus": 1})["claims"]] == [[1]]
    assert "nvidia-smi -pm 1" in str(agent.call("doctor"))


def test_gpu_utilisation_and_process_users_are_reported_despite_a_slow_driver(machine, free_port, eventually):
    working, port = gpu(0, used=9000, utilisation=87, processes=[[os.getpid(), 9000]]), free_port()
    agent, _ = machine(working, open_ms=1500, api={"metrics": f"127.0.0.1:{port}"})
    assert rows(agent)[0]["utilisation"] == 87
    user = pwd.getpwuid(os.getuid()).pw_name
    eventually(lambda: [each["user"] for each in rows(agent)[0]["processes"]] == [user], "the user's name")
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as metrics:
        assert b'shoal_gpu_utilisation_ratio{gpu="0"} 0.87\n' in metrics.read()


def test_gpu_with_a_display_counts_as_free_despite_a_little_unattributed_memory(machine):
    cases = (
        ("free", {"display": 1}),  # in a container
        ("free", {"display": 1, "drawing": [[1, -1]]}),  # under WSL
        ("busy", {"display": 1, "used": 4500}),
        ("busy", {"display": 1, "drawing": [[1, -1]], "processes": [[2, -1]]}),
        ("busy", {"display": 1, "drawing": [[1, 100]]}),
        ("busy", {"display": 0}),
        ("busy", {}),
    )
    agent, _ = machine(*(gpu(at, 8192, 1300, utilisation=3) | card for at, (_, card) in enumerate(cases)))
    assert [row["state"] for row in rows(agent)] == [state for state, _ in cases]
    assert claim(agent, "a", gpus=2)["gpus"] == [0, 1]


@pytest.mark.root
@pytest.mark.needs("unshare")
def test_doctor_suggests_reloading_nvidia_uvm_for_cuda_error_999_after_a_suspend(agents, directory, shoal):
    slept = ("unshare", "--time", "--boottime", "600")
    if subprocess.run([*slept, "true"], check=False).returncode:
        pytest.skip("this kernel has no time namespaces")
    driver = FakeDriver(directory / "driver", unshared_gpu(context_error=999))
    agent = agents("box", detect={"enabled": True, "labels_dir": "", "probes_dir": ""})
    agent.within = slept
    agent.start(**driver.environment).ready()
    (finding,) = [each for each in agent.call("doctor")["findings"] if each["check"] == "gpus"]
    assert (finding["level"], "shoal doctor --gpus" in finding["todo"]) == ("ok", True)
    report = shoal("doctor", "--gpus", agent=agent, **driver.environment)
    assert "sudo modprobe nvidia_uvm" in report.stdout
    assert (rows(agent)[0]["state"], report.stderr) == ("faulty", "")
