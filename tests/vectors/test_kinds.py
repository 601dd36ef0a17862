"""More machines for each kind of mistake in public bug reports, in the input format of detection.json."""

import importlib.util
from pathlib import Path

import pytest

HERE = Path(__file__).parent
CPU = "/sys/devices/system/cpu"
BLOCK = "/sys/class/block"
DRM = "/sys/class/drm"
RDMA = "/sys/class/infiniband"
GROUPS = "/sys/fs/cgroup"


def load(name):
    spec = importlib.util.spec_from_file_location(name, HERE / f"{name}.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


SIBLINGS = load("test_siblings")
MEMINFO, dmi, nvml, pci = SIBLINGS.MEMINFO, SIBLINGS.dmi, SIBLINGS.nvml, SIBLINGS.pci


def group(path, **files):
    """Makes the files of a control group (version 2)."""
    given = {"/proc/self/cgroup": f"0::{path}\n", f"{GROUPS}/cgroup.controllers": "cpu memory\n"}
    base = GROUPS + path.rstrip("/")
    return given | {f"{base}/{name.replace('__', '.')}": f"{text}\n" for name, text in files.items()}


def shares(path, value, **more):
    """Makes the files of a control group (version 1) with this number of CPU shares."""
    return {"/proc/self/cgroup": f"3:cpu,cpuacct:{path}\n", f"{GROUPS}/cpu,cpuacct/cpu.shares": f"{value}\n", **more}


def online(cpus):
    return {f"{CPU}/online": f"{cpus}\n"}


def places(cpus, **of):
    """Makes the topology files of CPUs. Each keyword is a file name with a function of the CPU's number."""
    return {f"{CPU}/cpu{cpu}/topology/{name}": f"{value(cpu)}\n" for cpu in cpus for name, value in of.items()}


def disk(name, path=None, **files):
    given = {f"{BLOCK}/{name}": {"symlink": path or f"../../devices/pci0000:00/0000:00:17.0/ata1/host0/block/{name}"}}
    return given | {f"{BLOCK}/{name}/{file.replace('__', '/')}": f"{text}\n" for file, text in files.items()}


def root(source, number="8:1", kind="ext4"):
    return {"/proc/self/mountinfo": f"22 1 {number} / / rw - {kind} {source} rw\n"}


def nvme(model, **more):
    path = "../../devices/pci0000:00/0000:00:04.0/nvme/nvme0/nvme0n1"
    return root("/dev/nvme0n1", "259:0") | disk("nvme0n1", path, device__model=model, queue__rotational=0, **more)


def scsi(vendor, model, **more):
    files = {"device__vendor": vendor, "device__model": model, "queue__rotational": 1}
    return root("/dev/sda", "8:0") | disk("sda", **files, **more)


def chip(name, driver, **files):
    """Makes the files of a graphics device on the platform bus."""
    given = {f"{DRM}/{name}/device/driver": {"symlink": f"../../../bus/platform/drivers/{driver}"}}
    return given | {f"{DRM}/{name}/device/{file}": f"{text}\n" for file, text in files.items()}


NOMAD = {"env:NOMAD_ALLOC_ID": "5f0a1c9d-1b1e-7c8d-0a9b-3f1c2d3e4f5a", "env:NOMAD_CPU_LIMIT": "2000"}
FARGATE = {"env:ECS_CONTAINER_METADATA_URI_V4": "http://169.254.170.2/v4/0a1b"}
GUEST = {"/proc/cpuinfo": "processor : 0\nflags : fpu hypervisor\n"}
HIDDEN = {"/proc/cpuinfo": "processor : 0\nflags : fpu sse2\n"}
HARD_DISK = disk("sda", queue__rotational=1, device__type=0)

GUARANTEES = {
    "a weight of Proxmox is no request of CPUs": (
        {**online("0-1"), **group("/", cpu__weight=500), "/proc/1/environ": "container=lxc\0"},
        {"cpu_guaranteed_milli": None, "cpu_usable_milli": 2000},
    ),
    "no guarantee is above what may be used": (
        {**online("0-1"), **shares("/docker/3f2b1c0d9e8a", 8192)},
        {"cpu_guaranteed_milli": 2000},
    ),
    "shares of Nomad are MHz": ({**online("0-7"), **shares("/", 2000), **NOMAD}, {"cpu_guaranteed_milli": None}),
    "one CPU on ECS is the default of the kernel": (
        {**online("0-3"), **shares("/ecs/0a1b/2c3d", 1024)},
        {"cpu_guaranteed_milli": 1000},
    ),
    "one CPU on Fargate, seen from within": (
        {**online("0-3"), **shares("/", 1024), **FARGATE},
        {"cpu_guaranteed_milli": 1000},
    ),
    "Kubernetes told only by its mounted secrets": (
        {**online("0-3"), **shares("/", 1024), "/var/run/secrets/kubernetes.io/serviceaccount/token": "x"},
        {"cpu_guaranteed_milli": 1000},
    ),
    "an idle group has no weight": (
        {**online("0-3"), **group("/kubepods.slice/pod1/c", cpu__weight=0, cpu__idle=1)},
        {"cpu_guaranteed_milli": None},
    ),
    "a service that is named after a container runtime": (
        {**online("0-3"), **group("/system.slice/docker-registry.service", cpu__weight=200)},
        {"cpu_guaranteed_milli": None},
    ),
    "best effort": (
        {**online("0-3"), **group("/kubepods/besteffort/p/c", cpu__weight=1)},
        {"cpu_guaranteed_milli": None},
    ),
}

PROCESSORS = {
    "two threads of a core on IBM Z, told by paragraphs": (
        {
            "/proc/cpuinfo": "vendor_id       : IBM/S390\nfeatures\t: vx\n"
            + "".join(f"processor {n}: version = 00,  identification = 0A5B7C,  machine = 8561\n" for n in range(4))
            + "".join(f"\ncpu number      : {n}\nphysical id     : 1\ncore id         : {n // 2}\n" for n in range(4))
        },
        {"cpu_count": 4, "cpu_physical": 2, "cpu_smt": True, "cpu_sockets": 1},
    ),
    "sockets of IBM Z are numbered in each book": (
        {
            "/proc/cpuinfo": "vendor_id : IBM/S390\nprocessor 0: version = 00, machine = 3931\n",
            **online("0-3"),
            **places(
                range(4),
                physical_package_id=lambda _: 0,
                book_id=lambda n: n // 2,
                drawer_id=lambda _: 0,
                core_cpus_list=lambda n: n,
            ),
        },
        {"cpu_sockets": 2, "cpu_physical": 4},
    ),
    "an old kernel of Android lists all numbers, then the fields of all": (
        {
            "/proc/cpuinfo": "Processor\t: AArch64 Processor rev 4 (aarch64)\n"
            + "".join(f"processor\t: {n}\n" for n in range(8))
            + "Features\t: fp asimd aes\nCPU implementer\t: 0x41\nCPU part\t: 0xd03\n"
        },
        {"cpu_count": 8, "cpu_model": "Cortex-A53", "cpu_feature_neon": True},
    ),
    "LXD: topology files have the kernel's numbers, the online list has others": (
        {
            **online("0-3"),
            "call:os.sched_getaffinity": [2, 3, 18, 19],
            **places(range(32), physical_package_id=lambda _: 0, core_cpus_list=lambda n: f"{n % 16},{n % 16 + 16}"),
        },
        {"cpu_count": 4, "cpu_usable_milli": 4000, "cpu_physical": 2, "cpu_smt": True, "cpu_sockets": 1},
    ),
    "LXD on the efficiency cores of a hybrid processor": (
        {
            **online("0-3"),
            "call:os.sched_getaffinity": [16, 17, 18, 19],
            "/sys/devices/cpu_core/cpus": "0-15\n",
            "/sys/devices/cpu_atom/cpus": "16-23\n",
            **places(range(16, 24), core_cpus_list=lambda n: n),
            f"{CPU}/cpu0/cpufreq/cpuinfo_max_freq": "5000000\n",
            f"{CPU}/cpu16/cpufreq/cpuinfo_max_freq": "3900000\n",
        },
        {"cpu_physical": 4, "cpu_performance_cores": None, "cpu_efficiency_cores": 4, "cpu_max_mhz": 3900},
    ),
    "clusters of a 32-bit chip on a late kernel": (
        {
            **online("0-7"),
            "call:os.uname": {"machine": "armv7l", "release": "6.6.30"},
            "/proc/cpuinfo": "processor : 0\nCPU implementer : 0x41\nCPU part : 0xc07\n",
            **places(range(8), physical_package_id=lambda n: n // 4),
        },
        {"cpu_count": 8, "cpu_sockets": None},
    ),
    "clusters of a RISC-V board": (
        {
            **online("0-7"),
            "call:os.uname": {"machine": "riscv64", "release": "5.15.41"},
            **places(range(8), physical_package_id=lambda n: n // 4),
        },
        {"cpu_count": 8, "cpu_sockets": None},
    ),
    "neither the online list nor the affinity may be read": (
        {
            f"{CPU}/online": {"errno": "EACCES"},
            "/proc/cpuinfo": "processor : 0\nmodel name : x\n",
            "call:os.sched_getaffinity": {"errno": "EPERM"},
            "call:os.cpu_count": 4,
        },
        {"cpu_count": 4, "cpu_usable_milli": 4000},
    ),
    "a model that nobody knows": ({"/proc/cpuinfo": "processor : 0\nmodel name : unknown\n"}, {"cpu_model": None}),
}

INSTINCTS = {
    key: value
    for bus in (5, 6, 7)
    for key, value in pci(f"0000:0{bus}:00.0", "0x120000", "0x1002", "0x74a1", "amdgpu").items()
}
COMPUTING = {
    f"/sys/class/kfd/kfd/topology/nodes/{bus}/properties": f"simd_count 304\nvendor_id 4098\nlocation_id {bus << 8}\n"
    for bus in (5, 6)
}

GPUS = {
    "three cards of AMD, one of which cannot compute": (
        {**INSTINCTS, **COMPUTING},
        {"gpu_count": 2, "gpu_amd_count": 2, "gpu_pci_count": 3, "gpu_missing_count": 1},
    ),
    "three cards of AMD, two of which were given to this container": (
        {**INSTINCTS, **COMPUTING, "/.dockerenv": ""},
        {"gpu_count": 2, "gpu_missing_count": None},
    ),
    "three cards of AMD without the driver for computing": (
        INSTINCTS,
        {"gpu_count": 3, "gpu_missing_count": None},
    ),
    "a driver with a card that it could not start": (
        {**nvml(), **pci("0000:01:00.0", "0x030000", "0x10de", "0x2684", "nvidia")},
        {"gpu_count": 0, "gpu_missing_count": 1},
    ),
    "eight on the bus, one of them given to a guest": (
        {
            **nvml(*[("NVIDIA H100", 80)] * 7),
            **{k: v for n in range(7) for k, v in pci(f"0000:{n}a:00.0", "0x030200", "0x10de", None, "nvidia").items()},
            **pci("0000:9a:00.0", "0x030200", "0x10de", None, "vfio-pci"),
        },
        {"gpu_count": 7, "gpu_missing_count": 0},
    ),
    "virtual functions of a card that is divided by vGPU": (
        {
            **nvml(("NVIDIA A16", 15)),
            **pci("0000:41:00.0", "0x030200", "0x10de", "0x25b6", "nvidia"),
            **pci("0000:41:00.4", "0x030200", "0x10de", "0x25b6", "nvidia"),
            "/sys/bus/pci/devices/0000:41:00.4/physfn": {"symlink": "../0000:41:00.0"},
        },
        {"gpu_count": 1, "gpu_pci_count": 1, "gpu_missing_count": 0},
    ),
    "an Exynos board: the display's driver has a render node too": (
        {**chip("renderD128", "exynos-drm"), **chip("card0", "exynos-drm"), **chip("renderD129", "panfrost")},
        {"gpu_count": 1},
    ),
    "a Rockchip board with the maker's kernel: display, and a neural processor as a graphics device": (
        {
            **chip("renderD128", "rockchip-drm"),
            **chip("renderD129", "RKNPU"),
            "/sys/class/misc/mali0/device/driver": {"symlink": "../../../bus/platform/drivers/mali"},
        },
        {"gpu_count": 1, "npu_count": 1, "accelerator_rockchip": 1},
    ),
    "a Rockchip board with the kernel's own driver for the neural processor": (
        {
            "/sys/bus/pci/devices": {"dir": []},
            "/sys/class/accel/accel0/device/driver": {"symlink": "../../../bus/platform/drivers/rocket"},
        },
        {"npu_count": 1, "accelerator_rockchip": 1},
    ),
    "a phone's graphics without a render node": (
        {"/sys/class/kgsl/kgsl-3d0/gpu_model": "Adreno730v3\n"},
        {"gpu_count": 1, "gpu_models": "adreno730v3"},
    ),
    "partitions of an AMD card are no further devices on the platform bus": (
        {
            **pci("0000:05:00.0", "0x120000", "0x1002", "0x74a1", "amdgpu", mem_info_vram_total="206158430208\n"),
            f"{DRM}/renderD129/device/uevent": "MODALIAS=platform:amdgpu_xcp\n",
            **chip("renderD130", "amdgpu_xcp"),
        },
        {"gpu_count": 1},
    ),
    "the subsystem of Windows shares a card that no library here knows": (
        {
            **pci("e9c7:00:00.0", "0x030200", "0x1414", "0x008e", "dxgkrnl"),
            "/proc/sys/kernel/osrelease": "5.15.167.4-microsoft-standard-WSL2\n",
        },
        {"gpu_count": None, "gpu_nvidia": False},
    ),
    "a virtual function in a container that does not see the bus": (
        {
            f"{DRM}/card0/device": {"symlink": "../../../0000:00:02.1"},
            "/sys/0000:00:02.1/vendor": "0x8086\n",
            "/sys/0000:00:02.1/physfn": {"symlink": "../0000:00:02.0"},
        },
        {"gpu_count": 1, "gpu_intel_count": 1},
    ),
    "a phone that hides its graphics": (
        {DRM: {"errno": "EACCES"}},
        {"gpu_count": None, "gpu_nvidia": False},
    ),
    "a Pi has one GPU with two drivers": (
        {**chip("card0", "v3d"), **chip("renderD128", "v3d"), **chip("card1", "vc4-drm")},
        {"gpu_count": 1},
    ),
}

DISKS = {
    "AWS instance storage": (
        nvme("Amazon EC2 NVMe Instance Storage"),
        {"disk_root_class": "nvme", "disk_nvme_count": 1},
    ),
    "a local disk of Google": (nvme("nvme_card"), {"disk_root_class": "nvme"}),
    "a remote disk of Azure": (
        nvme("MSFT NVMe Accelerator v1.0"),
        {"disk_root_class": "network", "disk_nvme_count": 0},
    ),
    "a local disk of Azure": (nvme("Microsoft NVMe Direct Disk v2"), {"disk_root_class": "nvme"}),
    "VMware": (nvme("VMware Virtual NVMe Disk"), {"disk_root_class": "virtual", "disk_nvme_count": 0}),
    "VirtualBox": (nvme("ORCL-VBOX-NVME-VER12"), {"disk_root_class": "virtual"}),
    "bhyve": (nvme("bhyve-NVMe"), {"disk_root_class": "virtual"}),
    "bhyve's other disk": (scsi("ATA", "BHYVE SATA DISK"), {"disk_root_class": "virtual", "disk_hdd_count": 0}),
    "Parallels": (nvme("Parallels Virtual NVMe Disk"), {"disk_root_class": "virtual"}),
    "a disk of SPDK": (nvme("SPDK bdev Controller"), {"disk_root_class": "virtual"}),
    "a Mac under Linux": (nvme("APPLE SSD AP0512Q"), {"disk_root_class": "nvme"}),
    "Google's disk as SCSI": (scsi("Google", "PersistentDisk"), {"disk_root_class": "network"}),
    "Google's local disk as SCSI": (scsi("Google", "EphemeralDisk"), {"disk_root_class": "virtual"}),
    "a volume of Oracle": (scsi("ORACLE", "BlockVolume"), {"disk_root_class": "network", "disk_hdd_count": 0}),
    "a volume of Hetzner": (scsi("HC", "Volume"), {"disk_root_class": "network", "disk_hdd_count": 0}),
    "a volume of DigitalOcean": (scsi("DO", "Volume"), {"disk_root_class": "network"}),
    "a volume of Scaleway": (scsi("SCW", "b_ssd"), {"disk_root_class": "network"}),
    "Nutanix": (scsi("NUTANIX", "VDISK"), {"disk_root_class": "virtual", "disk_hdd_count": 0}),
    "Azure's disk as SCSI": (scsi("Msft", "Virtual Disk"), {"disk_root_class": "virtual"}),
    "a RAID controller": (scsi("DELL", "PERC H730 Mini"), {"disk_root_class": "hdd", "disk_hdd_count": 1}),
    "a disk of a mainframe is in a storage server": (
        root("/dev/dasda1", "94:1")
        | disk("dasda", "../../devices/css0/0.0.0001/0.0.0100/block/dasda", queue__rotational=0),
        {"disk_root_class": "network", "disk_ssd_count": 0},
    ),
    "one NVMe drive with two controllers, where the kernel does not join them": (
        {
            **disk("nvme0n1", wwid="eui.0025385971b10a05", device__serial="S64", device__model="X"),
            **disk("nvme1n1", wwid="eui.0025385971b10a05", device__serial="S64", device__model="X"),
        },
        {"disk_nvme_count": 1},
    ),
    "two cheap drives with the same invalid id": (
        {
            **disk("nvme0n1", wwid="eui.0100000001000000", device__serial="A1", device__model="X"),
            **disk("nvme1n1", wwid="eui.0100000001000000", device__serial="A2", device__model="X"),
        },
        {"disk_nvme_count": 2},
    ),
    "the units of a phone's flash chip are one disk": (
        {
            key: value
            for unit, name in enumerate(("sda", "sdb", "sdc"))
            for key, value in disk(
                name,
                f"../../devices/platform/soc/1d84000.ufshc/host0/target0:0:0/0:0:0:{unit}/block/{name}",
                queue__rotational=0,
                device__type=0,
                device__vendor="SAMSUNG",
            ).items()
        },
        {"disk_ssd_count": 1},
    ),
    "an image on an NFS share": (
        {
            "/proc/self/mountinfo": "22 1 7:0 / / rw - ext4 /dev/loop0 rw\n23 22 0:45 / /srv rw - nfs4 nas:/srv rw\n",
            **disk("loop0", "../../devices/virtual/block/loop0", queue__rotational=0, loop__backing_file="/srv/r.img"),
        },
        {"disk_root_class": "network"},
    ),
    "a root in memory": (
        root("/dev/ram0", "1:0") | disk("ram0", "../../devices/virtual/block/ram0", queue__rotational=0),
        {"disk_root_class": None, "disk_ssd_count": 0},
    ),
    "compressed memory": (
        root("/dev/zram0", "252:0") | disk("zram0", "../../devices/virtual/block/zram0", queue__rotational=0),
        {"disk_root_class": None},
    ),
    "a volume of ZFS on a hard disk": (
        root("/dev/zd0", "230:0") | disk("zd0", "../../devices/virtual/block/zd0", queue__rotational=0) | HARD_DISK,
        {"disk_root_class": None, "disk_hdd_count": 1},
    ),
}

LINKS = {
    "virtual functions of an RDMA card": (
        {
            **{
                f"{RDMA}/mlx5_{n}/{name}": text
                for n in range(3)
                for name, text in (
                    ("ports/1/state", "4: ACTIVE\n"),
                    ("ports/1/link_layer", "InfiniBand\n"),
                    ("ports/1/rate", "200 Gb/sec\n"),
                )
            },
            f"{RDMA}/mlx5_0/device": {"symlink": "../../../0000:01:00.0"},
            f"{RDMA}/mlx5_1/device": {"symlink": "../../../0000:01:00.1"},
            f"{RDMA}/mlx5_2/device": {"symlink": "../../../0000:01:00.2"},
            "/sys/class/0000:01:00.1/x": "",
            "/sys/0000:01:00.1/physfn": {"symlink": "../0000:01:00.0"},
            "/sys/0000:01:00.2/physfn": {"symlink": "../0000:01:00.0"},
        },
        {"rdma_devices": 1, "rdma_active_ports": 1, "infiniband": True},
    ),
}

PLATFORMS = {
    "QEMU that hides itself from the processor flags": (
        {**HIDDEN, **dmi(sys_vendor="QEMU", product_name="Standard PC (Q35 + ICH9, 2009)")},
        {"virt": "qemu"},
    ),
    "VirtualBox without paravirtualisation": (
        {**HIDDEN, **dmi(sys_vendor="innotek GmbH", product_name="VirtualBox")},
        {"virt": "virtualbox"},
    ),
    "a machine of Amazon without a hypervisor": (
        {**HIDDEN, **dmi(sys_vendor="Amazon EC2", product_name="c5.metal")},
        {"virt": None, "cloud": "aws"},
    ),
    "a laptop of Microsoft": (
        {**HIDDEN, **dmi(sys_vendor="Microsoft Corporation", product_name="Surface Laptop 4")},
        {"virt": None, "cloud": None},
    ),
    "a physical machine that OpenStack manages": (
        {**HIDDEN, **dmi(sys_vendor="Dell Inc.", product_name="PowerEdge R650")},
        {"virt": None},
    ),
    "WSL in a container that sees only the flags": (
        {**GUEST, "/proc/sys/kernel/osrelease": "6.6.87.2-microsoft-standard-WSL2\n", "/.dockerenv": ""},
        {"virt": "wsl", "container_kind": "docker"},
    ),
    "WSL with a kernel that its user built": (
        {**GUEST, "/proc/sys/kernel/osrelease": "6.6.1-mine\n", "/proc/sys/fs/binfmt_misc/WSLInterop": "enabled\n"},
        {"virt": "wsl", "wsl": True},
    ),
    "an early kernel of WSL 2 in a container": (
        {**GUEST, "/proc/sys/kernel/osrelease": "4.19.128-microsoft-standard\n", "/.dockerenv": ""},
        {"virt": "wsl", "wsl": True},
    ),
    "a machine without a name": (
        {"/proc/sys/kernel/hostname": "(none)\n", "call:os.uname": {"nodename": "(none)"}},
        {"hostname": None},
    ),
    "a runtime that only says that it is one": (
        {"/run/systemd/container": "oci\n", "/proc/1/cgroup": "0::/system.slice/docker-3f2b1c0d9e8a7b6c.scope\n"},
        {"container": True, "container_kind": "docker"},
    ),
}

ALL = {
    f"{kind}: {title}": case
    for kind, cases in (
        ("guarantees", GUARANTEES), ("processors", PROCESSORS), ("gpus", GPUS), ("disks", DISKS), ("links", LINKS),
        ("platforms", PLATFORMS),
    )
    for title, case in cases.items()
}  # fmt: skip


@pytest.mark.parametrize("title", ALL)
def test_hardware_detection_gives_the_expected_facts_for_each_kind_of_reported_mistake(title):
    SIBLINGS.check(*ALL[title])
