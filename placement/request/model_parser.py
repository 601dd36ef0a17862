"""Reads a model from a sentence: its name, its context, its engine, and if it is tuned.

The commands of engines are read by `engine_commands`.
"""

from __future__ import annotations

import functools
import re

import attrs

from ..models.model import Engine, Model, Tuning
from ..models.name_parser import NUMBER, SIZE, TOKENS, model_named, quantisation_in, read_tokens
from ..models.need import BITS, USUAL_QUANTISATION, parameters_of
from .normalising import words_of
from .unparsed_terms import NOT_OF_WEIGHTS

_ENGINES = {
    "vllm": Engine.VLLM,
    **dict.fromkeys(("llama cpp", "llama cli", "llama server"), Engine.LLAMA_CPP),
    "ollama": Engine.OLLAMA,
}

_CONTEXTS = (
    re.compile(rf"(?<![\w.-]){TOKENS}[- ](?:tokens?[- ](?:of )?)?(?:context|ctx)\b"),
    re.compile(
        rf"(?:\bcontext|[-_ ]ctx|max.model.len|(?<!\S)-c)(?:[-_ ](?:length|size|window))?(?: of)?[ =:]+{TOKENS}\b"
    ),
    re.compile(r"(?<!\S)([0-9]{1,4})(k) tokens\b"),
    re.compile(r"\bwith ([0-9]{4,7})() tokens(?:,|$)"),
    re.compile(r"(?<!\S)(2|4|8|16|32|64|128|256|512)(k)(?:,|$)"),
)

_TUNINGS = (
    (Tuning.QLORA, re.compile(r"\bq-?lora\b")),
    (Tuning.FULL, re.compile(r"\bfull(?:y|[- ]parameter)? (?:fine|sft|train)|\bpre-?train|\bfrom scratch|\(full\)")),
    (Tuning.FULL, re.compile(r"\b(?:tun(?:e|ing)|train(?:ing)?) all (?:the )?(?:parameters|weights)\b")),
    # LoRA is what most people mean by fine-tuning. The answer says that it was assumed.
    (Tuning.LORA, re.compile(r"\bfine[- ]?tun(?:e|ing)\b|(?<![\w-])lora\b(?! adapter)|^train(?:ing)?\b|\btrain an?\b")),
    (Tuning.LORA, re.compile(r"(?<!\S)(?:sft|dpo|grpo) (?:on|of|train)")),
)

_SPELLED_SIZE = re.compile(rf"\b({NUMBER})[- ](?:billion|b\b)", re.IGNORECASE)
_WORD = re.compile(r"[\w./:@+-]+")
_NAMED = re.compile(r"(?:\bollama pull|--model)[ =]([\w./][\w./:@+-]*)", re.IGNORECASE)
_RUN = re.compile(r"\b(?:run|serve|load|chat with) ([\w][\w./:@+-]*)", re.IGNORECASE)
_NO_FAMILY = frozenset(("a", "an", "the", "my", "of", "on", "with", "for", "run", "serve", "tune", "train", "local"))
_COUNTED = frozenset(("rows", "records", "tokens", "lines", "samples", "events"))

_MOVES = re.compile(
    r"(?:(?<!\S)|(?<=bin/))(?:(?:re-?|pre-?)?"
    r"(?:pull|push|(?:down|up|un)load|fetch|copy|clone|sync|mirror|move|delete|archive|transfer)(?:s|ing)?"
    r"|back ?up|rm|cp|mv|ls|du|tar|scp|rsync|wget|curl|aria2c|(?:sha[0-9]+|md5|check)sum|ollama (?:show|stop)):?(?!\S)"
    r"|\bdownload\w*\.(?:py|sh)\b|\bsnapshot_download\b"
)
# Words of `_USES` that do not use the model now. In `run ollama pull`, what runs is the download.
_NO_USE = re.compile(
    r"\b(?:run|start|launch) (?:the |a |ollama |hf |huggingface-cli |git )?(?:pull|download|clone|wget|curl|rsync)\b"
    r"|\b(?:docker|podman|uv|pipx) run(?= .*\b(?:hf|huggingface-cli) download\b)|\bfor (?:later )?inference\b"
)
_USES = re.compile(
    r"(?<![^\s;&|/])(?:run|serve|load|start|launch|deploy"
    r"|chat with|inference|generate|summari[sz]e|evaluate|benchmark|train|(?:fine-?)?tune|llama-server|llama-cli"
    r"|(?:with|using) (?:an? )?\S*[0-9]b\S*)(?![^\s,.])"
)


