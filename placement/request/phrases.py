"""Splits a description into phrases for `plain_needs` and `leftovers`, and notes what the words around each say."""

from __future__ import annotations

import re
from collections.abc import Iterator
from enum import Enum
from typing import NamedTuple

from .negation import NEGATED_VERB, NEGATION
from .numerals import numerals_to_digits

SIZE = r"(?<![0-9.])[0-9]{1,6}(?:[.,][0-9]{1,2})?\+?[ -]?(?:[mgt](?:i?b|igs?)?|go(?= de|$))\+?(?![a-z0-9])"
"""Matches `24 gb`, `500+ gigs` or `1.5t`."""
GPU_NAME = r"(?:[ahlb][0-9]{1,3}0|a10g|g[hb][23]00|mi[0-9]{3}x?|[pv]100|p40|k80|[tl]4|[1-5]0[5-9]0)s?"
"""Matches the name of a well-known GPU: `a100s`, `t4`, `4090`."""
MACHINE = r"(?:node|machine|server|host|box|computer|instance|workstation|laptop|desktop|vm|hardware)"
NODE = r"(?<!virtual )(?<!state )(?<!vector )\b(?:node|machine|workstation|hardware)"
"""Matches a word for a node that seldom means anything else."""
WISH = r"\b(?:if|unless|prefer\w*|ideally|optional\w*|maybe|possibl[ey]|whe\w+ available|or \S+ cores)\b"


class Opener(Enum):
    """How a phrase begins. Each value matches the words before such a phrase."""

    NEEDS = r"(?:needs?|needing|requires?|requiring|wants?|wherever|must (?:have|use|be(?= an? )))(?! to\b)"
    WITH = r"with|w/|using|uses?|has|have|having|must be(?! [oi]n\b)|(?:give|get|find) me|reserve|(?:ask|look)\w* for"
    ON = r"on|onto|across"
    IN = r"in(?! total| parallel)|inside|within|near|at(?! least| most)|where"
    AND = r"(?:and|plus|[&+/])(?! [0-9]+$)"
    OTHER = r"for|(?<!up )(?<![0-9] )to|then|by|against|under(?! [0-9$€]| a (?:dollar|buck))"
    START = r"-+|[\u2013\u2014]"
    FLAG = r"(?!)"  # a flag of a command with its value, which `split_phrases` sets aside


class Phrase(NamedTuple):
    """The words between two marks or openers, in lower case and with digits for numerals."""

    text: str
    opener: Opener
    clause: str = ""
    is_negated: bool = False
    hedge: str = ""
    """The nearby words that make a need doubtful, such as `if` or `total`."""
    is_term: bool = False
    """True if the text is in the requirement language. It then keeps its letter case."""
    is_only_word: bool = False  # of the whole description

    @property
    def is_setting(self) -> bool:
        return self.is_term or self.opener is Opener.FLAG


