"""The status page allows the browser to load only its own content, and refers to no other host."""

import re

from shoal.agent.api.http.documents import build_status_page


def test_content_security_policy_uses_script_hashes_and_no_unsafe_source():
    policy = build_status_page().headers["content-security-policy"]
    assert policy.startswith("default-src 'none'; script-src 'sha256-")
    assert "unsafe" not in policy
    assert "http" not in policy
    assert build_status_page() is build_status_page()


def test_status_page_references_no_external_url_and_uses_no_unsafe_dom_api():
    text = build_status_page().body.decode()
    assert set(re.findall(r"""(?:src|href)="([^"]*)""", text)) == {"data:,"}
    for unsafe in ("http:", "https:", "innerHTML", "outerHTML", "insertAdjacentHTML", "eval(", " style=", " onclick="):
        assert unsafe not in text, unsafe
    assert len(text) < 80_000
