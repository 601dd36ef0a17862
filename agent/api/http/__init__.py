"""The local API over HTTP/1.1 with JSON, on a Unix socket and on a loopback port."""
