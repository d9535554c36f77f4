"""The version of Holdfast, used for the wheel, the Debian package and each service's own report."""

__version__ = "0.11.0"
