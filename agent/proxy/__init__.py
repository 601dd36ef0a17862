"""The proxy: one URL for the workers of some names. It stands on the public client, outside the agent.

Pure: `rules` (what a request means), `api_keys` (whether its client is admitted), `names` (which name it is for),
`balancer` (which workers may get it), `choice` (which of them does), `retries` (whether another gets it after a
failure), and `demand` (which on-demand names are in use). `relay` carries requests over the connections of `peer`,
`upstreams` keeps the balancer informed, and `server` starts and stops it all.
"""
