"""The local protocol: the formats and rules on which an agent and its clients must agree.

These are the frames of the socket, the shapes of answers, the terms of a claim, and the labels of workers. Commands
import this package, so it uses only the standard library and msgpack.
"""
