"""Names that other systems have for facts about a machine, with shoal's names for the same facts.

The selector parser translates only the names in `KUBERNETES`, whose values match shoal's. Hints use all names.
The builder methods of a requirement accept the `native_value` too.
"""

# Kubernetes node label -> shoal's label with the same values. The kubelet, NVIDIA's GPU feature discovery and
# node-feature-discovery set these labels.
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

# Other systems' names (lower case) -> shoal's names, for hints only. Fuzzy matching would miss these names, or their
# values have another form.
_OTHERS = {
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
    # Nomad, after `attr.`
    "kernel.name": "os", "kernel.version": "kernel", "cpu.arch": "arch", "cpu.numcores": "cpu_count",
    "cpu.modelname": "cpu_model", "memory.totalbytes": "ram_mb", "os.name": "distro", "os.version": "distro_version",
    "unique.hostname": "hostname", "unique.name": "node.name", "driver.docker": "tool_docker",
    "driver.docker.version": "tool_docker_version",
    # HTCondor and Slurm
    "opsys": "os", "machine": "hostname", "totalcpus": "cpu_count", "totalmemory": "ram_mb", "realmemory": "ram_mb",
    "totalgpus": "gpu_count", "cudacapability": "gpu_compute_capability", "nodename": "node.name",
}  # fmt: skip
# Names of architectures in uname(2) and elsewhere -> the value of `arch`. Others keep the system's name.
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
_SYSTEMS = {"macos": "darwin", "osx": "darwin", "win32": "windows"}
_SCOPES = ("attr.", "node.", "meta.", "target.", "my.")


def native_key(name: str) -> str | None:
    """Returns shoal's key for a name that another system uses (`ncpus` gives `cpu_count`); None if not listed."""
    if name in KUBERNETES:
        return KUBERNETES[name]
    for prefix, key in _NVIDIA_VERSIONS.items():
        if name.startswith(prefix):
            return key
    plain = strip_scope_prefix(name.lower())
    return _OTHERS.get(plain) or _OTHERS.get(plain.removesuffix("_mb"))


def native_value(key: str, value: str) -> str:
    """Returns shoal's value of `arch` or `os` for a value of another system; otherwise the same value."""
    names = {"os": _SYSTEMS, "arch": ARCHITECTURES}.get(key)
    return value if names is None else names.get(value.lower(), value.lower())


def strip_scope_prefix(name: str) -> str:
    """Removes a scope prefix of Nomad or HTCondor, such as `attr.` or `TARGET.`, from an attribute name."""
    scope = next((scope for scope in _SCOPES if name.lower().startswith(scope)), "")
    return name[len(scope) :]
