"""The commands that run jobs, and show and control them."""
