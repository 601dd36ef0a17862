"""Sorts the options of srun(1) into those that shoal obeys, ignores as harmless, or refuses. No I/O.

`submit` checks a script against this table, and the job's `srun` gets a copy of it. Any other option is refused, since
shoal cannot even tell whether the next word is its value or the command.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator
from typing import NamedTuple


class Treatment(enum.StrEnum):
    """What shoal does about an option."""

    OBEYED = "obeyed"
    HARMLESS = "harmless"
    REFUSED = "refused"


class Value(enum.StrEnum):
    """Whether an option takes a value. An optional one must be attached, as in `-K1` or `--nice=5`."""

    NONE = "none"
    OPTIONAL = "optional"
    REQUIRED = "required"


class SrunOption(NamedTuple):
    """One option. `letter` is its short form, such as `-t`, or "". `advice` says what to do about a refusal."""

    name: str
    letter: str
    value: Value
    treatment: Treatment
    advice: str


_VALUE_BY_SUFFIX = {"": Value.NONE, "?": Value.OPTIONAL, "=": Value.REQUIRED}


def _options(treatment: Treatment, spellings: str, advice: str = "") -> Iterator[SrunOption]:
    """Reads spellings such as `t,time=`, where `=` marks a required value, and `?` an optional one."""
    for spelling in spellings.split():
        names = spelling.rstrip("=?")
        letter, _, name = names.rpartition(",")
        value = _VALUE_BY_SUFFIX[spelling.removeprefix(names)]
        yield SrunOption(f"--{name}", letter and f"-{letter}", value, treatment, advice)


SRUN_OPTIONS = (
    # The step's size, nodes and GPUs.
    *_options(Treatment.OBEYED, "n,ntasks= N,nodes= ntasks-per-node= tasks-per-node= ntasks-per-gpu= c,cpus-per-task="),
    *_options(Treatment.OBEYED, "exact exclusive? overlap? w,nodelist= r,relative= x,exclude= F,nodefile= jobid="),
    *_options(Treatment.OBEYED, "G,gpus= gpus-per-node= gpus-per-socket= gpus-per-task= gres="),
    # Its surroundings and its time limit.
    *_options(Treatment.OBEYED, "D,chdir= i,input= o,output= e,error= open-mode= export= task-prolog= t,time="),
    # These apply only when srun creates an allocation, and a script already has one.
    *_options(
        Treatment.HARMLESS,
        """A,account= bb= bbf= b,begin= cluster= cluster-constraint= M,clusters= comment= consolidate-segments
        C,constraint= contiguous S,core-spec= cores-per-socket= deadline= delay-boot= d,dependency= extra=
        B,extra-node-info= gres-flags= H,hold L,licenses= mail-type= mail-user= mcs-label= mem-update= mincpus= nice?
        p,partition= power= prefer= priority= q,qos= reboot reservation= resources= segment= signal= sockets-per-node=
        spread-job spread-segments stepmgr switches= thread-spec= time-min= tmp= use-min-nodes wckey=""",
    ),
    # These bind or limit a task within the job's resources.
    *_options(
        Treatment.HARMLESS,
        """accel-bind= cpu-bind= cpu_bind= cpu-freq= cpus-per-gpu= m,distribution= gpu-bind= gpu-freq= hint= mem=
        mem-bind= mem_bind= mem-per-cpu= mem-per-gpu= network= ntasks-per-core= ntasks-per-socket= O,overcommit
        s,oversubscribe threads-per-core= tres-bind= whole""",
    ),
    # These concern Slurm's own messages and accounts, or how it starts and ends tasks on other nodes.
    *_options(
        Treatment.HARMLESS,
        """acctg-freq= bcast? bcast-exclude= compress? X,disable-status I,immediate? J,job-name= K,kill-on-bad-exit?
        l,label mpi= msg-timeout= k,no-kill? oom-kill-step? E,preserve-env profile= propagate? pty? Q,quiet
        quit-on-interrupt resv-ports? send-libs? slurmd-debug= T,threads= u,unbuffered v,verbose W,wait= x11?""",
    ),
    # `--container-image` and `--environment` are options of plugins, and name a container too.
    *_options(
        Treatment.REFUSED,
        "container= container-id= container-type= runtime= container-image= environment=",
        "start the container in the script",
    ),
    *_options(Treatment.REFUSED, "multi-prog het-group= pack-group=", "start each program with its own srun"),
    *_options(Treatment.REFUSED, "prolog= epilog= task-epilog=", "run that program in the script"),
    *_options(Treatment.REFUSED, "tres-per-task=", "write --gpus-per-task and --cpus-per-task"),
    *_options(Treatment.REFUSED, "wait-for-children", "let the command wait for its children"),
    *_options(Treatment.REFUSED, "async parsable", "end the line with &, and add wait"),
    *_options(Treatment.REFUSED, "ignore-signals=", "let the command ignore those signals"),
    *_options(Treatment.REFUSED, "uid= gid=", "submit the job as that user or group"),
    *_options(Treatment.REFUSED, "h,help usage V,version test-only Z,no-allocate", "remove that call"),
)
UNKNOWN_OPTION_ADVICE = "check its spelling, or remove it"


def find_srun_option(spelling: str) -> SrunOption | None:
    """Returns the option for `-t`, `--time` or a unique prefix such as `--cpus-per-t`. None if there is none."""
    exact = [option for option in SRUN_OPTIONS if spelling in (option.name, option.letter)]
    matches = exact or [option for option in SRUN_OPTIONS if spelling[:2] == "--" and option.name.startswith(spelling)]
    return matches[0] if len(matches) == 1 else None
