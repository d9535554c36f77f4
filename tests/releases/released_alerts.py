"""The alert rules of earlier releases."""

import tarfile
from pathlib import Path

ARCHIVES = {file.name.partition(".")[0]: file for file in sorted((Path(__file__).parent / "alerts").iterdir())}


def read_released(commit, name):
    with tarfile.open(ARCHIVES[commit]) as archive:
        return archive.extractfile(name).read().decode()
