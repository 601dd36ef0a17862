"""Reads vitals, the machine's changing measurements such as load and temperature, and samples them every second."""
