"""Controls a headless Chromium over a pipe by its DevTools protocol, without a driver or a library."""

import base64
import fcntl
import json
import os
import shutil
import subprocess
import sys
import threading
import time

from tests.deadlines import PATIENCE

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
# These command line flags run Chromium headless, and block DNS so that the browser reaches only 127.0.0.1. A request to
# any other host fails, but is still recorded for the test to see.
FLAGS = (
    "--headless=new",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-default-apps",
    "--disable-sync",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--remote-debugging-pipe",
)
# This Python program moves two pipes to descriptors 3 and 4, and then executes Chromium. Chromium reads commands from
# descriptor 3 and writes responses to descriptor 4.
EXEC_WITH_PIPES = (
    "import os, sys; a, b, *rest = sys.argv[1:]; os.dup2(int(a), 3); os.dup2(int(b), 4); os.execv(rest[0], rest)"
)
KEYS = {"Tab": 9, "Enter": 13, "Escape": 27, " ": 32, "ArrowRight": 39, "ArrowDown": 40, "/": 191}


class Browser:
    """A headless Chromium with one page, which a test controls. `profile` is the browser's user data directory.

    `requests` lists the URLs that the page has requested. `complaints` lists the page's uncaught exceptions and log
    entries.
    """

    def __init__(self, profile):
        """Starts Chromium with the user data directory `profile`, opens a blank page, and subscribes to its events."""
        self._profile = profile
        self._start_chromium()
        self.requests = []
        self.complaints = []
        self._replies = {}
        self._number = 0
        self._changed = threading.Condition()
        threading.Thread(target=self._read_messages, daemon=True).start()

        page_id = self.do("Target.createTarget", url="about:blank")["targetId"]
        self._session = None
        self._session = self.do("Target.attachToTarget", targetId=page_id, flatten=True)["sessionId"]
        for domain in ("Page", "Runtime", "Network", "Log"):
            self.do(f"{domain}.enable")

    def _start_chromium(self):
        """Starts the browser process, with one pipe for DevTools commands and one pipe for its responses."""
        command_reader, self._commands = os.pipe()
        self._answers, answer_writer = os.pipe()
        # Chromium expects its two pipes as file descriptors 3 and 4. Copy both pipes to descriptors of 10 or more
        # first, so that moving one pipe into place cannot overwrite the other pipe.
        child_fds = [fcntl.fcntl(fd, fcntl.F_DUPFD, 10) for fd in (command_reader, answer_writer)]
        chromium_command = [CHROMIUM, *FLAGS, f"--user-data-dir={self._profile}", "about:blank"]
        self._process = subprocess.Popen(
            [sys.executable, "-c", EXEC_WITH_PIPES, *map(str, child_fds), *chromium_command],
            pass_fds=child_fds,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        for fd in (command_reader, answer_writer, *child_fds):
            os.close(fd)

    _session = None

    def _read_messages(self):
        """Reads Chromium's NUL-terminated JSON messages until the pipe closes. Runs in a background thread."""
        with os.fdopen(self._answers, "rb") as answers:
            incomplete = b""
            while data := answers.read1(1 << 16):
                *messages, incomplete = (incomplete + data).split(b"\0")
                with self._changed:
                    for message in map(json.loads, messages):
                        self._record_message(message)
                    self._changed.notify_all()

    def _record_message(self, message):
        """Stores a DevTools message: a response to a command, or an event about a request, exception or log entry."""
        params = message.get("params", {})
        match message.get("method"):
            case None:
                self._replies[message["id"]] = message
            case "Network.requestWillBeSent":
                self.requests.append(params["request"]["url"])
            case "Runtime.exceptionThrown":
                self.complaints.append(params["exceptionDetails"])
            case "Log.entryAdded":
                self.complaints.append(params["entry"])

    def do(self, method, **params):
        """Sends one DevTools command to the browser, waits for the response, and returns its result."""
        self._number += 1
        message = {"id": self._number, "method": method, "params": params}
        if self._session:
            message["sessionId"] = self._session
        os.write(self._commands, json.dumps(message).encode() + b"\0")
        with self._changed:
            assert self._changed.wait_for(lambda: self._number in self._replies, PATIENCE), method
        reply = self._replies.pop(self._number)
        assert "error" not in reply, reply
        return reply["result"]

    def js(self, expression):
        """Evaluates a JavaScript expression in the page and returns its value."""
        evaluation = self.do("Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in evaluation, evaluation
        return evaluation["result"].get("value")

    def until(self, expression):
        """Waits until a JavaScript expression is true."""
        deadline = time.monotonic() + PATIENCE
        while not self.js(f"!!({expression})"):
            assert time.monotonic() < deadline, (expression, self.js("document.body.innerText"))
            time.sleep(0.05)

    def open(self, url):
        """Starts to load `url` in the page, without waiting for the load to finish."""
        self.do("Page.navigate", url=url)

    def press(self, key, shift=False):
        """Presses and releases a key. `key` is a name in `KEYS`, such as "Tab"."""
        code = {"key": key, "code": key, "windowsVirtualKeyCode": KEYS[key], "modifiers": 8 if shift else 0}
        text = {"text": "\r"} if key == "Enter" else {}
        self.do("Input.dispatchKeyEvent", type="keyDown", **code, **text)
        self.do("Input.dispatchKeyEvent", type="keyUp", **code)

    def type(self, text):
        for letter in text:
            self.do("Input.dispatchKeyEvent", type="char", text=letter)

    def scheme(self, name):
        """Sets the colour scheme that the browser prefers: "light" or "dark"."""
        self.do("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": name}])

    def width(self, pixels, height=800):
        """Resizes the viewport. Below a width of 600 pixels, the browser emulates a mobile device."""
        metrics = {"width": pixels, "height": height, "deviceScaleFactor": 1, "mobile": pixels < 600}
        self.do("Emulation.setDeviceMetricsOverride", **metrics)

    def screenshot(self, path):
        path.write_bytes(base64.b64decode(self.do("Page.captureScreenshot", format="png")["data"]))

    def close(self):
        self._process.kill()
        self._process.wait(PATIENCE)
        os.close(self._commands)
        # Remove the socket directory that a killed Chromium leaves in /tmp. The profile has a symlink to the socket in
        # that directory.
        shutil.rmtree((self._profile / "SingletonSocket").readlink().parent)
