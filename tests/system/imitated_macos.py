"""Imitates macOS in the Python process that imports this module at its start. It needs no root, and is no Mac.

Only shoal's own code sees another platform, and misses /proc and the calls of Linux. trio and psutil go on using them.
"""

import errno
import fcntl
import os
import resource
import select
import signal
import socket
import struct
import sys
import time
import types

LINUX_ONLY = {
    os: "O_PATH O_TMPFILE pidfd_open memfd_create eventfd pipe2 sched_getaffinity fdatasync posix_fallocate waitid",
    socket: "AF_NETLINK SOCK_CLOEXEC SOCK_NONBLOCK SO_PEERCRED MSG_ERRQUEUE TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_INFO",
    signal: "pidfd_send_signal sigtimedwait SIGRTMIN SIGPWR",
    select: "epoll POLLRDHUP",
    time: "CLOCK_BOOTTIME",
    fcntl: "F_SETSIG F_SETPIPE_SZ F_SETLEASE",
    resource: "prlimit RUSAGE_THREAD",
}
MISSING = ("/proc/", "/sys/", "/run/systemd/", "/etc/machine-id/", "/etc/os-release/", "/dev/shm/")
SOCKET_PATH_BYTES = 103
SOL_LOCAL, LOCAL_PEERPID = 0, 2


def package(frame):
    return frame.f_globals.get("__name__", "").partition(".")[0]


def disguise(module, values):
    """Shows shoal other attributes of a module. None stands for a missing attribute."""

    def attribute(name):
        def get(_):
            found = values[name] if package(sys._getframe(1)) == "shoal" else vars(module).get(name)
            if found is None:
                raise AttributeError(name)
            return found

        return property(get)

    members = {name: attribute(name) for name in values}
    members["__new__"] = lambda _, *words: types.ModuleType(*words)  # importlib makes modules with type(sys)
    members["__getattr__"] = lambda _, name: getattr(object(), name)  # or newer Pythons would skip the properties
    module.__class__ = type("module", (types.ModuleType,), members)


def hide(path):
    if isinstance(path, str | bytes | os.PathLike) and f"{os.fsdecode(path)}/".startswith(MISSING):
        frame = sys._getframe()
        while frame and (package(frame) in sys.stdlib_module_names or package(frame) == __name__):
            frame = frame.f_back
        if frame and package(frame) == "shoal":
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


def hiding(function):
    def call(path, *rest, **more):
        hide(path)
        return function(path, *rest, **more)

    for abilities in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        if function in abilities:
            abilities.add(call)
    return call


def audit(event, arguments):
    if event in ("open", "os.listdir", "os.scandir"):
        hide(arguments[0])
    elif event in ("socket.bind", "socket.connect") and arguments[0].family == socket.AF_UNIX:
        if len(address := os.fsencode(arguments[1])) > SOCKET_PATH_BYTES:
            raise OSError("AF_UNIX path too long")
        if address.startswith((b"\0", b"/proc/")):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))


def getsockopt(sock, level, option, *size, real=socket.socket.getsockopt):
    """Answers LOCAL_PEERPID, and LOCAL_PEERCRED with a `struct xucred`."""
    if sock.family != socket.AF_UNIX or level != SOL_LOCAL:
        return real(sock, level, option, *size)
    pid, uid, gid = struct.unpack("3i", real(sock, socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return pid if option == LOCAL_PEERPID else struct.pack("=IIhxxI60x", 0, uid, 1, gid)


sys.addaudithook(audit)
socket.socket.getsockopt = getsockopt
os.stat, os.lstat, os.readlink = map(hiding, (os.stat, os.lstat, os.readlink))
UNAME = os.uname_result(("Darwin", "Laboratory-MacBook-Pro.local", "24.4.0", "", "arm64"))
os.uname = lambda: UNAME
disguise(sys, {"platform": "darwin"})
for each, names in LINUX_ONLY.items():
    disguise(each, dict.fromkeys(names.split()))
