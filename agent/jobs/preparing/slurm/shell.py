"""Emulates Slurm's variables and `srun` for a shell script, but hides them from the programs that it starts. No I/O.

Lightning and JAX assume a Slurm cluster if SLURM_NTASKS or SLURM_JOB_ID is exported, and submitit does if `srun` is on
the PATH. So the variables are not exported, and `srun` is a shell function. Their definitions are passed in the
variable SHOAL_SLURM, which the copy of the script evaluates at the start of its second line. That keeps the script's
line numbers, and works with any release on the node. A bash that the script starts evaluates the definitions too,
through BASH_ENV.

SLURM_TMPDIR and an array's bounds are exported. No library detects Slurm by them, and programs go wrong without them.
"""

from __future__ import annotations

import itertools
import os
import re
import shlex
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from ...keeper.in_place import SLURM_PROLOGUE
from ...model.spec import REQUEUE_MARKER_FILE
from .srun_code import srun_option_functions

if TYPE_CHECKING:
    from .sbatch import SbatchDirectives

# Slurm's job ids for a task of an array, as shell expressions. Each task's id differs from the array's.
ARRAY_JOB_ID_VARIABLES = {
    **dict.fromkeys(("SLURM_JOB_ID", "SLURM_JOBID"), "$((SHOAL_JOB_NUMBER + 1 + SHOAL_TASK_NUMBER))"),
    "SLURM_ARRAY_JOB_ID": "$SHOAL_JOB_NUMBER",
}

# Shell code that creates the temporary directory, sets BASH_ENV, and makes the script exit on SIGSYS. A refused `srun`
# sends that signal, which no script uses, because `exit` in a subshell would not end the script.
_SHELL_SETUP_CODE = r"""
if [ -z "${SHOAL_SCRIPT_PID-}" ]; then
    SHOAL_TMPDIR=${SHOAL_TMPDIR:-$(mktemp -d 2>&9)} && mkdir -p "$SHOAL_TMPDIR/tmp" 2>&9 || exit
    export SHOAL_TMPDIR SHOAL_SCRIPT_PID=$$ SLURM_TMPDIR="$SHOAL_TMPDIR/tmp"
    printf "[ ! -r '%s' ] || . '%s'\n" "${BASH_ENV-}" "${BASH_ENV-}" >"$SHOAL_TMPDIR/env"
    echo '{ eval "${SHOAL_SLURM-}"; } 2>/dev/null' >>"$SHOAL_TMPDIR/env"
    export BASH_ENV="$SHOAL_TMPDIR/env"
fi
[ "$SHOAL_SCRIPT_PID" != $$ ] || trap 'exit 2' SYS
"""

