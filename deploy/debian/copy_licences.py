"""Copies the licences of each part of a conda environment into a folder, and lists the parts in its file `parts`.

Usage: copy_licences.py ENVIRONMENT FOLDER
"""

from __future__ import annotations

import json
import shutil
import sys
from pathlib import Path

# SQLite is in the public domain, so its package has no licence file.
PUBLIC_DOMAIN = "blessing"


def copy_licences(environment: Path, folder: Path) -> None:
    folder.mkdir()
    with (folder / "parts").open("w", encoding="utf-8") as parts:
        for record in sorted(environment.glob("conda-meta/*.json")):
            information = Path(json.loads(record.read_bytes())["extracted_package_dir"], "info")
            part = json.loads((information / "index.json").read_bytes())
            print(part["name"], part["version"], part["license"], file=parts)
            if part["license"] != PUBLIC_DOMAIN:
                shutil.copytree(information / "licenses", folder / part["name"], copy_function=shutil.copyfile)


if __name__ == "__main__":
    copy_licences(*map(Path, sys.argv[1:]))
