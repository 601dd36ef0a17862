"""Makes a Python process on Linux look like macOS to shoal, if the process imports this module at start-up.

shoal's own code then sees the platform "darwin", no /proc and no Linux-only functions. Libraries such as trio and
psutil still see Linux. The imitation needs no root, and does not replace a test on a real Mac.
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
    os: "O_PATH O_TMPFILE pidfd_open memfd_create eventfd pipe2 sched_getaffinity fdatasync posix_fallocate",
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
    """Returns the name of the top-level package whose code runs in this stack frame."""
    return frame.f_globals.get("__name__", "").partition(".")[0]


def override_for_shoal(module, values):
    """Overrides attributes of `module`, but only for code in the shoal package.

    `values` maps attribute names to what shoal sees. A value of None makes the attribute appear to be missing.
    This works by giving the module a new class, with a property for each attribute that checks who is reading it.
    """

    def make_property(name):
        def get(_):
            is_read_by_shoal = package(sys._getframe(1)) == "shoal"
            value = values[name] if is_read_by_shoal else vars(module).get(name)
            if value is None:
                raise AttributeError(name)
            return value

        return property(get)

    members = {name: make_property(name) for name in values}
    # importlib creates modules by calling `type(sys)`. Once `sys` has this patched class, such a call must still return
    # an ordinary module.
    members["__new__"] = lambda _, *arguments: types.ModuleType(*arguments)
    # Newer Python versions would bypass the properties of a module class that has no `__getattr__`. So add a
    # `__getattr__` that just raises AttributeError.
    members["__getattr__"] = lambda _, name: getattr(object(), name)
    module.__class__ = type("module", (types.ModuleType,), members)


def fail_if_missing_on_macos(path):
    """Raises FileNotFoundError if shoal's code is accessing a path that macOS lacks, such as one in /proc."""
    if isinstance(path, str | bytes | os.PathLike) and f"{os.fsdecode(path)}/".startswith(MISSING):
        # Find the code that made the access, by skipping the stack frames of the standard library and this module.
        frame = sys._getframe()
        while frame and (package(frame) in sys.stdlib_module_names or package(frame) == __name__):
            frame = frame.f_back
        if frame and package(frame) == "shoal":
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


def with_linux_paths_hidden(function):
    """Wraps a function such as `os.stat`, so that it fails when shoal's code passes a path that macOS lacks."""

    def call(path, *rest, **more):
        fail_if_missing_on_macos(path)
        return function(path, *rest, **more)

    # Python lists in sets such as `os.supports_dir_fd` which functions accept an optional argument. Add the wrapper to
    # the same sets as the original function, so that such feature checks still pass.
    for abilities in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        if function in abilities:
            abilities.add(call)
    return call


def audit(event, arguments):
    """Enforces macOS's limits as an audit hook: no Linux-only paths, and no long or abstract Unix socket addresses."""
    if event in ("open", "os.listdir", "os.scandir"):
        fail_if_missing_on_macos(arguments[0])
    elif event in ("socket.bind", "socket.connect") and arguments[0].family == socket.AF_UNIX:
        if len(address := os.fsencode(arguments[1])) > SOCKET_PATH_BYTES:
            raise OSError("AF_UNIX path too long")
        if address.startswith((b"\0", b"/proc/")):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))


def getsockopt(sock, level, option, *size, real=socket.socket.getsockopt):
    """Replaces `socket.getsockopt`, to emulate macOS's options LOCAL_PEERPID and LOCAL_PEERCRED on Unix sockets.

    The result for LOCAL_PEERCRED is a packed `struct xucred`.
    """
    if sock.family != socket.AF_UNIX or level != SOL_LOCAL:
        return real(sock, level, option, *size)
    pid, uid, gid = struct.unpack("3i", real(sock, socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return pid if option == LOCAL_PEERPID else struct.pack("=IIhxxI60x", 0, uid, 1, gid)


sys.addaudithook(audit)
socket.socket.getsockopt = getsockopt
os.stat, os.lstat, os.readlink = map(with_linux_paths_hidden, (os.stat, os.lstat, os.readlink))
UNAME = os.uname_result(("Darwin", "Laboratory-MacBook-Pro.local", "24.4.0", "", "arm64"))
os.uname = lambda: UNAME
override_for_shoal(sys, {"platform": "darwin"})
for patched_module, names in LINUX_ONLY.items():
    override_for_shoal(patched_module, dict.fromkeys(names.split()))
