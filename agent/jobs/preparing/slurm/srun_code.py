"""The shell code with which `srun` reads its options, and obeys those for files, variables and time. No I/O.

`shell` has the code that calls these functions. It all runs in sh, bash and zsh, also under `set -eu`.
"""

from __future__ import annotations

import shlex

from .srun_options import SRUN_OPTIONS, UNKNOWN_OPTION_ADVICE

# `shoal_read_option "$@"` reads the first option, as getopt does. It sets its long name, its value, and the number of
# words used. Of joined letters such as `-lN2` it takes one, and leaves `-N2` in `shoal_joined`.
_READ_OPTION = r"""
shoal_find_option() {
    shoal_matches=
    for shoal_entry in @OPTIONS@; do
        case /$shoal_entry in
            */"$1"/*) shoal_matches=1 shoal_found=$shoal_entry; break ;;
            /"$1"*) shoal_matches=1$shoal_matches shoal_found=$shoal_entry ;;
        esac
    done
    [ "$shoal_matches" = 1 ] || shoal_refuse "shoal has no srun $1; @UNKNOWN@"
    shoal_option=${shoal_found%%/*} shoal_takes=${shoal_found##*/}
    case $shoal_found in */refused/*) shoal_refuse "shoal has no srun $shoal_option" ;; esac
}
shoal_read_option() {
    shoal_used=1 shoal_joined=
    case $1 in
        --*=*) shoal_value=${1#*=}; shoal_find_option "${1%%=*}"; return ;;
        --*) shoal_value=; shoal_find_option "$1" ;;
        *) shoal_value=${1#-?}; shoal_find_option "${1%"$shoal_value"}" ;;
    esac
    case $shoal_takes:$shoal_value in
        none:?*) shoal_joined=-$shoal_value shoal_value= ;;
        required:) [ $# -gt 1 ] || shoal_refuse "srun $1 needs a value"; shoal_value=$2 shoal_used=2 ;;
    esac
}
"""

# `shoal_name_file` turns the value of -i, -o or -e into a path, or into "" for the script's own stream. Only the steps
# whose files have `%s` or `%J` get a number. Files are opened for appending, so -o and -e can name the same one.
_FILES = r"""
shoal_number_step() {
    [ -z "$shoal_step_number" ] || return 0
    shoal_step_number=0
    while [ -e "$SHOAL_TMPDIR/step.$shoal_step_number" ] || ! mkdir "$SHOAL_TMPDIR/step.$shoal_step_number" 2>/dev/null
    do
        [ -e "$SHOAL_TMPDIR/step.$shoal_step_number" ] || shoal_refuse "srun cannot write in $SHOAL_TMPDIR"
        shoal_step_number=$((shoal_step_number + 1))
    done
}
shoal_expand_pattern() {
    shoal_file= shoal_rest=$1
    while case $shoal_rest in *%?*) true ;; *) false ;; esac; do
        shoal_file=$shoal_file${shoal_rest%%[%]*} shoal_rest=${shoal_rest#*[%]}
        shoal_width=${shoal_rest%%[!0-9]*}
        shoal_rest=${shoal_rest#"$shoal_width"} shoal_number= shoal_text=
        case $shoal_rest in
            j*) shoal_number=$SLURM_JOB_ID ;;
            J*) shoal_number_step; shoal_number=$SLURM_JOB_ID shoal_text=.$shoal_step_number ;;
            s*) shoal_number_step; shoal_number=$shoal_step_number ;;
            A*) shoal_number=${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID} ;;
            a*) shoal_number=${SLURM_ARRAY_TASK_ID:-0} ;;
            [nt]*) shoal_number=$SLURM_NODEID ;;
            N*) shoal_text=$SLURMD_NODENAME ;;
            u*) shoal_text=$SLURM_JOB_USER ;;
            x*) shoal_text=$SLURM_JOB_NAME ;;
            %*) shoal_text=% ;;
            *) shoal_refuse "srun cannot replace every % in $1" ;;
        esac
        [ -z "$shoal_number" ] || shoal_number=$(printf "%0${shoal_width:-1}d" "$shoal_number")
        shoal_file=$shoal_file$shoal_number$shoal_text shoal_rest=${shoal_rest#?}
    done
    shoal_file=$shoal_file$shoal_rest
}
shoal_name_file() {
    case $1 in
        all|ALL|"$SLURM_NODEID") shoal_file=; return ;;
        none|NONE) shoal_file=/dev/null ;;
        *\\*) shoal_file=$(printf %s "$1" | tr -d '\\') ;;
        *[!0-9]*) shoal_expand_pattern "$1" ;;
        *) shoal_file=/dev/null ;;
    esac
    case $shoal_file in /*) ;; *) shoal_file=$PWD/$shoal_file ;; esac
}
shoal_prepare_file() {
    [ -d "${1%/*}/" ] || mkdir -p "${1%/*}" || exit
    case $shoal_open_mode in [Aa]*) ;; *) [ ! -f "$1" ] || true >|"$1" || exit ;; esac
}
shoal_redirect() {
    [ -z "$shoal_input" ] || exec <"$shoal_input" || exit
    [ -z "$shoal_output" ] || shoal_prepare_file "$shoal_output"
    [ -z "${shoal_error-}" ] || shoal_prepare_file "$shoal_error"
    [ -z "$shoal_output" ] || exec >>"$shoal_output" || exit
    [ -z "${shoal_error-$shoal_output}" ] || exec 2>>"${shoal_error-$shoal_output}" || exit
}
"""

