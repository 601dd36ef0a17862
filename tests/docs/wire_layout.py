"""Rows of the tables in `docs/internals/protocol.md` that give the byte layout, read from `gossip/wire/`.

Numbers, widths and the order of fields come from the code. The names of the fields are in the comment behind each
`struct.Struct`. A new type of message or item raises KeyError until it is described here.
"""

import inspect
import re

from shoal.agent.net import invitations, tcp
from shoal.gossip import Settings
from shoal.gossip.state import rate_limits
from shoal.gossip.values import member, vitals
from shoal.gossip.wire import codec, item_parser, items, messages

_WIDTHS = {"B": "u8", "H": "u16", "I": "u32", "Q": "u64"}

# Maps each message to its transport, its fixed parts after the header, and its reply.
_MESSAGES = {
    "PING": ("UDP, TCP", ("SUMMARY", "PING"), "ack, not_me"),
    "ACK": ("UDP, TCP", ("SUMMARY",), ""),
    "PING_REQUEST": ("UDP", ("REQUEST",), "ack, nack"),
    "NACK": ("UDP", (), ""),
    "NOT_ME": ("UDP, TCP", (), ""),
    "GOSSIP": ("UDP", (), ""),
    "SYNC": ("TCP", (), "synced, busy"),
    "SYNCED": ("TCP", (), ""),
    "BUSY": ("TCP", (), ""),
    "PUSH": ("TCP", (), "pushed"),
    "PUSHED": ("TCP", (), ""),
    "PULL": ("TCP", (), "pulled, busy"),
    "PULLED": ("TCP", (), ""),
    "PAGE": ("UDP", (), "paged"),
    "PAGED": ("UDP", (), ""),
    "CALL": ("TCP", (), "called"),
    "CALLED": ("TCP", (), ""),
}
_PARTS = {"HEADER": "header", "SUMMARY": "summary", "PING": "target", "REQUEST": "relay target"}

# Maps each item to its body and its meaning. `{ROW}` stands for the fields of the struct `_ROW`.
_ITEMS = {
    "ROW": (
        (
            f"{{ROW}}; address; accusers of {member.ACCUSER_BYTES} bytes; "
            "section versions of ({SECTION_VERSION}); [{AGE}]; [{REFUSED}]"
        ),
        "a member status, and the versions of the node's sections",
    ),
    "SECTION": ("{SECTION}; payload", "one section; the digest is BLAKE2b of the payload"),
    "VITALS": ("{VITALS}", "relayed vitals of another node"),
    "WANT": ("{WANT}", "asks for a section of this version or a newer one"),
    "HASHES": (f"{items.BUCKETS} x u32", "the hash of each bucket of the sender's table"),
    "ADDRESS": ("address", "the sender's address if its packets have another source; in a ping request, the target's"),
    "BOOT": (f"boot id {member.BOOT_ID_BYTES}", "random for each process; tells two processes with one node id apart"),
    "CURSOR": ("bucket u8", "the bucket with which a sync begins or continues"),
    "POSITION": ("{POSITION}", "the last row or section of a sync by pages"),
    "OBSERVED": ("address", "the source of the receiver's packets, if it differs from the announced address"),
    "PADDING": ("zeros", "makes a request as long as its reply may be"),
    "BODY": ("bytes", "a call between agents, or its answer"),
    "RECEIVER_STATUS": ("{RECEIVER_STATUS}", "the receiver's member status, as the ack's sender has it"),
    "UPDATES": (
        f"raw DEFLATE of at most {items.MAX_UPDATES_BYTES} bytes: repeated ({{UPDATE}}; payload)",
        "sections of the sender, which the receiver does not relay",
    ),
    "ADVERT": ("{SECTION}", "a section version that the sender has, so that the receiver can pull it"),
    "OFFER": ("a delta: {DELTA}; raw DEFLATE", "a change of the sender, for the receiver's next batch"),
    "BATCH": (f"{{BATCH}}; at most {items.MAX_BATCH_BYTES} bytes of deltas", "changes of any nodes"),
    "ARC": ("{ARC}", "the receiver relays the batch to the members between itself and this id"),
    "HELD": (f"up to {items.MAX_BATCH_NUMBERS} x {{NUMBER}}", "the sender's latest batches"),
    "MISSED": ("like `held`", "asks for batches"),
}


