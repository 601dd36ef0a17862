"""Inference engines, such as ollama and vLLM: their command lines, their models, and the shapes of those models."""
