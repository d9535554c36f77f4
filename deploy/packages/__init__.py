"""Build the .deb and the RPM: `make packages`, or `python -m deploy.packages.build --help`.

A package has its own Python in /usr/lib/holdfast, with all dependencies. Installing it downloads nothing and touches no
other Python. The build runs no program that it has fetched, and compiles only bytecode, so any machine builds the
packages of both architectures.

`interpreter` and `nats_server` fetch the files that `pins` names, and `wheels` fetches the libraries. `tree` assembles
the files that both formats share, and `build` packs them.
"""