_KEY = r"[a-z][\w./-]*"
# In `vram > 30` and `with >= 2 gpus`, the word before the sign is no label.
_NO_KEY = r"(?:with|needs?|has|v?ram|mem|memory|gpus?|v?cpus?|cores)"
_VALUE = r"(?:\"[^\"]*\"|(?:int|number|glob)\([^()]*\)|[^\s,|&()]*[\w*%?](?: [kmgtp]i?b\b)?)"
_TERM_FORMS = (
    r"(?:has|lacks|runtime|model)\([^)]*\)",  # `has(rack)`
    r"(?:[gnt]pu|fpga)\[[^\]]*\](?:\*[0-9]+)?",  # `gpu[vendor=amd]*2`
    rf"{_KEY} (?:not ?)?in ?\([^()]*\)",  # `rack in (a, b)`
    rf"{_KEY} (?:v?[0-9][\w.]*|number\([^()]*\)) ?\.\. ?{_VALUE}",  # `bays 7..8`
    # `price<=2`. After a space, `>` needs a number, which tells it from a shell's `sort > out`.
    rf"(?!{_NO_KEY} ?[<>=]){_KEY}(?: ?[<>!=]?= ?|[<>]| [<>] (?=[-v]?[0-9]|number\()){_VALUE}",
    rf"(?:gpu|tool)_\w+|!{_KEY}(?<!\.)|(?:!|not )\([^()]*[<>=][^()]*\)",  # `tool_git`, `!spot`, `not (rack=a)`
)
_TERM = f"!?(?:{'|'.join(_TERM_FORMS)})"
_ALTERNATIVES = rf"{_TERM}(?:(?: ?\|\|? ?| or ){_TERM}| ?\|\|? ?{_KEY}(?<!\.))*"
# Matches a flag, a script, a variable or a program that takes settings. There, `arch=resnet50` is an argument.
_COMMAND_LINE = r" --?[a-zA-Z]|\w\.(?:py|sh)\b|^(?:[.~]*/|(?:python[0-9.]*|make|dd|env) |[A-Z_]+=)"
# Matches a flag with its value, or a setting: `--cores 12`, `-Xmx48g`, `OMP_NUM_THREADS=8`.
_FLAG = r"(?<!\S)(?:--?[a-z@][\w-]*(?:[=:]\S+| (?!(?:on|in|with|and|needs|not?)\b)[^\s\0-][^\s]*)?|[\w.]+=\S*)"
# Matches a path or a file's name, whose parts say nothing about the node.
_PATH = r"(?<!\S)(?:[.~]*/\w|\S*/\S*/|\S+\.[a-z][a-z0-9]{0,4}(?![\w-]))(?:\S*[^\s,;.)])?"
_CLAUSE_END = r"[;:!?.](?: |$)|,(?![0-9])|[()]| (?:but|because|so|that|which) "
_OPENERS = "|".join(f"(?P<{each.name}>{each.value})" for each in Opener)
_PHRASE_END = rf"(?<!\S)(?:(?:{_OPENERS})(?!\S)|(?=(?:without|except|no) ))|$"
# Matches a word that changes the meaning of the needs in its clause, and a short clause that changes its neighbours'.
_HEDGE = rf"{WISH}|\b(?:or(?! more)|between|each|per|total|across|combined|was|were|least an? (?:rtx )?{GPU_NAME})\b"
_ASIDE = (
    rf"or\b|(?:{WISH}|not (?:needed|required|necessary))\D{{0,24}}$|(?:no|none|(?:at least |x)?[0-9]+(?: of them)?)$"
)
# Matches a verb that rules a node out, as a negation does: `crashes on arm64`.
_FAILS = r"\b(?:crashes|fails|segfaults|ooms|breaks|broken|hangs|dies|too slow|off|outside|exclude|skip|alone)\b"
# Matches the end of a phrase if the next one must be about nodes: `a machine` with ..., `must run` on ...
_BEFORE_DEMAND = (
    rf"(?:^(?:an? |any |some )?{MACHINE}(?:e?s)?|{NODE}s?|\b(?:box|(?:some|any)(?:where|thing))"
    r"|(?:\b(?:must|should|only|not|never|keep)|n't)(?: (?:only|be|run|runs|stay|land|go|works?|it|this|done))*)$"
)
# Other spellings of what the patterns above expect.
_REWORDINGS = (
    (r"[\"`\u201c\u201d]|(?<!\w)'|'(?!\w)", ""),
    (r"\b(?:has|have|needs?|got) to\b", "must"),
    (r"\b(any\w*|every\w*|all|(?:any|every) \w+) but\b", r"\1 except"),
    (rf"\b({MACHINE}|(?:some|any)\w+)(s?) (?:that|which) (?:has|have|is|are|runs?)\b", r"\1\2 with"),
    (rf"\b(uses|needs|takes) (?:up to|at most) (?={SIZE})", "with "),
    (rf"\b((?:gpus|cards|{GPU_NAME}) with [a-z ]*{SIZE}[a-z ]*) (?:each|per gpu)\b", r"\1"),
    (r"(gpus?|cpus?|cores|cards|threads|ram|mem|memory|disk|cuda): ", r"\1 "),
    (r"\bbetween ([0-9]+) and ", r"between \1 to "),
)


