"""Calls the proxy with `openai`, without retries, until stdin ends. Prints a line of JSON for each request."""

import json
import os
import sys
import threading
import time

import openai

CLIENT = openai.OpenAI(base_url="http://127.0.0.1:8080/v1", api_key="secret", max_retries=0, timeout=90)
# Each caller's tokens an answer, and if it streams. A long answer outlasts the 2 s that any withdrawn worker has.
CALLERS = [(3, False), (3, True), (60, False), (60, True)]
stopping = threading.Event()


def ask(tokens, stream, key):
    """Yields the model and the text of each piece of an answer. The head of a stream is its first piece."""
    asked = {"model": "chat", "messages": [{"role": "user", "content": "hi"}], "max_tokens": tokens}
    answer = CLIENT.chat.completions.create(**asked, stream=stream, extra_headers={"Shoal-Key": key} if key else {})
    if stream:
        yield None, ""
        yield from ((piece.model, piece.choices[0].delta.content or "") for piece in answer)
    else:
        yield answer.model, answer.choices[0].message.content


def call(tokens, stream, key=None):
    while not stopping.is_set():
        request = {"key": key, "stream": stream, "sent": time.time(), "begun": None, "model": None, "error": None}
        text = ""
        try:
            for model, piece in ask(tokens, stream, key):
                request |= {"begun": request["begun"] or time.time(), "model": model}
                text += piece
        except Exception as error:  # noqa: BLE001 - a cut stream raises the errors of the HTTP library
            request["error"] = repr(error)
        request |= {"is_whole": text.split() == ["hello"] * tokens, "ended": time.time()}
        os.write(1, f"{json.dumps(request)}\n".encode())
        if request["error"]:
            time.sleep(0.5)


for caller in CALLERS:
    threading.Thread(target=call, args=caller).start()
for line in sys.stdin:  # a key, for which two further callers ask for long answers
    for stream in (False, True):
        threading.Thread(target=call, args=(100, stream, line.strip())).start()
stopping.set()
