"""The local protocol: the formats and rules on which an agent and its clients must agree.

It covers the framing of the Unix socket, the schemas of responses, the options of a claim, and the labels of workers.
Command-line tools import this package and must start quickly, so it uses only the standard library and msgpack.
"""
