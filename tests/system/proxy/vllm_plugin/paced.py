"""Registers a fake hardware platform with vLLM, which loads this plugin when its folder is on PYTHONPATH."""


def register():
    return "paced_platform.PacedPlatform"
