"""The proxy: one URL for the workers of some names. It stands on the public client, outside the agent.

`rules` (what a request means) and `balancer` (which worker gets it) are pure. `relay` carries requests over the
connections of `peer`, `upstreams` keeps the balancer informed, and `server` starts and ends it all.
"""
