"""The release of Holdfast: of its wheel, its package, and what each service says of itself."""

__version__ = "0.3.0"
