"""Parses the needs that a task's description states explicitly: a requirement, a model, amounts, tools and GPU use.

Unlike `infer_task`, which guesses a workload class from keywords, this module takes only what its patterns match, and
records the conditions that it leaves out. `description` calls it after removing engine commands and negated clauses.
"""

from __future__ import annotations

import re

import attrs

from ...capabilities.language.parser import parse_requirement
from ...capabilities.requirement.requirement import PlacementRequirement
from ...capabilities.values.amounts import MEBIBYTE, UNITS
from ...capabilities.values.errors import CapabilityError
from ...capabilities.values.labels import LABELS, lookup_label, tool_label
from ..models.model import Model
from ..resources.demand import MILLI_PER_UNIT, Demand
from .conditions import GAP, NON_HARDWARE_NOUN, cut_misleading_amounts, find_resource_flags, find_unapplied_conditions
from .model_parser import (
    find_possible_model_name,
    find_unread_model_settings,
    find_unsized_model_names,
    model_conditions,
    parse_context_length,
    parse_model,
)
from .numerals import COUNT_PATTERN, numerals_to_digits, parse_count
from .task import UnappliedCondition

# Maximum length of a description from which needs are parsed. It bounds the time that the patterns take.
MAX_PARSED_CHARACTERS = 1024

# Matches a condition on nodes inside a sentence: `os=linux`, `gpu[vendor=amd]`. Captures the label (`os`), if any.
_TERM = re.compile(r"(?<![^\s,])[!(]?(?:([a-z][\w./-]*) ?(?:[<>!=~]=?) ?[^\s,]+|gpu\[[^\]]*\][^\s,]*)")
# Matches a flag or a script name, which shows that a text is a command line: `make -j8`, `train.py arch=resnet50`.
# There, `arch=resnet50` is an argument of the program, and must not be read as a condition on nodes.
_COMMAND_LINE = re.compile(r" --?[a-zA-Z]|\w\.(?:py|sh)\b")
# Matches a flag with its value, a quoted string or a setting in a command line: `--epochs 3`, `"a b"`, `arch=arm64`.
_COMMAND_LINE_PART = re.compile(
    r"(?<!\S)(?:--?[a-z]\S*(?: (?:\"[^\"]*\"|'[^']*'|[^\s-]\S*))?|\"[^\"]*\"|'[^']*'|\S+=\S+)"
)
# Matches a flag's value that only looks like an amount: `--prompt "compare 2 gpus"`, `--epochs 100 cpu`.
_FLAG_VALUE = re.compile(r"(?<!\S)--?[a-z][\w-]*[ =](?:\"[^\"]*\"|'[^']*'|[0-9]+(?= [cg]pu\b))")
# Captures the first label of a requirement, after any negation or parenthesis: `os=linux`, `!(rack=a)`.
_KEY = re.compile(r"[!(\s]*([\w./-]+)")
# Matches an operator, a range or a function of the requirement language: `rack=a`, `bays 7..8`, `has(docker)`. That
# tells a real requirement from prose such as `build and test`, which is valid in that language too.
_SYNTAX = re.compile(r"[<>=!\[]|[\s(]\w[\w.]*\.\.\w|\b(?:has|lacks|runtime|model|in|notin|number)\s*\(")
# Matches a comparison with an explicit number in the requirement language: `slots >= number(4)`.
_NUMBER = re.compile(r"[<>=]\s*number\(")

