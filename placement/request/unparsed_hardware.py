"""Finds words about hardware that the parser of a task's description did not use, so that a warning can quote them.

Placement does not act on such words: that would need a full grammar, and a misread word would exclude a suitable node.
A warning needs only a vocabulary of hardware terms. All functions expect lower-case text in which spelled-out numbers
have been converted to digits.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence

GAP = ";"
"""The character that overwrites the parsed parts and the commands in a description. No pattern matches across it."""

NON_HARDWARE_NOUN = r"(?:dump|file|module|driver|usage|report|profile|snapshot|leak|stick|mapped|hour|dashboard)s?\b"
"""Matches nouns after which a hardware word no longer means hardware, such as `dumps` in `core dumps`."""

# The start of a word that is not inside a path, a tag or a setting, such as `linux/arm64`, `app:cuda12` or
# `GOARCH=arm64`.
_START = r"(?<![\w./:=-])"
_END = r"(?![\w/=-]|[.:]\w)"
_NUMBER = r"[0-9]+(?:\.[0-9]+)*\+?"
_NUMBER_WORD = r"(?:triple|quad|hexa|octa|(?:dozen|hundred|thousand)s?(?: of)?|a (?:couple|handful)(?: of)?|a few)"

_GPUS = r"(?:gpus?|graphics cards?)"
_PARTS = rf"(?:{_GPUS}|v?cpus?|cores?|[tn]pus?)"
_MACHINES = r"(?:nodes|machines|servers)"
_MACHINE = r"(?:node|machine|server|host|box|computer)(?:e?s)?"
_GPU_MODEL = r"(?:[ahlb][0-9]{1,3}0|v100|[tl]4|(?:[rg]tx ?)?[1-5]0[5-9]0)s?"
_FAMILY = r"(?:ampere|hopper|blackwell)"
_QUALITY = r"(?:free|idle|available|physical|gpu|cpu|nvidia|amd|linux)"
_SUPERLATIVE = (
    r"(?:(?:cheap|fast|quick|slow|larg|bigg|small|new|old|near|clos|strong|weak|idl|empti|fre|quiet|cool|beefi)est"
    rf"|(?:(?<!\bat )(?:most|least)|fewest|lowest|highest)(?: {_QUALITY}(?= (?!{_MACHINE})))?[ -][a-z]+)"
)
# Matches the end of a noun phrase. A superlative describes a machine only if the phrase ends after the machine's noun:
# in `the largest server log`, `largest` describes the log and not the server.
_PHRASE_END = (
    r"(?=$|[,.;)!?]| [;(]| (?:and|or|available|free|possible|for|in|on|at|of|to|with|that|which|having|you|we|i)\b)"
)
_NO_OTHER_THING = rf"{_END}(?! {NON_HARDWARE_NOUN})"
_BEFORE_VALUE = r"(?::? x ?| ?(?::|[<>]=?|=) ?| )"
_NO_UNIT = r"(?! ?%| (?:times|seconds|minutes|hours|days)\b)"

# The next three groups of patterns match phrases that the parser never uses. They are searched in the whole
# description, because such a phrase can lie inside a parsed one, as `hopper` does in `2 hopper gpus`.
_NUMBERED = (
    # `cuda 12.8`, `driver version 550`, `12.8 cuda`
    r"\b(?:cuda|rocm|compute capability) [0-9]+(?:\.[0-9]+)*\+?",
    rf"{_START}(?:cuda|cudnn|rocm|drivers?)(?: version| toolkit)?(?::? v?|-| ?[<>]=? ?)?{_NUMBER}(?![\w/-])",
    rf"{_START}(?:[0-9]+\.[0-9.]+\+? (?:cuda|rocm|driver)|[0-9]{{3}}\+? driver){_END}",
    # `2 nodes`, `multi-node`, `on 2 hosts`
    rf"\b(?!1 )(?:[0-9]+(?:\+| ?x| or more)?|multiple|several|{_NUMBER_WORD}) {_MACHINES}\b",
    rf"{_START}(?:(?!1-)[0-9]+|multi|dual)-(?:node|machine){_END}",
    r"(?:(?<=\bon )|(?<=\bacross ))(?!1 )[0-9]+\+? (?:hosts|boxes|computers)\b",
    # `quad-core`, `hundred gpus`, `2+ a100s`
    rf"{_START}{_NUMBER_WORD}[ -]{_PARTS}{_NO_OTHER_THING}",
    rf"{_START}[0-9]+\+ ?{_GPU_MODEL}{_END}",
    # `3+ fast gpus`, `40+ gb`
    rf"{_START}[0-9]+\+ (?:(?!(?:on|with|for|and|of|using|in|across|over) )[\w.]+ ){{1,2}}(?:gpus|cores|cpus){_END}",
    rf"{_START}[0-9.]+\+ ?[mgt]i?b\b",
)
_GPU_ARCHITECTURES = (
    rf"\b(?:{_FAMILY}|ada|volta|turing|pascal|lovelace)[ -](?:gpus?|cards?|architecture|or (?:newer|later))\b",
    rf"(?:(?<=\bon )|(?<=\bfor )|(?<=\bneeds )){_FAMILY}{_END}",
)
_SUPERLATIVES = (
    # `cheapest node`, `fastest free gpu`
    rf"{_START}{_SUPERLATIVE}(?: {_QUALITY})? (?:{_MACHINE}|{_GPUS}|cpus?|cores|{_GPU_MODEL}){_PHRASE_END}",
    # `latest gpu`, `best gpu`. Machines are left out here: `latest server` means software, and `best node` needs no
    # warning, because placement chooses the best node anyway.
    rf"{_START}(?:latest|best) {_GPUS}{_PHRASE_END}",
    # `node with the most free memory`, `machine that is fastest`
    rf"\b(?:{_MACHINE}|{_GPUS}) (?:(?:that |which )?(?:is|has)|with) (?:the )?{_SUPERLATIVE}\b",
)
_NEVER_READ = "|".join((*_NUMBERED, *_GPU_ARCHITECTURES, *_SUPERLATIVES))

# Counts of hardware. The parser understands some of them, so these patterns are searched only in the unparsed text.
_COUNTS = (
    # `64+ core`, `0.5 gpu`, `8 or more cores`
    rf"{_START}(?!1[ -])(?:[0-9]+-)?{_NUMBER}(?: ?x| or more| {_QUALITY})?[ -]?(?:{_PARTS}|v?ram){_NO_OTHER_THING}",
    # `2 cards`. At most two digits match, because hundreds of cards are unlikely to be GPUs.
    rf"{_START}(?!1 )[0-9]{{1,2}}(?:\+| ?x)? cards{_END}",
    # `with 64+ threads`. The preceding word is required, because `threads` alone may mean forum threads.
    r"(?:(?<=\bwith )|(?<=\bneeds )|(?<=\busing ))[0-9]+\+ threads\b",
    # `gpus: 4`, `cores >= 8`, `gpu x2`
    rf"{_START}(?:{_GPUS}|v?cpus?|cores|v?ram|{_MACHINES})(?: count)?{_BEFORE_VALUE}{_NUMBER}{_END}{_NO_UNIT}",
)
_PROCESSORS = rf"{_START}(?:arm64|aarch64|armv[5-9]l?|amd64|x86(?:[-_]64)?|risc-?v(?:64)?|ppc64(?:le)?|s390x){_END}"
_CROSS_COMPILING = r"\bcross[ -]?(?:compil|buil[dt]|tool)"

# The parser treats every count as a minimum. The next patterns match words around a count that mean something else,
# such as `at most`.
_UPPER_BOUND = r"(?:\b(?:at most|(?:less|fewer) than|under|below)|<=?)"
_LOWER_BOUND = r"(?:\b(?:(?:more|greater) than|above)|(?:(?<=\bwith )|(?<=\bneeds )|(?<=\bhas ))over|(?<![-=>])>)"
_BOUND_AFTER = r"or (?:less|fewer)\b"
_COUNT_OF_MODEL = rf"{_START}[0-9]+ ?x? ?{_GPU_MODEL}{_END}"

# Matches the parts of a command line: a flag with its value, a quoted string, or a `name=value` setting.
_OF_COMMAND = r"(?<!\S)(?:--?[a-z]\S*(?: (?:\"[^\"]*\"|'[^']*'|[^\s-]\S*))?|\"[^\"]*\"|'[^']*'|\S+=\S+)"

# Matches phrases that certainly state a hardware need. A description with such a phrase is not treated as
# unintelligible, even if the parser used none of its words.
_CERTAIN = rf"(?:cuda|rocm|compute capability) [0-9.+]+|[0-9]+ {_MACHINES}|(?:{_FAMILY}|ada) (?:gpus?|cards?)"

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
    return blank_out_spans(text, (found.span() for found in re.finditer(_OF_COMMAND, text) if found.end() > start))


def unparsed_hardware_phrases(text: str, unparsed: str) -> list[str]:
    """Returns the phrases about hardware that the parser did not use.

    These are numbers (`cuda 12.8`, `2 nodes`), architectures (`arm64`) and superlatives (`cheapest node`). `text` is
    the whole description, and `unparsed` is the description with its parsed parts blanked out.
    """
    never_read = list(re.finditer(_NEVER_READ, text))
    unparsed = blank_out_spans(unparsed, (each.span() for each in never_read))
    found: list[str] = [*(each[0] for each in never_read), *re.findall("|".join(_COUNTS), unparsed)]
    if not re.search(_CROSS_COMPILING, text):
        found += re.findall(_PROCESSORS, unparsed)
    return found


def ignored_comparisons(text: str, counts: Sequence[Span], amounts: Sequence[Span]) -> Iterator[str]:
    """Yields each count or amount of memory whose comparison the parser ignored, as in `more than 2 gpus`.

    A lower bound on memory is not reported, because `more than 40gb` and `40gb` mean practically the same.
    """
    counts = (*counts, *(found.span() for found in re.finditer(_COUNT_OF_MODEL, text)))
    for start, end in (*counts, *amounts):
        bounds = f"{_UPPER_BOUND}|{_LOWER_BOUND}" if (start, end) in counts else _UPPER_BOUND
        if before := re.search(rf"(?:{bounds}) ?$", text[:start]):
            yield text[before.start() : end]
        elif after := re.match(rf"(?: of)?(?: v?ram| memory)? {_BOUND_AFTER}", text[end:]):
            yield text[start : end + after.end()]
        elif re.search(_BOUND_AFTER, text[start:end]):
            yield text[start:end]


def is_upper_bound(phrase: str) -> bool:
    return re.search(f"{_UPPER_BOUND}|{_BOUND_AFTER}", phrase) is not None


def is_lower_bound(phrase: str) -> bool:
    """Returns True if the words ask for more than the number in them, as `more than 2 gpus` does."""
    return re.search(r"^(?:more|greater|above|over)\b|>(?!=)", phrase) is not None


def is_definite_hardware_need(phrase: str) -> bool:
    return re.fullmatch(_CERTAIN, phrase) is not None
