"""Translates the label keys and values of other systems, such as Kubernetes, Nomad and Slurm, to shoal's own.

The keys in `KUBERNETES` are translated automatically, in label selectors, because their values match shoal's. The other
keys here are only suggested in error hints. `native_value` translates the values of `arch` and `os`.
"""

NVIDIA_PREFIX = "nvidia.com/"
"""In Kubernetes, only nodes with NVIDIA GPUs have labels with this prefix."""
# Maps Kubernetes node labels to the shoal labels that have the same values. The Kubernetes labels are set by the
# kubelet, by NVIDIA's GPU feature discovery and by node-feature-discovery.
KUBERNETES = {
    "kubernetes.io/arch": "arch", "beta.kubernetes.io/arch": "arch", "kubernetes.io/os": "os",
    "beta.kubernetes.io/os": "os", "kubernetes.io/hostname": "hostname",
    "nvidia.com/gpu.count": "gpu_count", "nvidia.com/gpu.memory": "gpu_vram_mb", "nvidia.com/gpu.present": "gpu_nvidia",
    "feature.node.kubernetes.io/kernel-version.full": "kernel",
    "feature.node.kubernetes.io/kernel-version.major": "kernel_major",
    "feature.node.kubernetes.io/kernel-version.minor": "kernel_minor",
    "feature.node.kubernetes.io/system-os_release.ID": "distro",
    "feature.node.kubernetes.io/system-os_release.VERSION_ID": "distro_version",
    "feature.node.kubernetes.io/cpu-hardware_multithreading": "cpu_smt",
    "feature.node.kubernetes.io/cpu-cpuid.AVX": "cpu_feature_avx",
    "feature.node.kubernetes.io/cpu-cpuid.AVX2": "cpu_feature_avx2",
    "feature.node.kubernetes.io/cpu-cpuid.AVX512F": "cpu_feature_avx512",
    "feature.node.kubernetes.io/cpu-cpuid.FMA3": "cpu_feature_fma",
}  # fmt: skip

# Maps other systems' keys, in lower case, to the shoal key that a "did you mean" hint suggests. A search for similar
# spellings would miss many of them. They are not translated automatically, because their values may differ in format.
_KEYS_FOR_HINTS = {
    # Everyday words
    "cpus": "cpu_count", "ncpus": "cpu_count", "cores": "cpu_physical", "sockets": "cpu_sockets", "ram": "ram_mb",
    "mem": "ram_mb", "memory": "ram_mb", "swap": "swap_mb", "gpu": "gpu_count", "gpus": "gpu_count",
    "nvidia": "gpu_nvidia", "vram": "gpu_vram_mb", "gpu_memory": "gpu_vram_mb", "gpu_model": "gpu_models",
    "disk": "disk_root_mb", "host": "hostname", "architecture": "arch", "cuda_version": "cuda",
    "driver": "nvidia_driver", "name": "node.name", "node": "node.name", "id": "node.id", "node_id": "node.id",
    "state": "node.state", "status": "node.state", "addr": "node.address", "address": "node.address",
    "ip": "node.address", "age": "node.age", "seen": "node.age",
    # Kubernetes
    "nvidia.com/gpu": "gpu_count", "amd.com/gpu": "gpu_amd_count", "metadata.name": "node.name",
    # Nomad's node attributes, without their prefix `attr.`
    "kernel.name": "os", "kernel.version": "kernel", "cpu.arch": "arch", "cpu.numcores": "cpu_count",
    "cpu.modelname": "cpu_model", "memory.totalbytes": "ram_mb", "os.name": "distro", "os.version": "distro_version",
    "unique.hostname": "hostname", "unique.name": "node.name", "driver.docker": "tool_docker",
    "driver.docker.version": "tool_docker_version",
    # HTCondor and Slurm
    "opsys": "os", "machine": "hostname", "totalcpus": "cpu_count", "totalmemory": "ram_mb", "realmemory": "ram_mb",
    "totalgpus": "gpu_count", "cudacapability": "gpu_compute_capability", "nodename": "node.name",
}  # fmt: skip
# Maps architecture names from uname(2) and other sources to values of the label `arch`. An unlisted architecture keeps
# the name that the operating system gives it.
ARCHITECTURES = {
    "x86_64": "amd64", "x64": "amd64", "amd64": "amd64", "aarch64": "arm64", "arm64": "arm64", "aarch64_be": "arm64be",
    "i386": "386", "i486": "386", "i586": "386", "i686": "386", "i86pc": "386", "x86": "386", "armv5tel": "arm",
    "armv6l": "arm", "armv7l": "arm", "armv7": "arm", "armv8l": "arm", "arm": "arm", "ppc64le": "ppc64le",
    "ppc64": "ppc64", "ppc": "ppc", "powerpc64le": "ppc64le", "powerpc64": "ppc64", "riscv64": "riscv64",
    "riscv32": "riscv32", "s390x": "s390x", "loongarch64": "loong64", "loong64": "loong64", "mips64": "mips64",
    "mips64el": "mips64le", "mips": "mips", "mipsel": "mipsle", "sparc64": "sparc64",
}  # fmt: skip
# Maps prefixes of NVIDIA's Kubernetes label keys to the shoal label that an error hint suggests instead. Prefixes are
# used because NVIDIA splits each version into several keys, such as `nvidia.com/cuda.driver.major` and
# `nvidia.com/cuda.driver-version.minor`.
_NVIDIA_VERSIONS = {
    "nvidia.com/cuda.driver": "nvidia_driver", "nvidia.com/cuda.runtime": "cuda",
    "nvidia.com/gpu.compute": "gpu_compute_capability",
}  # fmt: skip
_OS_NAMES = {"macos": "darwin", "osx": "darwin", "win32": "windows"}
_SCOPE_PREFIXES = ("attr.", "node.", "meta.", "target.", "my.")


def translate_foreign_label_key(name: str) -> str | None:
    """Returns shoal's key for a name that another system uses (`ncpus` gives `cpu_count`); None if not listed."""
    if name in KUBERNETES:
        return KUBERNETES[name]
    for prefix, key in _NVIDIA_VERSIONS.items():
        if name.startswith(prefix):
            return key
    plain = strip_scope_prefix(name.lower())
    return _KEYS_FOR_HINTS.get(plain) or _KEYS_FOR_HINTS.get(plain.removesuffix("_mb"))


def native_value(key: str, value: str) -> str:
    """Translates another system's value for `arch` or `os` to shoal's, as from `x86_64` to `amd64`.

    An unlisted value for these two keys is returned in lower case. Values of other keys are returned unchanged.
    """
    names = {"os": _OS_NAMES, "arch": ARCHITECTURES}.get(key)
    return value if names is None else names.get(value.lower(), value.lower())


def strip_scope_prefix(name: str) -> str:
    """Removes a scope prefix of Nomad or HTCondor, such as `attr.` or `TARGET.`, from an attribute name."""
    scope = next((scope for scope in _SCOPE_PREFIXES if name.lower().startswith(scope)), "")
    return name[len(scope) :]
