"""Access to the operating system: processes, signals and pipes, the terminal, and ssh."""
