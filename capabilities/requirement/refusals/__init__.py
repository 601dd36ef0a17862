"""Words the refusals that depend on the nodes' labels. Each names its cause, and spellings that have one meaning.

`mistakes` finds a term that cannot be meant, and `undecided` words one that has two readings. `placement.index.unclear`
decides when a request is refused. Nothing here changes which nodes a term matches, so accepted work keeps its meaning.
"""
