"""Turns a user's options or script into a job, and warns of likely mistakes before the job is queued."""
