"""Runs users' commands for as long as their claims last. The agent never uses this package.

    exec, here:       attached/run -- keeper -- command
    exec, elsewhere:  attached/run -- ssh ~~ sshd -- attached/relay -- keeper -- command
    submit:           queue/server -- ssh ~~ sshd -- queue/runner -- keeper -- command

The keeper holds the claim, is the parent of the command, and outlives it. Every other process of a chain can die at any
time. Under exec the keeper then ends the command; under a runner it goes on, and leaves its result in a file.

Like the clients, this package imports no attrs, trio or structlog on the way of an ordinary job.
"""

# The arguments of `shoal exec` that make it the far end of an ssh connection: of exec, of a queue, of a job command.
RELAY_FLAG, RUNNER_FLAG, BRIDGE_FLAG = "--relay", "--runner", "--bridge"
# The argument of `shoal jobs` that makes it the queue.
QUEUE_FLAG = "--run-queue"
