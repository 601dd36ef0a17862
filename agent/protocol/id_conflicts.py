"""The messages with which a node refuses a claim because of its id, regardless of free capacity.

Callers recognise these refusals by comparing the text, and other releases send the same texts. So the messages must not
be reworded.
"""

OTHER_CLAIM = "this claim id is used for another claim; choose a new id"
OTHER_GPUS = "this claim id is used for a claim on other GPUs; choose a new id"
STILL_STOPPING = "the claim with this id is still stopping; reserve with `wait`, or choose a new id"

NEEDS_NEW_ID = (OTHER_CLAIM, OTHER_GPUS)
ID_CONFLICTS = (*NEEDS_NEW_ID, STILL_STOPPING)
