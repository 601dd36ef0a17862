import textwrap

import attrs
import pytest
from shoal.agent.cli.init.token import PREFIX, Invitation, read_token
from shoal.agent.errors import UsageError
from shoal.agent.net.voucher import InvitationVoucher

INVITATION = Invitation(
    key=bytes(range(32)), cluster="lab", seeds=(("10.0.0.1", 7931), ("fd00::1", 1), ("a.example", 2))
)
TOKEN = INVITATION.token
EXPIRING = attrs.evolve(INVITATION, key=InvitationVoucher(key_id="0cc79800", fingerprint=b"f" * 32, secret=b"s" * 16))


@pytest.mark.parametrize(
    "text",
    [
        TOKEN,
        TOKEN.upper(),
        f"'{TOKEN}'\r\n",
        f"SHOAL_TOKEN={TOKEN}",
        f"on each other machine, run:\n  sudo shoal init --join {TOKEN}\nthe token is a secret\n",
        "\n  ".join(textwrap.wrap(TOKEN, 40)),
    ],
)
def test_join_token_is_extracted_from_quoted_wrapped_or_surrounding_text(text):
    assert read_token(text, "here") == INVITATION


def test_expiring_join_token_is_parsed_after_line_wrapping_and_upper_casing():
    assert read_token("\r\n".join(textwrap.wrap(EXPIRING.token.upper(), 40)), "here") == EXPIRING


@pytest.mark.parametrize("token", [TOKEN, EXPIRING.token], ids=["lasting", "expiring"])
def test_mistyped_or_truncated_token_is_rejected_without_being_printed(token):
    places = range(len(PREFIX), len(token))
    typos = [token[:at] + letter + token[at + 1 :] for at in places for letter in "ab0" if letter != token[at]]
    typos += {prefix + token[len(PREFIX) :] for prefix in ("shoal1_", "shoal2_")} - {token}
    for text in (*typos, *(token[:at] for at in places), token + "a"):
        with pytest.raises(UsageError, match="incomplete or mistyped") as refusal:
            read_token(text, "here")
        assert token[10:20] not in refusal.value.message


@pytest.mark.parametrize(("text", "says"), [("10.0.0.1:7931", "holds no token"), ("shoal3_abc", "later version")])
def test_non_token_text_and_newer_token_versions_get_distinct_errors(text, says):
    with pytest.raises(UsageError, match=says):
        read_token(text, "here")


def test_an_expiring_token_of_0_9_0_is_read():
    token = (
        "shoal2_btdzqadgmztgmztgmztgmztgmztgmztgmztgmztgmztgmztgmztgmztgmzzxg43tonzxg43tonzxg43tonz"
        "wyylcbiytalrqfyyc4mj2g44tgmiklntgimbqhi5dcxj2gefgcltfpbqw24dmmu5dfwd7a7pq"
    )
    assert read_token(token, "here") == EXPIRING


@pytest.mark.parametrize("invitation", [INVITATION, EXPIRING], ids=["lasting", "expiring"])
def test_token_embedded_in_the_seed_list_of_a_join_token_is_dropped(invitation):
    older = attrs.evolve(invitation, seeds=(*invitation.seeds, (TOKEN, 7931)))
    assert read_token(older.token, "here") == invitation
