"""`--send` and `--fetch`: runs a job in a private copy of the user's files, and brings its results back.

The promise: under the paths that it sends and fetches, a job gives the same result as in a shared folder, or shoal says
why not. No file of the user's is lost or leaked.

*Home* is where the job was started or submitted. There, `choosing` picks the files, and `storing` cuts their contents
into *blocks*, which a `BlockStore` keeps by their hash. A *manifest* lists the files and the blocks, and is stored as
blocks itself. What earlier attempts and jobs have changed is a further *layer* (`changes`). `home_side` and `node_side`
talk over a `channel` in the job's existing connection:

    home    FillFolder -->             FileBlock... -->
    node                 <-- BlocksWanted               <-- StepDone

    home    FetchResults -->                              ResultsSaved -->               ClearFolder -->
    node                   <-- a listing, and the blocks                 <-- StepDone

The node's `job_folder` is filled after the keeper has adopted the claim, because a transfer can outlast the time for
that. Afterwards, a `survey` finds what the job has changed, and `results` does the same at home. A fetch changes
no file on the node, so after a crash it is simply repeated.
"""