def split_phrases(text: str) -> list[Phrase]:
    """Returns the phrases of a one-line description."""
    # Set terms and flags aside, because their marks and numbers are not those of the sentence. A NUL holds the place.
    text = text.replace("\0", "").replace("\u2019", "'").replace("`", "").removesuffix("?")
    is_command = re.search(_COMMAND_LINE, text) is not None
    if is_command:  # a quoted sentence is the program's input
        text = re.sub(r"(?<![^\s=])([\"'])(.*?)\1", lambda m: "" if re.search(r"^(?!.* -).* ", m[2]) else m[2], text)
    start = r"(?:(?<=\bon )|(?<=\bin )|(?<=where )|(?<=needs )|(?<=not )|(?<=\0, ))" if is_command else r"(?<![^\s,(])"
    terms: list[str] = []
    while found := re.search(start + _ALTERNATIVES, text, re.IGNORECASE):
        terms.append(found[0])
        text = f"{text[: found.start()]}\0{text[found.end() :]}"
    text = text.lower()
    flags = [flag for flag in re.findall(_FLAG, text) if is_command and "\0" not in flag]
    for flag in flags:
        text = text.replace(flag, ";" if flag.endswith((",", ";")) else "--", 1)
    text = numerals_to_digits(re.sub(rf"(?!\S*\0)(?:{_PATH})", "file", text))
    for pattern, replacement in _REWORDINGS:
        text = re.sub(pattern, replacement, text)

    clauses = [clause.strip() for clause in re.split(_CLAUSE_END, text) if clause.strip()]
    phrases: list[Phrase] = []
    for at, clause in enumerate(clauses):
        asides = [each for each in clauses[max(0, at - 1) : at + 2] if re.match(_ASIDE, each)]
        hedge = " ".join((*re.findall(_HEDGE, clause), *asides))
        for phrase in _phrases_of_clause(clause, hedge):
            phrases += (phrase._replace(text=terms.pop(0), is_term=True) for mark in phrase.text if mark == "\0")
            if words := " ".join(phrase.text.replace("\0", " ").split()):
                phrases.append(phrase._replace(text=words, is_only_word=[words] == text.split()))
    # A value that is a path is dropped.
    flags = (re.sub(r"[ =](?:[.~]*/|\S*[a-z]/(?!gpu=)|\S+\.[a-z]{1,4}$)\S*", "", flag) for flag in flags)
    return phrases + [Phrase(flag, Opener.FLAG, text, flag.startswith("--exclude")) for flag in flags]


def _phrases_of_clause(clause: str, hedge: str) -> Iterator[Phrase]:
    """Yields the phrases of a clause. A negation holds to the clause's end, but `without` only for its own phrase."""
    if NEGATED_VERB.search(clause) or re.search(_FAILS, clause):
        hedge += " not"
    opener, start, previous, is_negated = Opener.START, 0, "", False
    for cut in re.finditer(_PHRASE_END, clause):
        if text := clause[start : cut.start()].strip():
            is_negated ^= len(re.findall(f"{NEGATION.pattern}|{_FAILS}", text)) % 2 == 1
            is_demanded = opener in (Opener.ON, Opener.IN, Opener.WITH) and re.search(_BEFORE_DEMAND, previous)
            is_demanded = is_demanded or re.search(r" (?:required|needed|installed)$", text)
            is_demanded = is_demanded or (text.startswith("without ") and not is_negated)  # `fails without docker`
            yield Phrase(text, Opener.NEEDS if is_demanded else opener, clause, is_negated, hedge)
            if re.match(rf"(?:without|no) (?!.*{MACHINE})", text) and cut.lastgroup != "AND":
                is_negated, hedge = False, f"{hedge} not"
            previous = text
        if cut.lastgroup != "AND":
            opener = Opener[cut.lastgroup or "OTHER"]
        start = cut.end()
