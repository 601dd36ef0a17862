import pytest
from shoal.capabilities.probes.access.probe import ProbeRun
from shoal.capabilities.probes.host.cpu import cpu_sets

ONLINE = "/sys/devices/system/cpu/online"
CPU = "/sys/devices/system/cpu"
NODE = "/sys/devices/system/node"

S390X = """vendor_id       : IBM/S390
# processors    : 2
bogomips per cpu: 3241.00
max thread id   : 0
features\t: esan3 zarch stfle msa ldisp eimm dfp edat etf3eh highgprs te vx vxd vxe gs sie
facilities      : 0 1 2 3 4
cache0          : level=1 type=Data scope=Private size=128K
processor 0: version = FF,  identification = 0133E8,  machine = 2964
processor 1: version = FF,  identification = 0133E8,  machine = 2964

cpu number      : 0
cpu MHz dynamic : 5000
cpu MHz static  : 5000

cpu number      : 1
"""

RISCV = """processor\t: 0
hart\t\t: 1
isa\t\t: rv64imafdcv_zicntr_zba_zbb
mmu\t\t: sv48
uarch\t\t: thead,c920

processor\t: 1
hart\t\t: 2
isa\t\t: rv64imafdc_zicntr_zba_zbb
mmu\t\t: sv48
uarch\t\t: thead,c920
"""

POWER = """processor\t: 0
cpu\t\t: POWER9 (architected), altivec supported
clock\t\t: 2200.000000MHz
revision\t: 2.2 (pvr 004e 1202)

processor\t: 8
cpu\t\t: POWER9 (architected), altivec supported

timebase\t: 512000000
platform\t: pSeries
model\t\t: IBM pSeries (emulated by qemu)
"""

BIG_LITTLE = "".join(
    f"processor\t: {cpu}\nFeatures\t: fp asimd aes{' sve' if cpu > 3 else ''}\n"
    f"CPU implementer\t: 0x41\nCPU part\t: {part}\n\n"
    for cpu, part in enumerate(["0xd05"] * 4 + ["0xd0b"] * 4)
)


def test_s390x_cpuinfo_gives_cpu_count_model_and_features(detected):
    facts = detected({"/proc/cpuinfo": S390X})
    assert facts["arch"] == "s390x"
    assert facts["cpu_count"] == 2
    assert facts["cpu_model"] == "IBM z13"
    assert facts["cpu_feature_vx"] is True
    assert facts["cpu_hybrid"] is False
    assert "cpu_max_mhz" not in facts


def test_riscv_extension_is_reported_only_if_every_core_has_it(detected):
    facts = detected({"/proc/cpuinfo": RISCV})
    assert facts["arch"] == "riscv64"
    assert facts["cpu_count"] == 2
    assert facts["cpu_model"] == "thead,c920"
    assert "cpu_feature_rvv" not in facts
    with_vectors = detected({"/proc/cpuinfo": RISCV.replace("rv64imafdc_", "rv64imafdcv_")})
    assert with_vectors["cpu_feature_rvv"] is True


@pytest.mark.parametrize(
    ("lines", "has_rvv"),
    [
        ("cpu-vector\t: 0.7.1", False),
        ("vector version  : 0.7.1", False),
        ("mvendorid\t: 0x5b7\nmarchid\t\t: 0x0", False),
        ("cpu-vector\t: 1.0", True),
        ("mvendorid\t: 0x5b7\nmarchid\t\t: 0x8000000009140d00", True),
        ("mvendorid\t: 0x0\nmarchid\t\t: 0x0", True),
    ],
)
def test_draft_vector_unit_of_riscv_is_not_rvv(detected, lines, has_rvv):
    facts = detected({"/proc/cpuinfo": f"processor\t: 0\nisa\t\t: rv64imafdcvsu\n{lines}\n"})
    assert (facts["arch"], "cpu_feature_rvv" in facts) == ("riscv64", has_rvv)


def test_power_cpus_with_non_contiguous_numbers_are_counted_correctly(detected):
    facts = detected({"/proc/cpuinfo": POWER, ONLINE: "0,8\n"})
    assert facts["arch"] == "ppc64le"
    assert facts["cpu_count"] == 2
    assert facts["cpu_model"] == "POWER9"
    assert facts["cpu_feature_altivec"] is True
    assert facts["cpu_feature_vsx"] is True


