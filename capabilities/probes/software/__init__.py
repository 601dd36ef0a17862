"""Detects installed programs and running inference engines, and reads the labels that an operator has defined."""
