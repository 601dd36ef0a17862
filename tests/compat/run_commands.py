"""Runs command lines of the importable shoal in one process. Reads them as JSON, and prints what each did."""

import contextlib
import io
import json
import sys

from shoal.agent.cli import main


def outcome(words):
    out = io.TextIOWrapper(io.BytesIO(), write_through=True)  # `logs` writes bytes
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(io.StringIO()) as err:
        try:
            code = main(words)
        except SystemExit as stop:
            code = stop.code
    return {"code": code, "out": out.buffer.getvalue().decode(), "err": err.getvalue()}


if __name__ == "__main__":
    json.dump([outcome(words) for words in json.load(sys.stdin)], sys.stdout)