def test_arm_big_little_is_detected_as_performance_and_efficiency_cores(detected):
    capacities = {f"{CPU}/cpu{cpu}/cpu_capacity": "446\n" if cpu < 4 else "1024\n" for cpu in range(8)}
    facts = detected({"/proc/cpuinfo": BIG_LITTLE, ONLINE: "0-7", **capacities})
    assert facts["cpu_model"] == "Cortex-A55 + Cortex-A76"
    assert facts["cpu_hybrid"] is True
    assert (facts["cpu_performance_cores"], facts["cpu_efficiency_cores"]) == (4, 4)
    assert facts["cpu_feature_neon"] is True
    assert "cpu_feature_sve" not in facts


def test_unknown_arm_core_is_named_by_vendor_and_part_number(detected):
    text = "processor : 0\nCPU implementer : 0xc0\nCPU part : 0xfff\n"
    assert detected({"/proc/cpuinfo": text})["cpu_model"] == "Ampere-0xfff"


def test_intel_hybrid_counts_cores_not_threads(detected):
    siblings = {f"{CPU}/cpu{cpu}/topology/core_cpus_list": f"{cpu & ~1}-{cpu | 1}\n" for cpu in range(16)}
    siblings |= {f"{CPU}/cpu{cpu}/topology/core_cpus_list": f"{cpu}\n" for cpu in range(16, 24)}
    facts = detected(
        {
            ONLINE: "0-23\n",
            "/sys/devices/cpu_core/cpus": "0-15\n",
            "/sys/devices/cpu_atom/cpus": "16-23\n",
            **siblings,
        }
    )
    assert facts["cpu_hybrid"] is True
    assert (facts["cpu_performance_cores"], facts["cpu_efficiency_cores"]) == (8, 8)
    assert facts["cpu_physical"] == 16
    assert facts["cpu_smt"] is True


def test_smt_is_false_when_sibling_threads_are_offline(detected):
    siblings = {f"{CPU}/cpu{cpu}/topology/thread_siblings_list": f"{cpu},{cpu + 4}\n" for cpu in range(4)}
    facts = detected({ONLINE: "0-3\n", **siblings})
    assert facts["cpu_physical"] == 4
    assert facts["cpu_smt"] is False


def test_topology_falls_back_to_cpuinfo_without_sysfs_files(detected):
    text = "".join(
        f"processor\t: {cpu}\nmodel name\t: Intel(R) Xeon(R)   CPU\nphysical id\t: {cpu // 4}\ncore id\t: {cpu % 2}\n\n"
        for cpu in range(8)
    )
    facts = detected({"/proc/cpuinfo": text})
    assert (facts["cpu_sockets"], facts["cpu_physical"], facts["cpu_smt"]) == (2, 4, True)
    assert facts["cpu_model"] == "Intel(R) Xeon(R) CPU"


def test_physical_package_id_of_minus_one_gives_no_socket_count(detected):
    facts = detected({ONLINE: "0-1", **{f"{CPU}/cpu{n}/topology/physical_package_id": "-1\n" for n in range(2)}})
    assert "cpu_sockets" not in facts


def test_cpu_feature_is_reported_only_if_all_processors_have_it(detected):
    flags = ["fpu avx avx2 avx512f", "fpu avx avx2"]
    text = "".join(f"processor\t: {n}\nflags\t\t: {words}\n\n" for n, words in enumerate(flags))
    facts = detected({"/proc/cpuinfo": text})
    assert facts["cpu_feature_avx2"] is True
    assert "cpu_feature_avx512" not in facts


def test_cpuinfo_with_512_processors_is_parsed_completely(detected):
    block = "vendor_id\t: AuthenticAMD\nmodel name\t: AMD EPYC 9754\nflags\t\t: " + "fpu avx " * 40 + "\n"
    text = "".join(f"processor\t: {n}\n{block}physical id\t: {n // 256}\ncore id\t: {n % 128}\n\n" for n in range(512))
    assert len(text.splitlines()) > 3000
    facts = detected({"/proc/cpuinfo": text, ONLINE: "0-511"})
    assert facts["cpu_count"] == 512
    assert facts["cpu_physical"] == 256
    assert facts["cpu_model"] == "AMD EPYC 9754"