@functools.lru_cache(256)  # programs repeat a few tasks
def only_moves_files(sentence: str) -> bool:
    """Returns True if the sentence downloads, copies or removes its model, and does not also use it."""
    lower = sentence.lower()
    return _MOVES.search(lower) is not None and _USES.search(_NO_USE.sub("", lower)) is None


def context_in(text: str) -> tuple[int, str]:
    """Returns the context length that a lower-case sentence gives, and its words; 0 if it gives none."""
    found = next((match for pattern in _CONTEXTS if (match := pattern.search(text))), None)
    return (0, "") if found is None else (read_tokens(found[1] + found[2]) or 0, found[0])


def model_in(sentence: str) -> Model | None:
    """Returns the model that a sentence names, by its size or behind `--model`."""
    sentence = _SPELLED_SIZE.sub(r"\1b", sentence)
    words = [word.rstrip(".:") for word in _WORD.findall(sentence)]
    for before, word, after in zip(["", *words], words, [*words[1:], ""], strict=False):
        if _has_size(word, after.lower()):
            is_bare = SIZE.fullmatch(word.lower()) is not None
            has_family = is_bare and before[:1].isalpha() and before.lower().rpartition("-")[2] not in _NO_FAMILY
            return quantised_as_in(model_named(f"{before}:{word}" if has_family else word), sentence.lower())
    named = _NAMED.search(sentence)
    return None if named is None else quantised_as_in(model_named(named[1]), sentence.lower())


def other_models_in(sentence: str) -> list[str]:
    """Returns the words with a model's size, except for the model that `model_in` takes."""
    words = [word.rstrip(".:") for word in _WORD.findall(_SPELLED_SIZE.sub(r"\1b", sentence))]
    sized = [word for word, after in zip(words, [*words[1:], ""], strict=False) if _has_size(word, after.lower())]
    return [word for word in sized[1:] if model_named(word).parameters != model_named(sized[0]).parameters]


def possible_model_in(sentence: str) -> str:
    """Returns the word behind `run` or `serve`, or "". It is a model only if an engine in the cluster has it."""
    match = _RUN.search(sentence)
    return "" if match is None else match[1]


def _has_size(word: str, after: str) -> bool:
    """Returns True if the word has a model's size. `30m` and `2t` are more often a time and a disk."""
    units = {size[3] for size in SIZE.finditer(word.lower().rpartition("/")[2])}
    if "b" in units:
        return after not in _COUNTED
    is_name = re.search(r"[a-zA-Z][\w.]*(?::[0-9.]+[mt]|-[0-9]{2,3}M)\b", word) is not None
    return bool(units) and (is_name or after.startswith(("model", "param")))


def quantised_as_in(model: Model, sentence: str) -> Model:
    """Applies a quantisation that stands beside the name. The name then shows it, as it is another file.

    Of other files that were read, the parameters and the layers still count.
    """
    quantisation = quantisation_in(NOT_OF_WEIGHTS.sub(" ", sentence.replace(model.name.lower(), " ")))
    if not quantisation or (model.weights_mb and _describes(quantisation, model.quantisation.upper())):
        return model
    name = model.name if quantisation == USUAL_QUANTISATION else f"{model.name}-{quantisation.lower()}"
    model = attrs.evolve(model, parameters=parameters_of(model), is_count_guessed=not model.has_count)
    return attrs.evolve(model, name=name, quantisation=quantisation, weights_mb=0, bits=0)


def _describes(said: str, of_files: str) -> bool:
    """Returns True if the words mean the files' own quantisation, as `4bit` does for Q4_K_M or AWQ."""
    return said == of_files or (said.endswith("BIT") and int(BITS[said]) == int(BITS.get(of_files, 0)))


def used_as_in(sentence: str, model: Model, engine: Engine | None = None) -> Model:
    """Returns the model with the use that a lower-case sentence describes: fine-tuning, and its engine."""
    tuning = model.tuning or next((method for method, pattern in _TUNINGS if pattern.search(sentence)), None)
    words = f" {words_of(sentence.replace(model.name.lower(), ' ') if model.name else sentence)} "
    engine = engine or model.engine or next((known for name, known in _ENGINES.items() if f" {name} " in words), None)
    is_unquantised = engine is Engine.VLLM and not (model.quantisation or model.weights_mb)
    return attrs.evolve(
        model, tuning=tuning, engine=engine, quantisation="BF16" if is_unquantised else model.quantisation
    )
