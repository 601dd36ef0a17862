"""Parses the command line of an inference engine, using a table of flags for each engine.

It is used for task descriptions, for the commands of jobs, and for the processes of running servers. The CLI imports
this module, so it must be quick to import. The tables follow `--help` of ollama 0.24 and llama-server b9222, and the
argument parser of vLLM 0.35.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

OLLAMA, LLAMA_SERVER, VLLM = "ollama", "llama-server", "vllm"
# The lowest NVIDIA compute capability that vLLM supports; 705 means 7.5. The wheel of vLLM 0.36 has no kernels for
# older GPUs.
VLLM_MIN_COMPUTE = 705


class _FlagTable(NamedTuple):
    """The flags of an engine. Each string is a space-separated list of names.

    `settings`: maps each setting to the flags and environment variables that set it.
    `ignored`: flags that take a value, but do not affect the resources that the model needs.
    `switches`: flags that take no value. A switch that is also in `settings` gives its setting the value `on`.

    A flag that is not in the table may affect the resources needed, so it is reported in `EngineCommand.unread`.
    """

    settings: Mapping[str, str]
    ignored: str
    switches: str


FLAG_TABLES = {
    OLLAMA: _FlagTable(
        {
            "context": "OLLAMA_CONTEXT_LENGTH",
            "cache_type": "OLLAMA_KV_CACHE_TYPE",
            "flash_attention": "OLLAMA_FLASH_ATTENTION",
            "parallel": "OLLAMA_NUM_PARALLEL",
        },
        ignored="--format --keepalive --dimensions --width --height --steps --seed --negative",
        switches="--verbose --think --hidethinking --nowordwrap --insecure --truncate --experimental",
    ),
    LLAMA_SERVER: _FlagTable(
        {
            "model": "-m --model LLAMA_ARG_MODEL",
            "repository": "-hf -hfr --hf-repo LLAMA_ARG_HF_REPO",
            "file": "-hff --hf-file LLAMA_ARG_HF_FILE",
            "context": "-c --ctx-size LLAMA_ARG_CTX_SIZE",
            "key_type": "-ctk --cache-type-k LLAMA_ARG_CACHE_TYPE_K",
            "value_type": "-ctv --cache-type-v LLAMA_ARG_CACHE_TYPE_V",
            "flash_attention": "-fa --flash-attn LLAMA_ARG_FLASH_ATTN",
            "parallel": "-np --parallel LLAMA_ARG_N_PARALLEL",
            "gpu_layers": "-ngl --gpu-layers --n-gpu-layers LLAMA_ARG_N_GPU_LAYERS",
            "devices": "-dev --device LLAMA_ARG_DEVICE",
            "split": "-ts --tensor-split LLAMA_ARG_TENSOR_SPLIT",
            "alias": "-a --alias LLAMA_ARG_ALIAS",
            "host": "--host LLAMA_ARG_HOST",
            "port": "--port LLAMA_ARG_PORT",
            "prefix": "--api-prefix LLAMA_ARG_API_PREFIX",
            "certificate": "--ssl-cert-file LLAMA_ARG_SSL_CERT_FILE",
        },
        ignored="-t --threads -tb --threads-batch --threads-http -n --predict --n-predict -b --batch-size --keep -s"
        " --seed --temp --temperature --top-k --top-p --min-p --repeat-penalty --presence-penalty --frequency-penalty"
        " --samplers --rope-scaling --rope-scale --rope-freq-base --yarn-orig-ctx --api-key --api-key-file"
        " --ssl-key-file -hft --hf-token --chat-template --chat-template-file --chat-template-kwargs -rea --reasoning"
        " --reasoning-format --reasoning-budget --pooling --cache-reuse -to --timeout --log-file --numa --prio -mg"
        " --main-gpu -p --prompt --slot-save-path",
        switches="--jinja --no-jinja --mlock --mmap --no-mmap --metrics --slots --no-slots --props -v --verbose"
        " --webui --no-webui --ui --no-ui --embedding --embeddings --rerank --reranking -cb --cont-batching -kvu"
        " --kv-unified --context-shift --no-context-shift --no-warmup --no-mmproj --offline --log-disable",
    ),
    VLLM: _FlagTable(
        {
            "model": "--model",
            "context": "--max-model-len",
            "cache_type": "--kv-cache-dtype",
            "quantisation": "-q --quantization",
            "dtype": "--dtype",
            "parallel": "--max-num-seqs",
            "tensor_parallel": "-tp --tensor-parallel-size",
            "pipeline_parallel": "-pp --pipeline-parallel-size",
            "data_parallel": "-dp --data-parallel-size",
            "expert_parallel": "-ep --enable-expert-parallel",
            "gpu_fraction": "--gpu-memory-utilization --device-memory-utilization",
            "alias": "--served-model-name",
            "host": "--host",
            "port": "--port",
            "certificate": "--ssl-certfile",
        },
        ignored="--api-key --ssl-keyfile --root-path --uvicorn-log-level --chat-template --tool-call-parser"
        " --reasoning-parser --tokenizer --tokenizer-mode --revision --download-dir --hf-token --load-format"
        " --config-format --generation-config --override-generation-config --seed --block-size --runner"
        " --max-num-batched-tokens --limit-mm-per-prompt --distributed-executor-backend --attention-backend",
        switches="--trust-remote-code --enforce-eager --enable-prefix-caching --enable-chunked-prefill"
        " --enable-auto-tool-choice -ep --enable-expert-parallel --async-scheduling --disable-log-stats"
        " --enable-log-requests --disable-custom-all-reduce --enable-sleep-mode",
    ),
}
_SETTING_BY_FLAG = {
    engine: {name: setting for setting, names in table.settings.items() for name in names.split()}
    for engine, table in FLAG_TABLES.items()
}
_VLLM_FLAGS = (*_SETTING_BY_FLAG[VLLM], *FLAG_TABLES[VLLM].ignored.split(), *FLAG_TABLES[VLLM].switches.split())
# Real flags of current or earlier vLLM versions that must not be mistaken for abbreviations of longer flags.
_NOT_ABBREVIATIONS = ("--config", "--device")
# Maps the first words of a command to its engine, and to whether the model is a positional argument.
_ENGINE_BY_FIRST_WORDS: Mapping[tuple[str, ...], tuple[str, bool]] = {
    ("ollama", "run"): (OLLAMA, True),
    ("ollama", "serve"): (OLLAMA, False),
    ("ollama", "start"): (OLLAMA, False),
    ("llama-server",): (LLAMA_SERVER, False),
    ("llama-cli",): (LLAMA_SERVER, False),
    ("llama", "serve"): (LLAMA_SERVER, False),
    ("llama", "server"): (LLAMA_SERVER, False),
    ("vllm", "serve"): (VLLM, True),
    ("vllm.entrypoints.openai.api_server",): (VLLM, False),
}
# Programs that run their arguments as a command. After other programs, as in `pkill llama-server`, the name of an
# engine is only an argument.
_WRAPPERS = (
    "env", "nohup", "nice", "time", "timeout", "stdbuf", "numactl", "taskset", "uv", "uvx", "pixi", "conda", "mamba",
    "micromamba",
)  # fmt: skip
_PYTHON = re.compile(r"[pP]ython[0-9.]*")
_VARIABLE = re.compile(r"([A-Za-z_]\w*)=(.*)", re.DOTALL)
_WORD = re.compile(r""""([^"]*)"|'([^']*)'(?!\w)|(\S+)""")
_FLAG = re.compile(r"--?[A-Za-z][\w.-]*(?:=.*)?", re.DOTALL)
# The values that llama.cpp's `-fa` flag accepts. Older releases take no value, so any other word is not its value.
_FLASH_VALUES = ("on", "off", "auto", "true", "false", "enabled", "disabled", "1", "0", "-1")


