import json

import pytest
from shoal.agent.api.answer_forms import PAGE_ROWS, paginate_response
from shoal.agent.api.http.bodies import EVENT_STREAM, JSON_LINES, encode_json_chunks


@pytest.mark.parametrize("count", [0, 1, PAGE_ROWS, PAGE_ROWS + 1, 3 * PAGE_ROWS + 7])
@pytest.mark.parametrize("head", [{}, {"isolated": False, "text": 'a"[\n'}])
def test_paginated_response_is_encoded_as_one_json_object(count, head):
    rows = [{"name": f"n{number}", "labels": {}} for number in range(count)]
    found = list(encode_json_chunks(paginate_response(iter(rows), dict(head))))
    assert json.loads(b"".join(found)) == {**head, "nodes": rows}
    assert (len(found) > 1) == (count > PAGE_ROWS)
    assert max(map(len, found)) < 20_000


def test_json_lines_event_with_a_newline_in_its_text_stays_on_one_line():
    assert JSON_LINES.encode_event({"event": "joined", "text": "a\nb"}).count(b"\n") == 1


def test_server_sent_event_has_id_and_event_fields():
    event = EVENT_STREAM.encode_event({"event": "joined", "text": "a\r\nb", "token": "x-1"})
    assert event.startswith(b"id: x-1\nevent: joined\ndata: {")
    assert event.endswith(b"}\n\n")
    assert event.count(b"\n") == 4
    assert b"\r" not in event
    assert not EVENT_STREAM.encode_event({"event": "snapshot", "partial": True}).startswith(b"id")


def test_lone_surrogate_in_a_json_response_is_replaced_with_a_question_mark():
    (line,) = encode_json_chunks({"text": "\ud800"})
    assert json.loads(line) == {"text": "?"}
