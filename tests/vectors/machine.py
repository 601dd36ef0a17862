"""Simulates a machine for tests of hardware detection: its files, programs, NVML library and HTTP servers.

The machine is described by a dict, such as the `input` of a case in `data/detection.json`. The prefix of a key says
what it describes:

- `/path` is a file, a directory or a symbolic link.
- `cmd:COMMAND` is the result of running a program.
- `call:FUNCTION` is the result of a Python function, such as `os.uname`, if `FakeMachine` has a fake of it.
- `nvml:FUNCTION(ARGUMENTS)` is the result of an NVML function.
- `http:URL` is the response of a server.
- `env:NAME` is an environment variable.

Test modules load this file by its path, instead of importing it.
"""

import builtins
import errno
import json
import os
import posixpath
import re
from collections.abc import Mapping

from shoal.capabilities.probes.access.http import HttpAnswer
from shoal.capabilities.probes.access.machine import DiskUsage, Facades, FileStatus, Uname
from shoal.capabilities.probes.access.nvml import NvmlFault
from shoal.capabilities.probes.access.programs import ProgramAnswer
from shoal.capabilities.probes.access.reader import parse_range_list

FUNCTION_NOT_FOUND, NOT_SUPPORTED, LIBRARY_NOT_FOUND = 13, 3, 12
ONLINE = "/sys/devices/system/cpu/online"
NOW = 1_760_000_000.0


def make_os_error(name, path=""):
    """Returns an `OSError` for an errno, which is given as a number or as a name such as "ENOENT"."""
    number = name if isinstance(name, int) else getattr(errno, name)
    return OSError(number, os.strerror(number), path)


def _is_dict_with_key(value, key):
    return isinstance(value, Mapping) and key in value


class FakeReader:
    """Stands in for the file system (/proc, /sys and so on) in tests of hardware detection.

    It is read-only, and is built from a dict that maps absolute paths to their contents. Parent directories exist
    implicitly, and symbolic links are followed.
    """

    def __init__(self, description):
        """Builds the file system from the keys of `description` that are absolute paths.

        A value is a file's text, None for a missing file, or a dict with the key "symlink", "dir", "errno" or
        "bytes_hex".
        """
        self._links = {}
        self._entries = {}
        self._children = {}
        paths = [path for path in description if path.startswith("/")]

        # Register the symbolic links first, in order of depth, because other paths may lead through them.
        for path in sorted(paths, key=lambda path: path.count("/")):
            if _is_dict_with_key(description[path], "symlink"):
                self._add_symlink(path, description[path]["symlink"])

        for path in paths:
            value = description[path]
            if value is not None and not _is_dict_with_key(value, "symlink"):
                self._add_file_or_directory(path, value)

    def _add_symlink(self, path, target):
        real_path = self._resolve_symlinks(path, last=False)
        self._links[real_path] = target
        self._add_to_parent_listings(real_path)

    def _add_file_or_directory(self, path, content):
        real_path = self._resolve_symlinks(path)
        self._entries[real_path] = decode_file_content(content)
        self._add_to_parent_listings(real_path)
        if _is_dict_with_key(content, "dir"):
            self._children.setdefault(real_path, set()).update(content["dir"])

    def _add_to_parent_listings(self, path):
        """Adds `path` to the listing of its parent directory, and does the same for each of its ancestors."""
        while path != "/":
            parent, _, name = path.rpartition("/")
            path = parent or "/"
            self._children.setdefault(path, set()).add(name)

    def _resolve_symlinks(self, path, *, last=True):
        """Returns the path with its symbolic links resolved. With `last=False`, a final link is not followed."""
        if not self._links:
            return posixpath.normpath(path) if "/." in path or "//" in path else path
        # Replace the leftmost link in each round, and give up after 40 rounds, as Linux does.
        for _ in range(40):
            parts = path.split("/")
            prefix_lengths = range(2, len(parts) + 1 if last else len(parts))
            prefixes = ["/".join(parts[:length]) for length in prefix_lengths]
            link = next((prefix for prefix in prefixes if prefix in self._links), None)
            if link is None:
                return posixpath.normpath(path)
            target = posixpath.join(posixpath.dirname(link), self._links[link])
            path = posixpath.normpath(target) + path[len(link) :]
        raise make_os_error("ELOOP", path)

    def _look_up_path(self, path):
        """Returns the resolved path and its content, or raises the `OSError` that is configured for that path."""
        real = self._resolve_symlinks(path)
        value = self._entries.get(real)
        if isinstance(value, Mapping) and "errno" in value:
            raise make_os_error(value["errno"], path)
        return real, value

    def read_text(self, path):
        real, value = self._look_up_path(path)
        if isinstance(value, str):
            return value
        raise make_os_error("EISDIR" if real in self._children else "ENOENT", path)

    def listdir(self, path):
        real, value = self._look_up_path(path)
        if real in self._children:
            return sorted(self._children[real])
        raise make_os_error("ENOTDIR" if isinstance(value, str) else "ENOENT", path)

    def readlink(self, path):
        real = self._resolve_symlinks(path, last=False)
        if real in self._links:
            return self._links[real]
        raise make_os_error("EINVAL" if self.exists(path) else "ENOENT", path)

    def exists(self, path):
        try:
            real = self._resolve_symlinks(path)
        except OSError:
            return False
        if real in self._entries:
            value = self._entries[real]
            return not (isinstance(value, Mapping) and value.get("errno") in ("ENOENT", "ENOTDIR"))
        parent, _, name = real.rpartition("/")
        return real in self._children or name in self._children.get(parent or "/", ())


