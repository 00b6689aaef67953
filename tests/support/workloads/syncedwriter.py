"""A program that writes and syncs all the time, while a test does something to the cluster."""

import os
import threading
import time


class Writer(threading.Thread):
    """Writes and syncs one file after another, and collects failures in `errors`."""

    def __init__(self, where):
        super().__init__()
        self.where, self.written, self.errors, self.over = where, {}, [], False

    def run(self):
        while not self.over:
            data = os.urandom(20_000)
            path = self.where / f"f{len(self.written)}"
            try:
                with path.open("wb") as file:
                    file.write(data)
                    os.fsync(file.fileno())
            except OSError as e:
                self.errors.append(e)
                return
            self.written[path] = data
            time.sleep(0.05)
