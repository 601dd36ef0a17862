"""`--send` and `--fetch`: runs a job in a private copy of the user's files, and brings its results back.

*Home* is where the job was started or submitted. There, `choosing` picks the files, and `snapshot` cuts their contents
into *blocks*, which a `BlockStore` keeps by their hash. A *manifest* lists the files and the blocks, and is stored as
blocks itself. `home_side` and `node_side` talk over a `channel` in the job's existing connection:

    home    FillFolder -->             FileBlock... -->
    node                 <-- BlocksWanted               <-- StepDone

    home    FetchResults -->                              ResultsSaved -->               ClearFolder -->
    node                   <-- a listing, and the blocks                 <-- StepDone

The node's `job_folder` is filled after the keeper has adopted the claim, because a transfer can outlast the time for
that. `results` saves what comes back. A fetch changes nothing on the node, so after a crash it is simply repeated.
"""