# Matches a word for a GPU or its memory: `gpus`, `graphics card`, `vram`.
_GPU = r"(?:gpus?|graphics cards?|vram|video memory)\b"
# Matches a size in bytes, and captures the number, the unit's prefix and the rest of the unit: `24 gb`, `1,5t`, `2x16
# gigs`.
_AMOUNT = re.compile(r"(?:(?<![\w.])|(?<=[0-9]x))([0-9]{1,7}(?:[.,][0-9]{1,2})?) ?([mgt])(ib|b|igs?)?\b")
# Matches a number of GPUs with up to three words in between, and captures the number: `a gpu`, `2 free 24 gb gpus`.
_GPUS = re.compile(
    rf"{COUNT_PATTERN}(?: ?x ?|[ -])(?:(?:[0-9.]+ ?[gt]i?b?|[a-z]+[0-9]*) ){{0,3}}?(?:gpus?|graphics cards?)\b"
)
# Matches a request for half of a GPU: `half a gpu`, `half of a gpu`.
_HALF_A_GPU = re.compile(r"\bhalf (?:of )?an? gpu\b")
GPU_NAME = re.compile(
    r"(?:(?<![^\s(])|(?<=[0-9]x)(?<![0-9]{3}x))(?:[a-z]{1,3}[0-9]{1,4}[a-z]{0,2}|[0-9]{3,4}s?)(?=[\s,)]|\.?$)"
)
"""Matches a word in the form of a GPU's name: `a100`, `4090s`, `2xh100`. A resolution does not match: `1920x1080`."""
# Matches a word such as `on` or `with`. If one stands between a number and `gpus`, the number counts something else, as
# in `3 jobs on gpus`.
_JOINING = re.compile(r"\b(?:on|with|for|and|of|using|in|that|model)\b")
# Matches a number of CPU cores, and captures the number: `8 cores`, `16 free vcpus`, `dual-core`.
_CORES = re.compile(rf"(?!multi|several){COUNT_PATTERN}(?: free| cpu)?[ -](?:cores?|v?cpus?|threads)\b")
# Matches a hardware word that only describes another noun: `200 core dumps`, `8gb memory leak`, `a gpu image`.
_OTHER_THING = re.compile(
    rf"(?:\b[0-9]+|\ba|[0-9] ?[mgt]i?b) (?:core|cpu|gpu|memory)[ -](?:{NON_HARDWARE_NOUN}|(?:docker )?images?\b)"
    r"|[0-9] ?[mgt]i?b memory cards?\b"
)
# Matches signs that a number of threads means CPU cores: `needs 8 threads`, `compile with 8 threads`.
_ABOUT_CPUS = re.compile(
    r"^[0-9]+ threads|\b(?:need|requir|at least|machine|node|cpu|compil|build|render|encod|transcod|simulat|on [0-9])"
)
# Matches any filler words between a size and the noun that it belongs to: ` of free`, ` with at least`.
_FILLER = (
    r"(?: (?:of|free|unified|system|main|with|having|at least|more than|over|up to|at most|each|[0-9a-z]+ cores and)"
    r"|:| ?>=?)*"
)
# Matches the text after a size if it makes the size GPU memory: ` of vram`, ` nvidia card`.
_GPU_AFTER = re.compile(rf"\+?{_FILLER}(?: nvidia| amd)? (?:{_GPU}|cards?\b)")
# Matches the text after a size if it calls the size memory, and captures the noun: ` of free ram`, ` memory`.
_RAM_AFTER = re.compile(rf"\+?{_FILLER} (ram|mem(?:ory)?)\b")
# Matches the text before a size if it makes the size GPU memory: `a gpu with `, `vram >= `.
_GPU_BEFORE = re.compile(rf"{_GPU}(?: mem(?:ory)?)?{_FILLER} ?$")
# Matches the text before a size if it makes the size main memory: `ram: `, `8 cores and `, `a node with `.
_RAM_BEFORE = re.compile(rf"\b(?:ram|mem(?:ory)?|cores|v?cpus|machine|node){_FILLER}(?: and|,| ?[+&/])? ?$")
# Matches the text after a size if it makes the size storage or data: ` of free disk`, ` dataset`.
_NOT_MEMORY = re.compile(r"(?: of)?(?: free)? (?:disk|storage|ssd|nvme|space|data)")

