"""The entry point that vLLM finds when this folder is on PYTHONPATH."""


def register():
    return "paced_platform.PacedPlatform"
