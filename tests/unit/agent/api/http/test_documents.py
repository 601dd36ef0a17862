"""The status page allows the browser to load only its own content, and refers to no other host."""

import re

from shoal.agent.api.http.documents import build_status_page


def test_the_policy_has_the_hashes_of_the_page_and_nothing_unsafe():
    policy = build_status_page().headers["content-security-policy"]
    assert policy.startswith("default-src 'none'; script-src 'sha256-")
    assert "unsafe" not in policy
    assert "http" not in policy
    assert build_status_page() is build_status_page()


def test_the_page_names_no_other_place_and_sets_no_markup():
    text = build_status_page().body.decode()
    assert set(re.findall(r"""(?:src|href)="([^"]*)""", text)) == {"data:,"}
    for unsafe in ("http:", "https:", "innerHTML", "outerHTML", "insertAdjacentHTML", "eval(", " style=", " onclick="):
        assert unsafe not in text, unsafe
    assert len(text) < 80_000