# Captures the number of processes that torchrun starts, which is taken as the number of GPUs: `--nproc-per-node=4`.
_NPROC_PER_NODE = re.compile(r"(?<!\S)--nproc[-_]per[-_]node[ =]([0-9]{1,3})\b")

# Matches a request to run without a GPU: `cpu-only`, `on the cpu`.
_ON_CPU = re.compile(r"\bcpu[- ]only\b|\bon (?:the |a )?cpus?\b")
# Matches work that is usually faster on a GPU: `train`, `whisper`, `pytorch`. `a train` and `the train` do not match.
_GPU_WORK = re.compile(
    r"\b(?:(?<!\ba )(?<!the )train|(?:pre)?training|fine[- ]?tun(?:e|ing)|q?lora|inference|llm|diffusion|whisper"
    r"|(?:py)?torch)\b"
)
# Matches a mention of a GPU, or of software that needs one: `gpu`, `cuda`, `h264_nvenc`.
_GPU_ITSELF = re.compile(rf"\b(?:{_GPU}|cuda|rocm|(?:\w+_)?nvenc)\b")
# Matches a phrase about compiling a program: `compile llama.cpp`, `ffmpeg from source`. The task does not run that
# program, so it need not be installed.
_COMPILED = re.compile(r"(?<![.\w])compil(?:e|ing) (?!with\b)([\w.+-]+)|([\w.+-]+) from source\b")
# Matches work that mainly uses the CPU: `compiling`, `transcode`, `tests`.
_CPU_WORK = re.compile(r"\b(?:compil|(?:re)?build|transcod|encod|compress|render|simulat|test|benchmark)[a-z]{0,5}\b")
# Captures the vendor of a requested GPU: `amd gpu`, `nvidia 24gb gpus`.
_VENDOR = re.compile(r"\b(nvidia|amd|intel) (?:[0-9.]+ ?gi?b )?(?:gpus?|(?:graphics )?cards?)\b")


def _regex_for_running_on_platform(names: str) -> str:
    """Returns a pattern that matches one of these platforms as the machine to run on: `on linux`, `linux box`.

    The target of a build, as in `build for linux`, does not match.
    """
    where = r"\bon (?:an? |the )?(?:(?:arm64|amd64|linux) )?"
    return rf"{where}(?:{names})(?![\w.-]*\w)|\b(?:{names}) (?:machine|node|box|server)\b|\b(?:{names})[ -]only\b"


# Maps a condition on nodes, such as `os=linux`, to a pattern. If a task's description matches the pattern (`on linux`),
# the condition is added to the task's requirement.
_IMPLIED_TERMS = {
    # Matches an ARM machine: `on arm64`, `aarch64 node`.
    "arch=arm64": re.compile(_regex_for_running_on_platform("arm64|aarch64|arm")),
    # Matches an x86 machine: `on x86_64`, `amd64 server`.
    "arch=amd64": re.compile(_regex_for_running_on_platform("amd64|x86[-_]64|x86")),
    # Matches a Mac, or software that only macOS has: `on a mac`, `xcodebuild`, `h264_videotoolbox`.
    "os=darwin": re.compile(rf"{_regex_for_running_on_platform('macos|mac')}|\bxcodebuild\b|_videotoolbox\b"),
    # Matches a Linux machine: `on linux`, `linux box`.
    "os=linux": re.compile(_regex_for_running_on_platform("linux")),
    # Matches software that needs an NVIDIA GPU: `hevc_nvenc`, `optix`.
    "gpu[vendor=nvidia]": re.compile(r"_nvenc\b|\boptix\b"),
}
# Matches the name of a GPU backend: `cuda`, `rocm`.
_BACKEND = re.compile(r"\b(?:cuda|rocm)\b")
# Captures a backend that the work needs: `training with cuda`, `rocm benchmark`. A build needs only the toolkit, a wish
# or a choice stays a preference, and a version is left to `conditions`, so those do not match.
_NEEDED_BACKEND = re.compile(
    r"(?!.*\b(?:compil|(?:re)?buil[dt]|install|prefer|ideal|option|(?:or|if)\b))"
    rf".*(?<![^\s(])(cuda|rocm)(?![\w/-]|[.:]\w|\W*(?:version |toolkit )?v?[0-9]| {NON_HARDWARE_NOUN})"
)

