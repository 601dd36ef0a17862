"""A header means the same in every table of the command line."""

import ast
from collections import defaultdict
from pathlib import Path

from shoal.agent import cli

# Each header that several columns have: its one meaning, and the modules that declare those columns. If a new column
# does not have that meaning, give it another header instead of adding its module.
SHARED = {
    "ADDRESS": ("the node's address", "columns placement"),
    "CLAIM": ("the id of a claim", "claims workers"),
    "CPUS": ("how many CPUs the row's subject has", "claims columns"),
    "ENDS": ("the time until the claim ends", "all_users claims"),
    "FOUND": ("what a check found", "doctor gpu_trial"),
    "GPU-INDEX": ("the places of GPUs on their node", "claims gpu_trial gpus listing"),
    "GPU-MODEL": ("the product name of one GPU", "frame gpu_trial gpus"),
    "GPUS": ("how many GPUs the row's subject has, as a number or a symbol each", "all_users state"),
    "ID": ("the id of the row's subject", "all_users columns gpus keys listing placement"),
    "JOB": ("a job's id, with the node of its queue", "claims"),
    "NAME": ("the name of the row's subject", "all_users columns listing workers"),
    "NODE": (
        "the name of the node that the row is about",
        "claims frame gpus history listing models placement workers",
    ),
    "NOTE": ("a remark in free text", "claims columns keys placement"),
    "REASON": ("why the job is in its state", "all_users listing"),
    "SEEN": ("the age of the node's load figures", "columns placement"),
    "SINCE": ("how long the row's subject has been in its state", "claims columns gpus"),
    "SIZE": ("how large the row's subject is", "files models"),
    "STATE": ("the subject's state", "all_users claims columns doctor gpu_trial gpus listing models state workers"),
    "TIME": ("the run time", "all_users listing"),
    "USE": ("the GPU's utilisation", "frame gpus"),
    "USER": ("the owner", "all_users claims workers"),
    "VALUE": ("the value of the setting or label in the row", "agent control"),
    "VRAM-FREE": ("the free and the total memory of one GPU", "frame gpus"),
    "WHO": ("the users of the row's subject", "frame gpus state"),
}


def header_of(node):
    """The header if `node` declares a column: a pair of a header and a function, or a call that makes a column."""
    match node:
        case ast.Tuple([ast.Constant(str(header)), ast.Lambda() | ast.Name() | ast.Attribute() as cell]):
            is_constant = isinstance(cell, ast.Name) and cell.id.isupper()
            return header if header.isupper() and not is_constant else None
        case ast.Call(ast.Name(maker), [ast.Constant(str(key)), _, *_]) if maker.lower().endswith("column"):
            return key.upper()
    return None


def test_a_header_is_shared_only_by_columns_of_one_meaning():
    modules = defaultdict(list)
    for path in sorted(Path(cli.__file__).parent.rglob("*.py")):
        for header in filter(None, map(header_of, ast.walk(ast.parse(path.read_text())))):
            modules[header].append(path.stem)
    shared = {header: " ".join(sorted(set(names))) for header, names in modules.items() if len(names) > 1}
    assert shared == {header: names for header, (_, names) in SHARED.items()}
