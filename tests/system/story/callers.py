"""Sends chat requests to the proxy with the `openai` client, without retries, until standard input is closed.

The program prints one line of JSON for each request. `home_lab.Callers` reads these lines.
"""

import json
import os
import sys
import threading
import time

import openai

CLIENT = openai.OpenAI(base_url="http://127.0.0.1:8080/v1", api_key="secret", max_retries=0, timeout=90)
# Each pair describes one client thread: (tokens per response, whether to stream). The 60-token responses test
# connection draining. They outlast the 2 s that shoal usually waits between taking a server out of the routing and
# stopping that server.
CALLERS = [(3, False), (3, True), (60, False), (60, True)]
stopping = threading.Event()


def ask(tokens, stream, key):
    """Sends one chat request, and yields (model name, text) for each chunk of the response.

    For a streamed response, first yields (None, "") when the headers arrive. `key`, if given, is sent as the proxy's
    routing key.
    """
    asked = {"model": "chat", "messages": [{"role": "user", "content": "hi"}], "max_tokens": tokens}
    answer = CLIENT.chat.completions.create(**asked, stream=stream, extra_headers={"Shoal-Key": key} if key else {})
    if stream:
        yield None, ""
        yield from ((piece.model, piece.choices[0].delta.content or "") for piece in answer)
    else:
        yield answer.model, answer.choices[0].message.content


def call(tokens, stream, key=None):
    """Acts as one client of a load test: sends chat requests in a loop, and prints a JSON line about each.

    Each request asks for `tokens` tokens. `stream` selects a streamed response, and `key` is an optional routing key.
    """
    while not stopping.is_set():
        # Record when the request was sent, when its response began to arrive, and which model answered.
        request = {"key": key, "stream": stream, "sent": time.time(), "begun": None, "model": None, "error": None}
        text = ""
        try:
            for model, piece in ask(tokens, stream, key):
                request |= {"begun": request["begun"] or time.time(), "model": model}
                text += piece
        except Exception as error:  # noqa: BLE001 - a cut stream raises the errors of the HTTP library
            request["error"] = repr(error)

        # The test model only ever says "hello", so a complete response is that word repeated `tokens` times.
        request |= {"is_whole": text.split() == ["hello"] * tokens, "ended": time.time()}
        os.write(1, f"{json.dumps(request)}\n".encode())
        if request["error"]:
            time.sleep(0.5)


for caller in CALLERS:
    threading.Thread(target=call, args=caller).start()
# Each input line is a routing key. Start two more clients that request long responses with that key, one of them
# streaming.
for line in sys.stdin:
    for stream in (False, True):
        threading.Thread(target=call, args=(100, stream, line.strip())).start()
stopping.set()
