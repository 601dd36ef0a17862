"""A key or token that is pasted in place of an address or a key's id appears in no answer and no log line."""

import pytest
from shoal.agent.api.calls.table import api_for
from shoal.agent.callers.caller import Caller, Level
from structlog.testing import capture_logs

from tests.integration.api.calls.test_keys import sealed  # noqa: F401 - a fixture
from tests.unit.agent.config.test_pasted_secrets import KEY, LONG_TOKEN, SECRETS, TOKEN, assert_masked


@pytest.mark.usefixtures("sealed")
@pytest.mark.parametrize("secret", SECRETS)
@pytest.mark.parametrize("call", ["keys_use", "keys_remove", "keys_rotate"])
async def test_a_secret_as_the_id_of_a_key_is_refused_like_any_unknown_id(answer, call, secret):
    with capture_logs() as logs:
        error = await answer(call, id=secret)
    assert error["kind"] == (await answer(call, id="1a2b3c4d"))["kind"]
    assert [line["arg_id"] for line in logs] == ["(secret)"]
    assert_masked(error, secret)


@pytest.mark.parametrize("secret", SECRETS)
@pytest.mark.parametrize("in_list", [True, False])
async def test_a_secret_as_an_address_to_join_is_refused(answer, secret, in_list):
    with capture_logs() as logs:
        error = await answer("join", addresses=["127.0.0.1:9", secret] if in_list else secret)
    assert error["kind"] == "bad-argument"
    assert_masked((error, logs), secret)


@pytest.mark.parametrize("secret", SECRETS)
def test_a_join_without_permission_is_logged_without_the_secret(backend, secret):
    api, member = api_for(backend), Caller(1000, frozenset(), Level.WRITE)
    with capture_logs() as logs:
        api.audit.log_call(api.get_call("join"), {"addresses": ["127.0.0.1:9", secret]}, member, "no-permission")
    assert logs[0]["arg_addresses"] == "['127.0.0.1:9', '(secret)']"


@pytest.mark.parametrize("token", [TOKEN, LONG_TOKEN])
async def test_join_with_a_token_as_the_address_suggests_init_join(answer, token):
    assert "shoal init --join" in (await answer("join", addresses=[token]))["msg"]


def test_label_value_that_looks_like_an_encryption_key_is_logged_unmasked(backend):
    api = api_for(backend)
    with capture_logs() as logs:
        api.audit.log_call(
            api.get_call("labels_set"), {"labels": {"sha256": KEY}}, Caller(0, frozenset(), Level.ADMIN), "ok"
        )
    assert KEY in logs[0]["arg_labels"]