def test_numa_nodes_without_cpus_are_counted_separately_from_nodes_with_cpus(detected):
    facts = detected({ONLINE: "0-127", f"{NODE}/online": "0,8,252-255\n", f"{NODE}/has_cpu": "0,8\n"})
    assert (facts["numa_nodes"], facts["numa_cpu_nodes"]) == (6, 2)
    by_lists = detected(
        {
            f"{NODE}/online": "0-2\n",
            f"{NODE}/node0/cpulist": "0-31\n",
            f"{NODE}/node1/cpulist": "32-63\n",
            f"{NODE}/node2/cpulist": "\n",
        }
    )
    assert (by_lists["numa_nodes"], by_lists["numa_cpu_nodes"]) == (3, 2)


@pytest.mark.parametrize(
    ("files", "milli"),
    [
        ({"cpu.max": "max 100000\n"}, 8000),
        ({"cpu.max": "max\n"}, 8000),
        ({"cpu.max": "250000 100000\n"}, 2500),
        ({"cpu.max": "50000\n"}, 500),
        ({"cpu.max": "9000000 100000\n"}, 8000),
        ({"cpu.max": "1 1000000\n"}, 1),
        ({"cpu.weight": "10\n"}, 8000),
        ({"cpuset.cpus.effective": "1,3,5-6\n"}, 4000),
        ({"cpuset.cpus.effective": "1,3,5-6\n", "cpu.max": "150000 100000"}, 1500),
        ({"cpuset.cpus": "\n"}, 8000),
        ({"cpu.max": "junk 5\n"}, 8000),
    ],
)
def test_usable_cpu_follows_the_cgroup_limits_of_the_process(detected, files, milli):
    given = {"/proc/self/cgroup": "0::/a/b\n", ONLINE: "0-7\n"}
    given |= {f"/sys/fs/cgroup/a/b/{name}": text for name, text in files.items()}
    assert detected(given)["cpu_usable_milli"] == milli


def test_usable_cpu_is_the_lowest_quota_of_all_ancestor_cgroups(detected):
    given = {
        "/proc/self/cgroup": "0::/kubepods.slice/pod1/c1\n",
        ONLINE: "0-7\n",
        "/sys/fs/cgroup/kubepods.slice/cpu.max": "400000 100000\n",
        "/sys/fs/cgroup/kubepods.slice/pod1/cpu.max": "200000 100000\n",
        "/sys/fs/cgroup/kubepods.slice/pod1/c1/cpu.max": "max 100000\n",
    }
    assert detected(given)["cpu_usable_milli"] == 2000


def test_usable_and_guaranteed_cpu_are_read_from_cgroup_v1(detected):
    given = {
        "/proc/self/cgroup": "4:cpu,cpuacct:/docker/abc\n3:cpuset:/docker/abc\n",
        "/proc/self/mountinfo": (
            "30 29 0:26 /docker/abc /sys/fs/cgroup/cpu,cpuacct ro - cgroup cgroup rw,cpu,cpuacct\n"
            "31 29 0:27 /docker/abc /sys/fs/cgroup/cpuset ro - cgroup cgroup rw,cpuset\n"
        ),
        "/sys/fs/cgroup/cpu,cpuacct/cpu.cfs_quota_us": "350000\n",
        "/sys/fs/cgroup/cpu,cpuacct/cpu.cfs_period_us": "100000\n",
        "/sys/fs/cgroup/cpu,cpuacct/cpu.shares": "512\n",
        "/sys/fs/cgroup/cpuset/cpuset.cpus": "0-5\n",
        ONLINE: "0-7\n",
    }
    facts = detected(given)
    assert facts["cpu_usable_milli"] == 3500
    assert facts["cgroup_version"] == 1
    assert facts["cpu_guaranteed_milli"] == 500


def test_usable_cpu_is_the_intersection_of_affinity_and_cpuset(detected):
    given = {
        "/proc/self/cgroup": "0::/\n",
        "/sys/fs/cgroup/cpuset.cpus.effective": "0-3\n",
        ONLINE: "0-7\n",
        "call:os.sched_getaffinity": [2, 3, 4, 5],
    }
    assert detected(given)["cpu_usable_milli"] == 2000


def test_failing_sched_getaffinity_does_not_limit_usable_cpu(detected):
    assert detected({ONLINE: "0-7\n", "call:os.sched_getaffinity": {"errno": "EPERM"}})["cpu_usable_milli"] == 8000


