"""Finds words about hardware that the parser of a task's description did not use, so that a warning can quote them.

Placement does not act on such words: that would need a full grammar, and a misread word would exclude a suitable node.
A warning needs only a vocabulary of hardware terms. All functions expect lower-case text in which spelled-out numbers
have been converted to digits.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence

GAP = ";"
"""The filler character with which parts of a description are blanked out, so that no pattern matches across them."""

NON_HARDWARE_NOUN = r"(?:dump|file|module|driver|usage|report|profile|snapshot|leak|stick|mapped|hour|dashboard)s?\b"
"""Matches nouns after which a hardware word no longer means hardware, such as `dumps` in `core dumps`."""

# Matches the start of a word, unless the word is inside a path, tag or setting, like the last word of "linux/arm64",
# "app:cuda12" or "GOARCH=arm64".
_START = r"(?<![\w./:=-])"
# Matches the end of a word, unless a path, tag or setting continues, as after the "arm64" in "arm64/bin".
_END = r"(?![\w/=-]|[.:]\w)"
# Matches a number or a version, with an optional plus sign: `8`, `12.8`, `64+`.
_NUMBER = r"[0-9]+(?:\.[0-9]+)*\+?"
# Matches a count in words that is not converted to digits: `quad`, `hundreds of`, `a few`.
_NUMBER_WORD = r"(?:triple|quad|hexa|octa|(?:dozen|hundred|thousand)s?(?: of)?|a (?:couple|handful)(?: of)?|a few)"

# Matches a word for GPUs: `gpu`, `graphics cards`.
_GPUS = r"(?:gpus?|graphics cards?)"
# Matches a word for any kind of processor: `gpus`, `core`, `tpu`.
_PARTS = rf"(?:{_GPUS}|v?cpus?|cores?|[tn]pus?)"
# Matches a plural word for machines: `nodes`, `servers`.
_MACHINES = r"(?:nodes|machines|servers)"
# Matches a singular or plural word for a machine: `host`, `boxes`.
_MACHINE = r"(?:node|machine|server|host|box|computer)(?:e?s)?"
# Matches the name of a well-known NVIDIA GPU: `a100s`, `t4`, `rtx 4090`.
_GPU_MODEL = r"(?:[ahlb][0-9]{1,3}0|v100|[tl]4|(?:[rg]tx ?)?[1-5]0[5-9]0)s?"
# Matches the name of a recent NVIDIA architecture: `hopper`.
_FAMILY = r"(?:ampere|hopper|blackwell)"
# Matches a word that often qualifies hardware: `idle`, `nvidia`.
_QUALITY = r"(?:free|idle|available|physical|gpu|cpu|nvidia|amd|linux)"
# Matches a superlative: `cheapest`, `least busy`, `most free memory`. A minimum does not match: `at least some`.
_SUPERLATIVE = (
    r"(?:(?:cheap|fast|quick|slow|larg|bigg|small|new|old|near|clos|strong|weak|idl|empti|fre|quiet|cool|beefi)est"
    rf"|(?:(?<!\bat )(?:most|least)|fewest|lowest|highest)(?: {_QUALITY}(?= (?!{_MACHINE})))?[ -][a-z]+)"
)
# Matches the end of a noun phrase: punctuation, or a word such as `for`. It tells "the largest server for training",
# which asks for a machine, from "the largest server log", which does not.
_PHRASE_END = (
    r"(?=$|[,.;)!?]| [;(]| (?:and|or|available|free|possible|for|in|on|at|of|to|with|that|which|having|you|we|i)\b)"
)
# Matches the end of a hardware word, unless a noun follows that changes its meaning, as in "core dumps".
_NO_OTHER_THING = rf"{_END}(?! {NON_HARDWARE_NOUN})"
# Matches the separator between a hardware word and its number: `: `, ` >= `, ` x`.
_BEFORE_VALUE = r"(?::? x ?| ?(?::|[<>]=?|=) ?| )"
# Matches after a number, unless the number is a percentage, a repetition or a duration, as in "cpu 90%".
_NO_UNIT = r"(?! ?%| (?:times|seconds|minutes|hours|days)\b)"

_NUMBERED = (
    # Matches a version of a GPU platform: `cuda 12.8`, `compute capability 8.0+`.
    r"\b(?:cuda|rocm|compute capability) [0-9]+(?:\.[0-9]+)*\+?",
    # Matches a version after the name of GPU software: `driver version 550`, `cudnn>=9`.
    rf"{_START}(?:cuda|cudnn|rocm|drivers?)(?: version| toolkit)?(?::? v?|-| ?[<>]=? ?)?{_NUMBER}(?![\w/-])",
    # Matches a version before the name of GPU software: `12.8 cuda`, `550+ driver`.
    rf"{_START}(?:[0-9]+\.[0-9.]+\+? (?:cuda|rocm|driver)|[0-9]{{3}}\+? driver){_END}",
    # Matches a number of machines other than one: `2 nodes`, `several servers`.
    rf"\b(?!1 )(?:[0-9]+(?:\+| ?x| or more)?|multiple|several|{_NUMBER_WORD}) {_MACHINES}\b",
    # Matches an adjective for several machines: `multi-node`, `4-machine`.
    rf"{_START}(?:(?!1-)[0-9]+|multi|dual)-(?:node|machine){_END}",
    # Matches a number of hosts that the work is to run on: `on 2 hosts`, `across 3 boxes`.
    r"(?:(?<=\bon )|(?<=\bacross ))(?!1 )[0-9]+\+? (?:hosts|boxes|computers)\b",
    # Matches a count of processors in words: `quad-core`, `hundred gpus`.
    rf"{_START}{_NUMBER_WORD}[ -]{_PARTS}{_NO_OTHER_THING}",
    # Matches a count with a plus sign before a GPU model: `2+ a100s`.
    rf"{_START}[0-9]+\+ ?{_GPU_MODEL}{_END}",
    # Matches a count with a plus sign and one or two words before the hardware: `3+ fast gpus`.
    rf"{_START}[0-9]+\+ (?:(?!(?:on|with|for|and|of|using|in|across|over) )[\w.]+ ){{1,2}}(?:gpus|cores|cpus){_END}",
    # Matches a size with a plus sign before its unit: `40+ gb`.
    rf"{_START}[0-9.]+\+ ?[mgt]i?b\b",
)
_GPU_ARCHITECTURES = (
    # Matches a GPU architecture if the following words show that it is one: `ada gpus`, `turing or newer`.
    rf"\b(?:{_FAMILY}|ada|volta|turing|pascal|lovelace)[ -](?:gpus?|cards?|architecture|or (?:newer|later))\b",
    # Matches a recent GPU architecture if the preceding word asks for it: `on hopper`, `needs ampere`.
    rf"(?:(?<=\bon )|(?<=\bfor )|(?<=\bneeds )){_FAMILY}{_END}",
)
_SUPERLATIVES = (
    # Matches a superlative before hardware: `cheapest node`, `fastest free gpu`.
    rf"{_START}{_SUPERLATIVE}(?: {_QUALITY})? (?:{_MACHINE}|{_GPUS}|cpus?|cores|{_GPU_MODEL}){_PHRASE_END}",
    # Matches `latest gpu` and `best gpu`. Words for machines are left out on purpose: `latest server` usually means
    # software, and `best node` is what placement chooses anyway.
    rf"{_START}(?:latest|best) {_GPUS}{_PHRASE_END}",
    # Matches a superlative after hardware: `node with the most free memory`, `machine that is fastest`.
    rf"\b(?:{_MACHINE}|{_GPUS}) (?:(?:that |which )?(?:is|has)|with) (?:the )?{_SUPERLATIVE}\b",
)
# Matches hardware wishes that the parser always ignores: `cuda 12.8`, `hopper gpus`, `cheapest node`. Search the whole
# description for them, and not just its unparsed part: `2 hopper gpus` is parsed as two GPUs, but `hopper` is ignored.
_NEVER_PARSED = "|".join((*_NUMBERED, *_GPU_ARCHITECTURES, *_SUPERLATIVES))

# Counts of hardware. The parser understands some of them, so these patterns are searched only in the unparsed text.
_COUNTS = (
    # Matches a number other than one before hardware: `64+ core`, `0.5 gpu`, `8 or more cores`.
    rf"{_START}(?!1[ -])(?:[0-9]+-)?{_NUMBER}(?: ?x| or more| {_QUALITY})?[ -]?(?:{_PARTS}|v?ram){_NO_OTHER_THING}",
    # Matches a number of cards: `2 cards`. Hundreds of cards are unlikely to be GPUs, and do not match: `500 cards`.
    rf"{_START}(?!1 )[0-9]{{1,2}}(?:\+| ?x)? cards{_END}",
    # Matches a minimum of CPU threads: `with 64+ threads`. Without `with`, `needs` or `using`, the phrase could be
    # about discussion threads.
    r"(?:(?<=\bwith )|(?<=\bneeds )|(?<=\busing ))[0-9]+\+ threads\b",
    # Matches a number after hardware: `gpus: 4`, `cores >= 8`, `gpu x2`.
    rf"{_START}(?:{_GPUS}|v?cpus?|cores|v?ram|{_MACHINES})(?: count)?{_BEFORE_VALUE}{_NUMBER}{_END}{_NO_UNIT}",
)
# Matches a CPU architecture: `arm64`, `x86_64`, `risc-v`.
_CPU_ARCHITECTURE = (
    rf"{_START}(?:arm64|aarch64|armv[5-9]l?|amd64|x86(?:[-_]64)?|risc-?v(?:64)?|ppc64(?:le)?|s390x){_END}"
)
# Matches a mention of cross-compiling, where a CPU architecture is only the target: `cross-compile`, `cross build`.
_CROSS_COMPILING = r"\bcross[ -]?(?:compil|buil[dt]|tool)"

# Matches words that make the next number a maximum: `at most`, `under`, `<=`. The parser knows only minimums.
_UPPER_BOUND = r"(?:\b(?:at most|(?:less|fewer) than|under|below)|<=?)"
# Matches words that ask for more than the next number: `more than`, `with over`, `>`.
_LOWER_BOUND = r"(?:\b(?:(?:more|greater) than|above)|(?:(?<=\bwith )|(?<=\bneeds )|(?<=\bhas ))over|(?<![-=>])>)"
# Matches words that make the preceding number a maximum: `or less`, `or fewer`.
_BOUND_AFTER = r"or (?:less|fewer)\b"
# Matches a count with a GPU model: `2 a100s`, `4x rtx 4090`.
_COUNT_OF_MODEL = rf"{_START}[0-9]+ ?x? ?{_GPU_MODEL}{_END}"

# Matches a flag with its value, a quoted string or a setting in a command line: `--epochs 3`, `"a b"`, `arch=arm64`.
_COMMAND_LINE_PART = r"(?<!\S)(?:--?[a-z]\S*(?: (?:\"[^\"]*\"|'[^']*'|[^\s-]\S*))?|\"[^\"]*\"|'[^']*'|\S+=\S+)"

# Matches phrases that certainly state a hardware need: `cuda 12.8`, `2 nodes`, `hopper gpus`. Placement cannot act on
# them, but does not treat a description that has one as meaningless.
_DEFINITE_NEED = rf"(?:cuda|rocm|compute capability) [0-9.+]+|[0-9]+ {_MACHINES}|(?:{_FAMILY}|ada) (?:gpus?|cards?)"

Span = tuple[int, int]


def blank_out_spans(text: str, spans: Iterable[Span]) -> str:
    """Returns the text with `GAP` in place of these spans. All other words keep their positions."""
    for start, end in spans:
        text = text[:start] + GAP * (end - start) + text[end:]
    return text


def blank_out_command_line(text: str, start: int) -> str:
    """Overwrites the flags, quoted strings and `name=value` settings of a command line with `GAP`.

    `start` is the position in `text` at which the command line begins.
    """
    return blank_out_spans(
        text, (found.span() for found in re.finditer(_COMMAND_LINE_PART, text) if found.end() > start)
    )


def unparsed_hardware_phrases(text: str, unparsed: str) -> list[str]:
    """Returns the phrases about hardware that the parser did not use.

    These are numbers (`cuda 12.8`, `2 nodes`), architectures (`arm64`) and superlatives (`cheapest node`). `text` is
    the whole description, and `unparsed` is the description with its parsed parts blanked out.
    """
    never_parsed = list(re.finditer(_NEVER_PARSED, text))
    unparsed = blank_out_spans(unparsed, (match.span() for match in never_parsed))
    found: list[str] = [*(match[0] for match in never_parsed), *re.findall("|".join(_COUNTS), unparsed)]
    if not re.search(_CROSS_COMPILING, text):
        found += re.findall(_CPU_ARCHITECTURE, unparsed)
    return found


def ignored_comparisons(text: str, counts: Sequence[Span], amounts: Sequence[Span]) -> Iterator[str]:
    """Yields phrases such as `more than 2 gpus`, in which the parser used the number but ignored the comparison.

    `counts` and `amounts` are the positions in `text` of the parsed GPU or core counts, and of the memory sizes. `more
    than 40gb` is not reported, because it means practically the same as `40gb`.
    """
    counts = (*counts, *(found.span() for found in re.finditer(_COUNT_OF_MODEL, text)))
    for start, end in (*counts, *amounts):
        bounds = f"{_UPPER_BOUND}|{_LOWER_BOUND}" if (start, end) in counts else _UPPER_BOUND
        # Look for a comparison before the number (`under 8 cores`), after it (`16gb of ram or less`), or inside the
        # parsed phrase (`2 or fewer gpus`).
        if before := re.search(rf"(?:{bounds}) ?$", text[:start]):
            yield text[before.start() : end]
        elif after := re.match(rf"(?: of)?(?: v?ram| memory)? {_BOUND_AFTER}", text[end:]):
            yield text[start : end + after.end()]
        elif re.search(_BOUND_AFTER, text[start:end]):
            yield text[start:end]


def is_upper_bound(phrase: str) -> bool:
    return re.search(f"{_UPPER_BOUND}|{_BOUND_AFTER}", phrase) is not None


def is_lower_bound(phrase: str) -> bool:
    """Returns True if the phrase asks for more than the number in it, as `more than 2 gpus` and `> 2 gpus` do."""
    # The pattern matches a leading comparative, or a `>` that is not part of `>=`: `over 2 gpus`, `gpus > 2`.
    return re.search(r"^(?:more|greater|above|over)\b|>(?!=)", phrase) is not None


def is_definite_hardware_need(phrase: str) -> bool:
    return re.fullmatch(_DEFINITE_NEED, phrase) is not None
