"""The steps of a placement decision: filter the nodes, score and rank the eligible nodes, and pick among them."""
