"""Detects the running inference engines (ollama, llama.cpp, vLLM) and their loaded models."""

from ...values.values import STR_BYTES
from ..access.probe import ProbeRun
from . import llama_cpp, ollama, vllm


def detect_inference_engines(probe: ProbeRun) -> None:
    """Detects which inference engines are running, and adds their servers and loaded models to `probe`."""
    known = ollama.detect_ollama_servers(probe)
    llama_cpp.detect_llama_cpp_servers(probe)
    vllm.detect_vllm_servers(probe)
    if known:
        names = sorted({model.name for model in probe.models})
        probe.set_engine_fact("models_resident", join_within_label_limit(names), "engines")


def join_within_label_limit(names: list[str]) -> str:
    """Joins the names with commas, and stops before the result exceeds the 256 bytes of a label value."""
    joined = ""
    for name in names:
        longer = f"{joined},{name}" if joined else name
        if len(longer.encode()) > STR_BYTES:
            break
        joined = longer
    return joined
