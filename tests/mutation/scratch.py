"""A temporary copy of the repository with its own virtual environment, in which mutants are tested."""

import contextlib
import os
import resource
import shutil
import signal
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

# The memory limit for a test process, because a mutant that loops forever may also allocate memory forever.
MEMORY_BYTES = 4 << 30
# The seconds that pytest gets after SIGINT to stop the processes of its fixtures, before it is killed.
TEARDOWN_SECONDS = 10
# The `-p` options for pytest. Plugins are listed explicitly, because loading all installed plugins would double
# pytest's startup time.
PLUGINS = (
    "no:cacheprovider",
    "pytest_trio.plugin",
    "pytest_timeout",
    "xdist.plugin",
    "shoal.tests.mutation.fastest_first",
)


class Scratch:
    """A temporary copy of the repository, with a virtual environment that imports shoal only from that copy.

    Child processes of the tests also import the copy, whatever environment variables and flags they get.
    """

    def __init__(self, source, folder):
        """Copies the repository at `source` into `folder`, and creates a virtual environment for the copy."""
        self.tree = folder / "tree"
        self.log = folder / "log"
        self._python = folder / "venv/bin/python"
        self._child = None
        left_out = {".git", ".venv", "build", "dist"}
        shutil.copytree(source, self.tree, ignore=lambda directory, _: left_out if Path(directory) == source else ())
        venv.create(folder / "venv", symlinks=True)
        (packages,) = folder.glob("venv/lib/*/site-packages")
        (packages / "shoal").symlink_to(self.tree)
        # Add the current environment's site-packages to the new virtual environment, so that it finds the third-party
        # libraries. This does not expose the original, unmutated shoal. That package is installed through a .pth file
        # of its own, and Python does not follow nested .pth files.
        (packages / "libraries.pth").write_text(sysconfig.get_path("purelib") + "\n")
        # Create the `shoal` command, which pip would otherwise have installed.
        script = self._python.with_name("shoal")
        script.write_text(f"#!{self._python}\nimport sys\nfrom shoal.agent.cli import main\nsys.exit(main())\n")
        script.chmod(0o755)

    @contextlib.contextmanager
    def holding(self, mutant):
        """Writes the mutated file into the copy of the repository, and restores the original when the block ends."""
        self._overwrite_source_file(mutant.path, mutant.mutated)
        try:
            yield
        finally:
            self._overwrite_source_file(mutant.path, mutant.original)

    def _overwrite_source_file(self, path, text):
        file = self.tree / path
        file.write_text(text)
        # Delete the cached bytecode. Python would reuse it if the new source had the same size and was written within
        # the same second.
        for cached in file.parent.glob(f"__pycache__/{file.stem}.*"):
            cached.unlink()

    def imports(self, path):
        """Returns True if the Python file at `path`, or every Python file directly in that folder, can be imported."""
        files = [*(self.tree / path).glob("*.py")] or [self.tree / path]
        names = (".".join(("shoal", *file.relative_to(self.tree).with_suffix("").parts)) for file in files)
        return self._run_python(["-c", f"import {', '.join(names)}"], 60) == 0

    def test(self, pytest_arguments, seconds):
        """Runs pytest with these arguments. Returns its exit code, or None if it times out after `seconds`."""
        options = ["-xq", "--tb=short", f"--basetemp={self.log.with_name('t')}", *(f"-p{name}" for name in PLUGINS)]
        return self._run_python(["-m", "pytest", *options, *pytest_arguments], seconds)

    def _run_python(self, arguments, seconds):
        """Runs the copy's Python interpreter with these arguments, and writes its output to the file `self.log`.

        Returns the exit code, or None if the process times out after `seconds`.
        """
        # Drop variables such as PYTHONPATH, which could make the process import the unmutated code.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
        environment["PATH"] = os.pathsep.join((str(self._python.parent), os.environ["PATH"]))
        environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
        with self.log.open("w") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            argv = [self._python, "-P", *arguments]
            child = subprocess.Popen(argv, cwd=self.tree, env=environment, process_group=0, **streams)
            self._child = child
        if sys.platform == "linux":
            resource.prlimit(child.pid, resource.RLIMIT_DATA, (MEMORY_BYTES, MEMORY_BYTES))
        try:
            return child.wait(seconds)
        except subprocess.TimeoutExpired:
            return None
        finally:
            # Stop the process if it is still running, and kill anything that it has left in its process group.
            self.interrupt()

    def interrupt(self):
        """Stops the running pytest with SIGINT, and then kills whatever remains in its process group."""
        if (child := self._child) is not None:
            child.send_signal(signal.SIGINT)
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.wait(TEARDOWN_SECONDS)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)
            child.wait()
            self._child = None