class FakeNvml:
    """Stands in for NVIDIA's management library (NVML), so that GPU detection can be tested without a GPU.

    The test supplies a dict of canned results, such as `{"nvml:nvmlDeviceGetName(0)": "L4"}`. A result can also be an
    NVML error code, a Python exception, or raw bytes.
    """

    def __init__(self, description):
        self._calls = {
            key.removeprefix("nvml:"): value for key, value in description.items() if key.startswith("nvml:")
        }
        module = description.get("import:pynvml", {})
        self._missing = set(module.get("missing", ())) if isinstance(module, Mapping) else set()
        self._absent = module is None or (isinstance(module, Mapping) and "error" in module)

    def call(self, name, *arguments, version=None):
        """Simulates a call of the NVML function `name`, by returning or raising the test's canned result for it."""
        if self._absent:
            raise NvmlFault(LIBRARY_NOT_FOUND)
        if name in self._missing or version in self._missing:
            raise NvmlFault(FUNCTION_NOT_FOUND)

        # Results are configured under a key that looks like the call, such as "nvmlDeviceGetName(0)".
        argument_texts = [str(argument) for argument in arguments]
        if version is not None:
            argument_texts.append(f"version={version}")
        key = f"{name}({','.join(argument_texts)})" if argument_texts else name
        if key in self._calls:
            return self._decode_result_or_raise(self._calls[key])
        return self._default_result_or_raise(name, arguments)

    def _default_result_or_raise(self, name, arguments):
        """Simulates an NVML call for which the test has no canned result. Most such calls fail as "not supported"."""
        if name == "nvmlInit":
            # A test without any NVML results describes a machine on which the library is not installed.
            if not self._calls:
                raise NvmlFault(LIBRARY_NOT_FOUND)
            return None
        if name == "nvmlShutdown":
            return None
        if name == "nvmlDeviceGetHandleByIndex":
            # The real library returns an opaque handle for a GPU. This fake uses the GPU's index as the handle.
            return arguments[0]
        raise NvmlFault(NOT_SUPPORTED)

    @staticmethod
    def _decode_result_or_raise(value):
        if isinstance(value, Mapping):
            if "nvml_error" in value:
                raise NvmlFault(value["nvml_error"])
            if "raises" in value:
                kind = getattr(builtins, value["raises"])
                raise kind("utf-8", b"\xf8", 0, 1, "invalid start byte") if kind is UnicodeDecodeError else kind("x")
            if "bytes_hex" in value:
                return bytes.fromhex(value["bytes_hex"])
        return value


