"""Serves the agent's API as JSON over HTTP/1.1, on a Unix socket and on a loopback TCP port."""