def _layouts(module):
    """Returns the fields of each commented struct of a module as text, by the name of the struct."""
    found = {}
    for name, comment in re.findall(r"\n_(\w+) = struct\.Struct\(.*\)  # (.*)", inspect.getsource(module)):
        codes = re.findall(r"\d+s|[BHIQ]", getattr(module, f"_{name}").format)
        fields = zip(comment.split(", "), codes, strict=True)
        found[name] = ", ".join(f"{field} {_WIDTHS.get(code, code[:-1])}" for field, code in fields)
    return found


def _numbered(module):
    """Returns the names that a module assigns from a `range`."""
    return re.findall(r"\w+", " ".join(re.findall(r"^([A-Z_, ]+) = range\(", inspect.getsource(module), re.MULTILINE)))


def _size(*parts):
    return str(sum(getattr(codec, f"_{part}").size for part in parts))


def fixed_parts():
    return [(_PARTS[name], _size(name), fields) for name, fields in _layouts(codec).items()]


def message_types():
    classes = codec._PLAIN_MESSAGE_CLASSES | {codec.PING: messages.Ping, codec.ACK: messages.Ack}
    classes[codec.PING_REQUEST] = messages.PingRequest
    for name in _numbered(codec):
        number, (transport, parts, reply) = getattr(codec, name), _MESSAGES[name]
        meaning = classes[number].__doc__.splitlines()[0]
        yield str(number), f"`{name.lower()}`", transport, ", ".join(map(_PARTS.get, parts)), reply, meaning


def flags():
    described = re.findall(r'(\w+): Final = (\d+)\n +"""(.*)"""', inspect.getsource(messages.MessageFlag))
    return [(value, f"`{name}`", meaning) for name, value, meaning in described]


def item_types():
    for name in _numbered(items):
        body, meaning = _ITEMS[name]
        yield str(getattr(items, name)), f"`{name.lower()}`", body.format(**_layouts(items)), meaning


def vitals_row():
    fields = [("counter", 8 * vitals.COUNTER_BYTES), *((field.name, field.bits) for field in vitals._FIELDS)]
    return ", ".join(f"`{name}` {bits}" for name, bits in fields) + "."


def section_kinds():
    return ", ".join(f"{kind.value} {kind.name.lower()}" for kind in member.SectionKind) + "."


def limits():
    """Yields the limits on work that other nodes can cause: what is limited, and the value."""
    members = Settings.lan().max_members
    yield "size of a stream frame", f"{codec.MAX_STREAM_BYTES >> 20} MiB"
    part = f"{item_parser.SLICE_BYTES >> 10} KiB"
    yield "part of a long message that is applied in one turn", part
    reserve = f"the last {100 // rate_limits._ENTRIES_PER_RESERVED_ENTRY} % only for nodes that answered a ping"
    yield "ids in the table", f"`max_members`, {members}; {reserve}"
    sections = f"{rate_limits.SECTION_BYTES_PER_MEMBER >> 10} KiB for each of `max_members`"
    yield "bytes of all sections, except of members that answered this node", sections
    of_one = f"{rate_limits.NEW_IDS_PER_SENDER_SECOND} a second from one member's gossip"
    yield "new ids, except in the first sync", f"{rate_limits.NEW_IDS_PER_SECOND} a second; {of_one}"
    yield "datagrams from one host and port", f"{rate_limits.PACKETS_PER_SECOND} a second"
    each = f"{invitations.HANDSHAKE_BYTES >> 10} KiB and {tcp.REQUEST_TIMEOUT_SECONDS:g} s each"
    yield "TLS handshakes", f"{invitations.MAX_HANDSHAKES_PER_SECOND} a second, {tcp.MAX_CONNECTIONS} at once; {each}"
