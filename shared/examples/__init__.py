"""The examples that ship with Holdfast: simulator topologies, races, kernel logs, and a tool to run under a hold."""

from pathlib import Path
from typing import Final

DATA_DIRECTORY: Final = Path(__file__).parent
RACES_DIRECTORY: Final = DATA_DIRECTORY / "races"  # for `holdfast inject --file`