# A task prolog sets the step's variables, and writes to its output, by the lines that it prints.
_VARIABLES = r"""
shoal_export_assignments() {
    shoal_rest=$1,
    while [ -n "$shoal_rest" ]; do
        case ${shoal_rest%%,*} in *=*) export "${shoal_rest%%,*}" ;; esac
        shoal_rest=${shoal_rest#*,}
    done
}
shoal_run_task_prolog() {
    shoal_rest=$("$1" </dev/null) || exit
    while read -r shoal_verb shoal_text; do
        case $shoal_verb in
            export) export "$shoal_text" ;;
            unset) unset "$shoal_text" ;;
            print) printf '%s\n' "$shoal_text" ;;
        esac
    done <<SHOAL_END
$shoal_rest
SHOAL_END
}
"""

# The timer of `--time` runs beside the step, because a wrapper such as `timeout` would not pass SIGUSR1 on. As in
# Slurm, the limit is rounded up to minutes, and SIGKILL follows SIGTERM after 30 s. The calling `srun` ends the timer,
# or waits for it if it has expired, so that the job has no leftover process.
_TIME_LIMIT = r"""
shoal_parse_time() {
    case $1 in
        [Uu][Nn][Ll]*|[Ii][Nn][Ff]*|-1) shoal_rest=0-0:0:0 ;;
        ""|*[!0-9:-]*|-*|*-*-*|*:*-*|*:*:*:*) shoal_refuse "srun --time: expected a time such as 1:30:00, got $1" ;;
        *-*) shoal_rest=$1:0:0 ;;
        *:*:*) shoal_rest=0-$1 ;;
        *) shoal_rest=0-0:$1:0 ;;
    esac
    shoal_seconds=59
    for shoal_unit in 86400 3600 60 1; do
        shoal_number=${shoal_rest%%[:-]*} shoal_rest=${shoal_rest#*[:-]}
        shoal_number=${shoal_number#"${shoal_number%%[!0]*}"}
        shoal_seconds=$((shoal_seconds + ${shoal_number:-0} * shoal_unit))
    done
    shoal_seconds=$((shoal_seconds / 60 * 60))
}
shoal_start_timer() {
    shoal_pid=$(exec /bin/sh -c 'echo $PPID')
    (
        /bin/sh -c @TIMER@ timer $shoal_pid $shoal_seconds "$SHOAL_TMPDIR/expired.$shoal_caller" >/dev/null 2>&1 &
        echo $! >"$SHOAL_TMPDIR/timer.$shoal_caller"
    )
}
shoal_end_timer() {
    [ -s "$SHOAL_TMPDIR/timer.$shoal_caller" ] || return 0
    read -r shoal_timer <"$SHOAL_TMPDIR/timer.$shoal_caller"
    while grep -qs "expired.$shoal_caller" /proc/$shoal_timer/cmdline; do
        kill $shoal_timer 2>/dev/null && sleep 0.05 || :
    done
    if [ -e "$SHOAL_TMPDIR/expired.$shoal_caller" ]; then
        echo "shoal: the step was stopped at the limit of srun --time" >&2
        [ $shoal_code != 0 ] || shoal_code=143
    fi
    rm -f "$SHOAL_TMPDIR/timer.$shoal_caller" "$SHOAL_TMPDIR/expired.$shoal_caller"
}
"""
# The timer's program. Its arguments are the step's pid, the seconds, and the file that tells of the expiry. The step's
# folder in /proc stays empty once the step has exited, even if its pid is used again.
_TIMER = r"""
tree() {
    echo $1
    for child in $(grep -ls "^PPid:[[:space:]]*$1\$" /proc/[0-9]*/status | cut -d/ -f3); do tree $child; done
}
cd /proc/$1 || exit
trap "" HUP USR1 USR2
trap 'kill -s KILL $!; wait; exit' TERM
sleep $2 &
wait $! && [ -e stat ] || exit
trap "" TERM
true >"$3"
pids=$(tree $1)
kill $pids
for second in $(seq 30); do
    sleep 1
    pids=$(for pid in $pids; do [ ! -e /proc/$pid/exe ] || tree $pid; done | sort -u)
    [ -n "$pids" ] || exit
done
kill -s KILL $pids
"""


def srun_option_functions() -> str:
    """Returns the shell code that defines the functions of this module."""
    entries = (f"{option.name}/{option.letter}/{option.treatment}/{option.value}" for option in SRUN_OPTIONS)
    read_option = _READ_OPTION.replace("@OPTIONS@", " ".join(entries)).replace("@UNKNOWN@", UNKNOWN_OPTION_ADVICE)
    return read_option + _FILES + _VARIABLES + _TIME_LIMIT.replace("@TIMER@", shlex.quote(_TIMER))