@pytest.mark.parametrize(
    ("group", "file", "text", "milli"),
    [
        ("0::/kubepods.slice/pod/c\n", "/sys/fs/cgroup/kubepods.slice/pod/c/cpu.weight", "59\n", 499),
        ("0::/kubepods.slice/pod/c\n", "/sys/fs/cgroup/kubepods.slice/pod/c/cpu.weight", "17\n", 92),
        ("0::/kubepods.slice/pod/c\n", "/sys/fs/cgroup/kubepods.slice/pod/c/cpu.weight", "100\n", 988),
        ("0::/kubepods.slice/pod/c\n", "/sys/fs/cgroup/kubepods.slice/pod/c/cpu.weight", "1\n", None),
        ("0::/docker/abc\n", "/sys/fs/cgroup/docker/abc/cpu.weight", "100\n", None),
        ("2:cpu:/docker/abc\n", "/sys/fs/cgroup/cpu/docker/abc/cpu.shares", "1024\n", None),
        ("2:cpu:/kubepods/pod/c\n", "/sys/fs/cgroup/cpu/kubepods/pod/c/cpu.shares", "512\n", 500),
        ("2:cpu:/kubepods/pod/c\n", "/sys/fs/cgroup/cpu/kubepods/pod/c/cpu.shares", "2\n", None),
        ("2:cpu:/kubepods/pod/c\n", "/sys/fs/cgroup/cpu/kubepods/pod/c/cpu.shares", "1024\n", 1000),
        ("0::/user.slice\n", "/sys/fs/cgroup/user.slice/cpu.weight", "50\n", None),
    ],
)
def test_guaranteed_cpu_is_derived_from_the_cgroup_weight_set_by_an_orchestrator(detected, group, file, text, milli):
    assert detected({"/proc/self/cgroup": group, file: text}).get("cpu_guaranteed_milli") == milli


@pytest.mark.parametrize(
    ("files", "base", "most"),
    [
        ({"cpufreq/policy0/cpuinfo_max_freq": "3700000", "cpufreq/policy0/base_frequency": "2100000"}, 2100, 3700),
        ({"cpufreq/policy0/cpuinfo_max_freq": "1800000", "cpufreq/policy4/cpuinfo_max_freq": "2400000"}, None, 2400),
        ({"cpu0/cpufreq/cpuinfo_max_freq": "0"}, None, None),
        ({"cpu0/cpufreq/scaling_max_freq": "2000000"}, None, 2000),
        ({"cpu0/acpi_cppc/nominal_freq": "0"}, None, None),
        ({"cpu0/cpufreq/scaling_cur_freq": "2000000"}, None, None),
        ({"cpufreq/policy0/cpuinfo_max_freq": "<unknown>"}, None, None),
    ],
)
def test_base_and_max_frequency_are_read_from_sysfs(detected, files, base, most):
    facts = detected({ONLINE: "0\n", **{f"{CPU}/{name}": text for name, text in files.items()}})
    assert (facts.get("cpu_base_mhz"), facts.get("cpu_max_mhz")) == (base, most)


def test_cpu_count_falls_back_when_the_online_list_is_unreadable_or_implausible(detected):
    facts = detected({ONLINE: {"errno": "EACCES"}, "/proc/cpuinfo": "processor : 0\n\nprocessor : 1\n"})
    assert facts["cpu_count"] == 2
    assert detected({ONLINE: "0-99999999\n", "call:os.cpu_count": 3})["cpu_count"] == 3


def test_default_cpu_shares_count_as_guaranteed_cpu_only_under_kubernetes(detected):
    given = {"/proc/self/cgroup": "2:cpu:/\n", "/sys/fs/cgroup/cpu/cpu.shares": "1024\n"}
    assert "cpu_guaranteed_milli" not in detected(given)
    assert detected(given | {"env:KUBERNETES_SERVICE_HOST": "10.0.0.1"})["cpu_guaranteed_milli"] == 1000


