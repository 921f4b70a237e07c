"""A store in a folder."""

from pathlib import Path


class Client:
    def __init__(self, path):
        self.folder = Path(path)

    def contains(self, key):
        return (self.folder / key).exists()

    def write(self, key, data):
        (self.folder / key).write_bytes(data)

    def read(self, key):
        return (self.folder / key).read_bytes() if self.contains(key) else None