# Matches a word that could be a program's name: `ffmpeg`. Parts of paths, file names and settings do not match:
# `src/git`, `docker.log`, `cc=gcc`.
_COMMAND = re.compile(r"(?<![\w./:=-])[a-z][a-z0-9_-]*(?![\w/:=-]|\.\w)")
# Tools whose names are also everyday words. They count only before an argument: `make -j8`, but not `make a plan`.
_EVERYDAY_WORD_TOOLS = frozenset(("go", "make", "node", "cargo", "helm", "tar", "ssh"))
# Matches a flag, a common subcommand or a file name after a program's name: ` -j8`, ` install`, ` server.js`.
_ARGUMENT = re.compile(r" (?:-\w|(?:all|build|check|install|test)\b|[\w/]+\.[a-z]{1,3}\b)")


@attrs.frozen(kw_only=True)
class ParsedNeeds:
    """The needs that a task's description states explicitly.

    `possible_model` is a word that may be a model's name, such as `mistral` in `serve mistral`. It is used only if an
    inference engine in the cluster has that model. `wants_gpu` is None if the description does not say.
    `applied_terms` are the terms of `requirement` as text.

    The fields from `prose` on are as in `Reading`.
    """

    requirement: PlacementRequirement | None = None
    applied_terms: tuple[str, ...] = ()
    model: Model | None = None
    possible_model: str = ""
    context: int = 0
    demand: Demand | None = None
    tools: tuple[str, ...] = ()
    backends: tuple[str, ...] = ()
    wants_gpu: bool | None = None
    is_cpu_work: bool = False
    compiles: bool = False
    prose: str = ""
    unread: tuple[str, ...] = ()
    unsized_models: tuple[str, ...] = ()
    conditions: tuple[UnappliedCondition, ...] = ()
    rest: str = ""

    @property
    def is_empty(self) -> bool:
        needs = (self.requirement, self.model, self.context, self.demand, self.tools, self.backends, self.conditions)
        return not (any(needs) or self.is_cpu_work) and self.wants_gpu is None


def is_command_line(text: str) -> bool:
    return _COMMAND_LINE.search(text) is not None