class EngineCommand(NamedTuple):
    """The parsed command line of an inference engine.

    `beginning`: the program and its subcommand.
    `settings`: the value of each recognised setting, as it was written.
    `unread`: unrecognised flags, without their values. They may affect the resources that the model needs.
    `before`, `rest`: the words before and after `beginning` that are not part of the engine's command.
    """

    engine: str
    beginning: tuple[str, ...]
    settings: Mapping[str, str]
    unread: tuple[str, ...] = ()
    before: tuple[str, ...] = ()
    rest: tuple[str, ...] = ()

    @property
    def model(self) -> str:
        """The path or name of the model; empty if the command has none."""
        return self.settings.get("file") or self.settings.get("model") or self.settings.get("repository", "")

    @property
    def words(self) -> list[str]:
        """The command rebuilt from its settings and the names of unrecognised flags.

        All other words are left out, because they may be secret, such as an API key or a prompt.
        """
        table, variables, flags = FLAG_TABLES[self.engine].settings, list[str](), list[str]()
        for setting, value in self.settings.items():
            name = table.get(setting, "").partition(" ")[0]
            (variables if name.isupper() else flags).append(f"{name}={value}" if name else value)
        return [*variables, *self.beginning, *flags, *self.unread]


def parse_engine_command(
    words: Sequence[str], environ: Mapping[str, str] | None = None, *, in_prose: bool = False
) -> EngineCommand | None:
    """Reads a command; None if it runs no engine. Flags win over assignments, and those over `environ`.

    `in_prose`: any words may stand before the command.
    """
    is_wrapped = False
    for at, word in enumerate(words):
        program = word.rpartition("/")[2]
        for beginning in ((program,), (program, *words[at + 1 : at + 2])):
            if beginning in _ENGINE_BY_FIRST_WORDS and "=" not in word:
                return _parse_arguments(beginning, words[:at], words[at + len(beginning) :], environ or {})
        if in_prose or word.startswith("-") or _VARIABLE.fullmatch(word):
            continue
        if _PYTHON.fullmatch(program) or program in _WRAPPERS:
            is_wrapped = program in _WRAPPERS
        elif not is_wrapped or program.endswith((".py", ".sh")):
            break
    return None


