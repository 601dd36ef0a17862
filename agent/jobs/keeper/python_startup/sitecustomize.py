"""Makes a job's Python complete a write to stdout or stderr that a signal has cut short.

Under PYTHONUNBUFFERED, Python drops the rest of such a write. This module runs in the job's interpreter, not in
shoal's, so every Python from 2.7 on must be able to run it. It restores PYTHONPATH and `sys.path`, and then runs the
`sitecustomize` that it hides.
"""

# The types are in comments, because Python 2 has no annotations.
# pyright: reportTypeCommentUsage=false
# ruff: noqa: ANN001, ANN202

import _io
import os
import sys


def _complete_short_writes(file):
    # type: (_io.FileIO) -> None
    # Only the method is replaced, so that the streams keep their identity and types. A buffered writer would also
    # complete the writes, but would hold output back, and its lock makes `print` fail in a signal handler.
    write_once = file.write

    def write(data):
        # type: (bytes) -> int | None
        count = write_once(data)
        if not count or count == memoryview(data).nbytes:
            return count
        whole = memoryview(bytes(memoryview(data)))
        while count < len(whole):
            more = write_once(whole[count:])
            if not more:  # the job has made the pipe non-blocking, and it is full
                break
            count += more
        return count

    # Coverage tools ignore code without a file, so this function does not count against the job's own.
    write.__code__ = write.__code__.replace(co_filename="<shoal>")
    vars(file)["write"] = write


def _leave_search_path():
    folder = os.path.dirname(__file__)
    sys.path[:] = [entry for entry in sys.path if entry != folder]
    sys.path_importer_cache.pop(folder, None)
    others = [entry for entry in os.environ.get("PYTHONPATH", folder).split(os.pathsep) if entry != folder]
    if others:
        os.environ["PYTHONPATH"] = os.pathsep.join(others)
    else:
        os.environ.pop("PYTHONPATH", None)


def _start():
    _leave_search_path()
    for stream in (sys.stdout, sys.stderr):
        file = getattr(stream, "buffer", None)
        if isinstance(file, _io.FileIO) and sys.version_info >= (3, 8):
            _complete_short_writes(file)
    # If there is no other `sitecustomize`, `site` gets the ImportError that it expects.
    del sys.modules["sitecustomize"]
    __import__("sitecustomize")


if __name__ == "sitecustomize":
    _start()