def parse_needs(text: str) -> ParsedNeeds:
    """Parses the needs that a one-line task description states, and the conditions that cannot be applied.

    Raises:
        CapabilityError: the description contains an invalid term of a requirement.
    """
    # 1. Cut explicit conditions on nodes (`os=linux`) out of the text, and then amounts that are no request.
    is_command = is_command_line(text)
    matches = () if is_command else _TERM.finditer(text)
    terms = [match[0].rstrip(".;") for match in matches if match[1] is None or lookup_label(match[1]) is not None]
    for term in terms:
        text = text.replace(term, "")
    lower = text.lower()
    cleaned, misleading_amounts = cut_misleading_amounts(
        _OTHER_THING.sub(GAP, _FLAG_VALUE.sub(GAP, numerals_to_digits(lower)))
    )

    # 2. Add the conditions that phrases such as `on linux` imply.
    terms += [f"gpu[vendor={vendor}]" for vendor in _VENDOR.findall(cleaned)[:1]]
    if (backend := _NEEDED_BACKEND.match(cleaned)) and not _ON_CPU.search(lower):
        terms.append("gpu[vendor=nvidia]" if backend[1] == "cuda" else "gpu[vendor=amd]")
    terms += [term for term, pattern in _IMPLIED_TERMS.items() if pattern.search(cleaned)]

    # 3. Parse the model, and whether the work wants a GPU. Skip the name in `compile whisper`, which is not run.
    model = parse_model(text)
    context, context_phrase = parse_context_length(lower)
    without_compiled = _COMPILED.sub("", lower)
    wants_gpu = None
    if _ON_CPU.search(lower):
        wants_gpu = False
    elif _GPU_ITSELF.search(lower) or _GPU_WORK.search(without_compiled):
        wants_gpu = True

    # 4. Collect the conditions that shoal cannot apply (`up to 8 gpus`). Skip a command line's own arguments.
    text_with_amounts = _ON_CPU.sub(GAP, cleaned)
    text_with_conditions = _COMMAND_LINE_PART.sub(GAP, text_with_amounts) if is_command else text_with_amounts
    unapplied = find_unapplied_conditions(text_with_conditions, _without_parsed_phrases)
    # `the cheapest gpu` is a preference that cannot be applied, but it still asks for a GPU.
    if any(each.keyword == "prefer" and _GPU_ITSELF.search(each.words) for each in unapplied):
        text_with_amounts += f"{GAP} a gpu"
    prose = _COMMAND_LINE.split(cleaned, maxsplit=1)[0]
    return ParsedNeeds(
        requirement=parse_requirement(", ".join(dict.fromkeys(terms))) if terms else None,
        applied_terms=tuple(terms),
        model=model,
        possible_model=find_possible_model_name(text),
        context=context,
        demand=parse_demand(text_with_amounts) or None,
        tools=_find_tools(without_compiled),
        backends=tuple(_BACKEND.findall(lower)),
        wants_gpu=wants_gpu,
        is_cpu_work=_CPU_WORK.search(lower) is not None,
        compiles=without_compiled != lower,
        prose=prose,
        unread=() if model is None else find_unread_model_settings(lower.replace(context_phrase or GAP, GAP)),
        unsized_models=find_unsized_model_names(text) if model is None else (),
        conditions=(*misleading_amounts, *unapplied, *find_resource_flags(lower), *model_conditions(text)),
        rest=_without_parsed_phrases(text_with_conditions),
    )


def _without_parsed_phrases(text: str) -> str:
    """Returns a lower-case description with `GAP` in place of the amounts and platforms that `parse_needs` uses."""
    sizes = _AMOUNT.finditer(text)
    parsed = [size for size in sizes if _classify_memory_amount(text[: size.start()], text[size.end() :])]
    # Of several counts, the parser uses the first. One with another number stays in the text.
    for counts in (_find_gpu_counts(text), _find_core_counts(text)):
        parsed += (count for count in counts if parse_count(count[1]) == parse_count(counts[0][1]))
    for pattern in (_HALF_A_GPU, *_IMPLIED_TERMS.values()):
        parsed += pattern.finditer(text)
    for match in parsed:
        text = text[: match.start()] + GAP * len(match[0]) + text[match.end() :]
    return text


def _find_core_counts(text: str) -> list[re.Match[str]]:
    return [match for match in _CORES.finditer(text) if not match[0].endswith("threads") or _ABOUT_CPUS.search(text)]


def _find_gpu_counts(text: str) -> list[re.Match[str]]:
    return [match for match in _GPUS.finditer(text) if not _JOINING.search(match[0], len(match[1]))]