@pytest.mark.parametrize("milli", [3, 10, 100, 250, 333, 500, 1000, 1500, 2000, 8000, 64000, 250_000])
def test_guaranteed_cpu_never_exceeds_the_request_under_either_weight_formula(detected, milli):
    import math

    shares = max(2, milli * 1024 // 1000)
    logarithm = math.log2(shares)
    by_line = 1 + (shares - 2) * 9999 // 262142
    by_curve = math.ceil(10 ** ((logarithm**2 + 125 * logarithm) / 612 - 7 / 34))
    for weight in (by_line, by_curve):
        path = "/sys/fs/cgroup/kubepods/pod/c/cpu.weight"
        facts = detected({"/proc/self/cgroup": "0::/kubepods/pod/c\n", path: f"{weight}\n"})
        assert facts.get("cpu_guaranteed_milli", 0) <= milli


def test_s390x_topology_blocks_in_cpuinfo_are_matched_by_cpu_number(detected):
    lines = "".join(f"processor {n}: version = FF,  identification = 0133E8,  machine = 3931\n" for n in range(2))
    paragraphs = "".join(
        f"cpu number      : {n}\nphysical id     : 1\ncore id         : {n}\nbook id         : 0\n\n" for n in range(2)
    )
    facts = detected({"/proc/cpuinfo": f"vendor_id       : IBM/S390\nfeatures\t: vx\n{lines}\n{paragraphs}"})
    assert (facts["cpu_count"], facts["cpu_physical"], facts["cpu_sockets"], facts["cpu_smt"]) == (2, 2, 1, False)
    assert facts["cpu_model"] == "IBM z16"


def test_trailing_features_line_in_cpuinfo_applies_to_every_processor(detected):
    text = "processor : 0\nBogoMIPS : 1\n\nprocessor : 1\nBogoMIPS : 1\n\nFeatures : neon\nHardware : BCM2835\n"
    facts = detected({"/proc/cpuinfo": text, "call:os.uname": {"machine": "armv7l"}})
    assert (facts["cpu_count"], facts["cpu_feature_neon"]) == (2, True)


def test_usable_cpu_follows_the_affinity_size_when_it_names_cpus_that_are_not_online(detected):
    given = {ONLINE: "0-3\n", "call:os.sched_getaffinity": [2, 3, 18, 19]}
    assert detected(given)["cpu_usable_milli"] == 4000
    assert detected(given | {"call:os.sched_getaffinity": [0, 18]})["cpu_usable_milli"] == 2000
    assert detected(given | {"call:os.sched_getaffinity": list(range(8, 32))})["cpu_usable_milli"] == 4000


def test_arm_clusters_on_old_kernels_are_not_counted_as_sockets(detected):
    board = {ONLINE: "0-3\n", "/proc/cpuinfo": BIG_LITTLE}
    for cpu in range(4):
        board[f"{CPU}/cpu{cpu}/topology/physical_package_id"] = f"{cpu // 2}\n"
        board[f"{CPU}/cpu{cpu}/cpu_capacity"] = "512\n" if cpu < 2 else "1024\n"
    assert "cpu_sockets" not in detected(board)
    assert "cpu_sockets" not in detected(board | {"/proc/sys/kernel/osrelease": "5.15.0-1\n"})
    assert detected(board | {"/proc/sys/kernel/osrelease": "6.1.0\n"})["cpu_sockets"] == 2
    server = board | {"/proc/sys/kernel/osrelease": "5.4.0\n", "/sys/firmware/acpi/tables": {"dir": ["PPTT"]}}
    assert detected(server)["cpu_sockets"] == 2


def test_cpu_count_uses_the_largest_fallback_when_the_online_list_is_unreadable(detected):
    given = {
        ONLINE: {"errno": "EACCES"},
        "/proc/cpuinfo": "processor : 0\nCPU implementer : 0x41\nCPU part : 0xd05\n",
        "call:os.sched_getaffinity": list(range(8)),
        "call:os.cpu_count": 8,
    }
    facts = detected(given)
    assert (facts["cpu_count"], facts["cpu_usable_milli"]) == (8, 8000)


@pytest.mark.parametrize(
    ("text", "isolated"),
    [
        (None, set()),
        ("\n", set()),
        ("3\n", {3}),
        ("1-3\n", {1, 2, 3}),
        ("1,4-5,7\n", {1, 4, 5, 7}),
        ("(null)\n", set()),
    ],
)
def test_cpu_sets_returns_the_cpuset_the_affinity_and_the_isolated_cpus(fake_machine, text, isolated):
    files = {
        "/sys/devices/system/cpu/online": "0-7\n",
        "/proc/self/cgroup": "0::/box\n",
        "/sys/fs/cgroup/box/cpuset.cpus.effective": "0-3\n",
        "call:os.sched_getaffinity": [0, 1],
    }
    if text is not None:
        files["/sys/devices/system/cpu/isolated"] = text
    machine = fake_machine(files)
    assert cpu_sets(ProbeRun("cpu", machine.reader, machine.facades)) == ({0, 1, 2, 3}, {0, 1}, isolated)