# Shell functions that emulate `srun` and `scontrol`.
# - In `srun ... &`, `$!` is a subshell, which forwards signals to the command as Slurm's srun does. Its `wait` must be
#   inside the same redirection as its `&`, or zsh loses the exit code of a quick command.
# - That subshell survives SIGTERM. So shoal sends it SIGURG when the job is stopped; otherwise a loop in the subshell
#   would start its next command.
# - Any other `srun` waits for its command in a subshell of its own, in order to get that SIGURG.
# - A program that has saved its work at a stop often exits with 0. `srun` then returns 143, so that a command after
#   `&&` does not take the work for finished. It also turns `set -e` off, so that a command after `;` can copy the save.
# - A step that states its size, as with `-n1`, waits for its share of the CPUs. Each share is a lock directory, which
#   the calling `srun` removes. A waiting step that gets SIGTERM sends the SIGURG itself, as shoal sees no step yet.
#   A step whose lock cannot be written, as on a full disk, runs without it.
# - A step that asks for GPUs waits for them in the same way, and sees only its own. It keeps no lock while it waits, or
#   two steps could each hold what the other needs. If the script has chosen the GPUs itself, that choice stays.
# - `srun -w NODE hostname` is how scripts find their first node. Each copy answers it from the job's list of nodes.
# - After `scontrol requeue` of its own job, the script continues, because its trap may still wait for a checkpoint.
_SHELL_FUNCTIONS = r"""
srun() {
    { case $- in *x*) shoal_trace=-x ;; *) shoal_trace=+x ;; esac; set +x; } 2>/dev/null
    shoal_code=0
    shoal_caller=$(exec /bin/sh -c 'echo $PPID')
    if [ "$shoal_caller" = $$ ]; then
        (shoal_await "$@") || shoal_code=$?
    else
        shoal_relay "$@" 9<&0
    fi
    shoal_unlock
    shoal_end_timer
    if [ $shoal_code = 0 ] && { [ -n "${shoal_stopped-}" ] || [ -e "$SHOAL_TMPDIR/stopped" ]; }; then
        shoal_code=143
        set +e
    fi
    { set $shoal_trace; return $shoal_code; } 2>/dev/null
}
shoal_await() {
    trap 'shoal_stopped=1' URG
    trap : HUP TERM USR1 USR2
    (shoal_step "$@") || shoal_code=$?
    [ -z "${shoal_stopped-}" ] || true >>"$SHOAL_TMPDIR/stopped" || shoal_code=143
    exit $shoal_code
}
shoal_relay() {
    [ -z "${shoal_stopped-}" ] || exit 143
    trap 'shoal_woken=1 shoal_stopped=1' URG
    shoal_pid=
    for shoal_signal in HUP TERM USR1 USR2; do
        trap "shoal_woken=1; kill -s $shoal_signal \$shoal_pid 2>/dev/null || :" $shoal_signal
    done
    shoal_step "$@" <&9 9<&- &
    shoal_pid=$!
    while :; do
        shoal_woken= shoal_code=0
        wait $shoal_pid || shoal_code=$?
        [ -n "$shoal_woken" ] && [ $shoal_code -gt 128 ] || break
    done
    trap - HUP TERM USR1 USR2
}
shoal_lock() {
    [ ! -e "$SHOAL_TMPDIR/$1" ] || return
    if mkdir "$SHOAL_TMPDIR/$1" 2>/dev/null; then
        echo "$1" 2>/dev/null >>"$SHOAL_TMPDIR/locks.$shoal_caller" || rmdir "$SHOAL_TMPDIR/$1"
    else
        [ ! -e "$SHOAL_TMPDIR/$1" ]
    fi
}
shoal_unlock() {
    [ -e "$SHOAL_TMPDIR/locks.$shoal_caller" ] || return 0
    while read -r shoal_name; do rmdir "$SHOAL_TMPDIR/$shoal_name"; done <"$SHOAL_TMPDIR/locks.$shoal_caller"
    rm "$SHOAL_TMPDIR/locks.$shoal_caller"
}
shoal_lock_cpus() {
    shoal_lacks=CPUs shoal_slot=1
    until shoal_lock slot.$shoal_slot; do
        shoal_slot=$((shoal_slot + 1))
        [ $((shoal_slot * shoal_cpus)) -le "$SLURM_CPUS_ON_NODE" ] || return
    done
}
shoal_lock_gpus() {
    shoal_lacks=GPUs shoal_rest=$shoal_job_gpus, shoal_rest_uuids=${SHOAL_GPU_UUIDS-},
    shoal_ids= shoal_uuids= shoal_positions= shoal_count=0 shoal_is_short=
    while [ -n "$shoal_rest" ] && [ $shoal_count -lt "$shoal_gpus" ]; do
        if shoal_lock "gpu.${shoal_rest%%,*}"; then
            shoal_ids=$shoal_ids,${shoal_rest%%,*} shoal_uuids=$shoal_uuids,${shoal_rest_uuids%%,*}
            shoal_positions=$shoal_positions,$shoal_count shoal_count=$((shoal_count + 1))
        else
            shoal_is_short=1
        fi
        shoal_rest=${shoal_rest#*,} shoal_rest_uuids=${shoal_rest_uuids#*,}
    done
    [ -z "$shoal_is_short" ] || [ $shoal_count = "$shoal_gpus" ] || return
    [ "${shoal_ids#,}" = "$shoal_job_gpus" ] || shoal_select_gpus
}
shoal_export() {
    export "$1=$2" "APPTAINERENV_$1=$2"
}
shoal_select_gpus() {
    if [ -n "${CUDA_VISIBLE_DEVICES-}" ]; then
        shoal_export CUDA_VISIBLE_DEVICES "${shoal_ids#,}"
    elif [ -n "${ROCR_VISIBLE_DEVICES-}" ]; then
        shoal_export ROCR_VISIBLE_DEVICES "${shoal_ids#,}"
        shoal_export HIP_VISIBLE_DEVICES "${shoal_positions#,}"
    else
        shoal_export ZE_AFFINITY_MASK "${shoal_ids#,}"
    fi
    shoal_export GGML_VK_VISIBLE_DEVICES ""
    shoal_export OLLAMA_VULKAN 0
    [ -z "${SHOAL_GPU_UUIDS-}" ] || SHOAL_GPU_UUIDS=${shoal_uuids#,}
    [ -z "${PET_NPROC_PER_NODE-}" ] || PET_NPROC_PER_NODE=$shoal_count
}
shoal_lock_share() {
    [ -z "$shoal_has_size" ] || shoal_lock_cpus || return
    [ -z "$shoal_job_gpus" ] || [ "$shoal_gpus" = 0 ] || shoal_lock_gpus
}
shoal_wait_for_share() {
    trap 'kill -s URG $shoal_caller; exit 143' TERM
    shoal_has_waited=
    until shoal_lock_share; do
        shoal_unlock
        [ -n "$shoal_has_waited" ] || echo "shoal: srun waits for free $shoal_lacks; with --overlap it would not" >&2
        shoal_has_waited=1
        sleep 1
    done
    trap - TERM
}
shoal_print_host() {
    shoal_names=$SHOAL_HOSTS, shoal_addresses=${SHOAL_ADDRESSES-}, shoal_rank=0
    while [ -n "$shoal_names" ]; do
        shoal_name=${shoal_names%%,*}
        case ${shoal_choice-}:$shoal_node in
            :|--relative:$shoal_rank|*:"$shoal_name"|*:"${shoal_name%%.*}")
                case $1 in
                    -[iI]|--ip*|--all-ip*) echo "${shoal_addresses%%,*}" ;;
                    -s|--short) echo "${shoal_name%%.*}" ;;
                    ""|-f|--fqdn|--long) echo "$shoal_name" ;;
                    *) shoal_refuse "srun cannot run hostname $1 on another node" ;;
                esac
                return ;;
        esac
        shoal_names=${shoal_names#*,} shoal_addresses=${shoal_addresses#*,} shoal_rank=$((shoal_rank + 1))
    done
    shoal_refuse "srun $shoal_choice: $shoal_node is not one node of this job"
}
shoal_refuse() {
    echo "shoal: $*" >&2
    kill -s SYS "$SHOAL_SCRIPT_PID"
    exit 2
}
shoal_apply_option() {
    case $shoal_option in
        --ntasks) shoal_tasks=$shoal_value shoal_has_size=1 ;;
        --nodes) shoal_nodes=${shoal_value%%-*} ;;
        --ntasks-per-node|--tasks-per-node) shoal_each=$shoal_value ;;
        --ntasks-per-gpu) shoal_each=$((shoal_value * ${SLURM_GPUS_ON_NODE:-1})) ;;
        --gpus) shoal_step_gpus=${shoal_value##*:} ;;
        --gpus-per-node|--gpus-per-socket|--gpus-per-task) shoal_gpus=${shoal_value##*:} ;;
        --gres)
            case ,$shoal_value in *,gpu*|*,gres?gpu*)
                shoal_value=${shoal_value#*gpu}
                shoal_value=${shoal_value%%,*}
                case ${shoal_value##*:} in ""|*[!0-9]*) shoal_gpus=1 ;; *) shoal_gpus=${shoal_value##*:} ;; esac ;;
            ,none) shoal_gpus=0 ;;
            esac ;;
        --cpus-per-task) shoal_cpus=$shoal_value shoal_has_size=1 ;;
        --exact|--exclusive) shoal_has_size=1 ;;
        --overlap) shoal_overlaps=1 ;;
        --nodelist|--relative) shoal_node=$shoal_value shoal_choice=$shoal_option ;;
        --exclude|--nodefile)
            [ "$SLURM_NNODES" = 1 ] || [ -z "$shoal_value" ] ||
                shoal_refuse "each copy runs this script, so srun $shoal_option cannot choose a node" ;;
        --jobid) [ "$shoal_value" = "$SLURM_JOB_ID" ] || shoal_refuse "srun --jobid cannot enter another job" ;;
        --chdir) cd "$shoal_value" || exit ;;
        --input) shoal_name_file "$shoal_value"; shoal_input=$shoal_file ;;
        --output) shoal_name_file "$shoal_value"; shoal_output=$shoal_file ;;
        --error) shoal_name_file "$shoal_value"; shoal_error=$shoal_file ;;
        --open-mode)
            case $shoal_value in [AaTt]*) ;; *) shoal_refuse "srun --open-mode: expected append or truncate" ;; esac
            shoal_open_mode=$shoal_value ;;
        --export) shoal_export_assignments "$shoal_value" ;;
        --task-prolog) shoal_prolog=$shoal_value ;;
        --time) shoal_parse_time "$shoal_value" ;;
    esac
}
shoal_step() {
    shoal_gpus=$shoal_task_gpus shoal_step_gpus= shoal_node= shoal_has_size=
    shoal_cpus=${SLURM_CPUS_PER_TASK:-1} shoal_overlaps=${SHOAL_STEP-}
    shoal_input= shoal_output= shoal_open_mode= shoal_step_number= shoal_prolog= shoal_seconds=0
    unset shoal_error
    while :; do
        case ${1-} in --) shift; break ;; -?*) ;; *) break ;; esac
        shoal_read_option "$@"
        shift $shoal_used
        [ -z "$shoal_joined" ] || set -- "$shoal_joined" "$@"
        shoal_apply_option
    done
    [ $# -gt 0 ] || shoal_refuse "srun got no command"
    shoal_tasks=${shoal_tasks:-$((shoal_each * shoal_nodes))}
    [ "$shoal_tasks" -le "$SLURM_NNODES" ] || shoal_refuse "srun would start $shoal_tasks tasks of $1; @SEVERAL@"
    if [ "$SLURM_NNODES" != 1 ]; then
        if [ "${1##*/}" = hostname ] && { [ -n "$shoal_node" ] || [ "$shoal_tasks" = 1 ]; }; then
            shoal_redirect
            shoal_print_host "${2-}"
            exit
        fi
        [ -z "$shoal_node" ] || shoal_refuse "each copy runs this script, so srun $shoal_choice cannot choose a node"
    fi
    [ -z "$shoal_step_gpus" ] || shoal_gpus=$(((shoal_step_gpus + shoal_tasks - 1) / shoal_tasks))
    [ -z "$shoal_job_gpus" ] || [ "$shoal_job_gpus" = "@SELECTED_GPUS@" ] || shoal_gpus=0
    [ -n "$shoal_overlaps" ] || shoal_wait_for_share
    shoal_redirect
    [ -z "$shoal_prolog" ] || shoal_run_task_prolog "$shoal_prolog"
    [ $shoal_seconds = 0 ] || shoal_start_timer
    export SHOAL_STEP=1
    exec "$@"
}
scontrol() {
    case "${1-} ${2-}" in
        "show hostname"*) echo "${3:-$SLURM_JOB_NODELIST}" | tr , '\n'; return ;;
        requeue*)
            for shoal_id in "$SLURM_JOB_ID" "$SHOAL_JOB_NUMBER" "$SHOAL_JOB"; do
                case $(printf %s, "$@") in
                    *[,=]"$shoal_id",* | *[,=]"${shoal_id}_${SLURM_ARRAY_TASK_ID-}",*)
                        : >>"$SHOAL_TMPDIR/@REQUEUED@"
                        echo "shoal: scontrol $1 fails this attempt; --retries runs the job again" >&2
                        return 127 ;;
                esac
            done ;;
    esac
    echo "shoal: there is no scontrol $*" >&2
    return 127
}
"""
# A shell expression for the GPUs that programs see, whichever their vendor. The mask 9999 hides all GPUs of Intel.
_SELECTED_GPUS = "${CUDA_VISIBLE_DEVICES:-${ROCR_VISIBLE_DEVICES:-${ZE_AFFINITY_MASK-}}}"
_NO_INTEL_GPU = 9999
MASTER_ADDR_ADVICE = "with --distributed, $MASTER_ADDR is the address of the first"
SEVERAL_TASKS_ADVICE = (
    "shoal starts one task on a node. For MPI, use mpirun; for one process a GPU, torchrun with --ntasks=1; "
    "for several nodes, add --copies N --distributed to shoal submit"
)


