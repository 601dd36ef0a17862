"""Reads the figures of a model from its files: GGUF, or a Hugging Face folder.

The result is the `model` of a task as a map. A figure that the files lack is left out, and the agent assumes the usual
one. Errors are OSError, or ValueError with the file's name and the cause.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ....capabilities.engines.gguf_shape import architecture_metadata, shape_from_gguf
from ....capabilities.engines.model_shape import MAX_LAYERS, MAX_SUM, ModelShape
from .config import LayerKind, ModelConfig
from .folder import Folder, LocalFolder
from .gguf import FILE_TYPES, GgufHeader, read_header
from .parameters import mean_bits, parameters_of, quantisation_of
from .weights import IncompleteError, is_weights, is_whole, weights_bytes

Described = dict[str, Any]

# Mistral's own format has the second.
_CONFIGS = ("config.json", "params.json")
_NAME_CHARACTERS = 128
_PART = re.compile(r"(.*)-[0-9]{5}-of-([0-9]{5})\.gguf")
# llama.cpp and ollama take this one of a repository's files.
_USUAL_QUANTISATION = "Q4_K_M"
_CHOICES_SHOWN = 12
# A small model whose configuration names no type is from the time of 32-bit weights.
_SMALL = 10**9
# Limits of what an agent takes: the dimensions of attention, and a context.
_MAX_DIMENSION, _MAX_CONTEXT = 1 << 20, 1 << 32


class NoModelError(ValueError):
    """The folder does not have the model that was asked for."""


def figures_of(given: str) -> Described:
    """Returns the figures of the model in a folder, a GGUF file, a file of weights, or the folder of a JSON file."""
    path = Path(given)
    if path.is_dir():
        return _of_folder(LocalFolder(path), _folder_name(path))
    folder = LocalFolder(path.parent)
    folder.open(path.name).close()
    if path.suffix.lower() == ".json":
        return _configured(folder, _folder_name(path.parent), path.name)
    if is_weights(path.name) and not _is_gguf(folder, path.name):
        is_whole(folder, path.name)
        return _known(path.stem, ModelShape(), weights_mb=_mebibytes(path.stat().st_size))
    return _gguf(folder, path.name)


def repository_figures(folder: Folder, name: str, quantisation: str) -> Described:
    """Returns the figures of a repository, at the hub or in its cache. An engine would fetch what the cache lacks."""
    files = list(_gguf_models(folder))
    if not quantisation and (not files or any(map(is_weights, folder.files))):
        return _of_folder(folder, name, may_lack=True)
    word = re.compile(rf"(?<![a-z0-9]){re.escape(quantisation or _USUAL_QUANTISATION)}(?![a-z0-9_])", re.IGNORECASE)
    chosen = sorted((pair for pair in files if word.search(pair[1])), key=lambda pair: len(pair[1]))
    if chosen or (len(files) == 1 and not quantisation):
        return _gguf(*(chosen or files)[0]) | {"name": _name(f"{name}:{quantisation}".rstrip(":"))}
    have = ", ".join(file for _, file in files[:_CHOICES_SHOWN]) + ", ..." * (len(files) > _CHOICES_SHOWN)
    wanted = quantisation or f"{_USUAL_QUANTISATION}; name another as {name}:QUANT"
    raise NoModelError(f"{folder.where()} has no GGUF file of {wanted}" + (f"; it has {have}" if have else ""))


def _of_folder(folder: Folder, name: str, *, may_lack: bool = False) -> Described:
    files = _own_gguf_models(folder)
    config = next((config for config in _CONFIGS if config in folder.files), "")
    if not files or any(map(is_weights, folder.files)):
        return _configured(folder, name, config, may_lack=may_lack)
    if len(files) > 1:
        raise ValueError(f"the folder {folder.where()} has {len(files)} GGUF models; name one file")
    return _gguf(folder, files[0])


def _own_gguf_models(folder: Folder) -> list[str]:
    """Returns the first file of each model. A projector for images and a calibration matrix are none."""
    files = (name for name in folder.files if name.endswith(".gguf") and not re.search("mmproj|^imatrix", name))
    return list(dict.fromkeys(next(_parts(name)) for name in files))


def _gguf_models(folder: Folder) -> Iterator[tuple[Folder, str]]:
    """Yields the models of a repository, which keeps large ones in a folder each."""
    return ((each, name) for each in (folder, *folder.folders.values()) for name in _own_gguf_models(each))


def _parts(name: str) -> Iterator[str]:
    """Yields all files of a model that is split as `NAME-00001-of-00003.gguf`; otherwise the file itself."""
    split = _PART.fullmatch(name)
    if split is None or not int(split[2]):
        return iter((name,))
    return (f"{split[1]}-{part:05}-of-{split[2]}.gguf" for part in range(1, int(split[2]) + 1))


def _is_gguf(folder: Folder, name: str) -> bool:
    with folder.open(name) as file:
        return file.read(4) == b"GGUF"


def _header(folder: Folder, name: str) -> GgufHeader:
    with folder.open(name) as file:
        try:
            return read_header(file)
        except ValueError as error:
            raise ValueError(f"{folder.where(name)} is not a valid GGUF file: {error}") from None


def _gguf(folder: Folder, name: str) -> Described:
    headers = (_header(folder, part) for part in _parts(name))
    metadata, parameters, size = next(headers)
    for header in headers:
        parameters, size = parameters + header.parameters, size + header.size
    if parameters > MAX_SUM:
        raise ValueError(f"{folder.where(name)} is not a valid GGUF file: its tensors have {parameters} parameters")
    keys, split = architecture_metadata(metadata), _PART.fullmatch(name)
    layers = min(keys.number("block_count"), MAX_LAYERS) or 1
    heads = max(keys.numbers_by_layer("attention.head_count", layers))
    length = keys.number("embedding_length") // heads if heads else 0
    tokens = metadata.get("tokenizer.ggml.tokens")
    return _known(
        split[1] if split else name.removesuffix(".gguf"),
        shape_from_gguf(metadata, tokens if isinstance(tokens, int) and 0 < tokens < _MAX_CONTEXT else 0),
        (
            keys.number("block_count"),
            heads,
            -(-sum(keys.numbers_by_layer("attention.head_count_kv", layers, heads)) // layers),
            keys.number("attention.key_length") or length,
            keys.number("attention.value_length") or length,
        ),
        weights_mb=_mebibytes(size),
        parameters=parameters,
        quantisation=FILE_TYPES.get(metadata.get("general.file_type", -1)),
        max_context=keys.number("context_length"),
    )


def _configured(folder: Folder, name: str, file: str, *, may_lack: bool = False) -> Described:
    """`file`: the configuration, or empty. `may_lack`: missing weights count with the size that they will have."""
    config = ModelConfig(folder.json(file) if file else {})
    try:
        size = weights_bytes(folder)
    except IncompleteError as error:
        if not may_lack:
            raise
        size = error.size
    parts = parameters_of(config)
    parameters = 0 if size else min(MAX_SUM, sum(parts))
    if not (size or parameters):
        # Exports such as ONNX have a folder of their own. Folders with a configuration are other models.
        others = (other for other in folder.folders.values() if not any(map(other.files.get, _CONFIGS)))
        size = max(map(weights_bytes, others), default=0) if file else 0
    if not (size or parameters):
        if file:
            raise NoModelError(f"{folder.where(file)} gives no size of a model, and its folder has no weights")
        raise NoModelError(f"the folder {folder.where()} has neither config.json nor a GGUF file, and no other weights")
    quantisation = quantisation_of(config, name)
    if parameters and not quantisation:
        quantisation = "F32" if parameters < _SMALL else "BF16"
    kv_heads, key, value = config.attention(LayerKind.FULL)
    return _known(
        name,
        config.shape,
        (len(config.kinds), config.heads, kv_heads, key, value or config.number("kv_lora_rank")),
        weights_mb=_mebibytes(size),
        parameters=parameters,
        quantisation=quantisation,
        bits=parameters and mean_bits(config, parts, quantisation),
        max_context=min(config.max_context, _MAX_CONTEXT),
    )


def _known(name: str, shape: ModelShape | None, attention: tuple[int, ...] = (), **figures: object) -> Described:
    """Returns the figures that are known. Agents of release 0.2 know no shape, and compute with `attention`."""
    if max(attention, default=0) <= _MAX_DIMENSION:
        figures |= zip(("layers", "heads", "kv_heads", "key_length", "value_length"), attention, strict=False)
    known = {key: value for key, value in {"name": _name(name).strip(), **figures}.items() if value}
    return (
        known if shape is None else known | {"shape": {key: value for key, value in shape._asdict().items() if value}}
    )


def _folder_name(path: Path) -> str:
    """Returns the name of a model's folder. Hugging Face's cache has it as `models--OWNER--NAME/snapshots/COMMIT`."""
    folder = path.absolute()
    return folder.parent.parent.name.rpartition("--")[2] if folder.parent.name == "snapshots" else folder.name


def _name(text: str) -> str:
    return "".join(character if character.isprintable() else "?" for character in text[:_NAME_CHARACTERS])


def _mebibytes(size: int) -> int:
    return -(-size >> 20)
