"""Reads a model from a sentence: its name, its context, its engine, and if it is tuned.

The commands of engines are read by `engine_commands`.
"""

from __future__ import annotations

import functools
import re

import attrs

from ..models.model import Engine, Model, Tuning
from ..models.name_parser import (
    CONTEXT_LENGTH,
    MODEL_SIZE,
    NUMBER_PATTERN,
    model_from_name,
    parse_quantisation,
    parse_token_count,
)
from ..models.need import BITS_PER_WEIGHT, DEFAULT_QUANTISATION, parameter_count
from .normalising import normalise_words
from .unparsed_terms import NON_WEIGHT_TYPE_PHRASE

_ENGINES = {
    "vllm": Engine.VLLM,
    **dict.fromkeys(("llama cpp", "llama cli", "llama server"), Engine.LLAMA_CPP),
    "ollama": Engine.OLLAMA,
}

_CONTEXTS = (
    re.compile(rf"(?<![\w.-]){CONTEXT_LENGTH}[- ](?:tokens?[- ](?:of )?)?(?:context|ctx)\b"),
    re.compile(
        rf"(?:\bcontext|[-_ ]ctx|max.model.len|(?<!\S)-c)(?:[-_ ](?:length|size|window))?(?: of)?[ =:]+"
        rf"{CONTEXT_LENGTH}\b"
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

_SPELLED_SIZE = re.compile(rf"\b({NUMBER_PATTERN})[- ](?:billion|b\b)", re.IGNORECASE)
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


def parse_context_length(text: str) -> tuple[int, str]:
    """Returns the context length that a lower-case sentence gives, and its words; 0 if it gives none."""
    found = next((match for pattern in _CONTEXTS if (match := pattern.search(text))), None)
    return (0, "") if found is None else (parse_token_count(found[1] + found[2]) or 0, found[0])


def parse_model(sentence: str) -> Model | None:
    """Returns the model that a sentence names, by its size or behind `--model`."""
    sentence = _SPELLED_SIZE.sub(r"\1b", sentence)
    words = [word.rstrip(".:") for word in _WORD.findall(sentence)]
    for before, word, after in zip(["", *words], words, [*words[1:], ""], strict=False):
        if _has_model_size(word, after.lower()):
            is_bare = MODEL_SIZE.fullmatch(word.lower()) is not None
            has_family = is_bare and before[:1].isalpha() and before.lower().rpartition("-")[2] not in _NO_FAMILY
            return with_stated_quantisation(
                model_from_name(f"{before}:{word}" if has_family else word), sentence.lower()
            )
    named = _NAMED.search(sentence)
    return None if named is None else with_stated_quantisation(model_from_name(named[1]), sentence.lower())


def find_additional_models(sentence: str) -> list[str]:
    """Returns the words with a model's size, except for the model that `parse_model` takes."""
    words = [word.rstrip(".:") for word in _WORD.findall(_SPELLED_SIZE.sub(r"\1b", sentence))]
    sized = [word for word, after in zip(words, [*words[1:], ""], strict=False) if _has_model_size(word, after.lower())]
    return [word for word in sized[1:] if model_from_name(word).parameters != model_from_name(sized[0]).parameters]


def find_possible_model_name(sentence: str) -> str:
    """Returns the word behind `run` or `serve`, or "". It is a model only if an engine in the cluster has it."""
    match = _RUN.search(sentence)
    return "" if match is None else match[1]


def _has_model_size(word: str, next_word: str) -> bool:
    """Returns True if the word has a model's size. `30m` and `2t` are more often a time and a disk."""
    units = {size[3] for size in MODEL_SIZE.finditer(word.lower().rpartition("/")[2])}
    if "b" in units:
        return next_word not in _COUNTED
    is_name = re.search(r"[a-zA-Z][\w.]*(?::[0-9.]+[mt]|-[0-9]{2,3}M)\b", word) is not None
    return bool(units) and (is_name or next_word.startswith(("model", "param")))


def with_stated_quantisation(model: Model, sentence: str) -> Model:
    """Applies a quantisation that stands beside the name. The name then shows it, as it is another file.

    Of other files that were read, the parameters and the layers still count.
    """
    quantisation = parse_quantisation(NON_WEIGHT_TYPE_PHRASE.sub(" ", sentence.replace(model.name.lower(), " ")))
    if not quantisation or (model.weights_mb and _is_same_quantisation(quantisation, model.quantisation.upper())):
        return model
    name = model.name if quantisation == DEFAULT_QUANTISATION else f"{model.name}-{quantisation.lower()}"
    model = attrs.evolve(model, parameters=parameter_count(model), is_count_guessed=not model.has_parameter_count)
    return attrs.evolve(model, name=name, quantisation=quantisation, weights_mb=0, bits=0)


def _is_same_quantisation(said: str, of_files: str) -> bool:
    """Returns True if the words mean the files' own quantisation, as `4bit` does for Q4_K_M or AWQ."""
    return said == of_files or (
        said.endswith("BIT") and int(BITS_PER_WEIGHT[said]) == int(BITS_PER_WEIGHT.get(of_files, 0))
    )


def with_stated_tuning_and_engine(sentence: str, model: Model, engine: Engine | None = None) -> Model:
    """Returns the model with the use that a lower-case sentence describes: fine-tuning, and its engine."""
    tuning = model.tuning or next((method for method, pattern in _TUNINGS if pattern.search(sentence)), None)
    words = f" {normalise_words(sentence.replace(model.name.lower(), ' ') if model.name else sentence)} "
    engine = engine or model.engine or next((known for name, known in _ENGINES.items() if f" {name} " in words), None)
    is_unquantised = engine is Engine.VLLM and not (model.quantisation or model.weights_mb)
    return attrs.evolve(
        model, tuning=tuning, engine=engine, quantisation="BF16" if is_unquantised else model.quantisation
    )
