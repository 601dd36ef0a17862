"""The folder that `short_writes` puts on a job's PYTHONPATH. Nothing but `sitecustomize` belongs here."""
