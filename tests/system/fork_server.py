"""Does once, in the fork server of `forked_agent`, what each agent would otherwise repeat after its fork.

Importing this module does it, so only the fork server may import it.
"""

import gc
from importlib import import_module

from shoal.agent.embedding.hosting import preload_lazy_modules
from shoal.agent.late_imports import snapshot_source

for name in ("forked_agent", "shoal.agent.cli.entry", "shoal.agent.daemon.process"):
    import_module(name)
# On a busy machine, importing a call at its first use would also make the agent miss a gossip probe.
preload_lazy_modules()
snapshot_source()
gc.collect()
gc.freeze()
