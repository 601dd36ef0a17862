"""Reads the needs for hardware that fill a whole phrase, as in `train on 2 GPUs`. `leftovers` refuses all others."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from ...capabilities.values.amounts import MEBIBYTE, UNITS
from ...capabilities.values.labels import lookup_label
from ..resources.demand import MILLI_PER_UNIT, Demand
from .phrases import GPU_NAME, MACHINE, SIZE, Opener, Phrase

_TERM_OF_PLATFORM = {
    **dict.fromkeys(("arm64", "aarch64", "arm"), "arch=arm64"),
    **dict.fromkeys(("amd64", "x86_64", "x86-64", "x86", "x64"), "arch=amd64"),
    **dict.fromkeys(("macos", "mac", "apple silicon"), "os=darwin"),
    "linux": "os=linux",
}
VENDOR_OF_BACKEND = {"cuda": "nvidia", "rocm": "amd"}
ON_CPU = r"\bcpu[- ]only\b|\bon (?:the |a )?cpus?\b"
# Matches the words that change no need.
_FILLER = (
    r"(?<!\S)(?:an?|any|some|the|of|at least|or more|min(?:imum)?|about|around|roughly|free|available|please|just"
    rf"|required|needed|(?:more than|over)(?= {SIZE}))(?!\S) ?|(?:>=|~) ?|(?<!cpu)[ -]only\b|^only "
)
_COUNT = r"(?P<count>[0-9]{1,4}(?:\.[0-9]+)?)\+?[ -]?"
_SIZE = rf"(?P<size>{SIZE})"
_VRAM = r"(?:vram|(?:gpu|video) (?:memory|ram))"
_RAM = r"(?:(?:main |system )?(?:ram|memory)|mem)"
_GPU = r"(?:gpus?|graphics cards?)"
_KIND_OF_GPU = rf"(?:{_COUNT})??(?:{_SIZE} )?(?:(?P<vendor>nvidia|amd|intel|cuda|rocm) )?"
_NAME = rf"(?:(?:geforce|tesla) )?(?:[rg]tx ?)?(?P<name>{GPU_NAME})"
_CARD = r"(?(size)|(?(vendor)|(?!)))cards?"  # a card is a GPU only after a size or a vendor
# The spellings of the five forms, each with the amounts that its count and its size ask for.
_FORMS = (
    (rf"{_SIZE} {_VRAM}", "", "gpu_memory"),  # `24 gb vram`
    (rf"{_VRAM}[ =]+{_SIZE}", "", "gpu_memory"),
    (rf"{_SIZE} {_RAM}", "", "memory"),  # `64 gb ram`
    (rf"{_RAM}[ =]+{_SIZE}", "", "memory"),
    (rf"(?:{_COUNT})??(?:nvidia )?{_NAME}[ -]{_SIZE}(?! {_RAM}| {_VRAM})(?: {_GPU})?", "gpus", "gpu_memory"),
    (rf"{_KIND_OF_GPU}(?:{_GPU}|{_NAME}(?: {_GPU}| cards?)?|{_CARD})", "gpus", "gpu_memory"),  # `2 nvidia gpus`
    (rf"{_COUNT}(?:(?:cpu )?(?:cores?|threads)|v?cpus?)", "cpus", ""),  # `16 cores`
    (rf"(?P<platform>{'|'.join(_TERM_OF_PLATFORM)})|cpu[- ]only(?! {MACHINE})", "", ""),  # `macos`
)
_SIMPLE_TERM = r"gpu\[[^\]]*\](?:\*[0-9]+)?|!?([\w./-]+) ?[<>!=]=? ?[^\s|]+(?: \w{1,3})?"

type _Need = tuple[str, str]  # what is asked for, such as `gpus`, `os` or `name`, and the value


class PlainNeeds(NamedTuple):
    """What the phrases of a description ask for. `values` has each amount, `name`, `vendor`, `os` and `arch`."""

    values: dict[str, str]
    terms: list[str]
    leftovers: list[Phrase]

    @property
    def demand(self) -> Demand | None:
        cpus, gpus = (round(MILLI_PER_UNIT * float(self.values.get(each, 0))) for each in ("cpus", "gpus"))
        memory, gpu_memory = (megabytes(self.values.get(each, "0m"), each) for each in ("memory", "gpu_memory"))
        return Demand(cpus_milli=cpus, gpu_milli=gpus, memory_mb=memory, gpu_memory_mb=gpu_memory) or None


def read_plain_needs(phrases: Sequence[Phrase]) -> PlainNeeds:
    """Reads the phrases that have one of the forms. Doubtful and contradictory ones are left over."""
    needs_of: list[list[_Need]] = []
    for phrase in phrases:
        is_sure = not (phrase.hedge or phrase.is_negated)
        needs_of.append(_needs_in(phrase, dict(needs_of[-1] if needs_of else ())) if is_sure else [])
    stated = {need for needs in needs_of for need in needs}
    disputed = {what for what, value in stated for other in stated if other[0] == what != "term" and other[1] != value}
    read = PlainNeeds({}, [], [])
    for phrase, needs in zip(phrases, needs_of, strict=True):
        if not needs or not disputed.isdisjoint(dict(needs)):
            read.leftovers.append(phrase._replace(hedge="or") if needs else phrase)
            continue
        read.values.update(needs)
        read.terms.extend(value for what, value in needs if what in ("term", "vendor", "os", "arch"))
    return read


def _needs_in(phrase: Phrase, previous: dict[str, str]) -> list[_Need]:
    """Returns the needs that together fill the phrase, or none. `previous` are those of the phrase before it."""
    if phrase.is_term:
        term = re.fullmatch(_SIMPLE_TERM, phrase.text)
        return [("term", phrase.text)] if term and (term[1] is None or lookup_label(term[1])) else []
    # A bare number is no GPU: `listen on 3090`.
    if phrase.opener in (Opener.IN, Opener.OTHER, Opener.FLAG) or phrase.text.isdecimal():
        return []
    text = without_fillers(phrase.text)
    # A size belongs to the hardware before it: `a gpu with 20 gb`, `8 vcpus, 32 gb`.
    if size := re.fullmatch(rf"({SIZE})( memory)?", text):
        if "gpus" in previous and phrase.opener is Opener.WITH:
            return [("gpu_memory", size[1])]
        if "cpus" in previous and "gpus" not in previous:
            return [("memory", size[1])]
    needs: list[_Need] = []
    while text:
        forms = ((re.match(rf"(?:{form})(?: {MACHINE})?(?: |$)", text), count, size) for form, count, size in _FORMS)
        found, counted, sized = next((form for form in forms if form[0]), (None, "", ""))
        if found is None:
            return []
        parts = found.groupdict()
        # A size alone asks for a share of a GPU: `a 24 gb card`.
        count = parts.get("count") or ("" if re.fullmatch(f"{SIZE} card ?", found[0]) else "1")
        if counted == "gpus" and re.match(r"0*[1-9][0-9]*\.", count):  # a share never spans GPUs
            return []
        vendor, platform = parts.get("vendor"), _TERM_OF_PLATFORM.get(parts.get("platform") or "", "")
        stated = (
            *((counted, count), (sized, parts.get("size")), ("name", parts.get("name"))),
            ("vendor", vendor and f"gpu[vendor={VENDOR_OF_BACKEND.get(vendor, vendor)}]"),
            (platform.partition("=")[0], platform),
        )
        needs += [(what, value) for what, value in stated if what and value] or [("cpu_only", "")]
        text = text[found.end() :]
    return needs


def without_fillers(text: str) -> str:
    return re.sub(_FILLER, "", text).strip()


def megabytes(size: str, amount: str) -> int:
    number, prefix, suffix = re.findall(r"([0-9.,]+)\W*([mgt])([a-z]*)", size.lower())[0]
    # A card that is sold as `24 gigs` has slightly less than 24 GiB.
    unit = prefix.upper() + ("B" if suffix == "b" or (amount == "gpu_memory" and suffix != "ib") else "iB")
    return int(float(number.replace(",", ".")) * UNITS[unit] / MEBIBYTE)
