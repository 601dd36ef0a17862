"""Lists all commands of the `shoal` program, with the texts that the help shows for them.

Each command has an entry here, and a function of the same name, decorated with `@command`, in its module. Because the
summaries are kept here, `shoal --help` does not need to import any command.

To add a command:

1. Add its entry to a group of `SECTIONS`. Shell completion and the man page are generated from that table.
2. Write its function, such as `keys_gen` for `shoal keys gen`, like `status` in `cli/commands/queries.py`.
3. If the command calls the agent, add example arguments to `ARGUMENTS` in `tests/integration/cli/test_fields.py`. That
   test compares the command's JSON with the response of the call of the same name.
"""

# All commands, grouped under the headings of `shoal --help --all`. Each command maps to a tuple of its module in
# `commands/`, its one-line summary, and the example that its own help shows.
SECTIONS = {
    "Run jobs": {
        "exec": (
            "jobs.exec",
            "claim CPUs, memory or GPUs on the best node, and run a command there",
            "shoal exec --gpu-memory 20GiB --cpus 4 --wait -- python train.py",
        ),
        "submit": (
            "jobs.submit",
            "queue a command or a sweep to run in the background, and print its job id",
            "shoal submit --gpus 1 --array 0-99 --time 2h -- python train.py --seed {}",
        ),
        "supervise": (
            "jobs.supervise",
            "keep N workers of a command running, and replace those that stop",
            "shoal supervise chat --count 3 --gpus 1 -- llama-server -m model.gguf --port {port}",
        ),
        "proxy": ("proxy", "serve the workers of some names at one URL", "shoal proxy chat --listen 127.0.0.1:8080"),
        "publish": (
            "jobs.publish",
            "publish a server that already runs on this node as a worker",
            "shoal publish chat --port 11434",
        ),
        "jobs": ("jobs.listing", "list your submitted jobs, or the tasks of one", "shoal jobs 17"),
        "logs": ("jobs.logs", "print the output of a submitted job, or of workers", "shoal logs 17_3 --follow"),
        "cancel": ("jobs.control", "cancel jobs, claims or waiting requests", "shoal cancel 17"),
        "extend": ("jobs.extend", "extend the time limit of a job or a claim", "shoal extend 17 2h"),
        "retry": ("jobs.control", "rerun the tasks of a job that did not succeed", "shoal retry 17"),
        "files": ("jobs.files", "show the space that sent files and jobs' copies take here", "shoal files --clean"),
    },
    "See the cluster": {
        "models": ("models", "list the models of ollama, llama-server and vLLM, and their URLs", "shoal models qwen"),
        "workers": (
            "workers",
            "list the published workers, and their addresses",
            "shoal workers embed --key user-42",
        ),
        "gpus": (
            "resources.gpus",
            "list the GPUs of the cluster, and who uses them",
            "shoal gpus 'gpu_vram_mb>=20GiB'",
        ),
        "claims": (
            "resources.claims",
            "list the claims on a node, or all claims and waiting requests",
            "shoal claims --all",
        ),
        "usage": (
            "resources.usage",
            "sum the claimed GPU, CPU and memory hours by user, node or day",
            "shoal usage --since 30d",
        ),
        "top": (
            "top",
            "show GPUs, claims, load and events live in the terminal",
            "shoal top --filter 'region=us-east' --sort mem",
        ),
        "members": (
            "queries",
            "list all nodes of the cluster",
            "shoal members region=us-east --sort load --columns name,load,free,label:zone",
        ),
        "show": ("queries", "show all details of a node", "shoal show gpu-box"),
        "status": ("queries", "show the state of this node's agent", "shoal status -o json"),
        "watch": ("watch", "print changes of the cluster as they happen", "shoal watch -o jsonl"),
    },
    "Choose nodes": {
        "find": (
            "placement",
            "list the nodes that take new work and satisfy a requirement, least loaded first",
            "shoal find 'gpu_nvidia, gpu_vram_mb>=20GiB' --limit 3",
        ),
        "place": (
            "placement",
            "choose the best nodes for a task, or explain why none fits",
            "shoal place run a 7b model with ollama --memory 8GiB",
        ),
        "explain": (
            "placement",
            "explain why nodes do or do not satisfy a requirement",
            "shoal explain 'gpu_vram_mb>=20GiB' gpu-box",
        ),
        "wait": (
            "queries",
            "wait until a job has ended, or enough nodes are alive or have free capacity",
            "shoal wait --members 3 --matching gpu_nvidia --timeout 2m",
        ),
    },
    "Set up": {
        "init": (
            "init",
            "set up this machine and start its agent: create a cluster, or join one with a token",
            "shoal init --join TOKEN",
        ),
        "invite": ("init", "print the command with which another machine joins this cluster", "shoal invite"),
        "doctor": ("doctor", "find problems of this node and its cluster, and suggest fixes", "shoal doctor -o json"),
        "demo": ("agent", "start five local agents, query them, kill one, run jobs, and stop", "shoal demo --keep"),
        "detect": ("detect", "show this machine's hardware and software; needs no agent", "shoal detect --explain"),
        "run": (
            "agent",
            "run the agent of this machine",
            "shoal run --bind 10.0.0.7 --join 10.0.0.8 --key-file /etc/shoal/gossip.key",
        ),
        "join": ("control", "join a cluster through the addresses of its nodes", "shoal join 10.0.0.8:7931"),
        "leave": ("control", "leave the cluster and stop the agent", "shoal leave"),
    },
    "Reserve without running a job": {
        "claim": (
            "resources.claims",
            "reserve CPUs, memory and GPUs for a limited time",
            "shoal claim --anywhere --gpus 0.5 --memory 8GiB --ttl 1h --note training",
        ),
        "renew": ("resources.claims", "renew the lease of a claim", "shoal renew 5f0c1d --ttl 1h"),
        "release": ("resources.claims", "release a claim", "shoal release 5f0c1d"),
    },
    "Manage nodes": {
        "cordon": ("control", "stop placing new work on a node", "shoal cordon --reason 'new disks'"),
        "uncordon": ("control", "place new work on a node again", "shoal uncordon"),
        "drain": (
            "control",
            "stop placing new work on a node, and move its supervised workers; jobs run on",
            "shoal drain --deadline 30m --reason 'kernel update'",
        ),
        "weight": ("control", "set a node's share of new work, from 0 to 100", "shoal weight 50"),
        "forget": ("control", "remove a dead node from all lists", "shoal forget old-box"),
        "labels list": (
            "control",
            "list the labels set by configuration and operators, and who set them",
            "shoal labels list -o json",
        ),
        "labels set": ("control", "set labels of this node", "shoal labels set rack=7 zone=west"),
        "labels unset": ("control", "remove labels that shoal labels set has set", "shoal labels unset rack"),
        "reload": ("control", "detect this machine's hardware and read the configured labels again", "shoal reload"),
    },
    "Steer placement by past runs": {
        "history": ("history", "list the recorded runs and failures of all nodes", "shoal history gpu-box --since 2d"),
        "observe": (
            "history",
            "record the outcome of a run on a node, for later placements",
            "shoal observe gpu-box run a 7b model --took 90s --peak-ram 7.5GiB",
        ),
        "fail": (
            "history",
            "record that a node failed at a kind of work; placement avoids the node for a day or more",
            "shoal fail gpu-box exec-crash run a 7b model",
        ),
        "override": ("history", "ignore recorded failures of a node", "shoal override gpu-box run a 7b model"),
    },
    "Keys": {
        "keys gen": ("keys", "make a key for a cluster; needs no agent", "shoal keys gen --out gossip.key"),
        "keys list": ("keys", "list the keys of the cluster, and how many nodes have each", "shoal keys list"),
        "keys install": ("keys", "install another key on all nodes, for decryption", "shoal keys install gossip.key"),
        "keys use": ("keys", "encrypt with an installed key, on all nodes", "shoal keys use 1a2b3c4d"),
        "keys remove": ("keys", "remove a key on all nodes", "shoal keys remove 1a2b3c4d --now"),
        "keys rotate": (
            "keys",
            "replace the key on all nodes: install the new key, use it, remove the old one",
            "shoal keys rotate gossip.key --timeout 10m",
        ),
    },
    "Configuration and service": {
        "config check": ("agent", "check the configuration for mistakes", "shoal config check --config ./shoal.toml"),
        "config example": ("agent", "print an example file with every setting and its default", "shoal config example"),
        "config show": (
            "agent",
            "show the settings that shoal run would use, and their sources",
            "shoal config show --origin",
        ),
        "system install": (
            "system",
            "install the service of this machine: unit files, manual, completion",
            "shoal system install --dry-run",
        ),
        "system uninstall": ("system", "stop the service and remove its files", "shoal system uninstall --dry-run"),
    },
    "Other": {
        "simulate": (
            "simulate",
            "simulate a large cluster with packet loss and crashes",
            "shoal simulate --nodes 200 --loss 0.05 --crash 3",
        ),
        "completion": ("completion", "print a completion script for bash, zsh or fish", "shoal completion bash"),
        "manual": ("manual", "print a manual page; view it with man -l", "shoal manual shoal.1"),
        "version": ("agent", "print the version of shoal", "shoal version -o json"),
    },
}
COMMANDS = {name: entry for section in SECTIONS.values() for name, entry in section.items()}

