"""The examples that ship with Holdfast: simulator topologies, kernel logs, and a tool to run under a hold."""

from pathlib import Path
from typing import Final

DATA_DIRECTORY: Final = Path(__file__).parent
