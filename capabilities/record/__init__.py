"""The capability record of one machine: its labels and devices, its binary encoding, and its exports."""
