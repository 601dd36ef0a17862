"""The forms in which other nodes learn of the setting `node.only_for`. `placement/nodes/only_for` has its rule.

    form                  for whom
    in the record         all who know the node's labels. In another section, the setting could arrive after them.
    a high incarnation    those who know that the node is alive, but lack the record of this run
    a cordon              agents and replicas before release 0.15; later fields tell newer ones to ignore it

A member without a record satisfies the empty requirement, and a restarted member keeps its last record until the new
one arrives. Only the member status is sure to be known in that time, so it must carry the mark. A new flag would not
do, because older agents drop it when they relay the status. If another node ever reaches such an incarnation, it merely
gets no work until its record has arrived.
"""

# The first incarnation of each run of a node with the setting. Other nodes begin at 0, and add 1 for each refutation.
FIRST_INCARNATION = 1_000_000


def reason_for_older_releases(only_for: str) -> str:
    return f"only for {only_for}; to ask for this node, upgrade to shoal 0.15 or later"
