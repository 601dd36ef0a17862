"""Sets up a machine as a node: the code behind `shoal init`, `shoal invite` and `shoal config check`.

`shoal init` locates the node's directories (`places`), reads the existing files (`files`), decides what to change
(`plan`, with `address` and `checks`), writes the files, and starts the agent (`launch`). `shoal invite` (`invite`)
prints the join token (`token`) that `shoal init --join` takes on another machine.

"The service" is the agent that runs as the machine's systemd service.
"""