def guess_cpu_architecture(description):
    """Guesses the CPU architecture that `uname -m` would print, from the simulated machine's /proc/cpuinfo."""
    cpuinfo = description.get("/proc/cpuinfo")
    text = cpuinfo if isinstance(cpuinfo, str) else ""
    for sign, machine in (
        ("CPU implementer", "aarch64"), ("IBM/S390", "s390x"), ("hart", "riscv64"), ("\nisa\t", "riscv64"),
        ("POWER", "ppc64le"), ("Loongson", "loongarch64"),
    ):  # fmt: skip
        if sign in text:
            return machine
    return "x86_64"


def read_online_cpus(description):
    """Returns the numbers of the simulated machine's online CPUs, from sysfs or else /proc/cpuinfo, or else CPU 0."""
    online = description.get(ONLINE)
    cpus = parse_range_list(online) if isinstance(online, str) else None
    if cpus:
        return cpus
    cpuinfo = description.get("/proc/cpuinfo")
    numbers = re.findall(r"^processor\s*:?\s*([0-9]+)", cpuinfo if isinstance(cpuinfo, str) else "", re.MULTILINE)
    return frozenset(map(int, numbers)) or frozenset({0})


def decode_file_content(value):
    """Returns the content of a simulated file. Hex-encoded bytes are decoded as UTF-8, as the real file reader does."""
    if isinstance(value, Mapping) and "bytes_hex" in value:
        return bytes.fromhex(value["bytes_hex"]).decode("utf-8", "replace")
    return value


def replay_function_result(description, *names):
    """Simulates a system call such as `os.uname`, by returning or raising the canned result from a test's dict.

    The result for `os.uname` is stored in `description` under the key "call:os.uname". `names` are alternative names
    for the call, which are tried in order. Raises LookupError if there is no result for any of them.
    """
    for name in names:
        key = f"call:{name}"
        if key in description:
            value = description[key]
            if isinstance(value, Mapping) and "errno" in value:
                raise make_os_error(value["errno"])
            if isinstance(value, Mapping) and "raises" in value:
                raise getattr(builtins, value["raises"])(key)
            return value
    raise LookupError(names)


