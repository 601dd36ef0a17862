"""Resource accounting: what a task demands, what a node has free, whether the demand fits, and how well it packs."""