def parse_if_requirement(text: str) -> PlacementRequirement | None:
    """Parses a task's description as a requirement, such as `os=linux, rack=a`. Returns None if it is prose.

    Raises:
        CapabilityError: the text is meant as a requirement, but is not a valid one.
    """
    first_label = _KEY.match(text)
    if first_label is None:
        return None
    # The pattern matches an operator after the first label: `=`, ` >`, `[`, ` not in (`.
    has_operator = re.match(r"\s*[<>=!~\[]|\s+(?:not\s+)?in\s*\(", text[first_label.end() :]) is not None
    try:
        requirement = parse_requirement(text)
    except CapabilityError:
        # Raise only if the text is clearly meant as a requirement. It is not if it has two words in a row (`os=linux
        # please`), or if it begins with an unknown label, which may be a shell variable (`DEBUG=1`).
        has_only_terms = not re.search(r"\w\s+\w", text)
        is_known = lookup_label(first_label[1]) is not None or first_label[1] == "gpu" or _NUMBER.search(text)
        if has_operator and has_only_terms and is_known:
            raise
        return None
    # Any single word, such as `build`, is a valid requirement: a test for a label of that name. So accept a text
    # without operators only if all its labels are ones that shoal defines.
    if has_operator or _SYNTAX.search(text) or all(map(lookup_label, requirement.label_keys)):
        return requirement
    return None


def parse_demand(text: str) -> Demand:
    """Returns the CPU cores, memory, GPUs and GPU memory that a lower-case description asks for.

    Numerals must be digits. Of several counts of GPUs or cores, the first applies.
    """
    mb_by_kind = _parse_memory_amounts(text)
    gpu_counts = [match[1] for match in _find_gpu_counts(text)] + _NPROC_PER_NODE.findall(text)
    gpus = parse_count(gpu_counts[0]) if gpu_counts else 0
    gpu_milli = gpus * MILLI_PER_UNIT
    if _HALF_A_GPU.search(text):
        gpu_milli = MILLI_PER_UNIT // 2

    # A demand holds the memory per GPU, so divide a stated total (`2 gpus with 48gb in total`), rounding up.
    gpu_memory_mb = mb_by_kind.get("gpu", 0)
    # The pattern matches either word anywhere in the text: `in total`, `together`.
    if gpus and re.search(r"\b(?:total|together)\b", text):
        gpu_memory_mb = (gpu_memory_mb + gpus - 1) // gpus

    cores = _find_core_counts(text)
    return Demand(
        cpus_milli=parse_count(cores[0][1]) * MILLI_PER_UNIT if cores else 0,
        memory_mb=mb_by_kind.get("ram", 0),
        gpu_milli=gpu_milli,
        gpu_memory_mb=gpu_memory_mb,
    )


def _parse_memory_amounts(text: str) -> dict[str, int]:
    """Returns the largest size in MiB that a lower-case description gives for each kind of memory, "ram" or "gpu"."""
    largest_mb: dict[str, int] = {}
    for match in _AMOUNT.finditer(text):
        number, prefix, suffix = match.groups()
        if kind := _classify_memory_amount(text[: match.start()], text[match.end() :]):
            # A card that is sold as `24 gigs` has slightly less than 24 GiB.
            unit = prefix.upper() + ("B" if suffix == "b" or (kind == "gpu" and suffix != "ib") else "iB")
            mb = int(float(number.replace(",", ".")) * UNITS[unit] / MEBIBYTE)
            largest_mb[kind] = max(mb, largest_mb.get(kind, 0))
    return largest_mb


def _classify_memory_amount(before: str, after: str) -> str:
    """Decides from the text before and after a size whether it is GPU memory ("gpu") or main memory ("ram").

    Returns "" for any other size, such as that of a file.
    """
    ram = _RAM_AFTER.match(after)
    if _GPU_AFTER.match(after):
        return "gpu"
    if _NOT_MEMORY.match(after):
        return ""
    if _GPU_BEFORE.search(before) and not (ram and ram[1] == "ram"):
        return "gpu"
    return "ram" if ram or _RAM_BEFORE.search(before) else ""


def _find_tools(text: str) -> tuple[str, ...]:
    """Returns the programs that the text names, such as `ffmpeg`. Only programs that nodes check for are recognised."""
    tools = (
        match[0]
        for match in _COMMAND.finditer(text)
        if tool_label(match[0]) in LABELS
        and (match[0] not in _EVERYDAY_WORD_TOOLS or _ARGUMENT.match(text, match.end()))
    )
    return tuple(dict.fromkeys(tools))
