"""Reads a model from its name (`llama3.3:70b-instruct-q8_0`).

Only the conventions of names are known here. An engine that has the model gives better figures.
"""

from __future__ import annotations

import re

from .families import find_model_family
from .model import Model
from .need import BILLION, BITS_PER_WEIGHT

NUMBER_PATTERN = r"[0-9]{1,4}(?:\.[0-9]{1,3})?"
_END = r"(?![a-z0-9])"
# A size stands alone or behind a family's name (`mistral7b`), so that the end of a commit's hash is not one.
MODEL_SIZE = re.compile(
    rf"(?:(?<![a-z0-9.])e?|(?<=[a-z]{{2}}[g-z])|(?<=[g-z][a-z]{{2}}))(?:([0-9]{{1,3}})x)?({NUMBER_PATTERN})([mbt]){_END}"
)
_ACTIVE = re.compile(rf"[-_:]a({NUMBER_PATTERN})b{_END}")
_EXPERTS = re.compile(rf"b-([0-9]{{1,3}})e{_END}")
_SCALES = {"m": 10**6, "b": BILLION, "t": 1000 * BILLION}
# Experts share their attention, so 8x7b has 47 billion parameters, and 8x22b has 141.
_UNSHARED = 0.82
# Llama 4 is named by its experts and its active parameters, from which the total does not follow.
_TOTALS = {(16, 17 * BILLION): 109 * BILLION, (128, 17 * BILLION): 400 * BILLION}
# Gemma's `e2b` and `e4b` leave out tables of embeddings of about this size.
_UNCOUNTED = 3_500_000_000

# `w4a16` and `nvfp4a16` go on with the bits of the activations, which do not change the size of the weights.
_ACTIVATIONS = r"(?:a(?:fp)?(?:4|8|16))?"
_QUANTISATION = re.compile(
    rf"(?<![a-z0-9])(i?q[1-8](?:_[a-z0-9]{{1,3}}){{0,2}}|(?:b?f|fp)(?:16|32)|(?:mx|nv)?fp[48]|awq|gptq|(?:int|nf)[48]"
    rf"|(?:[2-8]|16)[- ]?bits?|(?:half|full)[- ]precision|unquanti[sz]ed|w[2-8](?=a(?:fp)?[0-9])){_ACTIVATIONS}{_END}"
)
_OTHER_SPELLINGS = {
    "HALFPRECISION": "F16", "FULLPRECISION": "BF16", "UNQUANTISED": "BF16", "UNQUANTIZED": "BF16",
    "FP16": "F16", "FP32": "F32", "16BIT": "F16", "FP4": "NVFP4", "INT4": "4BIT", "NF4": "4BIT", "INT8": "8BIT",
    "Q1": "IQ1_M", "Q2": "Q2_K", "Q3": "Q3_K_M", "Q4": "Q4_K_M", "Q5": "Q5_K_M", "Q6": "Q6_K", "Q8": "Q8_0",
    "MXFP8": "FP8", "NVFP8": "FP8", **{f"W{bits}": f"{bits}BIT" for bits in (2, 3, 4, 5, 6, 8)},
}  # fmt: skip

CONTEXT_LENGTH = r"([0-9]{1,3}(?:,[0-9]{3}){1,2}|[0-9]{1,9}) ?([km]?)"
_TOKEN_SCALES = {"": 1, "k": 1 << 10, "m": 1 << 20}


def model_from_name(name: str, *, is_gguf: bool = False) -> Model:
    """Returns what a name says of its model. It may give no size, as `mistral:latest` does."""
    # Folders above a file say nothing of it.
    text = name.lower().rstrip("/").rpartition("/")[2]
    parameters, active = _parse_parameter_counts(text)
    # A repository of Hugging Face has 16-bit weights unless its name says otherwise. A tag or GGUF file has not.
    is_repository = "/" in name and ":" not in name and "gguf" not in name.lower() and not is_gguf
    family = find_model_family(name, parameters / BILLION)
    quantisation = parse_quantisation(text) or family.quantisation or ("BF16" if is_repository else "")
    return Model(name=name, parameters=parameters, active_parameters=active, quantisation=quantisation)


def _parse_parameter_counts(name: str) -> tuple[int, int]:
    """Returns the parameters and the active parameters in a name; 0 where it gives none."""
    sizes = list(MODEL_SIZE.finditer(name))
    # In `qwen2.5-7b-instruct-1m`, the million is the context.
    size = next((size for size in sizes if size[3] == "b"), sizes[0] if sizes else None)
    if size is None:
        return 0, 0
    parameters = round(float(size[2]) * _SCALES[size[3]])
    if experts := size[1] or next(iter(_EXPERTS.findall(name)), None):
        total = round(max(1, int(experts) * _UNSHARED) * parameters)
        return _TOTALS.get((int(experts), parameters), total), parameters
    if size[0].startswith("e"):
        return parameters + _UNCOUNTED, parameters
    active = _ACTIVE.search(name)
    return parameters, round(float(active[1]) * BILLION) if active else 0


def parse_quantisation(text: str) -> str:
    """Returns the quantisation that a lower-case text names, as a key of `BITS_PER_WEIGHT`; the last of several."""
    # In `nvfp4-w4a4`, the format says more than the width.
    words = sorted(_QUANTISATION.findall(text), key=lambda word: not word.startswith("w"))
    for word in reversed(words):
        name = re.sub(r"[- ]|S$(?<=BITS)", "", word.upper())
        # A variant that is not listed, such as Q4_K_XL, counts as the usual one of its width.
        known = (
            name
            if name in BITS_PER_WEIGHT
            else _OTHER_SPELLINGS.get(name) or _OTHER_SPELLINGS.get(name.lstrip("I")[:2])
        )
        if known:
            return known
    return ""


def parse_token_count(text: str) -> int | None:
    """Returns the tokens of `8192`, `32k` or `1M`, where k is 1024; None for other text."""
    match = re.fullmatch(CONTEXT_LENGTH, text.strip().lower())
    return None if match is None else int(match[1].replace(",", "")) * _TOKEN_SCALES[match[2]]
