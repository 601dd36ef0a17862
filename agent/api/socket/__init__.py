"""The server for the local API's Unix socket: its listener, its connections, and their running requests."""
