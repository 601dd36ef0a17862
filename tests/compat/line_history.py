"""Prints when and where each job of a seeded history starts. It runs with the `sim_line` of any release."""

import random
import sys

from sim_line import Job, Lab

SHAPES = ({}, {}, {"gpus": 2}, {"gpus": 4}, {"gpus": 0.5}, {"copies": 3}, {"gpus": 2, "copies": 2})

for seed in map(int, sys.argv[1:]):
    chance = random.Random(seed)
    lab = Lab([2, 4, 4], seed, loss=0.02, slow=30)
    for _ in range(30):
        user, seconds, shape = chance.choice(("ann", "bob", "cy")), chance.uniform(20, 100), chance.choice(SHAPES)
        job = Job(user, seconds, home=chance.randrange(3), is_limited=chance.random() < 0.5, **shape)
        lab.after(chance.uniform(0, 300), lab.submit, job)
    for _ in range(3):
        lab.after(chance.uniform(0, 500), chance.choice(lab.nodes).restart)
    lab.run(5000)
    for job in lab.jobs:
        print(seed, job.name, job.started, [(node.node_id, claim.gpus) for node, claim in job.claims])
