"""The commands that claim and show resources: `claim`, `renew`, `release`, `claims` and `gpus`."""
