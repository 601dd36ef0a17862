"""Reads a model's figures (size, layers, quantisation and so on) from GGUF files or a Hugging Face folder.

The result is the map that a placement task has in its field `model`. A figure that the files lack is omitted, and the
agent then assumes a typical value. The functions raise OSError, or ValueError with the file's name and the cause.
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

# The names of a model's configuration file. Mistral's own format uses `params.json`.
_CONFIG_FILE_NAMES = ("config.json", "params.json")
_MAX_NAME_LENGTH = 128
_GGUF_PART_NAME = re.compile(r"(.*)-[0-9]{5}-of-([0-9]{5})\.gguf")
# The quantisation that llama.cpp and ollama choose by default among the GGUF files of a repository.
_DEFAULT_QUANTISATION = "Q4_K_M"
_MAX_FILES_IN_ERROR = 12
# A model with fewer parameters than this, and no data type in its configuration, is assumed to be old enough to have
# 32-bit weights.
_SMALL_MODEL_PARAMETERS = 10**9
# The agent rejects a larger number of layers or heads, or a larger key or value length.
_MAX_DIMENSION = 1 << 20
# The agent rejects a context length above this number of tokens.
_MAX_CONTEXT = 1 << 32


class NoModelError(ValueError):
    """The folder does not have the model that was asked for."""


def figures_of(model_path: str) -> Described:
    """Returns the size and dimensions of the model at a local path.

    The path may be a folder, a GGUF file, another weights file, or a JSON configuration in the model's folder.
    """
    path = Path(model_path)
    if path.is_dir():
        return _read_folder_figures(LocalFolder(path), _model_name_from_folder(path))
    folder = LocalFolder(path.parent)
    # Open the file once, so that a missing or unreadable file is reported as such.
    folder.open(path.name).close()
    if path.suffix.lower() == ".json":
        return _read_hugging_face_figures(folder, _model_name_from_folder(path.parent), path.name)
    if is_weights(path.name) and not _is_gguf(folder, path.name):
        # Call this only for its error: it raises ValueError if the weights file is damaged.
        is_whole(folder, path.name)
        return _build_figures_map(path.stem, ModelShape(), weights_mb=_bytes_to_mib_rounded_up(path.stat().st_size))
    return _read_gguf_figures(folder, path.name)


def repository_figures(folder: Folder, name: str, quantisation: str) -> Described:
    """Returns the figures of a repository, at the hub or in its cache. An engine would fetch what the cache lacks."""
    files = list(_iter_repository_gguf_models(folder))
    if not quantisation and (not files or any(map(is_weights, folder.files))):
        return _read_folder_figures(folder, name, may_lack=True)
    word = re.compile(rf"(?<![a-z0-9]){re.escape(quantisation or _DEFAULT_QUANTISATION)}(?![a-z0-9_])", re.IGNORECASE)
    chosen = sorted((pair for pair in files if word.search(pair[1])), key=lambda pair: len(pair[1]))
    if chosen or (len(files) == 1 and not quantisation):
        return _read_gguf_figures(*(chosen or files)[0]) | {"name": _name(f"{name}:{quantisation}".rstrip(":"))}
    have = ", ".join(file for _, file in files[:_MAX_FILES_IN_ERROR]) + ", ..." * (len(files) > _MAX_FILES_IN_ERROR)
    wanted = quantisation or f"{_DEFAULT_QUANTISATION}; name another as {name}:QUANT"
    raise NoModelError(f"{folder.where()} has no GGUF file of {wanted}" + (f"; it has {have}" if have else ""))


def _read_folder_figures(folder: Folder, name: str, *, may_lack: bool = False) -> Described:
    """Returns the size and dimensions of the model in a folder, which has Hugging Face weights or one GGUF model.

    If the folder has both, the Hugging Face weights are used.
    """
    files = _list_gguf_models(folder)
    config = next((config for config in _CONFIG_FILE_NAMES if config in folder.files), "")
    if not files or any(map(is_weights, folder.files)):
        return _read_hugging_face_figures(folder, name, config, may_lack=may_lack)
    if len(files) > 1:
        raise ValueError(f"the folder {folder.where()} has {len(files)} GGUF models; name one file")
    return _read_gguf_figures(folder, files[0])


def _list_gguf_models(folder: Folder) -> list[str]:
    """Returns the name of the first file of each GGUF model directly in the folder.

    Image projectors (mmproj) and calibration matrices (imatrix) are GGUF files but not models, so they are skipped.
    """
    files = (name for name in folder.files if name.endswith(".gguf") and not re.search("mmproj|^imatrix", name))
    return list(dict.fromkeys(next(_parts(name)) for name in files))


def _iter_repository_gguf_models(folder: Folder) -> Iterator[tuple[Folder, str]]:
    """Yields the folder and the first file's name of each GGUF model in a repository.

    Direct subfolders are searched too, because repositories keep each large model in a subfolder.
    """
    return (
        (candidate, name) for candidate in (folder, *folder.folders.values()) for name in _list_gguf_models(candidate)
    )


def _parts(name: str) -> Iterator[str]:
    """Yields the names of all parts of a split GGUF model (`NAME-00001-of-00003.gguf`), or just `name` if unsplit."""
    split = _GGUF_PART_NAME.fullmatch(name)
    if split is None or not int(split[2]):
        return iter((name,))
    return (f"{split[1]}-{part:05}-of-{split[2]}.gguf" for part in range(1, int(split[2]) + 1))


def _is_gguf(folder: Folder, name: str) -> bool:
    with folder.open(name) as file:
        return file.read(4) == b"GGUF"


def _read_gguf_header(folder: Folder, name: str) -> GgufHeader:
    with folder.open(name) as file:
        try:
            return read_header(file)
        except ValueError as error:
            raise ValueError(f"{folder.where(name)} is not a valid GGUF file: {error}") from None


def _read_gguf_figures(folder: Folder, name: str) -> Described:
    headers = (_read_gguf_header(folder, part) for part in _parts(name))
    metadata, parameters, size = next(headers)
    for header in headers:
        parameters, size = parameters + header.parameters, size + header.size
    if parameters > MAX_SUM:
        raise ValueError(f"{folder.where(name)} is not a valid GGUF file: its tensors have {parameters} parameters")
    keys, split = architecture_metadata(metadata), _GGUF_PART_NAME.fullmatch(name)
    layers = min(keys.number("block_count"), MAX_LAYERS) or 1
    heads = max(keys.numbers_by_layer("attention.head_count", layers))
    length = keys.number("embedding_length") // heads if heads else 0
    tokens = metadata.get("tokenizer.ggml.tokens")
    return _build_figures_map(
        split[1] if split else name.removesuffix(".gguf"),
        shape_from_gguf(metadata, tokens if isinstance(tokens, int) and 0 < tokens < _MAX_CONTEXT else 0),
        (
            keys.number("block_count"),
            heads,
            -(-sum(keys.numbers_by_layer("attention.head_count_kv", layers, heads)) // layers),
            keys.number("attention.key_length") or length,
            keys.number("attention.value_length") or length,
        ),
        weights_mb=_bytes_to_mib_rounded_up(size),
        parameters=parameters,
        quantisation=FILE_TYPES.get(metadata.get("general.file_type", -1)),
        max_context=keys.number("context_length"),
    )


def _read_hugging_face_figures(folder: Folder, name: str, config_file: str, *, may_lack: bool = False) -> Described:
    """Returns the size and dimensions of a model in Hugging Face's format."""
    config = ModelConfig(folder.json(config_file) if config_file else {})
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
        others = (other for other in folder.folders.values() if not any(map(other.files.get, _CONFIG_FILE_NAMES)))
        size = max(map(weights_bytes, others), default=0) if config_file else 0
    if not (size or parameters):
        if config_file:
            raise NoModelError(f"{folder.where(config_file)} gives no size of a model, and its folder has no weights")
        raise NoModelError(f"the folder {folder.where()} has neither config.json nor a GGUF file, and no other weights")
    quantisation = quantisation_of(config, name)
    if parameters and not quantisation:
        quantisation = "F32" if parameters < _SMALL_MODEL_PARAMETERS else "BF16"
    kv_heads, key, value = config.attention(LayerKind.FULL)
    return _build_figures_map(
        name,
        config.shape,
        (len(config.kinds), config.heads, kv_heads, key, value or config.number("kv_lora_rank")),
        weights_mb=_bytes_to_mib_rounded_up(size),
        parameters=parameters,
        quantisation=quantisation,
        bits=parameters and mean_bits(config, parts, quantisation),
        max_context=min(config.max_context, _MAX_CONTEXT),
    )


def _build_figures_map(
    name: str, shape: ModelShape | None, attention: tuple[int, ...] = (), **figures: object
) -> Described:
    """Returns the figures that are known. Agents of release 0.2 know no shape, and compute with `attention`."""
    if max(attention, default=0) <= _MAX_DIMENSION:
        figures |= zip(("layers", "heads", "kv_heads", "key_length", "value_length"), attention, strict=False)
    known = {key: value for key, value in {"name": _name(name).strip(), **figures}.items() if value}
    return (
        known if shape is None else known | {"shape": {key: value for key, value in shape._asdict().items() if value}}
    )


def _model_name_from_folder(path: Path) -> str:
    """Returns a model's name, derived from the path of its folder.

    This is the folder's name, except in the Hugging Face cache, where the path is
    `models--OWNER--NAME/snapshots/COMMIT`.
    """
    folder = path.absolute()
    return folder.parent.parent.name.rpartition("--")[2] if folder.parent.name == "snapshots" else folder.name


def _name(text: str) -> str:
    return "".join(character if character.isprintable() else "?" for character in text[:_MAX_NAME_LENGTH])


def _bytes_to_mib_rounded_up(size_bytes: int) -> int:
    return -(-size_bytes >> 20)