def find_engine_command(description: str) -> EngineCommand | None:
    """Finds and parses an engine's command inside free text. Returns None unless it has a setting or an unknown flag.

    A quoted prompt after the command is dropped.
    """
    words = [quoted or single or bare for quoted, single, bare in _WORD.findall(description) if bare != "\\"]
    command = parse_engine_command(words, in_prose=True)
    if command is None or not (command.settings or command.unread):
        return None
    # Strip the punctuation of the surrounding sentence from the end of each value.
    settings = {setting: value.rstrip(",;.") for setting, value in command.settings.items()}
    return command._replace(settings=settings, rest=tuple(word for word in command.rest if " " not in word))


def _parse_arguments(
    beginning: tuple[str, ...], before: Sequence[str], arguments: Sequence[str], environ: Mapping[str, str]
) -> EngineCommand:
    engine, takes_model = _ENGINE_BY_FIRST_WORDS[beginning]
    table, known = FLAG_TABLES[engine], _SETTING_BY_FLAG[engine]
    settings = {setting: environ[name] for name, setting in known.items() if environ.get(name)}
    unread, others, rest = list[str](), list[str](), list[str]()
    for word in before:
        if (variable := _VARIABLE.fullmatch(word)) and variable[1] in known:
            settings[known[variable[1]]] = variable[2]
        elif word != "-m":  # that of `python -m`
            others.append(word)
    for flag, value in _flags_and_values(arguments, engine):
        if flag in known and value:
            settings[known[flag]] = value
        elif flag and flag not in f"{table.ignored} {table.switches}".split():
            unread.append(flag)
        elif not flag and takes_model and "model" not in settings:
            settings["model"] = value
        elif not flag:
            rest.append(value)
    return EngineCommand(engine, beginning, settings, tuple(dict.fromkeys(unread)), tuple(others), tuple(rest))


def _flags_and_values(words: Sequence[str], engine: str) -> Iterator[tuple[str, str]]:
    """Yields each flag with its value, and each other word with an empty flag."""
    known, switches = _SETTING_BY_FLAG[engine], FLAG_TABLES[engine].switches.split()
    at = 0
    while at < len(words):
        word, following = words[at], words[at + 1] if at + 1 < len(words) else "--end"
        at += 1
        if not _FLAG.fullmatch(word):
            yield "", word
            continue
        flag, equals, value = word.partition("=")
        flag = flag.replace("_", "-")  # llama.cpp and vLLM take both
        if engine == VLLM:
            if flag.startswith("--no-") and (switch := _expand_vllm_flag(f"--{flag[5:]}")) in switches:
                yield switch, "off"
                continue
            flag = _expand_vllm_flag(flag)
        is_bare_flash = known.get(flag) == "flash_attention" and following not in _FLASH_VALUES
        if not equals and (is_bare_flash or flag in switches):
            value = "on"
        elif not equals and not _FLAG.fullmatch(following):
            value, at = following, at + 1
        yield flag, value


def _expand_vllm_flag(typed: str) -> str:
    """Expands an abbreviated vLLM flag to its full name. Returns `typed` unchanged if no single known flag matches.

    vLLM accepts any unique prefix of a flag, and `--flag.key` for one key of a flag's JSON value. A prefix may be
    unique in shoal's table but ambiguous to vLLM. That is harmless, because vLLM then refuses to start.
    """
    flag = typed.partition(".")[0]
    if flag in _VLLM_FLAGS:
        return flag
    begun = {whole for whole in _VLLM_FLAGS if whole.startswith(flag)}
    return begun.pop() if len(begun) == 1 and flag.startswith("--") and flag not in _NOT_ABBREVIATIONS else typed