class FakeMachine:
    """Stands in for a real machine in tests of hardware detection. It is built from a dict of canned data.

    `reader` is the fake file system. `facades` has fakes of all other system interfaces, such as NVML and running
    programs.
    """

    def __init__(self, description):
        """Builds a fake file system and fake system calls, on which hardware detection can run in a test.

        `description` holds the canned data. For example, the key "/proc/cpuinfo" gives a file's text, and
        "cmd:git --version" gives a command's output.
        """
        self.description = dict(description)
        # Hardware detection runs a program only if its executable exists. So create an empty executable for each
        # command that has canned output, except for `nvidia-smi --query...`.
        for key in description:
            if key.startswith("cmd:") and not key.startswith("cmd:nvidia-smi --query"):
                program = key[4:].split()[0]
                self.description.setdefault(program if program.startswith("/") else f"/usr/bin/{program}", "")
        self.reader = FakeReader(self.description)
        self.facades = Facades(
            uname=self._uname,
            affinity=self._affinity,
            cpu_count=self._cpu_count,
            environment=lambda name: self.description.get(f"env:{name}"),
            nvml=FakeNvml(self.description),
            http=self._fake_http_get,
            run=self._fake_run_program,
            status=self._fake_stat,
            disk_usage=self._disk_usage,
            open_for_write=self._open_for_write,
            wall_clock=self._wall_clock,
            other_system=lambda: self.description.get("call:psutil", {}),
        )

    def _uname(self):
        try:
            uname = replay_function_result(self.description, "os.uname", "platform.uname", "uname")
        except LookupError:
            uname = self.description.get("uname", self.description.get("cmd:uname -m", {}))
        if isinstance(uname, str):
            uname = {"machine": uname.strip()}
        if isinstance(uname, list):
            uname = dict(zip(("sysname", "nodename", "release", "version", "machine"), uname, strict=False))
        machine = (
            self.description.get("call:platform.machine")
            or uname.get("machine")
            or guess_cpu_architecture(self.description)
        )
        return Uname(uname.get("sysname", "Linux"), uname.get("nodename", ""), uname.get("release", ""), machine)

    def _affinity(self):
        try:
            return replay_function_result(self.description, "os.sched_getaffinity", "os.sched_getaffinity(0)")
        except LookupError:
            return read_online_cpus(self.description)

    def _cpu_count(self):
        try:
            return replay_function_result(self.description, "os.cpu_count", "os.sysconf(SC_NPROCESSORS_ONLN)")
        except LookupError:
            return len(read_online_cpus(self.description))

    def _fake_http_get(self, url):
        response = self.description.get(
            f"http:GET {url}", self.description.get(f"http:{url}", {"error": "ECONNREFUSED"})
        )
        if "error" in response:
            raise make_os_error(response["error"] if hasattr(errno, response["error"]) else "ETIMEDOUT")
        body = response.get("json")
        if body is None and "body" in response:
            try:
                body = json.loads(response["body"])
            except ValueError:
                body = None
        return HttpAnswer(status=response["status"], json=body)

    def _fake_run_program(self, argv, **limits):
        """Stands in for running a subprocess: returns the test's canned output for the command line `argv`.

        The canned result may also be an OS error or a timeout, which is raised. A command without a canned result
        raises ENOENT.
        """
        # The result may be stored under "cmd:git --version" or under "cmd:/usr/bin/git --version", so try both forms.
        program_name = argv[0].rpartition("/")[2]
        keys = ("cmd:" + " ".join([program, *argv[1:]]) for program in (program_name, argv[0]))
        result = next((self.description[key] for key in keys if key in self.description), {"errno": "ENOENT"})
        if isinstance(result, str):
            return ProgramAnswer(code=0, output=result)
        if "errno" in result or "error" in result:
            raise make_os_error(result.get("errno") or result["error"])
        if result.get("timeout"):
            raise TimeoutError("did not end in time")
        output = result.get("output", result.get("stdout", ""))
        return ProgramAnswer(code=result.get("code", 0), output=output, errors=result.get("stderr", ""))

    def _fake_stat(self, path):
        try:
            stat = replay_function_result(self.description, f"os.stat({path})", f"os.lstat({path})")
        except LookupError:
            if not self.reader.exists(path):
                raise make_os_error("ENOENT", path) from None
            stat = {}
        value = self.description.get(path)
        return FileStatus(
            uid=stat.get("uid", 0),
            gid=stat.get("gid"),
            mode=stat.get("mode", 0o100644 if isinstance(value, str) else 0o040755),
        )

    def _disk_usage(self, path):
        try:
            usage = replay_function_result(self.description, f"shutil.disk_usage({path})", f"os.statvfs({path})")
        except LookupError:
            raise make_os_error("ENOENT", path) from None
        if isinstance(usage, list):
            usage = {"total": usage[0], "free": usage[-1]}
        if "f_blocks" in usage:
            block = usage.get("f_frsize", 4096)
            usage = {"total": usage["f_blocks"] * block, "free": usage.get("f_bavail", 0) * block}
        return DiskUsage(total=usage["total"], free=usage["free"])

    def _open_for_write(self, path):
        allowed = next(
            (self.description[key] for key in self.description if key.startswith(f"call:os.access({path}")), None
        )
        if allowed is False:
            raise make_os_error("EACCES", path)
        value = self.description.get(path)
        if isinstance(value, Mapping) and "errno" in value:
            raise make_os_error(value["errno"], path)
        if not self.reader.exists(path):
            raise make_os_error("ENOENT", path)

    def _wall_clock(self):
        return self.description.get("call:time.time", NOW)
