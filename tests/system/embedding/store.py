"""A store for supervised actors. Each new actor increments the epoch, and only the latest may save."""

import json
import sqlite3


class Replaced(Exception):
    """A newer actor has opened the store."""


def connect(path):
    return sqlite3.connect(path, timeout=30, isolation_level=None, check_same_thread=False)


class Store:
    def __init__(self, db, name):
        self.db, self.name = db, name
        self.db.execute("CREATE TABLE IF NOT EXISTS actors (name PRIMARY KEY, epoch, state)")
        take_over = "INSERT INTO actors VALUES (?, 1, '{}') ON CONFLICT (name) DO UPDATE SET epoch = epoch + 1"
        [(self.epoch, state)] = self.db.execute(f"{take_over} RETURNING epoch, state", [name])
        self.state = json.loads(state)

    def save(self, state):
        write = "UPDATE actors SET state = ? WHERE name = ? AND epoch = ?"
        if not self.db.execute(write, [json.dumps(state), self.name, self.epoch]).rowcount:
            raise Replaced
        self.state = state
