"""A copy of the tree with an environment of its own, in which mutants are tested."""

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

# A mutant that loops may also allocate without end.
MEMORY_BYTES = 4 << 30
# Seconds in which an interrupted pytest ends the processes of its fixtures.
TEARDOWN_SECONDS = 10
# To load all installed plugins would double the time of pytest's start.
PLUGINS = (
    "no:cacheprovider",
    "pytest_trio.plugin",
    "pytest_timeout",
    "xdist.plugin",
    "shoal.tests.mutation.fastest_first",
)


class Scratch:
    """Its interpreter finds shoal only in the copy. So do child processes, whatever variables and flags they get."""

    def __init__(self, source, folder):
        self.tree, self.log = folder / "tree", folder / "log"
        self._python, self._child = folder / "venv/bin/python", None
        left_out = {".git", ".venv", "build", "dist"}
        shutil.copytree(source, self.tree, ignore=lambda at, _: left_out if Path(at) == source else ())
        venv.create(folder / "venv", symlinks=True)
        (packages,) = folder.glob("venv/lib/*/site-packages")
        (packages / "shoal").symlink_to(self.tree)
        # Python reads no .pth files in a folder that is added like this, so the editable installation stays out.
        (packages / "libraries.pth").write_text(sysconfig.get_path("purelib") + "\n")
        script = self._python.with_name("shoal")
        script.write_text(f"#!{self._python}\nimport sys\nfrom shoal.agent.cli import main\nsys.exit(main())\n")
        script.chmod(0o755)

    @contextlib.contextmanager
    def holding(self, mutant):
        self._write(mutant.path, mutant.mutated)
        try:
            yield
        finally:
            self._write(mutant.path, mutant.original)

    def _write(self, path, text):
        file = self.tree / path
        file.write_text(text)
        for cached in file.parent.glob(f"__pycache__/{file.stem}.*"):  # it counts as fresh by size and second
            cached.unlink()

    def imports(self, path):
        """Returns True if this file, or every file of this folder, can be imported."""
        files = [*(self.tree / path).glob("*.py")] or [self.tree / path]
        names = (".".join(("shoal", *file.relative_to(self.tree).with_suffix("").parts)) for file in files)
        return self._run(["-c", f"import {', '.join(names)}"], 60) == 0

    def test(self, words, seconds):
        """Returns the exit code of pytest, or None after `seconds`."""
        options = ["-xq", "--tb=short", f"--basetemp={self.log.with_name('t')}", *(f"-p{name}" for name in PLUGINS)]
        return self._run(["-m", "pytest", *options, *words], seconds)

    def _run(self, words, seconds):
        variables = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
        variables["PATH"] = os.pathsep.join((str(self._python.parent), os.environ["PATH"]))
        variables["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
        with self.log.open("w") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            line = [self._python, "-P", *words]
            self._child = child = subprocess.Popen(line, cwd=self.tree, env=variables, process_group=0, **streams)
        if sys.platform == "linux":
            resource.prlimit(child.pid, resource.RLIMIT_DATA, (MEMORY_BYTES, MEMORY_BYTES))
        try:
            return child.wait(seconds)
        except subprocess.TimeoutExpired:
            return None
        finally:
            self.interrupt()

    def interrupt(self):
        """Ends the running tests, and what they have left in their process group."""
        if (child := self._child) is not None:
            child.send_signal(signal.SIGINT)
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.wait(TEARDOWN_SECONDS)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)
            child.wait()
            self._child = None