# The most commonly used commands, which plain `shoal --help` shows under these headings.
EVERYDAY_COMMANDS: dict[str, tuple[str, ...]] = {
    "Run the agent": ("run", "join", "status"),
    "Find nodes": ("find", "place", "explain", "members", "show", "gpus", "top", "watch"),
    "Keep workers running": ("supervise", "proxy", "workers", "models"),
    "Run jobs": ("exec", "submit", "jobs", "logs", "cancel", "retry", "extend", "claim"),
    "Set up and operate": ("demo", "detect", "init", "doctor", "labels set", "drain", "uncordon"),
}
# The hint for a user who passes a node name to `shoal labels`, which works only on the local node.
LABELS_HINT = (
    "labels are set on their own node, so run shoal labels there; shoal show NODE lists the labels of any node"
)
# The options that `exec`, `submit` and `supervise` all show in the first section of their help.
_COMMON_JOB_OPTIONS = "--gpus --gpu-memory --cpus --memory --require --on"
# The most commonly used options of each command that has many. The command's help lists these options first, and the
# remaining options under "more options".
EVERYDAY_OPTIONS = {
    "exec": f"{_COMMON_JOB_OPTIONS} --time --wait",
    "submit": f"{_COMMON_JOB_OPTIONS} --time --array --each-line --retries --after --name --log",
    "supervise": f"--count --install --update --health {_COMMON_JOB_OPTIONS}",
    "claim": "--gpus --gpu-memory --cpus --memory --anywhere --wait --ttl --note",
    "find": "--gpus --gpu-memory --cpus --memory --limit --key --columns --quiet",
    "place": "--gpus --gpu-memory --cpus --memory --model --require --count --explain",
    "explain": "--gpus --gpu-memory --cpus --memory --model",
    "members": "--state --sort --columns --quiet --watch",
    "wait": "--job --members --matching --timeout",
    "init": "--join --bind --name",
    "run": "--config --name --bind --join --key-file --state-dir --label",
    "config check": "--config",
    "config show": "--config --origin",
}