def with_slurm_emulation_prologue(text: str) -> str:
    """Inserts the code that loads the Slurm emulation right after the script's `#!` line, without adding a line."""
    first, line_end, rest = text.lstrip().partition("\n")
    return f"{text[: len(text) - len(text.lstrip())]}{first}{line_end}{SLURM_PROLOGUE if line_end else ''}{rest}"


def slurm_emulation_shell_code(variables: Mapping[str, str], directives: SbatchDirectives, gpus: int) -> str:
    """Returns the shell code that defines Slurm's variables, `srun` and `scontrol`. It is passed in SHOAL_SLURM.

    The values of `variables` are inserted as shell syntax, so they must already be quoted.
    """
    # Assign only unset variables, so that a nested bash keeps the script's exports, such as Lightning's SLURM_JOB_NAME.
    assignments = "".join(f'[ -n "${{{name}+set}}" ] || {name}={value}\n' for name, value in variables.items())
    # Unset the restart count in the first attempt, because scripts resume from a checkpoint if it is set.
    assignments += '[ "$SLURM_RESTART_COUNT" != 0 ] || unset SLURM_RESTART_COUNT\n'
    assignments += f"shoal_tasks={directives.values.get('ntasks', '')} shoal_nodes={directives.nodes}"
    tasks = directives.tasks_per_node(gpus)
    # A step inherits `--gpus-per-task`. With a single task, that is all GPUs, for which steps need not take turns.
    task_gpus = max(1, gpus // tasks) if directives.values.get("gpus-per-task") and tasks > 1 else 0
    assignments += f" shoal_each={tasks} shoal_task_gpus={task_gpus} shoal_job_gpus={_SELECTED_GPUS}\n"
    assignments += f'[ "$shoal_job_gpus" != {_NO_INTEL_GPU} ] || shoal_job_gpus='
    texts = {
        "SEVERAL": SEVERAL_TASKS_ADVICE,
        "SELECTED_GPUS": _SELECTED_GPUS,
        "REQUEUED": REQUEUE_MARKER_FILE,
    }
    functions = re.sub("@([A-Z_]+)@", lambda name: texts[name[1]], _SHELL_FUNCTIONS)
    return _SHELL_SETUP_CODE + assignments + functions + srun_option_functions()


def slurm_job_variables(
    directives: SbatchDirectives, name: str, user: str, amounts: tuple[int, int, int]
) -> dict[str, str]:
    """Returns the SLURM_* variables that describe the job. Each value is a shell expression, evaluated on the node.

    `amounts` holds the job's CPUs, GPUs and MiB of memory on each node.
    """
    cpus, gpus, memory = amounts
    nodes = "${SHOAL_WORLD_SIZE:-1}"
    rank = "${SHOAL_RANK:-0}"
    tasks = directives.tasks_per_node(gpus)
    variables = {
        **dict.fromkeys(("SLURM_JOB_ID", "SLURM_JOBID"), "$SHOAL_JOB_NUMBER"),
        **dict.fromkeys(("SLURM_JOB_NODELIST", "SLURM_NODELIST"), "${SHOAL_HOSTS:-$SHOAL_NODE}"),
        **dict.fromkeys(("SLURM_JOB_NUM_NODES", "SLURM_NNODES"), nodes),
        **dict.fromkeys(("SLURM_NTASKS", "SLURM_NPROCS"), f"$(({tasks} * {nodes}))"),
        **dict.fromkeys(("SLURM_NTASKS_PER_NODE", "SLURM_TASKS_PER_NODE"), str(tasks)),
        **dict.fromkeys(("SLURM_CPUS_ON_NODE", "SLURM_JOB_CPUS_PER_NODE"), str(cpus)),
        **dict.fromkeys(("SLURM_PROCID", "SLURM_NODEID"), rank),
        "SLURM_LOCALID": "0",
        "SLURMD_NODENAME": "$SHOAL_NODE",
        "SLURM_JOB_NAME": shlex.quote(name),
        "SLURM_JOB_USER": shlex.quote(user),
        "SLURM_SUBMIT_HOST": shlex.quote(os.uname().nodename),
        "SLURM_RESTART_COUNT": "$((SHOAL_ATTEMPT - 1))",
    }
    if memory:
        variables["SLURM_MEM_PER_NODE"] = str(memory)
    if gpus:
        variables |= dict.fromkeys(("SLURM_GPUS_ON_NODE", "SLURM_GPUS_PER_NODE"), str(gpus))
        variables["SLURM_GPUS"] = f"$(({gpus} * {nodes}))"
        variables["SLURM_JOB_GPUS"] = "${CUDA_VISIBLE_DEVICES:-${ROCR_VISIBLE_DEVICES-}}"
    for directive in ("mem-per-cpu", "mem-per-gpu", "cpus-per-gpu", "gpus-per-task"):
        if directive in directives.values:
            variables[f"SLURM_{directive.upper().replace('-', '_')}"] = str(directives.values[directive])
    return variables


def slurm_array_range_variables(indices: Sequence[int]) -> dict[str, str]:
    """Returns Slurm's variables for a job array's size and index range, by which a task picks its share of the data."""
    steps = {later - earlier for earlier, later in itertools.pairwise(sorted(indices))}
    return {
        "SLURM_ARRAY_TASK_COUNT": str(len(indices)),
        "SLURM_ARRAY_TASK_MIN": str(min(indices)),
        "SLURM_ARRAY_TASK_MAX": str(max(indices)),
        "SLURM_ARRAY_TASK_STEP": str(steps.pop() if len(steps) == 1 else 1),
    }
